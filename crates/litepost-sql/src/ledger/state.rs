//! The ledger's part of each transaction of a connected lane.
//!
//! Invariant: a transaction commits only if the lane's row is still as this connection has left it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Applied, EventRef, Unavailable, Value};
use litepost_engine::out_of_order::Unrecorded;
use litepost_engine::recovery::{self, Change, Conflict, Ledger, Mark, Progress, REMEMBER_MS, STAMP_SEQ};
use litepost_engine::sink::SinkContext;
use litepost_store::clock;

use super::statements::{INSERT_ENTRY, TOUCH, WHO, entry_values, key};
use super::{Guard, Text};
use crate::dialect::Dialect;

const AS_LEFT: &str = "token = ?6 AND seq = ?7 AND updated_at = ?8";

/// The ledger of a connected lane.
#[derive(Clone, Debug)]
pub struct State {
    who: SinkContext,
    key: Vec<Value>,
    progress: Progress,
    /// The watermark's position, for whoever has no other way to ask.
    reached: Arc<AtomicI64>,
    read: Text,
    advance: Text,
    hold: Text,
    fence: Text,
    insert_entry: Text,
    delete_stamp: Text,
    delete_gaps: Text,
}

impl State {
    /// Compares the ledger of a claimed lane with the outbox, and fails if the lane must stop.
    pub async fn admit(who: &SinkContext, ledger: &Ledger, dialect: Dialect) -> Result<Self, Unavailable> {
        let progress = recovery::admit(who, ledger).await?;
        let text = |sql: &str, values: usize| Text::new(sql, values, dialect);
        let delete = format!("DELETE FROM litepost_ledger_event WHERE {WHO}");
        Ok(Self {
            who: who.clone(),
            key: key(who),
            reached: Arc::new(AtomicI64::new(progress.mark().seq)),
            progress,
            read: text(&format!("SELECT seq, last_hash, updated_at, token FROM litepost_ledger WHERE {WHO}"), 5)?,
            // `seq` always grows here, so a database that counts changed rows counts this one.
            advance: text(
                &format!(
                    "UPDATE litepost_ledger SET seq = ?9, last_hash = ?10, updated_at = ?11 WHERE {WHO} AND {AS_LEFT}"
                ),
                11,
            )?,
            // Locks the row against a relay with a newer token until the commit.
            hold: text(&format!("UPDATE litepost_ledger SET {TOUCH} WHERE {WHO} AND {AS_LEFT}"), 8)?,
            // Fails with an integer overflow.
            fence: text(
                &format!(
                    "SELECT abs(-9223372036854775807 - (1 - (SELECT count(*) FROM litepost_ledger WHERE {WHO} AND {AS_LEFT})))"
                ),
                8,
            )?,
            insert_entry: text(INSERT_ENTRY, 8)?,
            delete_stamp: text(&format!("{delete} AND seq = {STAMP_SEQ}"), 5)?,
            // Gaps beyond the watermark remain if someone has deleted the lane's row.
            delete_gaps: text(
                &format!("{delete} AND seq < 0 AND seq > {STAMP_SEQ} AND (applied_at < ?6 OR seq < ?7)"),
                7,
            )?,
        })
    }

    /// The lane's row, as the last transaction has left it.
    #[must_use]
    pub fn mark(&self) -> &Mark {
        self.progress.mark()
    }

    /// Where the watermark stands after the last transaction that [committed](State::committed).
    #[must_use]
    pub fn reached(&self) -> Arc<AtomicI64> {
        Arc::clone(&self.reached)
    }

    /// What is applied, without the hashes.
    #[must_use]
    pub fn remembered(&self) -> Applied {
        self.progress.remembered()
    }

    /// Whether the lane must first commit a transaction out of order that has no events, and record it in the outbox.
    #[must_use]
    pub fn needs_stamp(&self) -> bool {
        self.progress.needs_stamp()
    }

    /// Whether the target has applied this event already; an error if the lane must stop.
    pub fn applied(&self, event: &EventRef, order: DeliveryOrder) -> Result<bool, Unavailable> {
        self.progress.has_applied(event, order).map_err(|conflict| recovery::refuse(&self.who, &conflict))
    }

    /// Selects the lane's row, for [`Mark::read`].
    #[must_use]
    pub fn read(&self) -> Guard {
        self.read.guard(&self.key, None)
    }

    /// The error for a row that is no longer as it was left.
    #[must_use]
    pub fn explain(&self, found: &Mark) -> Unavailable {
        let (lane, remote, here) = (self.who.lane.index, found.token, self.who.token);
        // Otherwise an abandoned transaction has committed, or a copy of the outbox is at work. The next connection tells which.
        if remote > here { Conflict::NewerToken { lane, remote, here }.error(&self.who) } else { super::changed() }
    }

    /// Fails the transaction unless the row is as it was left, for targets that do not count rows.
    #[must_use]
    pub fn fence(&self) -> Guard {
        self.fence.guard(&self.as_left(self.mark()), None)
    }

    /// The ledger's part of a transaction that applies `events`.
    #[must_use]
    pub fn after(&self, events: &[&EventRef], order: DeliveryOrder) -> (Vec<Guard>, Change) {
        let now = clock::wall().0;
        let change = self.progress.change(events, order, &self.who.passed(), now);
        (self.writes(self.mark(), &change, now), change)
    }

    /// The same for consecutive transactions of `size` events in order; `None` if they must commit one by one.
    #[must_use]
    pub fn after_each(&self, events: &[&EventRef], size: usize) -> Option<Vec<(Vec<Guard>, Change)>> {
        let (now, mut from) = (clock::wall().0, self.mark().clone());
        let changes = self.progress.changes(events, size, &self.who.passed(), now)?;
        let with_writes = |change: Change| {
            let writes = self.writes(&from, &change, now);
            if let Change::Advance { mark, .. } = &change {
                from.clone_from(mark);
            }
            (writes, change)
        };
        Some(changes.into_iter().map(with_writes).collect())
    }

    /// The only write of [`Change::Hold`].
    #[must_use]
    pub fn hold(&self) -> Guard {
        self.hold.guard(&self.as_left(self.mark()), Some(1))
    }

    /// The transaction is committed.
    pub fn committed(&mut self, change: Change) {
        if let Some(transaction) = self.progress.committed(change) {
            Unrecorded::of(&self.who).push(transaction);
        }
        self.reached.store(self.mark().seq, Ordering::Relaxed);
    }

    fn writes(&self, from: &Mark, change: &Change, now: i64) -> Vec<Guard> {
        let mut writes = match change {
            Change::Advance { mark, gaps } => {
                let to =
                    [Value::Integer(mark.seq), Value::Text(mark.last_hash.clone()), Value::Integer(mark.updated_at)];
                let mut writes = vec![self.advance.guard(&[self.as_left(from), to.into()].concat(), Some(1))];
                if !gaps.is_empty() && !self.progress.has_written_gaps() {
                    let values = self.with([now.saturating_sub(REMEMBER_MS), -from.seq].map(Value::Integer));
                    writes.push(self.delete_gaps.guard(&values, None));
                }
                writes
            }
            Change::Retry { .. } => vec![self.hold(), self.delete_stamp.guard(&self.key, None)],
            Change::Hold => vec![self.hold()],
        };
        let entries = change.entries();
        writes
            .extend(entries.iter().map(|entry| self.insert_entry.guard(&self.with(entry_values(entry, now)), Some(1))));
        writes
    }

    fn as_left(&self, mark: &Mark) -> Vec<Value> {
        self.with([self.who.token, mark.seq, mark.updated_at].map(Value::Integer))
    }

    fn with<const N: usize>(&self, more: [Value; N]) -> Vec<Value> {
        self.key.iter().cloned().chain(more).collect()
    }
}
