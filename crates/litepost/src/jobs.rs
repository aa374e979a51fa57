//! The SQL behind [`litepost_store::jobs`].
//!
//! Invariant: the relay reads and writes a job's row under the write lock, so no cancellation comes in between.

use std::borrow::Borrow;

use litepost_core::{DEAD_JOB_TOPIC, Millis, Seq};
use litepost_store::jobs::{HookEvent, JobChange, JobEvent, JobState, JobStatus, JobTable};
use litepost_store::lanes::Lease;
use rusqlite::{Connection, Row, params};

use crate::aside::{ALL_EVENTS, SqliteState, lossy_text};
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

pub(crate) const DOING: &str = "tracking a job";

/// A query for the times of the stored tracked events whose id is the expression `$id`. It repeats the partial indexes' condition.
macro_rules! tracked_events {
    ($id:literal) => {
        concat!(
            "SELECT created_at, deliver_after FROM main.litepost_outbox WHERE id = ",
            $id,
            " AND instr(headers, '\"litepost-track\":') UNION ALL ",
            "SELECT created_at, deliver_after FROM main.litepost_aside WHERE id = ",
            $id,
            " AND instr(headers, '\"litepost-track\":')"
        )
    };
}

/// See [`JobTable::has_job_table`].
pub(crate) fn has_table(connection: &Connection) -> Result<bool, StoreError> {
    let sql = "SELECT 1 FROM main.sqlite_schema WHERE name = 'litepost_relay_job'";
    // The first check uses the connection's copy of the schema, which may predate a migration.
    Ok(connection.table_exists(Some("main"), "litepost_relay_job").doing(DOING)?
        || connection.exists(DOING, sql, [])?)
}

impl<C: Borrow<Connection>> JobTable for SqliteState<C> {
    fn has_job_table(&self) -> Result<bool, StoreError> {
        has_table(self.0.borrow())
    }

    fn job_events(&self, seqs: &[Seq]) -> Result<Vec<JobEvent>, StoreError> {
        let sql = format!("SELECT id, topic, type, headers FROM {ALL_EVENTS} WHERE seq = ?1");
        let read_event = |&seq: &Seq| {
            self.0.borrow().row(DOING, &sql, [seq.0], |row| {
                let [id, topic, kind] = [0, 1, 2].map(|column| text(row, column).unwrap_or_default());
                Ok(JobEvent { seq, id, topic, kind, headers: text(row, 3) })
            })
        };
        seqs.iter().filter_map(|seq| read_event(seq).transpose()).collect()
    }

    fn tracked_event(&self, id: &str) -> Result<Option<(Millis, Option<Millis>)>, StoreError> {
        let millis = crate::contract::millis;
        self.0.borrow().row(DOING, tracked_events!("?1"), [id], |row| {
            Ok((millis(row.get(0)?), row.get::<_, Option<i64>>(1)?.map(millis)))
        })
    }

    fn read_jobs(&self, ids: &[&str]) -> Result<Vec<Option<JobStatus>>, StoreError> {
        let sql = "SELECT state, attempt, progress, result, reason, error, stopping, sink, updated_at \
            FROM main.litepost_relay_job WHERE id = ?1";
        ids.iter().map(|id| self.0.borrow().row(DOING, sql, [id], decode_status)?.transpose()).collect()
    }

    fn replace_jobs(&self, lease: &Lease, changes: &[JobChange<'_>]) -> Result<Option<Vec<bool>>, StoreError> {
        let connection = self.0.borrow();
        let sql =
            "SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND lane = ?2 AND token = ?3 AND owner = ?4";
        if !connection.exists(DOING, sql, params![&*lease.destination, lease.lane, lease.token, &*lease.owner])? {
            return Ok(None);
        }

        let sql = "INSERT INTO main.litepost_relay_job (id, state, attempt, progress, result, reason, error, stopping, sink, updated_at) \
            VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10) ON CONFLICT (id) DO UPDATE SET state = ?2, attempt = ?3, progress = ?4, \
            result = ?5, reason = ?6, error = ?7, stopping = ?8, sink = ?9, updated_at = ?10 WHERE state = ?11 AND stopping = ?12";
        let replace = |JobChange { id, old, new }: &JobChange<'_>| {
            let JobStatus { state, attempt, progress, result, reason, error, stopping, sink, updated_at } = new;
            let (old_state, was_stopping) = old.map(|(state, stopping)| (state.as_str(), stopping)).unzip();
            let (state, updated_at) = (state.as_str(), updated_at.0);
            let values = (
                id,
                state,
                attempt,
                progress,
                result,
                reason,
                error,
                stopping,
                sink,
                updated_at,
                old_state,
                was_stopping,
            );
            Ok(connection.run(DOING, sql, values)? == 1)
        };
        changes.iter().map(replace).collect::<Result<_, _>>().map(Some)
    }

    fn expired_jobs(&self, after: &str, cutoff: Millis, limit: u16) -> Result<Vec<(String, bool)>, StoreError> {
        let sql = concat!(
            "SELECT id, CASE WHEN updated_at > ?2 OR EXISTS (",
            tracked_events!("j.id"),
            ") THEN 0 WHEN state = 'cancelled' AND reason IS NOT NULL \
               THEN id NOT IN (SELECT id FROM main.litepost_dead WHERE replayed_at IS NULL) ELSE 1 END \
             FROM main.litepost_relay_job j WHERE id > ?1 ORDER BY id LIMIT ?3"
        );
        self.0.borrow().rows(DOING, sql, params![after, cutoff.0, limit], |row| {
            Ok((text(row, 0).unwrap_or_default(), row.get(1)?))
        })
    }

    fn delete_jobs(&self, ids: &[&str]) -> Result<(), StoreError> {
        let sql =
            concat!("DELETE FROM main.litepost_relay_job WHERE id = ?1 AND NOT EXISTS (", tracked_events!("?1"), ")");
        ids.iter().try_for_each(|id| self.0.borrow().run(DOING, sql, [id]).map(drop))
    }
}

fn text(row: &Row<'_>, column: usize) -> Option<String> {
    lossy_text(row, column).map(String::from)
}

fn decode_status(row: &Row<'_>) -> rusqlite::Result<Result<JobStatus, StoreError>> {
    let status = JobStatus {
        state: JobState::default(),
        attempt: row.get(1)?,
        progress: text(row, 2),
        result: text(row, 3),
        reason: text(row, 4),
        error: text(row, 5),
        stopping: row.get(6)?,
        sink: text(row, 7),
        updated_at: Millis(row.get(8)?),
    };
    Ok(JobState::parse(&lossy_text(row, 0).unwrap_or_default()).map(|state| JobStatus { state, ..status }))
}

/// Appends the event that calls a dead job's hook. The limits on pending events exempt its topic.
pub(crate) fn append_hook(tx: &Connection, destination: &str, hook: &HookEvent) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO main.litepost_outbox (topic, type, payload, headers, source, only_for) \
         SELECT ?1, ?2, payload, ?3, source, ?4 FROM {ALL_EVENTS} WHERE seq = ?5"
    );
    tx.run(DOING, &sql, params![DEAD_JOB_TOPIC, hook.kind, hook.headers, destination, hook.job_seq.0]).map(drop)
}

/// Lets the dead jobs wait again whose dead letters are about to be replayed. `condition` selects those letters, and has the
/// parameters from `?2` on.
pub(crate) fn revive(
    tx: &Connection,
    now: Millis,
    condition: &str,
    values: &[&dyn rusqlite::ToSql],
) -> Result<(), StoreError> {
    if !has_table(tx)? {
        return Ok(());
    }

    let sql = format!(
        "UPDATE main.litepost_relay_job SET state = 'waiting', reason = NULL, updated_at = ?1 WHERE state = 'dead' \
         AND (id, sink) IN (SELECT id, destination FROM main.litepost_dead WHERE replayed_at IS NULL AND {condition})"
    );
    tx.run(DOING, &sql, &*[params![now.0], values].concat()).map(drop)
}

/// Lets the dead jobs of a renamed destination follow their dead letters.
pub(crate) fn rename_sink(tx: &Connection, old_name: &str, new_name: &str) -> Result<(), StoreError> {
    if has_table(tx)? {
        let sql = "UPDATE main.litepost_relay_job SET sink = ?2 WHERE sink = ?1 AND state = 'dead'";
        tx.run(DOING, sql, [old_name, new_name])?;
    }
    Ok(())
}
