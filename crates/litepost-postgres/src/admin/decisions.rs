//! Writes pauses, skip marks and accepted gaps.

use litepost_core::{Millis, Seq};
use litepost_store::admin::DecisionAdmin;
use litepost_store::operations::{AuditAttribution, PauseRecord};
use litepost_store::{Cancellation, StoreError};

use crate::snapshot::{EVENTS, PostgresSnapshot};

const MARKING: &str = "skipping events";

impl DecisionAdmin for PostgresSnapshot<'_> {
    fn save_pause(&self, pause: &PauseRecord) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_pause (destination, kind, name, paused_at, actor, reason) VALUES ($1, $2, $3, $4, $5, $6) \
            ON CONFLICT (destination, kind, name) DO UPDATE SET paused_at = $4, actor = $5, reason = $6";
        let PauseRecord { destination, kind, name, paused_at, actor, reason } = pause;
        self.run("pausing", sql, &[destination, kind, name, &paused_at.0, actor, reason])
    }

    fn delete_pause(&self, destination: &str, kind: &str, name: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_pause WHERE destination = $1 AND kind = $2 AND name = $3";
        self.run("resuming", sql, &[&destination, &kind, &name])
    }

    fn mark_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError> {
        litepost_store::StoredState::mark_skipped(&*self.tx, destination, seq)
    }

    fn mark_replaced(&self, destination: &str, seq: Seq) -> Result<(), StoreError> {
        let sql = format!(
            "INSERT INTO litepost_skip (destination, seq) SELECT $1, -seq FROM {EVENTS} WHERE seq = $2 ON CONFLICT DO NOTHING"
        );
        self.run(MARKING, &sql, &[&destination, &seq.0])
    }

    fn delete_marks(&self, destination: &str, limit: u32) -> Result<usize, StoreError> {
        let sql = "DELETE FROM litepost_skip WHERE destination = $1 AND seq IN \
            (SELECT seq FROM litepost_skip WHERE destination = $1 ORDER BY seq LIMIT $2)";
        self.execute("deleting skip marks", sql, &[&destination, &i64::from(limit)])
    }

    fn cancel(&self, cancellation: &Cancellation) -> Result<Option<bool>, StoreError> {
        let [id, topic, dedup_key] = cancellation.columns();
        let insert = || self.execute("cancelling events", crate::contract::CANCEL, &[&id, &topic, &dedup_key]);
        Ok(crate::cancelled::is_available(&self.tx)?.then(insert).transpose()?.map(|rows| rows > 0))
    }

    fn accept_gap(&self, first: Seq, last: Seq, who: &AuditAttribution, now: Millis) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_hole AS h (first_seq, last_seq, accepted_at, actor, reason) VALUES ($1, $2, $3, $4, $5) \
            ON CONFLICT (first_seq) DO UPDATE SET last_seq = greatest(h.last_seq, excluded.last_seq)";
        self.run("skipping gaps", sql, &[&first.0, &last.0, &now.0, &who.actor, &who.reason])
    }
}
