//! Binds the name of each source to one file.
//!
//! Invariants: a name passes to another file only on request, or after its source was removed. A file that has lost its name
//! gets it back only on request.

use litepost_store::text::quoted;
use serde::Serialize;

use super::{CREATION_LOCK, SourceTag, copies};
use crate::Error;
use crate::destination::dialect::ServerProfile;
use crate::destination::ledger::{ReplicaLedgerSql, TableRecord};
use crate::destination::session::{StepFault, TargetSession, TransactionStep, flag, integer, text};
use crate::destination::{ReplicaOwner, existing, refused};

const NAMES: &str = "litepost_target_source";

/// `origin` is NULL after a removal. `former` lists the files that have lost the name.
const DEFINITION: &str = "CREATE TABLE IF NOT EXISTS litepost_target_source (name text PRIMARY KEY, origin text,
    epoch bigint NOT NULL, former text[] NOT NULL DEFAULT '{}', last_commit timestamptz)";

const VIEW: &str = "CREATE OR REPLACE VIEW litepost_sources AS SELECT name, last_commit,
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
    let table = session.engine().text(&session.engine().table(NAMES));
    Ok(session.query(&format!("SELECT to_regclass({table}) IS NOT NULL"))?.iter().any(|row| flag(row, 0)))
}

fn install(session: &mut dyn TargetSession) -> Result<(), StepFault> {
    let mut steps = vec![TransactionStep::Sql(CREATION_LOCK.into())];
    // Repeating the definitions would lock tables that another source already uses.
    steps.push(TransactionStep::require(&format!(
        "NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = current_schema() AND tablename = '{NAMES}')"
    )));
    steps.extend(ReplicaLedgerSql::definitions(session.engine()));
    steps.extend([DEFINITION, copies::DEFINITION, VIEW].map(|sql| TransactionStep::Sql(sql.into())));
    match session.run(&steps, true) {
        Err(StepFault::Moved) => session.rollback(),
        result => result,
    }
}

/// The condition under which `owner` may have the name in the row `s`.
fn may_bind(engine: &ServerProfile, owner: &ReplicaOwner) -> String {
    let (origin, epoch) = (engine.text(&owner.origin), owner.epoch);
    format!(
        "CASE WHEN s.origin IS NULL THEN {origin} <> ALL (s.former) ELSE s.origin = {origin} AND s.epoch <= {epoch} END"
    )
}

/// Fails if the file may not use the name. Changes nothing.
pub(super) fn check(
    session: &mut dyn TargetSession,
    name: &str,
    owner: &ReplicaOwner,
) -> Result<SourceNameStatus, Error> {
    if !is_installed(session)? {
        return Ok(SourceNameStatus::NotInstalled);
    }
    let engine = session.engine();
    let sql =
        format!("SELECT origin, epoch, {} FROM {NAMES} s WHERE name = {}", may_bind(engine, owner), engine.text(name));
    let Some(row) = session.query(&sql)?.pop() else { return Ok(SourceNameStatus::Available) };
    let (origin, take_over) =
        (text(&row, 0), format!("add --source={} --take-over to the replicate command, once", quoted(name)));
    if flag(&row, 2) {
        Ok(if origin == owner.origin && integer(&row, 1) == owner.epoch {
            SourceNameStatus::Own
        } else {
            SourceNameStatus::Available
        })
    } else if origin.is_empty() {
        Err(refused(
            format!("the source {name} was removed from the target"),
            format!("stop replicating this file; to copy it again, {take_over}"),
        ))
    } else {
        Err(refused(
            format!("the name {name} belongs to another file in the target"),
            format!("give this file another name; to replace the other file's rows with its own, {take_over}"),
        ))
    }
}

/// Gives the name to `owner` if it is new or `condition` holds.
fn assign(engine: &ServerProfile, name: &str, owner: &ReplicaOwner, condition: &str) -> TransactionStep {
    let (name, origin, epoch) = (engine.text(name), engine.text(&owner.origin), owner.epoch);
    TransactionStep::Sql(format!(
        "INSERT INTO {NAMES} AS s (name, origin, epoch) VALUES ({name}, {origin}, {epoch}) \
         ON CONFLICT (name) DO UPDATE SET origin = {origin}, epoch = {epoch} WHERE {condition}"
    ))
}

/// Gives the name to the file, or fails if it may not have it.
pub(in crate::destination) fn bind(
    session: &mut dyn TargetSession,
    name: &str,
    owner: &ReplicaOwner,
) -> Result<(), Error> {
    match check(session, name, owner)? {
        SourceNameStatus::Own => return Ok(()),
        SourceNameStatus::NotInstalled => install(session)?,
        SourceNameStatus::Available => {}
    }
    let step = assign(session.engine(), name, owner, &may_bind(session.engine(), owner));
    session.run(&[step], true)?;
    check(session, name, owner).map(drop)
}

/// Locks the name until the transaction ends. Fails with [`StepFault::Moved`] unless the file still has it.
pub(in crate::destination) fn hold(engine: &ServerProfile, name: &str, owner: &ReplicaOwner) -> TransactionStep {
    let filter =
        format!("name = {} AND origin = {} AND epoch = {}", engine.text(name), engine.text(&owner.origin), owner.epoch);
    TransactionStep::Guard { table: NAMES, set: "last_commit = now()".into(), filter }
}

/// Takes the name from its file, and forgets that file's position. The locks are taken in the order of a source's transaction.
fn release(engine: &ServerProfile, name: &str) -> Vec<TransactionStep> {
    let name = engine.text(name);
    let [position, state] = ReplicaLedgerSql::forget(&format!("(SELECT origin FROM {NAMES} WHERE name = {name})"));
    let set = "origin = NULL, former = array_remove(former || origin, NULL), last_commit = NULL";
    vec![position, state, TransactionStep::Sql(format!("UPDATE {NAMES} SET {set} WHERE name = {name}"))]
}

/// Gives the name to the file in any case. Returns whether [`bind`] would have refused that.
pub(in crate::destination) fn take_over(
    session: &mut dyn TargetSession,
    name: &str,
    owner: &ReplicaOwner,
) -> Result<bool, Error> {
    match bind(session, name, owner) {
        Err(Error::Refused { .. }) => {}
        bound => return bound.map(|()| false),
    }
    let mut steps = release(session.engine(), name);
    steps.push(assign(session.engine(), name, owner, "true"));
    session.run(&steps, true)?;
    Ok(true)
}

/// Fences a source and deletes its rows, in one transaction.
pub(in crate::destination) fn remove(session: &mut dyn TargetSession, name: &str) -> Result<(), Error> {
    let engine = session.engine().clone();
    session.run(&release(&engine, name), false)?;
    // Only now can the source fill no further table.
    let records = TableRecord::read_all(session)?;
    let tables = existing::read(session, &records.keys().map(String::as_str).collect::<Vec<_>>())?;
    let mut steps = Vec::new();
    for (table, record) in records {
        let Some(column) = record.source_column else { continue };
        let tag = SourceTag { column, name: name.to_owned() };
        if let Some(existing) = tables.get(&table) {
            super::layout::require_marker(&table, existing)?;
            steps.push(TransactionStep::Slow(tag.clear(&engine, &table)));
        }
        steps.push(TransactionStep::Sql(copies::forget(&engine, &tag, &table)));
    }
    Ok(session.run(&steps, true)?)
}

/// The sources that have not been removed, by name.
pub(in crate::destination) fn list(session: &mut dyn TargetSession) -> Result<Vec<KnownSource>, Error> {
    let sql = format!(
        "SELECT name, last_commit IS NOT NULL, (extract(epoch FROM now() - last_commit) * 1000)::bigint \
         FROM {NAMES} WHERE origin IS NOT NULL ORDER BY name"
    );
    let rows = if is_installed(session)? { session.query(&sql)? } else { Vec::new() };
    let known = rows.iter().map(|row| KnownSource {
        name: text(row, 0),
        last_commit_age_ms: flag(row, 1).then(|| integer(row, 2).max(0)),
    });
    Ok(known.collect())
}
