//! What a lane must have on disk before it goes on, and what counts for nothing.

use std::collections::BTreeMap;

use litepost_core::pipeline::{
    BlockedGroup, BlockedState, FinishReason, LaneHealth, LaneState, OnDead, OperatorDecisions, PipelineAction,
};
use litepost_core::{
    LogChunk, Millis, Ordering, OrderingGroup, OrderingGroupKind, Outcome, PipelineConfig, Rejection, RetryPolicy, Seq,
    SeqRanges, Unavailable, UnavailableKind,
};

use crate::steps::{MINUTE, Steps, log, rejected, steps};

/// The wall clock as the steps begin.
const NOW: i64 = 1_000_000;

/// A line that is blocked by the first event, as it was found on disk.
fn blocked_row(state: BlockedState, next_attempt: i64) -> BlockedGroup {
    BlockedGroup {
        first: Seq(1),
        waiting: 1,
        state,
        attempts: 0,
        error_code: None,
        error: None,
        blocked_at: Millis(NOW),
        next_attempt: Millis(next_attempt),
    }
}

/// A log of events `t/k` whose first is blocked.
fn blocked(state: BlockedState, next_attempt: i64, decisions: OperatorDecisions, events: &str) -> Steps {
    let row = blocked_row(state, next_attempt);
    let blocked = [(OrderingGroup { kind: OrderingGroupKind::Key, name: "k".into() }, row)].into();
    let state = LaneState { acked: Seq(1), blocked, decisions, ..LaneState::default() };
    steps(PipelineConfig::default(), state, log(events))
}

/// The rows of blocked lines as they were written last.
fn rows(steps: &Steps) -> Vec<BlockedGroup> {
    let last: BTreeMap<_, _> = steps.settled.iter().flat_map(|one| one.blocked.clone()).collect();
    last.into_values().collect()
}

/// After a crash the cursor would have passed it, and nobody would know when it is due.
#[test]
fn a_schedule_is_on_disk_before_anything_passes_it_and_the_clock_is_looked_at_each_minute() {
    let mut events = log("t/k t/l");
    events[0].deliver_after = Some(Millis(NOW + 300 * MINUTE));
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), events);
    assert_eq!(steps.deliver_all(), [[2]]);
    assert!(steps.settled[0].durable && steps.settled[0].added.delivered == 0, "{:?}", steps.settled);
    steps.pass(MINUTE / 2);
    steps.next();
    assert_eq!(steps.until, Some(Millis(MINUTE)), "it may have been set");
}

#[test]
fn a_waiting_line_that_is_paused_is_on_disk_as_such() {
    let decisions = OperatorDecisions { paused_keys: ["k".into()].into(), ..OperatorDecisions::default() };
    let mut steps = blocked(BlockedState::Backoff, NOW, decisions, "t/k");
    assert!(steps.next().is_none());
    let written = steps.settled.iter().find(|one| one.blocked.iter().any(|(_, row)| row.state == BlockedState::Held));
    assert!(written.is_some_and(|one| one.durable), "{:?}", steps.settled);
}

/// The wall clock was far ahead when the line failed, and has been set since.
#[test]
fn no_pause_is_longer_than_the_policy_allows_whatever_the_clock_said() {
    let mut steps = blocked(BlockedState::Backoff, NOW + 1_000_000 * MINUTE, OperatorDecisions::default(), "t/k");
    assert!(steps.next().is_none());
    steps.pass(24 * 60 * MINUTE);
    assert_eq!(steps.deliver_all(), [[1]]);
}

#[test]
fn a_line_that_is_held_stays_when_nothing_waits_in_it() {
    let decisions = OperatorDecisions { skips: [Seq(1)].into(), ..OperatorDecisions::default() };
    let mut steps = blocked(BlockedState::Held, NOW, decisions, "t/k");
    assert!(steps.next().is_none());
    steps.pass(MINUTE);
    assert!(steps.next().is_none());
    assert_eq!((steps.pipeline.totals().skipped, steps.pipeline.blocked_lines()), (1, 1));
}

/// Nobody would come behind it for whom the line had to stay.
#[test]
fn what_stands_alone_and_is_held_leaves_nothing_behind() {
    let mut held = blocked_row(BlockedState::Held, NOW);
    held.error_code = Some(OperatorDecisions::PAUSED.into());
    let state = LaneState {
        acked: Seq(1),
        blocked: [(OrderingGroup { kind: OrderingGroupKind::Event, name: "1".into() }, held)].into(),
        decisions: OperatorDecisions { skips: [Seq(1)].into(), ..OperatorDecisions::default() },
        ..LaneState::default()
    };
    let mut steps = steps(PipelineConfig { ordering: Ordering::None, ..PipelineConfig::default() }, state, log("t/k"));
    assert!(steps.next().is_none());
    steps.pass(MINUTE);
    assert!(steps.next().is_none());
    assert_eq!((steps.pipeline.totals().skipped, steps.pipeline.blocked_lines()), (1, 0));
}

#[test]
fn what_stands_alone_and_is_given_up_at_last_holds_nobody() {
    let retry = RetryPolicy { max_attempts: Some(2), ..RetryPolicy::default() };
    let config = PipelineConfig { retry, on_dead: OnDead::Hold, ordering: Ordering::None, ..PipelineConfig::default() };
    let mut steps = steps(config, LaneState::default(), log("t/k"));
    for _ in 0..2 {
        let (delivery, _) = steps.next_seqs();
        steps.answer(delivery, vec![rejected()]);
        assert!(steps.next().is_none());
        steps.pass(60 * MINUTE);
    }
    assert!(steps.next().is_none());
    assert_eq!((steps.pipeline.totals().dead, steps.pipeline.blocked_lines()), (1, 0));
}

#[test]
fn what_is_skipped_is_not_paused() {
    let decisions = OperatorDecisions {
        skips: [Seq(1)].into(),
        paused_topics: ["t".into()].into(),
        ..OperatorDecisions::default()
    };
    let mut steps = steps(PipelineConfig::default(), LaneState { decisions, ..LaneState::default() }, log("t/k"));
    assert!(steps.next().is_none());
    steps.pass(MINUTE);
    assert!(steps.next().is_none());
    assert_eq!((steps.pipeline.totals().skipped, steps.pipeline.blocked_lines()), (1, 0));
}

#[test]
fn a_sink_that_leaves_an_event_out_is_believed_in_nothing() {
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t/k t/l"));
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [1, 2]);
    steps.answer(delivery, vec![Outcome::Delivered]);
    assert!(steps.next().is_none());
    assert_eq!(steps.pipeline.totals().delivered, 0);
    assert!(matches!(steps.pipeline.health(), LaneHealth::Open { .. }), "{:?}", steps.pipeline.health());
}

#[test]
fn a_destination_that_has_seen_a_newer_relay_ends_the_lane() {
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t/k"));
    let (delivery, _) = steps.next_seqs();
    steps.answer(delivery, vec![Outcome::Unavailable(Unavailable::new(UnavailableKind::Fenced, "a newer token"))]);
    assert!(matches!(steps.pipeline.poll(steps.now), PipelineAction::Finished(FinishReason::LeaseLost)));
}

/// Something is missing at the destination: that is no attempt, however often it is found missing.
#[test]
fn waiting_for_a_destination_to_be_mended_costs_no_attempt() {
    let retry = RetryPolicy { max_attempts: Some(2), ..RetryPolicy::default() };
    let config = PipelineConfig { retry, ..PipelineConfig::default() };
    let mut steps = steps(config, LaneState::default(), log("t/k"));
    for _ in 0..5 {
        let (delivery, seqs) = steps.next_seqs();
        assert_eq!(seqs, [1]);
        steps.answer(delivery, vec![Outcome::Rejected(Rejection::hold("x", "no such table"))]);
        assert!(steps.next().is_none());
        assert_eq!(rows(&steps)[0].attempts, 0);
        steps.pass(24 * 60 * MINUTE);
    }
    assert_eq!(steps.pipeline.totals().dead, 0);
}

/// The sink went on behind a failed event of the line.
#[test]
fn a_rejection_out_of_its_turn_counts_for_nothing() {
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t/k t/k t/k"));
    let (delivery, _) = steps.next_seqs();
    steps.answer(delivery, vec![rejected(), Outcome::Deferred, Outcome::Deferred]);
    steps.next();
    steps.pass(24 * 60 * MINUTE);
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [1]);
    steps.answer(delivery, vec![Outcome::Delivered]);
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [2, 3]);
    steps.answer(delivery, vec![rejected(), rejected()]);
    steps.next();
    steps.pass(MINUTE / 60);
    steps.next();
    let row = &rows(&steps)[0];
    assert_eq!((row.first, row.attempts, row.waiting), (Seq(2), 1, 2));
}

/// A log `t/k t/k t/k t/k t/l` of which the fourth waits in a line found on disk, and the first three are open: an operator had them
/// delivered again. The pipeline has read `known` of them.
fn reopened(held: BlockedGroup, known: usize) -> Steps {
    let blocked =
        [(OrderingGroup { kind: OrderingGroupKind::Key, name: "k".into() }, BlockedGroup { first: Seq(4), ..held })]
            .into();
    let mut acked_above = SeqRanges::default();
    acked_above.insert_range(Seq(4), Seq(5));
    let state = LaneState { blocked, acked_above, ..LaneState::default() };
    steps(PipelineConfig::default(), state, log("t/k t/k t/k t/k t/l")[..known].to_vec())
}

#[test]
fn what_is_refused_before_a_line_that_waits_is_tried_again_in_order() {
    let mut steps = reopened(blocked_row(BlockedState::Releasing, 1), 5);
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [1, 2, 3]);
    steps.answer(delivery, vec![rejected(), rejected(), rejected()]);
    assert!(steps.next().is_none());
    assert_eq!((rows(&steps)[0].first, rows(&steps)[0].waiting), (Seq(1), 4));
    steps.pass(60 * MINUTE);
    assert_eq!(steps.deliver_all().concat(), [1, 2, 3, 4]);
}

#[test]
fn what_waits_in_a_line_stays_behind_what_is_still_to_be_read_of_it() {
    let mut steps = reopened(blocked_row(BlockedState::Releasing, 1), 1);
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [1]);
    steps.answer(delivery, vec![rejected()]);
    assert!(steps.next().is_none());
    steps.pass(60 * MINUTE);
    assert_eq!(steps.deliver_all(), [[1]]);
    steps.log = log("t/k t/k t/k t/k t/l");
    steps.pipeline.chunk(&LogChunk::new(steps.log[1..].to_vec()), steps.now);
    assert_eq!(steps.deliver_all().concat(), [2, 3, 4]);
}

/// Whoever resumes a pause finds its lines by the code.
#[test]
fn a_line_that_is_held_is_held_with_what_is_refused_before_it() {
    let mut held = blocked_row(BlockedState::Held, 1);
    held.error_code = Some(OperatorDecisions::PAUSED.into());
    let mut steps = reopened(held, 5);
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [1, 2, 3]);
    steps.answer(delivery, vec![rejected(), Outcome::Deferred, Outcome::Deferred]);
    assert!(steps.next().is_none());
    steps.pass(60 * MINUTE);
    assert!(steps.deliver_all().is_empty());
    let row = &rows(&steps)[0];
    assert_eq!((row.state, row.first, row.waiting), (BlockedState::Held, Seq(1), 4));
    assert_eq!(row.error_code.as_deref(), Some(OperatorDecisions::PAUSED));
}
