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
const STORE: &str = "local token = redis.call('HGET', KEYS[1], 'token') \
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
        let (after, mut passed) = (self.exact_after.max(Seq(acked)), SeqRanges::default());
        for &(first, last) in self.ranges.as_slice().iter().filter(|(_, last)| *last > after) {
            passed.insert_range(first.max(after.next()), last);
        }
        passed
    }
}

/// The gaps in the lane's state `state`. Without a record, every position counts as one.
pub(super) async fn read(
    settings: &Settings,
    connection: &mut (impl ConnectionLike + Send),
    state: &str,
) -> Result<LaneGaps, Unavailable> {
    let text = cmd("HGET").arg(state).arg("gaps").query_async(connection).await;
    let text: Option<String> = text.map_err(|error| unavailable(&settings.shown, &error))?;
    Ok(text.as_deref().and_then(LaneGaps::parse).unwrap_or_else(|| {
        let (mut ranges, exact_after) = (SeqRanges::default(), Seq(i64::MAX - 1));
        ranges.insert_range(Seq(1), exact_after);
        LaneGaps { ranges, exact_after }
    }))
}

/// The positions up to `watermark` whose events were certainly added in order. An earlier filter may have skipped an event.
pub(super) fn added(context: &SinkContext, gaps: &LaneGaps, watermark: Seq) -> SeqRanges {
    recovery::complement(&gaps.ranges, context.lineage().filter_changed_at.0, watermark.0)
}

/// Refuses a batch with an event that the watermark has passed, and stores the gaps that the batch leaves.
pub(super) async fn before_batch(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
    claim: &mut LaneClaim,
    batch: &Batch,
) -> Result<(), Unavailable> {
    if batch.order != DeliveryOrder::InOrder {
        return Ok(());
    }
    let (passed, mut previous) = (context.passed(), Seq(claim.reached));
    // Gaps beyond the watermark belong to a batch that was not added.
    let (mut gaps, mut exact_after) = (SeqRanges::default(), claim.gaps.exact_after.min(previous));
    for &(first, last) in claim.gaps.ranges.as_slice().iter().filter(|(first, _)| *first <= previous) {
        gaps.insert_range(first, last.min(previous));
    }
    for event in &batch.events {
        let seq = event.seq;
        if seq <= previous {
            let is_added = claim.alone.contains(&seq) || claim.former.added(event, batch.order);
            let counts = seq > exact_after || context.lineage().failed_over_in(context.epoch);
            if counts && !is_added && claim.gaps.ranges.contains(seq) {
                return Err(recovery::refuse(context, &LedgerConflict::Passed { seq: seq.0 }));
            }
            continue;
        }
        let (first, last) = (previous.next(), Seq(seq.0 - 1));
        if passed.overlaps(first, last) {
            gaps.insert_range(first, last);
        }
        previous = seq;
    }
    if gaps.as_slice().len() > RANGES_MAX {
        let last = gaps.as_slice()[RANGES_MAX / 2].1;
        gaps.insert_range(gaps.as_slice()[0].0, last);
        exact_after = exact_after.max(last);
    }
    let gaps = LaneGaps { ranges: gaps, exact_after };
    if gaps == claim.gaps {
        return Ok(());
    }
    let text = format!("{} {}", exact_after.0, gaps.ranges.to_text(usize::MAX));
    let mut store = cmd("EVAL");
    store.arg(STORE).arg(1).arg(&claim.state).arg(context.token).arg(text);
    let token: String = store.query_async(connection).await.map_err(|error| unavailable(&settings.shown, &error))?;
    if token != context.token.to_string() {
        return Err(fenced(context, &token));
    }
    claim.gaps = gaps;
    Ok(())
}
