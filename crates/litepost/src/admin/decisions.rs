//! Writes pauses, skip marks and accepted gaps.

use litepost_core::{Millis, Seq};
use litepost_store::Cancellation;
use litepost_store::StoredState as _;
use litepost_store::admin::DecisionAdmin;
use litepost_store::operations::{AuditAttribution, PauseRecord};
use rusqlite::params;

use super::SqliteTx;
use crate::aside::{ALL_EVENTS, SqliteState};
use crate::error::StoreError;

const SKIPPING_EVENTS: &str = "skipping events";

impl DecisionAdmin for SqliteTx<'_> {
    fn save_pause(&self, pause: &PauseRecord) -> Result<(), StoreError> {
        let sql = "INSERT OR REPLACE INTO main.litepost_pause (destination, kind, name, paused_at, actor, reason) \
            VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
        self.run(
            "pausing",
            sql,
            params![pause.destination, pause.kind, pause.name, pause.paused_at.0, pause.actor, pause.reason],
        )
    }

    fn delete_pause(&self, destination: &str, kind: &str, name: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM main.litepost_pause WHERE destination = ?1 AND kind = ?2 AND name = ?3";
        self.run("resuming", sql, [destination, kind, name])
    }

    fn mark_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError> {
        SqliteState(self.connection).mark_skipped(destination, seq)
    }

    /// Marks an event as replaced by a replay or a copy, if it is still stored. The negative position tells this mark
    /// from a request to skip the event.
    fn mark_replaced(&self, destination: &str, seq: Seq) -> Result<(), StoreError> {
        let sql = format!(
            "INSERT OR IGNORE INTO main.litepost_skip (destination, seq) SELECT ?1, -?2 WHERE EXISTS (SELECT 1 FROM {ALL_EVENTS} WHERE seq = ?2)"
        );
        self.run(SKIPPING_EVENTS, &sql, params![destination, seq.0])
    }

    fn delete_marks(&self, destination: &str, limit: u32) -> Result<usize, StoreError> {
        let sql = "DELETE FROM main.litepost_skip WHERE destination = ?1 AND seq IN \
            (SELECT seq FROM main.litepost_skip WHERE destination = ?1 LIMIT ?2)";
        self.execute("deleting skip marks", sql, params![destination, limit])
    }

    /// Cancels scheduled events. False if there was none to cancel.
    fn cancel(&self, cancellation: &Cancellation) -> Result<bool, StoreError> {
        crate::export::require_open(self.connection)?;
        let inserted_rows = self.execute("cancelling events", crate::contract::CANCEL, cancellation.columns())?;
        Ok(inserted_rows > 0)
    }

    fn cancel_job(&self, id: &str, stop: bool) -> Result<bool, StoreError> {
        let sql = "INSERT INTO main.litepost_relay_job_cancel (id, stop) VALUES (?1, ?2)";
        Ok(self.execute("cancelling a job", sql, params![id, stop])? > 0)
    }

    /// Records that an operator accepts the loss of the events `first..=last`, or extends such a record.
    fn accept_gap(&self, first: Seq, last: Seq, attribution: &AuditAttribution, now: Millis) -> Result<(), StoreError> {
        let sql = "INSERT INTO main.litepost_hole (first_seq, last_seq, accepted_at, actor, reason) VALUES (?1, ?2, ?3, ?4, ?5) \
            ON CONFLICT (first_seq) DO UPDATE SET last_seq = max(last_seq, excluded.last_seq)";
        self.run("skipping gaps", sql, params![first.0, last.0, now.0, attribution.actor, attribution.reason])
    }
}
