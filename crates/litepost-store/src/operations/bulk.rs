//! Discards and purges any number of dead letters.
//!
//! Invariants: the selection is made once, without the write lock; each chunk checks its dead letters again and has its
//! own audit entry. If a dead letter that is named by id is missing or resolved, nothing changes.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use litepost_core::pipeline::OvertakingEvent;
use litepost_core::{Millis, Seq, key_hash};
use serde_json::{Value as Json, json};

use super::Operator;
use super::chunks::TransactionBudget;
use super::operator::OperationTx;
use super::replay::read_unresolved_letter;
use crate::admin::{AdminTx, CommitOrder};
use crate::dead::{DeadFilter, DeadSummary};
use crate::routing::undelivered::UndeliveredReason;
use crate::{StoreError, clock, overtaken};

impl Operator {
    /// Marks the selected dead letters as resolved, and keeps them. After an error, earlier chunks stay discarded.
    pub fn discard(&mut self, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
        let mut letters = Vec::new();
        self.discard_each(filter, |chunk| letters.extend(chunk))?;
        Ok(letters)
    }

    /// As [`Operator::discard`], but `on_chunk` receives every chunk once it is committed. Returns the number of held keys
    /// that this releases.
    pub fn discard_each(
        &mut self,
        filter: &DeadFilter,
        mut on_chunk: impl FnMut(Vec<DeadSummary>),
    ) -> Result<usize, StoreError> {
        let now = clock::wall();
        let discard_letter = |tx: OperationTx<'_>, letter: DeadSummary, _bytes| {
            tx.write(|tx| tx.discard(letter.dead_id, now)).map(|()| letter)
        };
        let build_audit_detail = |letters: &[DeadSummary]| {
            let dead_ids: Vec<_> = letters.iter().map(|letter| letter.dead_id).collect();
            json!({ "dead_ids": dead_ids })
        };

        let mut previewed_ids = HashSet::new();
        let report_chunk = |letters: Vec<DeadSummary>| {
            previewed_ids.extend(letters.iter().filter(|_| self.dry_run).map(|letter| letter.dead_id));
            on_chunk(letters);
        };
        self.apply_in_chunks(
            "discard",
            &unresolved_in_log_order(filter),
            discard_letter,
            build_audit_detail,
            report_chunk,
        )?;
        self.release_discarded(filter.destination.as_deref(), &previewed_ids)
    }

    /// Deletes dead letters that are replayed or discarded and older than `older_than_ms`, at most
    /// `filter.limit`; returns how many.
    pub fn purge(&mut self, filter: &DeadFilter, older_than_ms: i64) -> Result<usize, StoreError> {
        let cutoff = Millis(clock::wall().0.saturating_sub(older_than_ms.max(0)));
        let dead_until = filter.dead_until.map_or(cutoff, |until| until.min(cutoff));
        let resolved_filter = DeadFilter { done: Some(true), dead_until: Some(dead_until), ..filter.clone() };

        let mut open_keys_by_destination = HashMap::new();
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
                update_overtaken_record(tx, &letter, &mut open_keys_by_destination)?;
                tx.purge(&letter.destination, letter.dead_id)
            })?;
            Ok(letter.dead_id)
        };
        let build_audit_detail = |dead_ids: &[i64]| json!({ "dead_ids": dead_ids, "older_than_ms": older_than_ms });

        let mut purged_count = 0;
        let count_chunk = |dead_ids: Vec<i64>| purged_count += dead_ids.len();
        self.apply_in_chunks("purge", &resolved_filter, purge_letter, build_audit_detail, count_chunk)?;
        Ok(purged_count)
    }

    /// Calls `apply` with each selected dead letter and its size in bytes, in short audited transactions. `on_chunk`
    /// receives the results of each transaction after its commit.
    fn apply_in_chunks<T>(
        &self,
        action: &'static str,
        filter: &DeadFilter,
        mut apply: impl FnMut(OperationTx<'_>, DeadSummary, i64) -> Result<T, StoreError>,
        build_audit_detail: impl Fn(&[T]) -> Json,
        mut on_chunk: impl FnMut(Vec<T>),
    ) -> Result<(), StoreError> {
        let selects_by_id = !filter.ids.is_empty();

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
                    if budget.is_full() {
                        break;
                    }
                }

                let mut audit_detail = build_audit_detail(&results);
                let only_destination = destinations.first().filter(|_| destinations.len() == 1);
                audit_detail["destination"] = json!(only_destination);
                Ok(((results, budget), audit_detail))
            };

            let (results, budget) =
                self.run_audited(action, filter.destination.as_deref(), CommitOrder::VisibleFirst, apply_chunk)?;
            on_chunk(results);
            self.report_progress(visited_count, total_count);

            if remaining_rows.peek().is_none() {
                return Ok(());
            }
            self.yield_write_lock(&budget);
        }
    }
}

/// Keeps the evidence that a purged letter's replay has overtaken an open one of its key, or deletes a record that no open one needs.
fn update_overtaken_record(
    tx: &dyn AdminTx,
    letter: &DeadSummary,
    open_keys_by_destination: &mut HashMap<String, (String, HashSet<u64>)>,
) -> Result<(), StoreError> {
    let Some(key_hash) = letter.key.as_deref().map(key_hash) else { return Ok(()) };
    let (state_name, open_keys) = match open_keys_by_destination.entry(letter.destination.clone()) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(entry) => {
            let dead_keys = tx.stored().dead_keys(&letter.destination, /* replays_after */ Seq(i64::MAX))?;
            let open_keys = dead_keys.open_letters.into_iter().map(|(key_hash, _)| key_hash).collect();
            entry.insert((tx.state_name(&letter.destination)?, open_keys))
        }
    };

    match (open_keys.contains(&key_hash), letter.replayed_as) {
        (false, _) => overtaken::delete(tx.stored(), state_name, key_hash),
        (true, Some(_)) => overtaken::save(tx.stored(), state_name, OvertakingEvent { key_hash, seq: letter.seq }),
        (true, None) => Ok(()),
    }
}

/// Narrows `filter` to the dead letters that are neither replayed nor discarded, sorted by position.
pub(super) fn unresolved_in_log_order(filter: &DeadFilter) -> DeadFilter {
    DeadFilter { done: Some(false), in_log_order: true, ..filter.clone() }
}

/// Whether `letter` is still the dead letter that was selected at `selected_seq`. Another operator may have resolved or
/// purged it since, and its ID may have been reused.
fn is_still_selected(letter: &DeadSummary, selected_seq: Seq, filter: &DeadFilter) -> bool {
    let is_resolved = letter.replayed_at.is_some() || letter.discarded_at.is_some();
    letter.seq == selected_seq && filter.done == Some(is_resolved)
}
