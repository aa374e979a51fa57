//! Records the positions that a lane's watermark has passed without adding their events, such as dead letters.
//!
//! A failover or a restore may lose the outbox's record of those events, which the watermark would then take for added.
//! Invariant: a gap is stored before the watermark passes it.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Seq, SeqRanges, Unavailable};
use litepost_engine::recovery::{self, LedgerConflict};
use redis::aio::ConnectionLike;
use redis::cmd;

use super::Settings;
use super::connection::{LaneClaim, fenced, unavailable};
use crate::sink::{Batch, SinkContext};

/// Beyond this many ranges, the older half is merged into one.
const RANGES_MAX: usize = 1_024;

/// Stores `ARGV[2]` in the lane's state `KEYS[1]` if `ARGV[1]` is its token. Returns the token that it has.
const STORE_GAPS_SCRIPT: &str = "local token = redis.call('HGET', KEYS[1], 'token') \
    if token == ARGV[1] then redis.call('HSET', KEYS[1], 'gaps', ARGV[2]) end return token or '0'";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LaneGaps {
    /// Every passed position is in one of these.
    pub(super) ranges: SeqRanges,
    /// Up to here the ranges also contain added events: they were merged, or version 0.1.1 moved the watermark without a record.
    exact_after: Seq,
}

impl LaneGaps {
    fn parse(text: &str) -> Option<Self> {
        let (exact_after, ranges) = text.split_once(' ')?;
        Some(Self { ranges: SeqRanges::parse(ranges)?, exact_after: Seq(exact_after.parse().ok()?) })
    }

    /// The positions after `acked` whose events were certainly not added in order.
    pub(super) fn passed(&self, acked: i64) -> SeqRanges {
        // Up to `exact_after`, the ranges may also contain added events.
        let lower_bound = self.exact_after.max(Seq(acked));

        let mut passed_seqs = SeqRanges::default();
        for &(first, last) in self.ranges.as_slice().iter().filter(|(_, last)| *last > lower_bound) {
            passed_seqs.insert_range(first.max(lower_bound.next()), last);
        }
        passed_seqs
    }
}

/// Reads from the lane's state the gaps: positions that its watermark has passed without adding their events.
pub(super) async fn read(
    settings: &Settings,
    connection: &mut (impl ConnectionLike + Send),
    state_key: &str,
) -> Result<LaneGaps, Unavailable> {
    let text = cmd("HGET").arg(state_key).arg("gaps").query_async(connection).await;
    let text: Option<String> = text.map_err(|error| unavailable(&settings.shown, &error))?;

    Ok(text.as_deref().and_then(LaneGaps::parse).unwrap_or_else(|| {
        // Without a record, any position may be in a gap. Up to `exact_after`, gaps may also contain added events.
        let exact_after = Seq(i64::MAX - 1);
        let mut ranges = SeqRanges::default();
        ranges.insert_range(Seq(1), exact_after);
        LaneGaps { ranges, exact_after }
    }))
}

/// The positions up to `watermark` whose events were certainly added in order. An earlier filter may have skipped an event.
pub(super) fn added(context: &SinkContext, gaps: &LaneGaps, watermark: Seq) -> SeqRanges {
    recovery::complement(&gaps.ranges, context.lineage.filter_changed_at.0, watermark.0)
}

/// Stores the gaps that the batch leaves: positions that the watermark passes without adding their events to a stream.
/// Refuses a batch with an event in an earlier gap, because the watermark would take it for added.
pub(super) async fn check_and_store_gaps(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
    claim: &mut LaneClaim,
    batch: &Batch,
) -> Result<(), Unavailable> {
    if batch.order != DeliveryOrder::InOrder {
        return Ok(());
    }

    // Includes the dead letters, and the blocked or scheduled events, which the watermark passes without adding them.
    let passed_seqs = context.passed();
    let watermark = Seq(claim.reached);

    // Gaps beyond the watermark belong to a batch that was not added. Up to `exact_after`, gaps may also contain added
    // events.
    let mut gaps = SeqRanges::default();
    let mut exact_after = claim.gaps.exact_after.min(watermark);
    for &(first, last) in claim.gaps.ranges.as_slice().iter().filter(|(first, _)| *first <= watermark) {
        gaps.insert_range(first, last.min(watermark));
    }

    let mut previous_seq = watermark;
    for event in &batch.events {
        let seq = event.seq;
        if seq <= previous_seq {
            // An event in a gap may have been added out of order (`alone`), or under a former lane assignment.
            let was_added = claim.alone.contains(&seq) || claim.former.added(event, batch.order);
            // After a failover, which may lose the outbox's record of passed events, inexact gaps count too.
            let trusts_gaps = seq > exact_after || context.lineage.failed_over_in(context.epoch);
            if trusts_gaps && !was_added && claim.gaps.ranges.contains(seq) {
                return Err(recovery::refuse(context, &LedgerConflict::Passed { seq: seq.0 }));
            }
            continue;
        }

        let gap_start = previous_seq.next();
        let gap_end = Seq(seq.0 - 1);
        if passed_seqs.overlaps(gap_start, gap_end) {
            gaps.insert_range(gap_start, gap_end);
        }
        previous_seq = seq;
    }

    // Bound the record's size by merging the older half of the gaps into one.
    if gaps.as_slice().len() > RANGES_MAX {
        let (_, merged_end) = gaps.as_slice()[RANGES_MAX / 2];
        let (merged_start, _) = gaps.as_slice()[0];
        gaps.insert_range(merged_start, merged_end);
        exact_after = exact_after.max(merged_end);
    }

    let gaps = LaneGaps { ranges: gaps, exact_after };
    if gaps == claim.gaps {
        return Ok(());
    }

    // The script stores the gaps only if the lane still has this fencing token.
    let text = format!("{} {}", exact_after.0, gaps.ranges.to_text(usize::MAX));
    let state_key = &claim.state;
    let key_count = 1;
    let mut command = cmd("EVAL");
    command.arg(STORE_GAPS_SCRIPT).arg(key_count).arg(state_key).arg(context.token).arg(text);
    let stored_token: String =
        command.query_async(connection).await.map_err(|error| unavailable(&settings.shown, &error))?;
    if stored_token != context.token.to_string() {
        return Err(fenced(context, &stored_token));
    }

    claim.gaps = gaps;
    Ok(())
}
