//! Replays, discards and purges any number of dead letters.
//!
//! Invariants: the selection is made once, without the write lock; each chunk checks its dead letters again and has its
//! own audit entry. If a dead letter that is named by id is missing or resolved, nothing changes.

use std::collections::HashSet;
use std::time::Duration;

use litepost_core::{Millis, Seq};
use serde_json::{Value as Json, json};

use super::chunks::TransactionBudget;
use super::operator::OperationTx;
use super::replay::{self, ReplayAppender};
use super::{NewBody, Operator, ReplayedDeadLetter};
use crate::admin::CommitOrder;
use crate::dead::{DeadFilter, DeadSummary};
use crate::routing::undelivered::UndeliveredReason;
use crate::{StoreError, clock};

impl Operator {
    /// Replays the unresolved dead letters that `filter` selects, at most `filter.limit`, in the order of the log.
    /// After an error, earlier chunks stay replayed.
    pub fn replay(&mut self, filter: &DeadFilter) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
        let mut all = Vec::new();
        self.replay_each(filter, None, |chunk| all.extend(chunk))?;
        Ok(all)
    }

    /// As [`Operator::replay`], in constant memory: `each` receives every chunk once it is committed. With an
    /// `interval`, a chunk is one dead letter, and chunks are that far apart.
    pub fn replay_each(
        &mut self,
        filter: &DeadFilter,
        interval: Option<Duration>,
        mut each: impl FnMut(Vec<ReplayedDeadLetter>),
    ) -> Result<(), StoreError> {
        let (mut filter, mut appender) = (unresolved_in_log_order(filter), ReplayAppender::default());
        let in_order = self.replay_in_doubt_groups(&filter)?;
        let done: HashSet<i64> = in_order.iter().map(|letter| letter.dead_id).collect();
        if !done.is_empty() {
            each(in_order);
            let is_by_id = !filter.ids.is_empty();
            filter.ids.retain(|id| !done.contains(id));
            // A dry run has not resolved them, so they are selected again.
            filter.limit -=
                if self.dry_run { 0 } else { u32::try_from(done.len()).unwrap_or(u32::MAX).min(filter.limit) };
            if (is_by_id && filter.ids.is_empty()) || filter.limit == 0 {
                return Ok(());
            }
        }
        let replay =
            |tx: OperationTx<'_>, letter: DeadSummary, bytes| appender.append(tx, &letter, bytes, &NewBody::default());
        let others = |mut chunk: Vec<ReplayedDeadLetter>| {
            chunk.retain(|letter| !done.contains(&letter.dead_id));
            each(chunk);
        };
        self.in_chunks("replay", &filter, interval, replay, |done| json!({ "letters": done }), others)
    }

    /// Marks the selected dead letters as resolved, and keeps them. After an error, earlier chunks stay discarded.
    pub fn discard(&mut self, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
        let mut all = Vec::new();
        self.discard_each(filter, |chunk| all.extend(chunk))?;
        Ok(all)
    }

    /// As [`Operator::discard`], in constant memory: `each` receives every chunk once it is committed.
    pub fn discard_each(&mut self, filter: &DeadFilter, each: impl FnMut(Vec<DeadSummary>)) -> Result<(), StoreError> {
        let now = clock::wall();
        let discard = |tx: OperationTx<'_>, letter: DeadSummary, _| {
            tx.write(|tx| tx.discard(letter.dead_id, now)).map(|()| letter)
        };
        let detail =
            |done: &[DeadSummary]| json!({ "dead_ids": done.iter().map(|letter| letter.dead_id).collect::<Vec<_>>() });
        self.in_chunks("discard", &unresolved_in_log_order(filter), None, discard, detail, each)?;
        self.release_resolved_groups(filter.destination.as_deref())
    }

    /// Deletes dead letters that are replayed or discarded and older than `older_than_ms`, at most
    /// `filter.limit`; returns how many.
    pub fn purge(&mut self, filter: &DeadFilter, older_than_ms: i64) -> Result<usize, StoreError> {
        let filter = DeadFilter {
            done: Some(true),
            dead_until: Some(Millis(clock::wall().0.saturating_sub(older_than_ms.max(0)))),
            ..filter.clone()
        };
        let mut purged = 0;
        let purge = |tx: OperationTx<'_>, letter: DeadSummary, _| {
            tx.write(|tx| {
                // After a rewind, only the mark shows that a replay replaces the event.
                if letter.replayed_as > Some(letter.seq) {
                    tx.mark_replaced(&letter.destination, letter.seq)?;
                }
                if letter.replayed_as != Some(letter.seq) {
                    tx.record_undelivered(&letter.destination, UndeliveredReason::Purged, letter.seq..=letter.seq)?;
                }
                tx.purge(&letter.destination, letter.dead_id)
            })?;
            Ok(letter.dead_id)
        };
        let detail = |done: &[i64]| json!({ "dead_ids": done, "older_than_ms": older_than_ms });
        self.in_chunks("purge", &filter, None, purge, detail, |chunk| purged += chunk.len())?;
        Ok(purged)
    }

    /// `apply` receives each dead letter with its size in bytes.
    fn in_chunks<T>(
        &self,
        action: &'static str,
        filter: &DeadFilter,
        interval: Option<Duration>,
        mut apply: impl FnMut(OperationTx<'_>, DeadSummary, i64) -> Result<T, StoreError>,
        detail: impl Fn(&[T]) -> Json,
        mut each: impl FnMut(Vec<T>),
    ) -> Result<(), StoreError> {
        let by_id = !filter.ids.is_empty();
        let interval = interval.filter(|_| !by_id && !self.dry_run);
        let named = by_id && filter.done == Some(false);
        if named {
            self.read(|snapshot| {
                filter.ids.iter().try_for_each(|id| replay::read_unresolved_letter(snapshot, *id).map(drop))
            })?;
        }
        let (selection, total) = self.admin.select_dead(filter)?;
        let (mut rows, mut seen) = (selection.peekable(), 0);
        loop {
            // A relay syncs the log before it delivers a replay, so nothing depends on an unsynced chunk.
            let (done, chunk) =
                self.run_audited(action, filter.destination.as_deref(), CommitOrder::VisibleFirst, |tx| {
                    let (mut done, mut chunk, mut destinations) = (Vec::new(), TransactionBudget::start(), Vec::new());
                    for row in rows.by_ref() {
                        let (dead_id, seq) = row?;
                        seen += 1;
                        chunk.add(1, 0);
                        let found = if named {
                            Some(replay::read_unresolved_letter(&*tx, dead_id)?)
                        } else {
                            tx.dead_summary(dead_id)?
                        };
                        if let Some((letter, bytes)) = found.filter(|(letter, _)| is_unchanged(letter, seq, filter)) {
                            if !destinations.contains(&letter.destination) {
                                destinations.push(letter.destination.clone());
                            }
                            done.push(apply(tx, letter, bytes)?);
                            chunk.add(0, bytes);
                        }
                        if chunk.is_full() || interval.is_some() {
                            break;
                        }
                    }
                    let mut detail = detail(&done);
                    detail["destination"] = json!(destinations.first().filter(|_| destinations.len() == 1));
                    Ok(((done, chunk), detail))
                })?;
            each(done);
            self.report_progress(seen, total);
            if rows.peek().is_none() {
                return Ok(());
            }
            match interval {
                Some(interval) => std::thread::sleep(interval),
                None => self.yield_write_lock(&chunk),
            }
        }
    }
}

fn unresolved_in_log_order(filter: &DeadFilter) -> DeadFilter {
    DeadFilter { done: Some(false), in_log_order: true, ..filter.clone() }
}

/// Another operator may have resolved or purged the dead letter since the selection, and its ID may have been reused.
fn is_unchanged(letter: &DeadSummary, seq: Seq, filter: &DeadFilter) -> bool {
    letter.seq == seq && filter.done == Some(letter.replayed_at.is_some() || letter.discarded_at.is_some())
}
