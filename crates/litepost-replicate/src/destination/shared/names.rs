//! Binds the name of each source to one file.
//!
//! Invariants: a name passes to another file only on request, or after its source was removed. A file that has lost its name
//! gets it back only on request.

use litepost_store::text::quoted;
use serde::Serialize;

use super::{CREATION_LOCK_SQL, SourceTag, copies};
use crate::Error;
use crate::destination::dialect::ServerProfile;
use crate::destination::ledger::{ReplicaLedgerSql, TableRecord};
use crate::destination::session::{StepFault, TargetSession, TransactionStep, bool_at, integer_at, text_at};
use crate::destination::{ReplicaOwner, existing, refused};

const SOURCES_TABLE: &str = "litepost_target_source";

/// `origin` is NULL after a removal. `former` lists the files that have lost the name.
const CREATE_TABLE_SQL: &str = "CREATE TABLE IF NOT EXISTS litepost_target_source (name text PRIMARY KEY, origin text,
    epoch bigint NOT NULL, former text[] NOT NULL DEFAULT '{}', last_commit timestamptz)";

const CREATE_VIEW_SQL: &str = "CREATE OR REPLACE VIEW litepost_sources AS SELECT name, last_commit,
      (SELECT jsonb_object_agg(c.name, (SELECT jsonb_agg(k ORDER BY k) FROM jsonb_object_keys(record -> 'types') k))
       FROM litepost_target_copy c WHERE c.source = s.name) AS tables
    FROM litepost_target_source s WHERE origin IS NOT NULL";

/// A source, as its target knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct KnownSource {
    /// Its name.
    pub name: String,
    /// The time since its last transaction; `None` until its first copy is complete.
    pub last_commit_age_ms: Option<i64>,
}

/// How a name relates to a file that may use it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceNameStatus {
    /// The target has no shared tables yet.
    NotInstalled,
    Available,
    Own,
}

fn is_installed(session: &mut dyn TargetSession) -> Result<bool, StepFault> {
    let table = session.server().text_literal(&session.server().qualified_table(SOURCES_TABLE));
    Ok(session.query(&format!("SELECT to_regclass({table}) IS NOT NULL"))?.iter().any(|row| bool_at(row, 0)))
}

fn create_metadata_tables(session: &mut dyn TargetSession) -> Result<(), StepFault> {
    let mut steps = vec![TransactionStep::Sql(CREATION_LOCK_SQL.into())];
    // Repeating the definitions would lock tables that another source already uses.
    steps.push(TransactionStep::require(&format!(
        "NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = current_schema() AND tablename = '{SOURCES_TABLE}')"
    )));
    steps.extend(ReplicaLedgerSql::create_tables_steps(session.server()));
    steps.extend(
        [CREATE_TABLE_SQL, copies::CREATE_TABLE_SQL, CREATE_VIEW_SQL].map(|sql| TransactionStep::Sql(sql.into())),
    );

    match session.run_and_commit(&steps) {
        // Another source has created them first.
        Err(StepFault::GuardFailed) => session.rollback(),
        result => result,
    }
}

/// The condition under which `owner` may have the name in the row `s`.
fn may_bind_condition(server: &ServerProfile, owner: &ReplicaOwner) -> String {
    let origin = server.text_literal(&owner.origin);
    let epoch = owner.epoch;

    // A removed source has no origin, and `former` lists the files that have lost the name.
    format!(
        "CASE WHEN s.origin IS NULL THEN {origin} <> ALL (s.former) ELSE s.origin = {origin} AND s.epoch <= {epoch} END"
    )
}

/// Fails unless the file `owner` may use the source name `name`, which marks its rows in shared tables. Changes
/// nothing.
pub(super) fn check_name(
    session: &mut dyn TargetSession,
    name: &str,
    owner: &ReplicaOwner,
) -> Result<SourceNameStatus, Error> {
    if !is_installed(session)? {
        return Ok(SourceNameStatus::NotInstalled);
    }

    let server = session.server();
    let sql = format!(
        "SELECT origin, epoch, {} FROM {SOURCES_TABLE} s WHERE name = {}",
        may_bind_condition(server, owner),
        server.text_literal(name)
    );
    let Some(row) = session.query(&sql)?.pop() else { return Ok(SourceNameStatus::Available) };
    let origin = text_at(&row, 0);
    let epoch = integer_at(&row, 1);
    let may_use_name = bool_at(&row, 2);

    let take_over_hint = format!("add --source={} --take-over to the replicate command, once", quoted(name));
    if may_use_name {
        Ok(if origin == owner.origin && epoch == owner.epoch {
            SourceNameStatus::Own
        } else {
            SourceNameStatus::Available
        })
    } else if origin.is_empty() {
        Err(refused(
            format!("the source {name} was removed from the target"),
            format!("stop replicating this file; to copy it again, {take_over_hint}"),
        ))
    } else {
        Err(refused(
            format!("the name {name} belongs to another file in the target"),
            format!("give this file another name; to replace the other file's rows with its own, {take_over_hint}"),
        ))
    }
}

/// Gives the name to `owner` if it is new or `condition` holds.
fn assign_name_step(server: &ServerProfile, name: &str, owner: &ReplicaOwner, condition: &str) -> TransactionStep {
    let name = server.text_literal(name);
    let origin = server.text_literal(&owner.origin);
    let epoch = owner.epoch;
    TransactionStep::Sql(format!(
        "INSERT INTO {SOURCES_TABLE} AS s (name, origin, epoch) VALUES ({name}, {origin}, {epoch}) \
         ON CONFLICT (name) DO UPDATE SET origin = {origin}, epoch = {epoch} WHERE {condition}"
    ))
}

/// Reserves the source name `name`, which marks rows in shared tables, for the file `owner`. Fails if that file may not
/// have it.
pub(in crate::destination) fn bind_name(
    session: &mut dyn TargetSession,
    name: &str,
    owner: &ReplicaOwner,
) -> Result<(), Error> {
    match check_name(session, name, owner)? {
        SourceNameStatus::Own => return Ok(()),
        SourceNameStatus::NotInstalled => create_metadata_tables(session)?,
        SourceNameStatus::Available => {}
    }

    let step = assign_name_step(session.server(), name, owner, &may_bind_condition(session.server(), owner));
    session.run_and_commit(&[step])?;

    // The assignment does nothing if another file took the name first.
    check_name(session, name, owner).map(drop)
}

/// A step that locks a source's name until the transaction ends, by updating its row. It fails with
/// [`StepFault::GuardFailed`] unless the name still belongs to the file `owner`.
pub(in crate::destination) fn lock_name_step(
    server: &ServerProfile,
    name: &str,
    owner: &ReplicaOwner,
) -> TransactionStep {
    let filter = format!(
        "name = {} AND origin = {} AND epoch = {}",
        server.text_literal(name),
        server.text_literal(&owner.origin),
        owner.epoch
    );
    TransactionStep::Guard { table: SOURCES_TABLE, set: "last_commit = now()".into(), filter }
}

/// Takes a source name from the file that has it, and deletes that file's position in the ledger. The locks are taken
/// in the same order as in a source's transaction.
fn release_name_steps(server: &ServerProfile, name: &str) -> Vec<TransactionStep> {
    let name = server.text_literal(name);
    let [delete_position, delete_state] =
        ReplicaLedgerSql::delete_origin_steps(&format!("(SELECT origin FROM {SOURCES_TABLE} WHERE name = {name})"));
    // `former` lists the files that have lost the name, so that they do not take it back by themselves.
    let assignments = "origin = NULL, former = array_remove(former || origin, NULL), last_commit = NULL";
    vec![
        delete_position,
        delete_state,
        TransactionStep::Sql(format!("UPDATE {SOURCES_TABLE} SET {assignments} WHERE name = {name}")),
    ]
}

/// Gives the source name `name` to the file `owner`, even if another file has it. Returns whether [`bind_name`] would
/// have refused that.
pub(in crate::destination) fn take_over(
    session: &mut dyn TargetSession,
    name: &str,
    owner: &ReplicaOwner,
) -> Result<bool, Error> {
    match bind_name(session, name, owner) {
        Err(Error::Refused { .. }) => {}
        result => return result.map(|()| false),
    }

    let mut steps = release_name_steps(session.server(), name);
    let always_true_sql = "true";
    steps.push(assign_name_step(session.server(), name, owner, always_true_sql));
    session.run_and_commit(&steps)?;
    Ok(true)
}

/// Releases a source's name, which stops its writes, and deletes its rows from all shared tables, in one transaction.
pub(in crate::destination) fn remove_source(session: &mut dyn TargetSession, name: &str) -> Result<(), Error> {
    let server = session.server().clone();
    session.run_uncommitted(&release_name_steps(&server, name))?;

    // The tables are listed after the release, so that the source cannot fill another one meanwhile.
    let records = TableRecord::read_all(session)?;
    let tables = existing::read_tables(session, &records.keys().map(String::as_str).collect::<Vec<_>>())?;

    let mut steps = Vec::new();
    for (table, record) in records {
        let Some(column) = record.source_column else { continue };
        let tag = SourceTag { column, name: name.to_owned() };
        if let Some(existing) = tables.get(&table) {
            super::layout::require_litepost_comment(&table, existing)?;
            steps.push(TransactionStep::SlowSql(tag.delete_rows_sql(&server, &table)));
        }
        steps.push(TransactionStep::Sql(copies::delete_record_sql(&server, &tag, &table)));
    }
    Ok(session.run_and_commit(&steps)?)
}

/// The tables that the source `name` has copied, by their names in its file.
pub(in crate::destination) fn list_tables(session: &mut dyn TargetSession, name: &str) -> Result<Vec<String>, Error> {
    // The records are found by the name alone.
    let tag = SourceTag { column: String::new(), name: name.to_owned() };
    Ok(copies::read_records(session, &tag)?.into_values().map(|record| record.source).collect())
}

/// The sources that have not been removed, by name.
pub(in crate::destination) fn list_sources(session: &mut dyn TargetSession) -> Result<Vec<KnownSource>, Error> {
    let sql = format!(
        "SELECT name, last_commit IS NOT NULL, (extract(epoch FROM now() - last_commit) * 1000)::bigint \
         FROM {SOURCES_TABLE} WHERE origin IS NOT NULL ORDER BY name"
    );
    let rows = if is_installed(session)? { session.query(&sql)? } else { Vec::new() };

    let sources = rows.iter().map(|row| KnownSource {
        name: text_at(row, 0),
        last_commit_age_ms: bool_at(row, 1).then(|| integer_at(row, 2).max(0)),
    });
    Ok(sources.collect())
}
