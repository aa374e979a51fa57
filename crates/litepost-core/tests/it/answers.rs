//! What the pipeline makes of a single thing that a destination, the log or an operator says.

use std::collections::BTreeMap;

use litepost_core::pipeline::{
    BlockedGroup, BlockedState, DeliveryCounters, DeliveryOrder, FinishReason, LaneHealth, LaneState, OnDead,
    OperatorDecisions, PipelineAction,
};
use litepost_core::{
    DeadReason, EventRef, LogChunk, Millis, OrderingGroup, OrderingGroupKind, Outcome, PipelineConfig, Rejection,
    RetryPolicy, Seq, SeqRanges, Unavailable, UnavailableKind,
};

use crate::steps::{MINUTE, Steps, log, rejected, steps};

fn trouble(kind: UnavailableKind) -> Unavailable {
    Unavailable::new(kind, "trouble")
}

fn paused_topic(topic: &str) -> LaneState {
    let decisions = OperatorDecisions { paused_topics: [topic.into()].into(), ..OperatorDecisions::default() };
    LaneState { decisions, ..LaneState::default() }
}

#[test]
fn what_is_said_to_be_delivered_behind_a_failed_event_of_its_line_is_delivered_again_in_its_turn() {
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t/k t/k t/l t/k t/k"));
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [1, 2, 3, 4, 5]);
    let delivered = Outcome::Delivered;
    steps.answer(delivery, vec![rejected(), delivered.clone(), delivered.clone(), delivered.clone(), delivered]);
    assert!(steps.next().is_none());
    assert_eq!(steps.counted().delivered, 1, "the one of another line");
    steps.pass(10 * MINUTE);
    assert_eq!(steps.next_seqs().1, [1], "alone, since it has failed before");
    // The same for what leaves behind a line's first event once that has gone through.
    let mut steps = steps_of_a_released_line();
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [2, 3, 4]);
    steps.answer(delivery, vec![rejected(), Outcome::Delivered, Outcome::Delivered]);
    steps.pass(10 * MINUTE);
    assert_eq!(steps.deliver_all(), [vec![2], vec![3, 4]]);
    assert_eq!((steps.counted().delivered, steps.pipeline.blocked_lines()), (4, 0));
}

/// Its first event was rejected once, and has gone through.
fn steps_of_a_released_line() -> Steps {
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t/k t/k t/k t/k"));
    let (delivery, _) = steps.next_seqs();
    steps.answer(delivery, vec![rejected(), Outcome::Deferred, Outcome::Deferred, Outcome::Deferred]);
    assert!(steps.next().is_none());
    assert_eq!(steps.pipeline.blocked_lines(), 1);
    steps.pass(10 * MINUTE);
    let (delivery, _) = steps.next_seqs();
    steps.answer(delivery, vec![Outcome::Delivered]);
    steps
}

#[test]
fn a_line_whose_events_have_gone_through_is_forgotten_and_flows() {
    let mut steps = steps_of_a_released_line();
    steps.deliver_all();
    assert_eq!((steps.pipeline.blocked_lines(), steps.pipeline.acked()), (0, Seq(4)));
    steps.log.extend(log("t/k t/k t/k t/k t/k").pop());
    steps.pipeline.chunk(&LogChunk::new(steps.log[4..].to_vec()), steps.now);
    assert_eq!(steps.next().unwrap().order, DeliveryOrder::InOrder);
}

#[test]
fn a_hole_in_the_log_stalls_the_lane_until_its_loss_is_accepted_as_a_whole() {
    let with_hole =
        || log("t t t t t t").into_iter().filter(|event| ![3, 4].contains(&event.seq.0)).collect::<Vec<_>>();
    let accepted = |first, last, acked_above: &str| {
        let mut holes = SeqRanges::default();
        holes.insert_range(Seq(first), Seq(last));
        let decisions = OperatorDecisions { holes, ..OperatorDecisions::default() };
        LaneState { decisions, acked_above: SeqRanges::parse(acked_above).unwrap(), ..LaneState::default() }
    };
    for state in [LaneState::default(), accepted(3, 3, ""), accepted(4, 4, ""), accepted(4, 9, "")] {
        let mut steps = steps(PipelineConfig::default(), state, with_hole());
        let (delivery, seqs) = steps.next_seqs();
        assert_eq!((seqs, steps.pipeline.is_stalled()), (vec![1, 2], false), "what is before it is on its way");
        steps.answer(delivery, vec![Outcome::Delivered; 2]);
        assert!(steps.next().is_none() && steps.pipeline.is_stalled());
        assert_eq!(*steps.pipeline.health(), LaneHealth::Stalled { expected: Seq(3), found: Seq(5) });
    }
    // What was settled before it was lost is not counted again.
    for (state, lost) in [(accepted(3, 4, ""), 2), (accepted(1, 9, "4-4"), 1), (accepted(3, 4, "3-4"), 0)] {
        let mut steps = steps(PipelineConfig::default(), state, with_hole());
        assert_eq!(steps.deliver_all(), [[1, 2, 5, 6]]);
        steps.pass(MINUTE);
        steps.next();
        assert_eq!((steps.pipeline.acked(), steps.pipeline.health()), (Seq(6), &LaneHealth::Closed));
        assert_eq!(steps.counted(), DeliveryCounters { delivered: 4, unrouted: lost, ..DeliveryCounters::default() });
        assert_eq!(steps.pipeline.totals(), steps.counted());
    }
}

#[test]
fn a_row_of_a_blocked_line_that_is_missing_stalls_the_lane() {
    for (found, expected) in [(2, 1), (0, 1)] {
        let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t/k t/k"));
        let (delivery, _) = steps.next_seqs();
        steps.answer(delivery, vec![rejected(), Outcome::Deferred]);
        assert!(steps.next().is_none());
        steps.pass(10 * MINUTE);
        steps.log.retain(|event| event.seq.0 == found);
        // The second in place of the first, or nothing.
        let chunk = LogChunk::new(steps.log.clone());
        assert!(matches!(steps.pipeline.poll(steps.now), PipelineAction::Fetch { .. }));
        steps.pipeline.fetched(EventRef::new(&chunk, 0).into_iter().collect(), steps.now);
        assert_eq!(*steps.pipeline.health(), LaneHealth::Stalled { expected: Seq(expected), found: Seq(found) });
    }
}

#[test]
fn another_relay_at_the_destination_ends_the_lane_and_an_outage_does_not() {
    let config = PipelineConfig { watermark: true, ..PipelineConfig::default() };
    for (kind, ends) in [(UnavailableKind::Fenced, true), (UnavailableKind::Connect, false)] {
        let mut steps = steps(config.clone(), LaneState::default(), log("t"));
        assert!(matches!(steps.pipeline.poll(steps.now), PipelineAction::Open));
        let PipelineAction::Read { .. } = steps.pipeline.poll(steps.now) else { panic!("asked twice") };
        steps.pipeline.chunk(&LogChunk::new(steps.log.clone()), steps.now);
        steps.pipeline.opened(Err(trouble(kind)), steps.now, &mut || 1.0);
        assert!(steps.next().is_none());
        assert_eq!(steps.finished, ends.then_some(FinishReason::LeaseLost));
        if !ends {
            let LaneHealth::Open { until, .. } = *steps.pipeline.health() else { panic!("it is not open") };
            assert_eq!((until, steps.until), (Millis(250), Some(Millis(250))), "asked again then, and not before");
            assert!(!steps.pipeline.is_decided());
            steps.pass(250);
            assert_eq!(steps.deliver_all(), [[1]]);
            assert_eq!(*steps.pipeline.health(), LaneHealth::Closed);
        }
    }
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t"));
    steps.pipeline.lease_lost();
    assert!(steps.next().is_none());
    assert_eq!(steps.finished, Some(FinishReason::LeaseLost));
}

#[test]
fn each_reason_has_its_own_counter_and_each_topic_too() {
    let mut events = log("a a b a a a a");
    // As the reader of the log makes them: events that follow one another share their topic.
    let topic = std::sync::Arc::clone(&events[0].topic);
    events.iter_mut().filter(|event| *event.topic == *"a").for_each(|event| event.topic = topic.clone());
    events[3].expires_at = Some(Millis(1));
    events[4].defect = Some("no topic".into());
    events[5].defect = Some("no topic".into());
    events[6].only_for = Some("another".into());
    let decisions = OperatorDecisions { skips: [Seq(5)].into(), ..OperatorDecisions::default() };
    let state = LaneState { decisions, ..LaneState::default() };
    let mut steps = steps(PipelineConfig::default(), state, events);
    assert_eq!(steps.deliver_all(), [[1, 2, 3]]);
    steps.pass(MINUTE);
    steps.next();
    assert_eq!(steps.counted(), DeliveryCounters { delivered: 3, dead: 1, expired: 1, skipped: 1, unrouted: 1 });
    let reasons: BTreeMap<i64, DeadReason> =
        steps.settled.iter().flat_map(|one| &one.dead).map(|letter| (letter.seq.0, letter.reason)).collect();
    let expected = [(4, DeadReason::Expired), (5, DeadReason::Skipped), (6, DeadReason::Malformed)];
    assert_eq!(reasons, BTreeMap::from(expected));
    let mut by_topic: BTreeMap<&str, i64> = BTreeMap::new();
    for (topic, count) in steps.settled.iter().flat_map(|one| &one.delivered) {
        *by_topic.entry(topic).or_default() += count;
    }
    assert_eq!(by_topic, BTreeMap::from([("a", 2), ("b", 1)]));
}

#[test]
fn a_skipped_event_waits_for_no_pause_and_releases_no_line_that_is_held() {
    for (held, delivered) in [(false, vec![vec![2]]), (true, vec![])] {
        let decisions = OperatorDecisions { skips: [Seq(1)].into(), ..OperatorDecisions::default() };
        let row = BlockedGroup {
            first: Seq(1),
            waiting: 1,
            state: if held { BlockedState::Held } else { BlockedState::Backoff },
            attempts: 3,
            error_code: Some("x".into()),
            error: Some("no".into()),
            blocked_at: Millis(1_000_000),
            next_attempt: Millis(1_000_000 + 5 * MINUTE),
        };
        let line = OrderingGroup { kind: OrderingGroupKind::Key, name: "k".into() };
        let blocked = [(line.clone(), row)].into();
        let state = LaneState { acked: Seq(1), blocked, decisions, ..LaneState::default() };
        let mut steps = steps(PipelineConfig::default(), state, log("t/k t/k"));
        assert_eq!(steps.deliver_all(), delivered, "held: {held}");
        assert_eq!(steps.pipeline.totals().skipped, 1);
        steps.pass(MINUTE);
        steps.next();
        let rows: BTreeMap<_, _> = steps.settled.iter().flat_map(|one| one.blocked.clone()).collect();
        assert_eq!(steps.pipeline.blocked_lines(), usize::from(held));
        if held {
            let row = &rows[&line];
            assert_eq!((row.state, row.first, row.error_code.as_deref()), (BlockedState::Held, Seq(2), Some("x")));
        }
    }
}

/// Put aside at once, it would be forgotten when the one before it is rejected: a line is recorded by its first event.
#[test]
fn a_paused_event_is_put_aside_only_when_nothing_of_its_line_is_under_way() {
    let config = PipelineConfig { batch_events: 1, ..PipelineConfig::default() };
    let mut steps = steps(config, paused_topic("p"), log("t/k t/k"));
    let (delivery, _) = steps.next_seqs();
    steps.answer(delivery, vec![Outcome::Delivered]);
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [2]);
    steps.log = log("t/k t/k p/k p/l");
    steps.pipeline.chunk(&LogChunk::new(steps.log[2..].to_vec()), steps.now);
    assert_eq!(steps.pipeline.blocked_lines(), 1, "that of the other key");
    steps.answer(delivery, vec![rejected()]);
    assert!(steps.next().is_none());
    let rows: BTreeMap<_, _> = steps.settled.iter().flat_map(|one| one.blocked.clone()).collect();
    let of = |key: &str| &rows[&OrderingGroup { kind: OrderingGroupKind::Key, name: key.into() }];
    assert_eq!((of("k").first, of("k").waiting, of("k").state), (Seq(2), 2, BlockedState::Backoff));
    assert_eq!((of("l").first, of("l").waiting, of("l").state), (Seq(4), 1, BlockedState::Held));
}

#[test]
fn a_pause_names_a_topic_or_a_key() {
    let event = |word: &str| log(word).remove(0);
    let topic = paused_topic("t").decisions;
    assert!(topic.pauses_any() && topic.pauses(&event("t/k")) && !topic.pauses(&event("u/t")));
    let key = OperatorDecisions { paused_keys: ["k".into()].into(), ..OperatorDecisions::default() };
    assert!(key.pauses_any() && key.pauses(&event("t/k")) && !key.pauses(&event("k/l")) && !key.pauses(&event("k")));
    assert!(!OperatorDecisions::default().pauses_any() && !OperatorDecisions::default().pauses(&event("t/k")));
}

#[test]
fn the_age_of_a_failed_event_counts_from_its_first_rejection_whatever_the_later_ones_say() {
    let retry = RetryPolicy { max_age_ms: Some(30 * MINUTE), max_attempts: None, ..RetryPolicy::default() };
    let config = PipelineConfig { retry, on_dead: OnDead::Hold, ..PipelineConfig::default() };
    let mut steps = steps(config, LaneState::default(), log("t/k t/k"));
    let hold = || Outcome::Rejected(Rejection::hold("x", "not yet"));
    let (delivery, _) = steps.next_seqs();
    steps.answer(delivery, vec![hold(), Outcome::Deferred]);
    for at in [20, 40] {
        assert!(steps.next().is_none());
        steps.pass(20 * MINUTE);
        let (delivery, seqs) = steps.next_seqs();
        assert_eq!(seqs, [1], "after {at} minutes");
        steps.answer(delivery, vec![if at == 20 { hold() } else { rejected() }]);
    }
    assert!(steps.next().is_none());
    assert_eq!(steps.settled.last().unwrap().dead[0].reason, DeadReason::MaxAge);
    let (_, row) = &steps.settled.last().unwrap().blocked[0];
    assert_eq!((row.state, row.first, row.error_code.as_deref()), (BlockedState::Held, Seq(2), Some("x")));
}

/// A line found on disk knows only its first event. It may go when nothing waits in it, but not before the log has been
/// read again for it.
#[test]
fn a_line_found_on_disk_stays_until_the_log_has_been_read_again() {
    let row = BlockedGroup {
        first: Seq(1),
        waiting: 2,
        state: BlockedState::Releasing,
        attempts: 0,
        error_code: None,
        error: None,
        blocked_at: Millis(1),
        next_attempt: Millis(1),
    };
    let blocked = [(OrderingGroup { kind: OrderingGroupKind::Key, name: "k".into() }, row)].into();
    let state = LaneState { acked: Seq(4), blocked, doubt_until: Seq(4), ..LaneState::default() };
    let mut all = log("t/k t/l t/l t/k t/m");
    all[0].expires_at = Some(Millis(1));
    let config = PipelineConfig { watermark: true, ..PipelineConfig::default() };
    let mut steps = steps(config, state, all[..2].to_vec());
    assert!(steps.next().is_none());
    assert_eq!(steps.pipeline.totals().expired, 1, "nothing that was read waits any more");
    steps.pipeline.chunk(&LogChunk::new(all[2..].to_vec()), steps.now);
    steps.log = all;
    let mut delivered = steps.deliver_all().concat();
    delivered.sort_unstable();
    assert_eq!(delivered, [4, 5]);
}

/// An event that was sent and not answered for has expired, so its ledger is asked once more; the window is full meanwhile, and
/// the log has not been read again for a line found on disk.
#[test]
fn asking_a_ledger_once_more_ends_no_line_that_the_log_is_still_to_be_read_for() {
    let row = BlockedGroup {
        first: Seq(1),
        waiting: 2,
        state: BlockedState::Releasing,
        attempts: 0,
        error_code: None,
        error: None,
        blocked_at: Millis(1),
        next_attempt: Millis(1),
    };
    let blocked = [(OrderingGroup { kind: OrderingGroupKind::Key, name: "k".into() }, row)].into();
    let mut acked_above = SeqRanges::default();
    acked_above.insert(Seq(3));
    let state = LaneState { acked: Seq(1), acked_above, blocked, ..LaneState::default() };
    let mut log = log("t/k t/l t/k");
    log[1].expires_at = Some(Millis(1_000_000 + MINUTE));
    let config = PipelineConfig { watermark: true, window_bytes: 1, ..PipelineConfig::default() };
    let mut steps = steps(config, state, log[..2].to_vec());
    let (delivery, seqs) = steps.next_seqs();
    assert_eq!(seqs, [2]);
    steps.answer(delivery, vec![Outcome::Unavailable(trouble(UnavailableKind::Timeout))]);
    assert!(steps.next().is_none());
    steps.pass(10 * MINUTE);
    steps.log = log;
    assert_eq!(steps.deliver_all().concat(), [1, 3], "what waits behind the line's first event is not passed over");
    assert_eq!((steps.pipeline.totals().expired, steps.pipeline.blocked_lines()), (1, 0));
}
