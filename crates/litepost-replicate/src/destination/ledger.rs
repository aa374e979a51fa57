//! What a target records about a replica: its position, the replicator's state, and the tables that belong to it.
//!
//! The position is a row of the SQL destinations' ledger. Invariant: every write of that row raises its `updated_at`,
//! and every transaction first checks that this is still the value that it has read. Before it writes a table, it also locks
//! that table's record and checks its owner.

use std::collections::BTreeMap;

use litepost_core::{Millis, Unavailable, UnavailableKind};
use litepost_sql::dialect::Dialect;
use serde::{Deserialize, Serialize};

use super::dialect::ServerProfile;
use super::session::{StepFault, TargetSession, TransactionStep, integer_at, text_at};
use super::value::KeyForm;
use super::{ReplicaOwner, ReplicaPosition, existing, refused};
use crate::Error;
use crate::table::SourceRow;

const STATE_TABLE: &str = "litepost_target_state";
const RECORDS_TABLE: &str = "litepost_target_table";
const LEDGER_KEY_COLUMNS: [&str; 5] = ["origin", "epoch", "destination", "generation", "lane"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TableRecord {
    /// With `epoch`, the table's owner. They come first, because statements compare the start of the JSON.
    pub(super) origin: String,
    /// `None` in a record of release 0.1.2 or earlier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) epoch: Option<i64>,
    /// The table's name in the source.
    pub(super) source: String,
    /// Whether litepost created the table, and may change its types and key.
    pub(super) created: bool,
    /// Whether the application has taken the table over.
    pub(super) cut_over: bool,
    /// Whether `overwrite` was set before the cutover. It then does not count as a request to undo the cutover.
    pub(super) overwrote: bool,
    /// The columns and key that the rows were copied for; empty if they have to be copied again.
    pub(super) shape: String,
    /// The type chosen for each column that is or was replicated.
    pub(super) types: BTreeMap<String, String>,
    /// How the source spells the values of key columns, where the target spells them otherwise.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) forms: BTreeMap<String, KeyForm>,
    /// The time zone in which each column's times were read, unless that was UTC.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) zones: BTreeMap<String, String>,
    /// The identity of a table that the application created. Release 0.1.1 did not record it. Its replicas still fire the
    /// triggers of such a table, and give its key a sequence at the cutover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) adopted: Option<i64>,
    /// Set for a table that many sources share. It has no owner, and each source has a record of its own for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) source_column: Option<String>,
    /// In a source's record for a shared table, the replica that copied it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) replica: Option<String>,
}

impl TableRecord {
    /// Whether the rows that were copied under this record are those that `other` describes.
    pub(super) fn has_same_row_format(&self, other: &Self) -> bool {
        (&self.shape, &self.forms, &self.zones) == (&other.shape, &other.forms, &other.zones)
    }

    pub(super) fn save_step(&self, server: &ServerProfile, name: &str) -> TransactionStep {
        let record = server.text_literal(&serde_json::to_string(self).unwrap_or_default());
        let name = server.text_literal(&server.fold_table_name(name));
        let on_conflict_clause = server.on_conflict_clause(&["name"], &["record"]);
        TransactionStep::Sql(format!(
            "INSERT INTO {RECORDS_TABLE} (name, record) VALUES ({name}, {record}){on_conflict_clause}"
        ))
    }

    /// Makes this the record of a table. Fails with [`StepFault::GuardFailed`] unless the table has no record, or that
    /// of this or the `previous` owner.
    pub(super) fn claim_steps(
        &self,
        server: &ServerProfile,
        name: &str,
        previous: Option<&Self>,
    ) -> [TransactionStep; 2] {
        let record = server.text_literal(&serde_json::to_string(self).unwrap_or_default());
        let name = server.text_literal(&server.fold_table_name(name));
        let ignore_conflict = server.on_conflict_clause(&["name"], &[]);
        let filter = format!(
            "name = {name} AND ({} OR {})",
            self.owner_condition(server),
            previous.unwrap_or(self).owner_condition(server)
        );

        [
            TransactionStep::Sql(format!(
                "INSERT INTO {RECORDS_TABLE} (name, record) VALUES ({name}, {record}){ignore_conflict}"
            )),
            TransactionStep::Guard { table: RECORDS_TABLE, set: format!("record = {record}"), filter },
        ]
    }

    /// Locks the record of a table. Fails with [`StepFault::GuardFailed`] unless it still has this owner.
    pub(super) fn lock_step(&self, server: &ServerProfile, name: &str) -> TransactionStep {
        let filter = format!(
            "name = {} AND {}",
            server.text_literal(&server.fold_table_name(name)),
            self.owner_condition(server)
        );
        TransactionStep::Guard { table: RECORDS_TABLE, set: "record = record".to_owned(), filter }
    }

    /// SQL that tests whether a stored record has this one's origin and epoch, which are the first fields of its JSON.
    fn owner_condition(&self, server: &ServerProfile) -> String {
        let epoch = self.epoch.map_or_default(|epoch| format!("\"epoch\":{epoch},"));
        let json_prefix = format!("{{\"origin\":{},{epoch}\"source\":", serde_json::json!(self.origin));
        format!("substr(record, 1, {}) = {}", json_prefix.chars().count(), server.text_literal(&json_prefix))
    }

    pub(super) fn delete_step(server: &ServerProfile, name: &str) -> TransactionStep {
        TransactionStep::Sql(format!("DELETE FROM {RECORDS_TABLE} WHERE name = {}", server.text_literal(name)))
    }

    /// Reads the records of all tables, by the form in which the server compares their names.
    pub(super) fn read_all(session: &mut dyn TargetSession) -> Result<BTreeMap<String, Self>, Error> {
        if !is_installed(session)? {
            return Ok(BTreeMap::new());
        }

        let rows = session.query(&format!("SELECT name, record FROM {RECORDS_TABLE}"))?;
        let records = rows.iter().map(|row| Ok((text_at(row, 0), serde_json::from_str(&text_at(row, 1))?)));
        records.collect::<serde_json::Result<_>>().map_err(|_| {
            refused(
                format!("the target's table {RECORDS_TABLE} is damaged"),
                "delete its rows, and replicate with --overwrite",
            )
        })
    }
}

/// The ledger's row as this connection last saw it.
#[derive(Clone, Debug)]
pub(super) struct ReplicaLedgerRow {
    pub(super) token: i64,
    pub(super) revision: i64,
    /// `None` before the first commit.
    pub(super) position: Option<ReplicaPosition>,
}

impl ReplicaLedgerRow {
    /// The row after a transaction that ends at `position`, or that keeps the position if that is `None`.
    pub(super) fn next_revision(&self, position: Option<&ReplicaPosition>) -> Self {
        let Millis(now_ms) = litepost_store::clock::wall();
        let revision = now_ms.max(self.revision + 1);
        Self { token: self.token, revision, position: position.or(self.position.as_ref()).cloned() }
    }
}

pub(super) struct ReplicaLedgerSql {
    server: ServerProfile,
    owner: ReplicaOwner,
    /// The owner as a list of literals, and as a condition.
    key_literals: String,
    key_filter: String,
    is_installed: bool,
}

impl ReplicaLedgerSql {
    /// Prepares the SQL that identifies the ledger row of the replica `owner`. A replica has one lane, so the key's
    /// generation and lane are always 0.
    pub(super) fn new(server: &ServerProfile, owner: &ReplicaOwner) -> Self {
        let origin = server.text_literal(&owner.origin);
        let epoch = owner.epoch;
        let destination = server.text_literal(&owner.destination);

        Self {
            server: server.clone(),
            owner: owner.clone(),
            key_literals: format!("{origin}, {epoch}, {destination}, 0, 0"),
            key_filter: format!(
                "origin = {origin} AND epoch = {epoch} AND destination = {destination} AND generation = 0 AND lane = 0"
            ),
            is_installed: false,
        }
    }

    /// Reads the replica's row; `None` if it or the ledger does not exist yet.
    pub(super) fn read(&mut self, session: &mut dyn TargetSession) -> Result<Option<ReplicaLedgerRow>, StepFault> {
        self.is_installed = self.is_installed || is_installed(session)?;
        if !self.is_installed {
            return Ok(None);
        }

        let filter = &self.key_filter;
        let rows = session.query(&format!(
            "SELECT token, updated_at, seq, last_hash, (SELECT state FROM {STATE_TABLE} WHERE {filter}) FROM litepost_ledger WHERE {filter}"
        ))?;

        Ok(rows.first().map(|row| {
            let position = ReplicaPosition { seq: integer_at(row, 2), hash: text_at(row, 3), state: text_at(row, 4) };
            let has_committed = row.get(4).is_some_and(|state| *state != crate::table::SourceValue::Null);
            ReplicaLedgerRow {
                token: integer_at(row, 0),
                // Every write raises `updated_at`, so it serves as the revision.
                revision: integer_at(row, 1),
                position: has_committed.then_some(position),
            }
        }))
    }

    /// Creates the ledger's row if necessary. With a fencing `token`, also records it and raises the row's revision
    /// (`updated_at`), so that every other connection's next transaction fails.
    pub(super) fn claim(
        &mut self,
        session: &mut dyn TargetSession,
        token: Option<i64>,
    ) -> Result<ReplicaLedgerRow, Error> {
        if !self.is_installed && !is_installed(session)? {
            session.run_and_commit(&Self::create_tables_steps(&self.server))?;
        }
        self.is_installed = true;
        if let Some(token) = token {
            // A session that has lost its client may still hold the lock on the row.
            session.terminate_orphaned_session(&self.owner, token)?;
        }

        let mut steps = vec![TransactionStep::Sql(format!(
            "INSERT INTO litepost_ledger ({}, lanes, seq, token, last_hash, updated_at) VALUES ({}, 1, 0, 0, '', 0){}",
            LEDGER_KEY_COLUMNS.join(", "),
            self.key_literals,
            self.server.on_conflict_clause(&LEDGER_KEY_COLUMNS, &[])
        ))];
        steps.extend(token.map(|token| {
            let filter = &self.key_filter;
            TransactionStep::Sql(format!(
                "UPDATE litepost_ledger SET token = {token}, updated_at = updated_at + 1 WHERE {filter} AND token <= {token}"
            ))
        }));
        session.run_and_commit(&steps)?;

        let ledger_row = self.read(session)?.ok_or(StepFault::GuardFailed)?;
        if token.is_some_and(|token| ledger_row.token > token) { Err(fenced_error()) } else { Ok(ledger_row) }
    }

    /// Locks the row and changes it from `from` to `to`.
    pub(super) fn advance_step(&self, from: &ReplicaLedgerRow, to: &ReplicaLedgerRow) -> TransactionStep {
        let (seq, hash) = to.position.as_ref().map_or((0, ""), |position| (position.seq, position.hash.as_str()));
        TransactionStep::Guard {
            table: "litepost_ledger",
            set: format!("seq = {seq}, last_hash = {}, updated_at = {}", self.server.text_literal(hash), to.revision),
            filter: format!("{} AND updated_at = {}", self.key_filter, from.revision),
        }
    }

    pub(super) fn save_state(&self, state: &str) -> TransactionStep {
        let state = self.server.text_literal(state);
        let on_conflict_clause = self.server.on_conflict_clause(&LEDGER_KEY_COLUMNS, &["state"]);
        TransactionStep::Sql(format!(
            "INSERT INTO {STATE_TABLE} ({}, state) VALUES ({}, {state}){on_conflict_clause}",
            LEDGER_KEY_COLUMNS.join(", "),
            self.key_literals
        ))
    }

    /// Deletes the positions and states of the origin that the SQL expression `origin` gives.
    pub(super) fn delete_origin_steps(origin: &str) -> [TransactionStep; 2] {
        ["litepost_ledger", STATE_TABLE]
            .map(|table| TransactionStep::Sql(format!("DELETE FROM {table} WHERE origin = {origin}")))
    }

    /// The table of records comes last, so that its existence implies that of the others.
    pub(super) fn create_tables_steps(server: &ServerProfile) -> Vec<TransactionStep> {
        let (short_text, long_text, options) = match server.dialect {
            Dialect::Postgres => ("text", "text", String::new()),
            Dialect::MySql(_) => ("varchar(255)", "longtext", super::ddl::mysql_table_options(server)),
            Dialect::Sqlite => ("TEXT", "TEXT", String::new()),
        };

        let ledger_sql = litepost_sql::ledger::schema(server.dialect);
        let state_sql = format!(
            "CREATE TABLE IF NOT EXISTS {STATE_TABLE} (origin {short_text} NOT NULL, epoch bigint NOT NULL, destination {short_text} NOT NULL, \
             generation bigint NOT NULL, lane bigint NOT NULL, state {long_text} NOT NULL, PRIMARY KEY ({})){options}",
            LEDGER_KEY_COLUMNS.join(", ")
        );
        let records_sql = format!(
            "CREATE TABLE IF NOT EXISTS {RECORDS_TABLE} (name {short_text} PRIMARY KEY, record {long_text} NOT NULL){options}"
        );

        let ledger_sql = ledger_sql.split(';').map(str::trim).filter(|sql| !sql.is_empty()).map(str::to_owned);
        ledger_sql.chain([state_sql, records_sql]).map(TransactionStep::Sql).collect()
    }
}

/// The source's tables that its other replicas fill in this target.
pub(super) fn tables_of_other_replicas(
    session: &mut dyn TargetSession,
    owner: &ReplicaOwner,
) -> Result<Vec<String>, StepFault> {
    #[derive(Default, Deserialize)]
    struct TableRecords {
        tables: serde_json::Map<String, serde_json::Value>,
    }

    let [origin, own_destination] = [&owner.origin, &owner.destination].map(|name| session.server().text_literal(name));
    let epoch = owner.epoch;
    let sql = format!(
        "SELECT state FROM {STATE_TABLE} WHERE origin = {origin} AND epoch = {epoch} AND destination <> {own_destination}"
    );

    let table_names_in_state = |row: &SourceRow| {
        serde_json::from_str::<TableRecords>(&text_at(row, 0))
            .unwrap_or_default()
            .tables
            .into_iter()
            .map(|(name, _)| name)
    };
    Ok(session.query(&sql)?.iter().flat_map(table_names_in_state).collect())
}

fn is_installed(session: &mut dyn TargetSession) -> Result<bool, StepFault> {
    existing::has_tables(session, &["litepost_ledger", STATE_TABLE, RECORDS_TABLE])
}

pub(super) fn fenced_error() -> Error {
    Error::Target(Unavailable::new(UnavailableKind::Fenced, "another relay has taken over this replica"))
}
