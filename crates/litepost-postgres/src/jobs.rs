//! The SQL behind [`litepost_store::jobs`]. The producers' side is in `sql/jobs.sql`.
//!
//! A transaction that has cancelled a job locks its row until it ends. Invariant: no write waits long for such a lock.

use litepost_core::pipeline::Settlement;
use litepost_core::{DEAD_JOB_TOPIC, Millis, Seq};
use litepost_store::StoreError;
use litepost_store::jobs::{self, JobChange, JobEvent, JobState, JobStatus, JobTable};
use litepost_store::lanes::Lease;
use serde_json::{Value as Json, json};
use tokio_postgres::Row;

use crate::db::{Db, RowColumns as _};
use crate::lanes::DATABASE_IS_NOT_A_COPY;
use crate::lock::{LAZY_COMMIT_SQL, PLANNER_SETTINGS};
use crate::snapshot::STORED_EVENTS;

const DOING: &str = "tracking a job";

const SHORT_LOCK_TIMEOUT_SQL: &str = "SET LOCAL lock_timeout = 50";

/// Writes the rows of `$1` whose `state` and `stopping` are unchanged, if `held` has a row. Returns that, and their ids.
const REPLACE_JOBS: &str = "change AS (SELECT * FROM held, json_to_recordset($1::json) AS c(id text COLLATE \"C\", state text, attempt bigint, \
        progress text, result text, reason text, error text, stopping bigint, sink text, updated_at bigint, old_state text, \
        was_stopping bigint)), \
    inserted AS (INSERT INTO litepost_relay_job (id, state, attempt, progress, result, reason, error, stopping, sink, updated_at) \
      SELECT id, state, attempt, progress, result, reason, error, stopping, sink, updated_at FROM change WHERE old_state IS NULL \
      ON CONFLICT DO NOTHING RETURNING id), \
    updated AS (UPDATE litepost_relay_job j SET (state, attempt, progress, result, reason, error, stopping, sink, updated_at) = \
        (c.state, c.attempt, c.progress, c.result, c.reason, c.error, c.stopping, c.sink, c.updated_at) \
      FROM change c WHERE j.id = ANY ($2) AND (j.id, j.state, j.stopping) = (c.id, c.old_state, c.was_stopping) RETURNING j.id) \
    SELECT EXISTS (TABLE held), ARRAY(TABLE inserted UNION ALL TABLE updated)";

impl JobTable for Db {
    fn has_job_table(&self) -> Result<bool, StoreError> {
        let sql = "SELECT to_regclass(format('%I.litepost_relay_job', current_schema())) IS NOT NULL";
        Ok(self.query_value(DOING, sql, &[])? == Some(true))
    }

    fn job_events(&self, seqs: &[Seq]) -> Result<Vec<JobEvent>, StoreError> {
        let sql = format!("SELECT seq, id, topic, type, headers FROM {STORED_EVENTS} WHERE seq = ANY ($1)");
        let seqs: Vec<i64> = seqs.iter().map(|seq| seq.0).collect();
        let decode = |row: &Row| {
            let (id, topic, kind) = (row.column(1)?, row.column(2)?, row.column(3)?);
            Ok(JobEvent { seq: row.seq(0)?, id, topic, kind, headers: row.column(4)? })
        };
        self.query(DOING, &sql, &[&seqs])?.iter().map(decode).collect()
    }

    fn tracked_event(&self, id: &str) -> Result<Option<(Millis, Option<Millis>)>, StoreError> {
        let sql = "SELECT created_at, deliver_after FROM litepost_relay_job_event WHERE id = $1";
        self.query_first(DOING, sql, &[&id])?.map(|row| Ok((row.millis(0)?, row.optional_millis(1)?))).transpose()
    }

    fn read_jobs(&self, ids: &[&str]) -> Result<Vec<Option<JobStatus>>, StoreError> {
        let sql = "SELECT state, attempt, progress, result, reason, error, stopping, sink, updated_at \
            FROM unnest($1) WITH ORDINALITY wanted (id, n) \
            LEFT JOIN LATERAL (SELECT * FROM litepost_relay_job j WHERE j.id = wanted.id OFFSET 0) found ON true ORDER BY n";
        self.query_atomically(DOING, PLANNER_SETTINGS, sql, &[&ids.to_vec()])?.iter().map(decode_status).collect()
    }

    /// The shared lock on the lane's row makes a takeover wait for this write.
    fn replace_jobs(&self, lease: &Lease, changes: &[JobChange<'_>]) -> Result<Option<Vec<bool>>, StoreError> {
        let sql = format!(
            "WITH held AS (SELECT FROM litepost_cursor WHERE destination = $3 AND lane = $4 AND token = $5 AND owner = $6 \
             AND {DATABASE_IS_NOT_A_COPY} FOR SHARE), {REPLACE_JOBS}"
        );
        let charset = self.charset()?;
        let to_json = |JobChange { id, old, new }: &JobChange<'_>| {
            let escape_json = |text: &Option<String>| text.as_deref().map(|text| charset.escape_json(text));
            json!({
                "id": id, "state": new.state, "attempt": new.attempt, "progress": escape_json(&new.progress),
                "result": escape_json(&new.result), "reason": new.reason,
                "error": new.error.as_deref().map(|error| charset.escape_unsupported(error)),
                "stopping": i64::from(new.stopping), "sink": new.sink, "updated_at": new.updated_at.0,
                "old_state": old.map(|(state, _)| state), "was_stopping": old.map(|(_, stopping)| i64::from(stopping)),
            })
        };
        let rows = changes.iter().map(to_json).collect::<Json>().to_string();
        let ids: Vec<&str> = changes.iter().map(|change| change.id).collect();

        let setup = format!("{LAZY_COMMIT_SQL}; {PLANNER_SETTINGS}; {SHORT_LOCK_TIMEOUT_SQL}");
        let (destination, lane, owner) = (&*lease.destination, i64::from(lease.lane), &*lease.owner);
        let answer =
            match self.query_atomically(DOING, &setup, &sql, &[&rows, &ids, &destination, &lane, &lease.token, &owner])
            {
                Err(StoreError::Locked { .. }) => return Err(StoreError::JobLocked),
                answer => answer?,
            };

        let Some(row) = answer.first() else { return Ok(None) };
        let written_ids: std::collections::HashSet<&str> = row.column::<Vec<&str>>(1)?.into_iter().collect();
        Ok(row.column::<bool>(0)?.then(|| ids.iter().map(|id| written_ids.contains(id)).collect()))
    }

    fn expired_jobs(&self, after: &str, cutoff: Millis, limit: u16) -> Result<Vec<(String, bool)>, StoreError> {
        let sql = "SELECT id, CASE WHEN updated_at > $2 THEN false \
              WHEN EXISTS (SELECT FROM litepost_relay_job_event e WHERE e.id = j.id OFFSET 0) THEN false \
              WHEN state = 'cancelled' AND reason IS NOT NULL \
                THEN NOT EXISTS (SELECT FROM litepost_dead d WHERE d.id = j.id AND replayed_at IS NULL) ELSE true END \
            FROM litepost_relay_job j WHERE id > $1 ORDER BY id LIMIT $3";
        let rows = self.query_atomically(DOING, PLANNER_SETTINGS, sql, &[&after, &cutoff.0, &i64::from(limit)])?;
        rows.iter().map(|row| Ok((row.column(0)?, row.column(1)?))).collect()
    }

    fn delete_jobs(&self, ids: &[&str]) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_relay_job j WHERE id = ANY ($1) \
            AND NOT EXISTS (SELECT FROM litepost_relay_job_event e WHERE e.id = j.id OFFSET 0)";
        self.execute(DOING, sql, &[&ids.to_vec()]).map(drop)
    }
}

fn decode_status(row: &Row) -> Result<Option<JobStatus>, StoreError> {
    let Some(state) = row.column::<Option<&str>>(0)? else { return Ok(None) };
    Ok(Some(JobStatus {
        state: JobState::parse(state)?,
        attempt: row.column(1)?,
        progress: row.column(2)?,
        result: row.column(3)?,
        reason: row.column(4)?,
        error: row.column(5)?,
        stopping: row.column::<i64>(6)? != 0,
        sink: row.column(7)?,
        updated_at: row.millis(8)?,
    }))
}

/// Marks a settlement's dead jobs, and appends the events that call their hooks. Needs the settlement's transaction.
pub(crate) fn record_deaths(tx: &Db, lease: &Lease, settlement: &Settlement, now: Millis) -> Result<(), StoreError> {
    tx.execute_batch(DOING, SHORT_LOCK_TIMEOUT_SQL)?;
    let hooks = jobs::record_deaths(tx, lease, settlement, now)?;
    tx.execute_batch(DOING, &tx.access().lock_timeout_sql())?;
    if hooks.is_empty() {
        return Ok(());
    }

    // Each event replaces a pending one, so it does not pass `litepost_admit`. `litepost_advance` takes running totals of bytes.
    let sql = format!(
        "WITH hook AS MATERIALIZED (SELECT h.n, h.type, h.headers, e.payload, e.is_binary, e.source, \
             sum(octet_length(e.payload)::bigint + octet_length(h.headers)) OVER (ORDER BY h.n)::bigint AS total \
           FROM unnest($1, $2, $3) WITH ORDINALITY h (seq, type, headers, n) \
           JOIN (SELECT * FROM {STORED_EVENTS} WHERE seq = ANY ($1)) e USING (seq)), \
         head AS MATERIALIZED (SELECT litepost_advance(array_agg(total ORDER BY n)) AS seq FROM hook) \
         INSERT INTO litepost_log_data (seq, id, topic, type, payload, is_binary, headers, source, created_at, only_for) \
           SELECT head.seq + n, litepost_new_id(), $4, type, payload, is_binary, headers, source, litepost_now(), $5 FROM hook, head"
    );
    let charset = tx.charset()?;
    let seqs: Vec<i64> = hooks.iter().map(|hook| hook.job_seq.0).collect();
    let kinds: Vec<&str> = hooks.iter().map(|hook| &*hook.kind).collect();
    let headers: Vec<String> = hooks.iter().map(|hook| charset.escape_json(&hook.headers)).collect();
    tx.execute(DOING, &sql, &[&seqs, &kinds, &headers, &DEAD_JOB_TOPIC, &&*lease.destination]).map(drop)
}
