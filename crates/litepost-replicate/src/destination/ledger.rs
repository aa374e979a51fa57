//! What a target records about a replica: its position, the replicator's state, and the tables that belong to it.
//!
//! The position is a row of the SQL destinations' ledger. Invariant: every write of that row raises its `updated_at`,
//! and every transaction first checks that this is still the value that it has read. Before it writes a table, it also locks
//! that table's record and checks its owner.

use std::collections::BTreeMap;

use litepost_core::{Unavailable, UnavailableKind};
use litepost_sql::dialect::Dialect;
use serde::{Deserialize, Serialize};

use super::dialect::ServerProfile;
use super::session::{StepFault, TargetSession, TransactionStep, integer, text};
use super::value::KeyForm;
use super::{ReplicaOwner, ReplicaPosition, existing, refused};
use crate::Error;
use crate::table::SourceRow;

const STATE: &str = "litepost_target_state";
const TABLES: &str = "litepost_target_table";
const KEY: [&str; 5] = ["origin", "epoch", "destination", "generation", "lane"];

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
    /// Whether the rows that were copied under this record are those that `wanted` describes.
    pub(super) fn has_rows_of(&self, wanted: &Self) -> bool {
        (&self.shape, &self.forms, &self.zones) == (&wanted.shape, &wanted.forms, &wanted.zones)
    }

    pub(super) fn save(&self, engine: &ServerProfile, name: &str) -> TransactionStep {
        let record = engine.text(&serde_json::to_string(self).unwrap_or_default());
        let (name, replace) = (engine.text(&engine.fold_table(name)), engine.on_conflict(&["name"], &["record"]));
        TransactionStep::Sql(format!("INSERT INTO {TABLES} (name, record) VALUES ({name}, {record}){replace}"))
    }

    /// Makes this the record of a table. Fails with [`StepFault::Moved`] unless the table has no record, or that of this or the
    /// `previous` owner.
    pub(super) fn claim(&self, engine: &ServerProfile, name: &str, previous: Option<&Self>) -> [TransactionStep; 2] {
        let record = engine.text(&serde_json::to_string(self).unwrap_or_default());
        let (name, ignore) = (engine.text(&engine.fold_table(name)), engine.on_conflict(&["name"], &[]));
        let filter =
            format!("name = {name} AND ({} OR {})", self.is_owner(engine), previous.unwrap_or(self).is_owner(engine));
        [
            TransactionStep::Sql(format!("INSERT INTO {TABLES} (name, record) VALUES ({name}, {record}){ignore}")),
            TransactionStep::Guard { table: TABLES, set: format!("record = {record}"), filter },
        ]
    }

    /// Locks the record of a table. Fails with [`StepFault::Moved`] unless it still has this owner.
    pub(super) fn hold(&self, engine: &ServerProfile, name: &str) -> TransactionStep {
        let filter = format!("name = {} AND {}", engine.text(&engine.fold_table(name)), self.is_owner(engine));
        TransactionStep::Guard { table: TABLES, set: "record = record".to_owned(), filter }
    }

    fn is_owner(&self, engine: &ServerProfile) -> String {
        let epoch = self.epoch.map(|epoch| format!("\"epoch\":{epoch},")).unwrap_or_default();
        let start = format!("{{\"origin\":{},{epoch}\"source\":", serde_json::json!(self.origin));
        format!("substr(record, 1, {}) = {}", start.chars().count(), engine.text(&start))
    }

    pub(super) fn forget(engine: &ServerProfile, name: &str) -> TransactionStep {
        TransactionStep::Sql(format!("DELETE FROM {TABLES} WHERE name = {}", engine.text(name)))
    }

    /// By the table's folded name.
    pub(super) fn read_all(session: &mut dyn TargetSession) -> Result<BTreeMap<String, Self>, Error> {
        if !is_installed(session)? {
            return Ok(BTreeMap::new());
        }
        let rows = session.query(&format!("SELECT name, record FROM {TABLES}"))?;
        let read = rows.iter().map(|row| Ok((text(row, 0), serde_json::from_str(&text(row, 1))?)));
        read.collect::<serde_json::Result<_>>().map_err(|_| {
            refused(
                format!("the target's table {TABLES} is damaged"),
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
    /// The mark after a transaction that ends at `position`.
    pub(super) fn next(&self, position: Option<&ReplicaPosition>) -> Self {
        let revision = litepost_store::clock::wall().0.max(self.revision + 1);
        Self { token: self.token, revision, position: position.or(self.position.as_ref()).cloned() }
    }
}

pub(super) struct ReplicaLedgerSql {
    engine: ServerProfile,
    owner: ReplicaOwner,
    /// The owner as a list of literals, and as a condition.
    values: String,
    filter: String,
    is_installed: bool,
}

impl ReplicaLedgerSql {
    pub(super) fn new(engine: &ServerProfile, owner: &ReplicaOwner) -> Self {
        let (origin, epoch, destination) = (engine.text(&owner.origin), owner.epoch, engine.text(&owner.destination));
        Self {
            engine: engine.clone(),
            owner: owner.clone(),
            values: format!("{origin}, {epoch}, {destination}, 0, 0"),
            filter: format!(
                "origin = {origin} AND epoch = {epoch} AND destination = {destination} AND generation = 0 AND lane = 0"
            ),
            is_installed: false,
        }
    }

    pub(super) fn read(&mut self, session: &mut dyn TargetSession) -> Result<Option<ReplicaLedgerRow>, StepFault> {
        self.is_installed = self.is_installed || is_installed(session)?;
        if !self.is_installed {
            return Ok(None);
        }
        let filter = &self.filter;
        let rows = session.query(&format!(
            "SELECT token, updated_at, seq, last_hash, (SELECT state FROM {STATE} WHERE {filter}) FROM litepost_ledger WHERE {filter}"
        ))?;
        Ok(rows.first().map(|row| {
            let position = ReplicaPosition { seq: integer(row, 2), hash: text(row, 3), state: text(row, 4) };
            let has_committed = row.get(4).is_some_and(|state| *state != crate::table::SourceValue::Null);
            ReplicaLedgerRow {
                token: integer(row, 0),
                revision: integer(row, 1),
                position: has_committed.then_some(position),
            }
        }))
    }

    /// Creates the row if necessary. With a `token`, also records it and invalidates every other connection's mark.
    pub(super) fn claim(
        &mut self,
        session: &mut dyn TargetSession,
        token: Option<i64>,
    ) -> Result<ReplicaLedgerRow, Error> {
        if !self.is_installed && !is_installed(session)? {
            session.run(&Self::definitions(&self.engine), true)?;
        }
        self.is_installed = true;
        if let Some(token) = token {
            session.terminate_vanished(&self.owner, token)?;
        }
        let mut steps = vec![TransactionStep::Sql(format!(
            "INSERT INTO litepost_ledger ({}, lanes, seq, token, last_hash, updated_at) VALUES ({}, 1, 0, 0, '', 0){}",
            KEY.join(", "),
            self.values,
            self.engine.on_conflict(&KEY, &[])
        ))];
        steps.extend(token.map(|token| {
            let filter = &self.filter;
            TransactionStep::Sql(format!(
                "UPDATE litepost_ledger SET token = {token}, updated_at = updated_at + 1 WHERE {filter} AND token <= {token}"
            ))
        }));
        session.run(&steps, true)?;
        let mark = self.read(session)?.ok_or(StepFault::Moved)?;
        if token.is_some_and(|token| mark.token > token) { Err(fenced()) } else { Ok(mark) }
    }

    /// Locks the row and changes it from `from` to `to`.
    pub(super) fn advance(&self, from: &ReplicaLedgerRow, to: &ReplicaLedgerRow) -> TransactionStep {
        let (seq, hash) = to.position.as_ref().map_or((0, ""), |position| (position.seq, position.hash.as_str()));
        TransactionStep::Guard {
            table: "litepost_ledger",
            set: format!("seq = {seq}, last_hash = {}, updated_at = {}", self.engine.text(hash), to.revision),
            filter: format!("{} AND updated_at = {}", self.filter, from.revision),
        }
    }

    pub(super) fn save_state(&self, state: &str) -> TransactionStep {
        let (state, replace) = (self.engine.text(state), self.engine.on_conflict(&KEY, &["state"]));
        TransactionStep::Sql(format!(
            "INSERT INTO {STATE} ({}, state) VALUES ({}, {state}){replace}",
            KEY.join(", "),
            self.values
        ))
    }

    /// Deletes the positions and states of the origin that the SQL expression `origin` gives.
    pub(super) fn forget(origin: &str) -> [TransactionStep; 2] {
        ["litepost_ledger", STATE]
            .map(|table| TransactionStep::Sql(format!("DELETE FROM {table} WHERE origin = {origin}")))
    }

    /// The table of records comes last, so that its existence implies that of the others.
    pub(super) fn definitions(engine: &ServerProfile) -> Vec<TransactionStep> {
        let (short, long, options) = match engine.dialect {
            Dialect::Postgres => ("text", "text", String::new()),
            Dialect::MySql(_) => ("varchar(255)", "longtext", super::ddl::mysql_options(engine)),
            Dialect::Sqlite => ("TEXT", "TEXT", String::new()),
        };
        let ledger = litepost_sql::ledger::schema(engine.dialect);
        let state = format!(
            "CREATE TABLE IF NOT EXISTS {STATE} (origin {short} NOT NULL, epoch bigint NOT NULL, destination {short} NOT NULL, \
             generation bigint NOT NULL, lane bigint NOT NULL, state {long} NOT NULL, PRIMARY KEY ({})){options}",
            KEY.join(", ")
        );
        let tables =
            format!("CREATE TABLE IF NOT EXISTS {TABLES} (name {short} PRIMARY KEY, record {long} NOT NULL){options}");
        let ledger = ledger.split(';').map(str::trim).filter(|sql| !sql.is_empty()).map(str::to_owned);
        ledger.chain([state, tables]).map(TransactionStep::Sql).collect()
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
    let [origin, own] = [&owner.origin, &owner.destination].map(|name| session.engine().text(name));
    let epoch = owner.epoch;
    let sql = format!("SELECT state FROM {STATE} WHERE origin = {origin} AND epoch = {epoch} AND destination <> {own}");
    let tables = |row: &SourceRow| {
        serde_json::from_str::<TableRecords>(&text(row, 0)).unwrap_or_default().tables.into_iter().map(|(name, _)| name)
    };
    Ok(session.query(&sql)?.iter().flat_map(tables).collect())
}

fn is_installed(session: &mut dyn TargetSession) -> Result<bool, StepFault> {
    existing::has_tables(session, &["litepost_ledger", STATE, TABLES])
}

pub(super) fn fenced() -> Error {
    Error::Target(Unavailable::new(UnavailableKind::Fenced, "another relay has taken over this replica"))
}
