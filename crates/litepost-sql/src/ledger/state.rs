//! The ledger's part of each transaction of a connected lane.
//!
//! Invariant: a transaction commits only if the lane's row is still as this connection has left it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{AppliedEvents, BindValue, EventRef, Unavailable};
use litepost_engine::out_of_order::UnrecordedOutcomes;
use litepost_engine::recovery::{
    self, Ledger, LedgerChange, LedgerConflict, LedgerMark, LedgerProgress, STAMP_SEQ, TransactionRecord,
};
use litepost_engine::sink::SinkContext;
use litepost_store::clock;

use super::records::{self, LedgerGauge, RecordBounds};
use super::statements::{BUMP_UPDATED_AT, INSERT_ENTRY, LANE_FILTER, LedgerStatements, entry_values, lane_key};
use super::{LedgerSql, LedgerStatement};
use crate::dialect::Dialect;

const AS_LEFT: &str = "token = ?6 AND seq = ?7 AND updated_at = ?8";

/// A lane that is claimed, and not compared with the log yet.
#[derive(Debug)]
pub struct LedgerClaim {
    /// What was read afterwards.
    pub ledger: Ledger,
    /// `None` if the lane keeps no records.
    pub records: Option<RecordBounds>,
    /// How long it keeps them, in milliseconds.
    pub period_ms: i64,
}

/// The ledger of a connected lane.
#[derive(Clone, Debug)]
pub struct LedgerState {
    context: SinkContext,
    key: Vec<BindValue>,
    progress: LedgerProgress,
    gauge: Arc<LedgerGauge>,
    /// See [`LedgerState::take_cleanup`].
    cleanup: Vec<LedgerStatement>,
    read: LedgerSql,
    advance: LedgerSql,
    hold: LedgerSql,
    fence: LedgerSql,
    insert_entry: LedgerSql,
    delete_stamp: LedgerSql,
    insert_record: LedgerSql,
}

impl LedgerState {
    /// Compares the ledger of a claimed lane with the outbox, and fails if the lane must stop.
    pub async fn admit(context: &SinkContext, claim: &LedgerClaim, dialect: Dialect) -> Result<Self, Unavailable> {
        let (mut progress, plan) = recovery::admit(context, &claim.ledger, claim.period_ms).await?;
        progress.keep_records(claim.records.is_some());
        let mut cleanup = Vec::new();
        if let Some(plan) = &plan {
            cleanup = LedgerStatements::new(context, dialect).delete_old_entries(plan, progress.mark().watermark())?;
            cleanup.extend(
                claim.records.map(|kept| kept.delete_old(context, plan, dialect)).transpose()?.into_iter().flatten(),
            );
        }
        let text = |sql: &str, values: usize| LedgerSql::new(sql, values, dialect);
        Ok(Self {
            context: context.clone(),
            key: lane_key(context),
            gauge: Arc::new(LedgerGauge::new(
                context,
                progress.mark().seq,
                claim.records.map_or(0, RecordBounds::total_bytes),
            )),
            cleanup,
            progress,
            read: text(
                &format!("SELECT seq, last_hash, updated_at, token FROM litepost_ledger WHERE {LANE_FILTER}"),
                5,
            )?,
            // `seq` always grows here, so a database that counts changed rows counts this one.
            advance: text(
                &format!(
                    "UPDATE litepost_ledger SET seq = ?9, last_hash = ?10, updated_at = ?11 WHERE {LANE_FILTER} AND {AS_LEFT}"
                ),
                11,
            )?,
            // Locks the row against a relay with a newer token until the commit.
            hold: text(&format!("UPDATE litepost_ledger SET {BUMP_UPDATED_AT} WHERE {LANE_FILTER} AND {AS_LEFT}"), 8)?,
            // Fails with an integer overflow.
            fence: text(
                &format!(
                    "SELECT abs(-9223372036854775807 - (1 - (SELECT count(*) FROM litepost_ledger WHERE {LANE_FILTER} AND {AS_LEFT})))"
                ),
                8,
            )?,
            insert_entry: text(INSERT_ENTRY, 8)?,
            delete_stamp: text(
                &format!("DELETE FROM litepost_ledger_event WHERE {LANE_FILTER} AND seq = {STAMP_SEQ}"),
                5,
            )?,
            insert_record: text(records::INSERT, 11)?,
        })
    }

    /// The lane's row, as the last transaction has left it.
    #[must_use]
    pub fn mark(&self) -> &LedgerMark {
        self.progress.mark()
    }

    /// Follows the transactions that [commit](LedgerState::committed).
    #[must_use]
    pub fn gauge(&self) -> &Arc<LedgerGauge> {
        &self.gauge
    }

    /// The writes that delete old rows. They must run before the lane applies anything, and may be refused.
    pub fn take_cleanup(&mut self) -> Vec<LedgerStatement> {
        std::mem::take(&mut self.cleanup)
    }

    /// What is applied, without the hashes.
    #[must_use]
    pub fn remembered(&self) -> AppliedEvents {
        self.progress.remembered()
    }

    /// Whether the lane must first commit a transaction out of order that has no events, and record it in the outbox.
    #[must_use]
    pub fn needs_stamp(&self) -> bool {
        self.progress.needs_stamp()
    }

    /// Whether the target has applied this event already; an error if the lane must stop.
    pub fn applied(&self, event: &EventRef, order: DeliveryOrder) -> Result<bool, Unavailable> {
        self.progress.has_applied(event, order).map_err(|conflict| recovery::refuse(&self.context, &conflict))
    }

    /// Selects the lane's row, for [`LedgerMark::read`].
    #[must_use]
    pub fn read(&self) -> LedgerStatement {
        self.read.guard(&self.key, None)
    }

    /// The error for a row that is no longer as it was left.
    #[must_use]
    pub fn explain(&self, found: &LedgerMark) -> Unavailable {
        let (lane, remote, here) = (self.context.lane.index, found.token, self.context.token);
        // Otherwise an abandoned transaction has committed, or a copy of the outbox is at work. The next connection tells which.
        if remote > here {
            LedgerConflict::NewerToken { lane, remote, here }.error(&self.context)
        } else {
            super::changed()
        }
    }

    /// Fails the transaction unless the row is as it was left, for targets that do not count rows.
    #[must_use]
    pub fn fence(&self) -> LedgerStatement {
        self.fence.guard(&self.as_left(self.mark()), None)
    }

    /// The ledger's part of a transaction that applies `events`.
    #[must_use]
    pub fn after(&self, events: &[&EventRef], order: DeliveryOrder) -> (Vec<LedgerStatement>, LedgerChange) {
        let now = clock::wall().0;
        let change = self.progress.change(events, order, &self.context.passed(), now);
        (self.writes(self.mark(), &change, now, &mut self.total_bytes()), change)
    }

    /// The same for consecutive transactions of `size` events in order; `None` if they must commit one by one.
    #[must_use]
    pub fn after_each(&self, events: &[&EventRef], size: usize) -> Option<Vec<(Vec<LedgerStatement>, LedgerChange)>> {
        let (now, mut from, mut total_bytes) = (clock::wall().0, self.mark().clone(), self.total_bytes());
        let changes = self.progress.changes(events, size, &self.context.passed(), now)?;
        let with_writes = |change: LedgerChange| {
            let writes = self.writes(&from, &change, now, &mut total_bytes);
            if let LedgerChange::Advance { mark, .. } = &change {
                from.clone_from(mark);
            }
            (writes, change)
        };
        Some(changes.into_iter().map(with_writes).collect())
    }

    /// The only write of [`LedgerChange::Hold`].
    #[must_use]
    pub fn hold(&self) -> LedgerStatement {
        self.hold.guard(&self.as_left(self.mark()), Some(1))
    }

    /// The transaction is committed.
    pub fn committed(&mut self, change: LedgerChange) {
        let bytes = record_of(&change).map_or(0, bytes_of);
        if let Some(transaction) = self.progress.committed(change) {
            UnrecordedOutcomes::of(&self.context).push(transaction);
        }
        self.gauge.advance(self.mark().seq, bytes);
    }

    fn total_bytes(&self) -> i64 {
        self.gauge.total_bytes.load(Ordering::Relaxed)
    }

    fn writes(
        &self,
        from: &LedgerMark,
        change: &LedgerChange,
        now: i64,
        total_bytes: &mut i64,
    ) -> Vec<LedgerStatement> {
        let mut writes = match change {
            LedgerChange::Advance { mark, .. } => {
                let to = [
                    BindValue::Integer(mark.seq),
                    BindValue::Text(mark.last_hash.clone()),
                    BindValue::Integer(mark.updated_at),
                ];
                vec![self.advance.guard(&[self.as_left(from), to.into()].concat(), Some(1))]
            }
            LedgerChange::Retry { .. } => vec![self.hold(), self.delete_stamp.guard(&self.key, None)],
            LedgerChange::Hold => vec![self.hold()],
        };
        let entries = change.entries();
        writes
            .extend(entries.iter().map(|entry| self.insert_entry.guard(&self.with(entry_values(entry, now)), Some(1))));
        if let Some(record) = record_of(change) {
            *total_bytes += bytes_of(record);
            let mut values =
                self.with([record.seq, record.previous, record.replays, *total_bytes, now].map(BindValue::Integer));
            values.push(BindValue::Text(record.events.clone()));
            writes.push(self.insert_record.guard(&values, None));
        }
        writes
    }

    fn as_left(&self, mark: &LedgerMark) -> Vec<BindValue> {
        self.with([self.context.token, mark.seq, mark.updated_at].map(BindValue::Integer))
    }

    fn with<const N: usize>(&self, more: [BindValue; N]) -> Vec<BindValue> {
        self.key.iter().cloned().chain(more).collect()
    }
}

fn record_of(change: &LedgerChange) -> Option<&TransactionRecord> {
    if let LedgerChange::Advance { record, .. } = change { record.as_ref() } else { None }
}

fn bytes_of(record: &TransactionRecord) -> i64 {
    records::ROW_BYTES.saturating_add_unsigned(record.events.len() as u64)
}
