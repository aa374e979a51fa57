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
use super::replay::{ReplayAppender, read_unresolved_letter};
use super::{NewBody, Operator, ReplayedDeadLetter};
use crate::admin::CommitOrder;
use crate::dead::{DeadFilter, DeadSummary};
use crate::routing::undelivered::UndeliveredReason;
use crate::{StoreError, clock};

impl Operator {
    /// Replays the unresolved dead letters that `filter` selects, at most `filter.limit`, in the order of the log.
    /// After an error, earlier chunks stay replayed.
    pub fn replay(&mut self, filter: &DeadFilter) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
        let mut letters = Vec::new();
        self.replay_each(filter, None, |chunk| letters.extend(chunk))?;
        Ok(letters)
    }

    /// As [`Operator::replay`], in constant memory: `on_chunk` receives every chunk once it is committed. With an
    /// `interval`, a chunk is one dead letter, and chunks are that far apart.
    pub fn replay_each(
        &mut self,
        filter: &DeadFilter,
        interval: Option<Duration>,
        mut on_chunk: impl FnMut(Vec<ReplayedDeadLetter>),
    ) -> Result<(), StoreError> {
        let mut filter = unresolved_in_log_order(filter);
        let mut appender = ReplayAppender::default();

        // A dead letter that the destination may have applied must go before the events that it holds up.
        let in_order_replays = self.replay_in_doubt_groups(&filter)?;
        let replayed_ids: HashSet<i64> = in_order_replays.iter().map(|replay| replay.dead_id).collect();
        if !replayed_ids.is_empty() {
            on_chunk(in_order_replays);

            let selects_by_id = !filter.ids.is_empty();
            filter.ids.retain(|id| !replayed_ids.contains(id));
            // A dry run has not resolved them, so they are selected again.
            if !self.dry_run {
                filter.limit -= u32::try_from(replayed_ids.len()).unwrap_or(u32::MAX).min(filter.limit);
            }
            let is_selection_exhausted = (selects_by_id && filter.ids.is_empty()) || filter.limit == 0;
            if is_selection_exhausted {
                return Ok(());
            }
        }

        let replay_letter = |tx: OperationTx<'_>, letter: DeadSummary, bytes| {
            let no_edits = NewBody::default();
            appender.append(tx, &letter, bytes, &no_edits)
        };
        let build_audit_detail = |replays: &[ReplayedDeadLetter]| json!({ "letters": replays });
        let report_new_replays = |mut replays: Vec<ReplayedDeadLetter>| {
            replays.retain(|replay| !replayed_ids.contains(&replay.dead_id));
            on_chunk(replays);
        };
        self.apply_in_chunks("replay", &filter, interval, replay_letter, build_audit_detail, report_new_replays)
    }

    /// Marks the selected dead letters as resolved, and keeps them. After an error, earlier chunks stay discarded.
    pub fn discard(&mut self, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
        let mut letters = Vec::new();
        self.discard_each(filter, |chunk| letters.extend(chunk))?;
        Ok(letters)
    }

    /// As [`Operator::discard`], in constant memory: `on_chunk` receives every chunk once it is committed.
    pub fn discard_each(
        &mut self,
        filter: &DeadFilter,
        on_chunk: impl FnMut(Vec<DeadSummary>),
    ) -> Result<(), StoreError> {
        let now = clock::wall();
        let discard_letter = |tx: OperationTx<'_>, letter: DeadSummary, _bytes| {
            tx.write(|tx| tx.discard(letter.dead_id, now)).map(|()| letter)
        };
        let build_audit_detail = |letters: &[DeadSummary]| {
            let dead_ids: Vec<_> = letters.iter().map(|letter| letter.dead_id).collect();
            json!({ "dead_ids": dead_ids })
        };

        let unresolved_filter = unresolved_in_log_order(filter);
        let chunk_interval = None;
        self.apply_in_chunks(
            "discard",
            &unresolved_filter,
            chunk_interval,
            discard_letter,
            build_audit_detail,
            on_chunk,
        )?;
        self.release_resolved_groups(filter.destination.as_deref())
    }

    /// Deletes dead letters that are replayed or discarded and older than `older_than_ms`, at most
    /// `filter.limit`; returns how many.
    pub fn purge(&mut self, filter: &DeadFilter, older_than_ms: i64) -> Result<usize, StoreError> {
        let cutoff = Millis(clock::wall().0.saturating_sub(older_than_ms.max(0)));
        let dead_until = filter.dead_until.map_or(cutoff, |until| until.min(cutoff));
        let resolved_filter = DeadFilter { done: Some(true), dead_until: Some(dead_until), ..filter.clone() };

        let purge_letter = |tx: OperationTx<'_>, letter: DeadSummary, _bytes| {
            let was_appended_again = letter.replayed_as > Some(letter.seq);
            let was_replayed_in_place = letter.replayed_as == Some(letter.seq);
            tx.write(|tx| {
                // Without its dead letter, a rewind would deliver both the event and its replayed copy.
                if was_appended_again {
                    tx.mark_replaced(&letter.destination, letter.seq)?;
                }
                // Likewise, the event must not appear delivered once its dead letter is gone.
                if !was_replayed_in_place {
                    tx.record_undelivered(&letter.destination, UndeliveredReason::Purged, letter.seq..=letter.seq)?;
                }
                tx.purge(&letter.destination, letter.dead_id)
            })?;
            Ok(letter.dead_id)
        };
        let build_audit_detail = |dead_ids: &[i64]| json!({ "dead_ids": dead_ids, "older_than_ms": older_than_ms });

        let mut purged_count = 0;
        let count_chunk = |dead_ids: Vec<i64>| purged_count += dead_ids.len();
        let chunk_interval = None;
        self.apply_in_chunks("purge", &resolved_filter, chunk_interval, purge_letter, build_audit_detail, count_chunk)?;
        Ok(purged_count)
    }

    /// Calls `apply` with each selected dead letter and its size in bytes, in short audited transactions. `on_chunk`
    /// receives the results of each transaction after its commit. An `interval` limits the rate to one dead letter per
    /// interval, except in a dry run.
    fn apply_in_chunks<T>(
        &self,
        action: &'static str,
        filter: &DeadFilter,
        interval: Option<Duration>,
        mut apply: impl FnMut(OperationTx<'_>, DeadSummary, i64) -> Result<T, StoreError>,
        build_audit_detail: impl Fn(&[T]) -> Json,
        mut on_chunk: impl FnMut(Vec<T>),
    ) -> Result<(), StoreError> {
        let selects_by_id = !filter.ids.is_empty();
        let interval = interval.filter(|_| !self.dry_run);

        // If a dead letter that is named by id is missing or resolved, nothing may change.
        let requires_unresolved = selects_by_id && filter.done == Some(false);
        if requires_unresolved {
            self.read(|snapshot| filter.ids.iter().try_for_each(|id| read_unresolved_letter(snapshot, *id).map(drop)))?;
        }

        let (selection, total_count) = self.admin.select_dead(filter)?;
        let mut remaining_rows = selection.peekable();
        let mut visited_count = 0;
        loop {
            let apply_chunk = |tx: OperationTx<'_>| {
                let mut results = Vec::new();
                let mut budget = TransactionBudget::start();
                let mut destinations = Vec::new();

                for row in remaining_rows.by_ref() {
                    let (dead_id, seq) = row?;
                    visited_count += 1;
                    budget.add_rows(1);

                    let stored_letter = if requires_unresolved {
                        Some(read_unresolved_letter(&*tx, dead_id)?)
                    } else {
                        tx.dead_summary(dead_id)?
                    };
                    if let Some((letter, bytes)) = stored_letter
                        && is_still_selected(&letter, seq, filter)
                    {
                        if !destinations.contains(&letter.destination) {
                            destinations.push(letter.destination.clone());
                        }
                        let result = apply(tx, letter, bytes)?;
                        results.push(result);
                        budget.add_bytes(bytes);
                    }
                    if budget.is_full() || interval.is_some() {
                        break;
                    }
                }

                let mut audit_detail = build_audit_detail(&results);
                let only_destination = destinations.first().filter(|_| destinations.len() == 1);
                audit_detail["destination"] = json!(only_destination);
                Ok(((results, budget), audit_detail))
            };

            // A relay syncs the log before it delivers a replay, so nothing depends on an unsynced chunk.
            let (results, budget) =
                self.run_audited(action, filter.destination.as_deref(), CommitOrder::VisibleFirst, apply_chunk)?;
            on_chunk(results);
            self.report_progress(visited_count, total_count);

            if remaining_rows.peek().is_none() {
                return Ok(());
            }
            match interval {
                Some(interval) => std::thread::sleep(interval),
                None => self.yield_write_lock(&budget),
            }
        }
    }
}

/// Narrows `filter` to the dead letters that are neither replayed nor discarded, sorted by position.
fn unresolved_in_log_order(filter: &DeadFilter) -> DeadFilter {
    DeadFilter { done: Some(false), in_log_order: true, ..filter.clone() }
}

/// Whether `letter` is still the dead letter that was selected at `selected_seq`. Another operator may have resolved or
/// purged it since, and its ID may have been reused.
fn is_still_selected(letter: &DeadSummary, selected_seq: Seq, filter: &DeadFilter) -> bool {
    let is_resolved = letter.replayed_at.is_some() || letter.discarded_at.is_some();
    letter.seq == selected_seq && filter.done == Some(is_resolved)
}
