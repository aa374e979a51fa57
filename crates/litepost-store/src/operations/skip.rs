//! Marks pending events to be skipped.
//!
//! Invariant: a skip only marks. The relay makes the event a dead letter when it is next in its ordering group, so order holds
//! and the event stays visible.

use std::collections::{BTreeSet, VecDeque};

use litepost_core::Seq;
use serde_json::{Value as Json, json};

use super::chunks::{TransactionBudget, pause_while_unfinished};
use super::cursors::{PendingEventFilter, head, settled_up_to};
use super::operator::OperationTx;
use super::{OperationScope, Operator, refused};
use crate::StoreError;

/// Candidates per read.
const PAGE: u16 = 5_000;

impl Operator {
    /// Marks events to be skipped by a destination, and returns those that were not marked yet. Fails if one is settled.
    pub fn skip(&mut self, destination: &str, seqs: &[Seq]) -> Result<Vec<Seq>, StoreError> {
        self.with_exclusive_lanes("skip", destination, |tx| {
            let (pending, bounds) = (PendingEventFilter::read(&*tx, destination)?, tx.bounds()?);
            let (mut marked, mut seen) = (Vec::new(), BTreeSet::new());
            let replaced = tx.decisions(destination)?.replayed;
            for &seq in seqs {
                let event = tx.envelope(seq)?.ok_or_else(|| not_stored(seq, bounds))?;
                if replaced.contains(&seq) {
                    return Err(refused(
                        format!("event {seq} was appended again for {destination} by a replay"),
                        "run `litepost tail` to find the later event with the same id, and skip that",
                    ));
                }
                if !pending.contains(&*tx, &event)? {
                    return Err(refused(
                        format!("{destination} has already settled event {seq}"),
                        "run `litepost dead list` to check whether it is a dead letter",
                    ));
                }
                if seen.insert(seq) && mark(tx, destination, seq)? {
                    marked.push(seq);
                }
            }
            let detail = json!({ "seqs": marked });
            Ok((marked, detail))
        })
    }

    /// Marks the pending events in `scope` that are stored now, up to `up_to` if given.
    pub fn skip_all(
        &mut self,
        destination: &str,
        scope: &OperationScope,
        up_to: Option<Seq>,
    ) -> Result<Vec<Seq>, StoreError> {
        let mut all = Vec::new();
        self.skip_each(destination, scope, up_to, |chunk| all.extend(chunk))?;
        Ok(all)
    }

    /// As [`Operator::skip_all`], in constant memory: `each` receives every chunk once it is committed. The destination is
    /// paused until the last chunk, also after an interruption.
    pub fn skip_each(
        &mut self,
        destination: &str,
        scope: &OperationScope,
        up_to: Option<Seq>,
        mut each: impl FnMut(Vec<Seq>),
    ) -> Result<(), StoreError> {
        let (start, newest) = self.read(|snapshot| Ok((settled_up_to(snapshot, destination)?, head(snapshot)?)))?;
        let last = newest.min(up_to.unwrap_or(newest));
        let (mut read_up_to, mut queue, mut is_first) = (start, VecDeque::new(), true);
        loop {
            if queue.len() < usize::from(PAGE) && read_up_to < last {
                let page =
                    self.read(|snapshot| snapshot.positions(destination, scope, read_up_to, last, PAGE.into()))?;
                read_up_to = page.get(usize::from(PAGE) - 1).copied().unwrap_or(last);
                queue.extend(page);
            }
            let (skipped, budget) = self.with_exclusive_lanes("skip", destination, |tx| {
                let (mut budget, pending, mut skipped) =
                    (TransactionBudget::start(), PendingEventFilter::read(&*tx, destination)?, Vec::new());
                while !budget.is_full()
                    && let Some(seq) = queue.pop_front()
                {
                    budget.add_rows(1);
                    // The event may have been delivered and pruned since it was read.
                    let Some(event) = tx.envelope(seq)? else { continue };
                    if pending.contains(&*tx, &event)? && mark(tx, destination, seq)? {
                        skipped.push(seq);
                    }
                }
                tx.write(|tx| pause_while_unfinished(tx, destination, "skip", !queue.is_empty() || read_up_to < last))?;
                let detail = json!({ "scope": scope.kind(), "name": scope.name(), "seqs": skipped });
                let detail = if is_first || !skipped.is_empty() { detail } else { Json::Null };
                Ok(((skipped, budget), detail))
            })?;
            each(skipped);
            let done_up_to = queue.front().map_or(read_up_to, |seq| seq.prev());
            self.report_progress(done_up_to.0 - start.0, last.0.saturating_sub(start.0));
            if done_up_to >= last {
                return Ok(());
            }
            is_first = false;
            self.yield_write_lock(&budget);
        }
    }
}

/// Tells a lost event from a position outside the log.
fn not_stored(seq: Seq, bounds: Option<(Seq, Seq)>) -> StoreError {
    let holds = match bounds {
        Some((first, last)) if (first..=last).contains(&seq) => return StoreError::EventMissing { seq },
        Some((first, last)) => format!("which contains events {first} to {last}"),
        None => "which is empty".to_owned(),
    };
    refused(format!("event {seq} is not in the log, {holds}"), "run `litepost tail` to see the events in the log")
}

/// False if the event was marked already.
fn mark(tx: OperationTx<'_>, destination: &str, seq: Seq) -> Result<bool, StoreError> {
    match tx.writer() {
        Some(tx) => tx.mark_skipped(destination, seq),
        None => Ok(!tx.is_skipped(destination, seq)?),
    }
}
