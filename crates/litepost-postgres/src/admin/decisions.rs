//! Writes pauses, skip marks and accepted gaps.

use litepost_core::{Millis, Seq};
use litepost_store::admin::DecisionAdmin;
use litepost_store::operations::{AuditAttribution, PauseRecord};
use litepost_store::{Cancellation, StoreError};

use crate::snapshot::{PostgresSnapshot, STORED_EVENTS};

const MARKING: &str = "skipping events";

impl DecisionAdmin for PostgresSnapshot<'_> {
    fn save_pause(&self, pause: &PauseRecord) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_pause (destination, kind, name, paused_at, actor, reason) VALUES ($1, $2, $3, $4, $5, $6) \
            ON CONFLICT (destination, kind, name) DO UPDATE SET paused_at = $4, actor = $5, reason = $6";
        let PauseRecord { destination, kind, name, paused_at, actor, reason } = pause;
        self.execute("pausing", sql, &[destination, kind, name, &paused_at.0, actor, reason])
    }

    fn delete_pause(&self, destination: &str, kind: &str, name: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_pause WHERE destination = $1 AND kind = $2 AND name = $3";
        self.execute("resuming", sql, &[&destination, &kind, &name])
    }

    fn mark_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError> {
        litepost_store::StoredState::mark_skipped(&*self.tx, destination, seq)
    }

    fn mark_replaced(&self, destination: &str, seq: Seq) -> Result<(), StoreError> {
        // A negative position marks the event as replaced, and a positive one as skipped.
        let sql = format!(
            "INSERT INTO litepost_skip (destination, seq) SELECT $1, -seq FROM {STORED_EVENTS} WHERE seq = $2 ON CONFLICT DO NOTHING"
        );
        self.execute(MARKING, &sql, &[&destination, &seq.0])
    }

    fn delete_marks(&self, destination: &str, limit: u32) -> Result<usize, StoreError> {
        let sql = "DELETE FROM litepost_skip WHERE destination = $1 AND seq IN \
            (SELECT seq FROM litepost_skip WHERE destination = $1 ORDER BY seq LIMIT $2)";
        self.execute_and_count("deleting skip marks", sql, &[&destination, &i64::from(limit)])
    }

    /// Whether there was a scheduled event to cancel.
    fn cancel(&self, cancellation: &Cancellation) -> Result<bool, StoreError> {
        let [id, topic, dedup_key] = cancellation.columns();
        let changed_rows =
            self.execute_and_count("cancelling events", crate::contract::CANCEL, &[&id, &topic, &dedup_key])?;
        Ok(changed_rows > 0)
    }

    fn cancel_job(&self, id: &str, stop: bool) -> Result<bool, StoreError> {
        let sql = "INSERT INTO litepost_relay_job_cancel (id, stop) VALUES ($1, $2)";
        Ok(self.execute_and_count("cancelling a job", sql, &[&id, &stop])? > 0)
    }

    fn accept_gap(&self, first: Seq, last: Seq, attribution: &AuditAttribution, now: Millis) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_hole AS h (first_seq, last_seq, accepted_at, actor, reason) VALUES ($1, $2, $3, $4, $5) \
            ON CONFLICT (first_seq) DO UPDATE SET last_seq = greatest(h.last_seq, excluded.last_seq)";
        self.execute("skipping gaps", sql, &[&first.0, &last.0, &now.0, &attribution.actor, &attribution.reason])
    }
}
