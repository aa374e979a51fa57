//! Scheduled events that stay in the store until they are nearly due.

use std::collections::{BTreeMap, BTreeSet};

use litepost_core::pipeline::{BlockedGroup, LaneState, PipelineAction, ScheduledRows};
use litepost_core::{Event, OrderingGroup, Pipeline, PipelineConfig, Seq, TopicFilter};

use crate::steps::{MINUTE, Steps, log, steps};

/// A lane whose events are due after so many minutes.
fn lane(minutes: &[i64]) -> Steps {
    let mut lane = steps(PipelineConfig::default(), LaneState::default(), log(&vec!["t"; minutes.len()].join(" ")));
    for (event, minutes) in lane.log.iter_mut().zip(minutes) {
        *event = Event { deliver_after: Some(lane.now.wall.plus(minutes * MINUTE)), ..event.clone() };
    }
    lane.pipeline.leave_distant(Pipeline::horizon_at(lane.now.wall), false);
    lane
}

fn stored(lane: &Steps) -> BTreeMap<OrderingGroup, BlockedGroup> {
    let mut rows = BTreeMap::new();
    for settlement in &lane.settled {
        rows.extend(settlement.blocked.iter().cloned());
        rows.retain(|line, _| !settlement.released.contains(line));
    }
    rows
}

/// Answers the requests for rows, and returns what is delivered then.
fn run(lane: &mut Steps) -> Vec<i64> {
    while let Some(asked) = lane.pipeline.next_scheduled_rows(lane.now) {
        let is_asked = |row: &BlockedGroup| match &asked {
            ScheduledRows::Due(after, last) => *after < row.next_attempt && row.next_attempt <= *last,
            ScheduledRows::Skipped(seqs) | ScheduledRows::Cancelled(seqs) => seqs.contains(&row.first),
        };
        lane.pipeline.scheduled_rows(&asked, stored(lane).into_values().filter(is_asked).collect(), lane.now);
    }
    lane.deliver_all().concat()
}

/// Starts again with nothing in memory.
fn restart(lane: &mut Steps, config: PipelineConfig, change: impl FnOnce(&mut LaneState)) {
    let mut state = LaneState { acked: lane.pipeline.acked(), ..LaneState::default() };
    change(&mut state);
    lane.pipeline = Pipeline::new(config, state, lane.now);
    lane.pipeline.leave_distant(Pipeline::horizon_at(lane.now.wall), true);
}

#[test]
fn each_event_is_in_memory_only_shortly_before_it_is_delivered() {
    let minutes = [7, 2, 30, 2, 11];
    let (mut lane, mut delivered) = (lane(&minutes), Vec::new());
    for second in (0..31 * 60).step_by(5) {
        delivered.extend(run(&mut lane).into_iter().map(|seq| (seq, second)));
        let near = minutes.iter().filter(|due| (second..=second + 20).contains(&(*due * 60))).count();
        assert!(lane.pipeline.blocked_lines() <= near, "at {second} s");
        if second == 500 {
            restart(&mut lane, PipelineConfig::default(), |_| ());
        }
        lane.pass(5_000);
    }
    assert_eq!(delivered, [(2, 120), (4, 120), (1, 420), (5, 660), (3, 1_800)]);
    assert_eq!(stored(&lane), BTreeMap::new());
}

#[test]
fn cancelled_and_skipped_events_are_settled_before_they_are_due() {
    let mut lane = lane(&[60, 60, 60]);
    run(&mut lane);
    restart(&mut lane, PipelineConfig::default(), |state| state.decisions.skips = BTreeSet::from([Seq(1)]));
    for _ in 0..2 {
        lane.pipeline.cancelled(&[Seq(2)], lane.now);
        assert!(run(&mut lane).is_empty());
    }
    assert_eq!((lane.counted().skipped, lane.counted().unrouted), (1, 1));
    assert_eq!(stored(&lane).into_keys().collect::<Vec<_>>(), [OrderingGroup::event(Seq(3))]);
}

#[test]
fn a_lost_or_foreign_event_is_settled_when_it_is_due() {
    let mut lane = lane(&[1, 1, 1]);
    run(&mut lane);
    lane.log[1].topic = "other".into();
    lane.log.remove(0);
    let config = PipelineConfig { topics: TopicFilter::exact(["t"]), ..PipelineConfig::default() };
    restart(&mut lane, config, |state| _ = state.decisions.holes.insert(Seq(1)));
    lane.pass(MINUTE);
    assert_eq!(run(&mut lane), [3]);
    assert_eq!((lane.counted().unrouted, stored(&lane).len()), (2, 0));
}

#[test]
fn a_settled_event_loses_its_row_while_other_lines_are_still_being_read() {
    let mut lane = lane(&[60, 60]);
    run(&mut lane);
    let mut rows = stored(&lane);
    let first = rows.remove(&OrderingGroup::event(Seq(1))).unwrap();
    restart(&mut lane, PipelineConfig::default(), |state| state.blocked = rows);
    lane.pipeline.scheduled_rows(&ScheduledRows::Cancelled(vec![Seq(1)]), vec![first], lane.now);
    let PipelineAction::Settle(settlement) = lane.pipeline.poll(lane.now) else { unreachable!() };
    assert_eq!((settlement.blocked, settlement.released), (Vec::new(), vec![OrderingGroup::event(Seq(1))]));
}

#[test]
fn no_rows_are_read_during_a_settlement() {
    let mut lane = lane(&[1]);
    run(&mut lane);
    lane.pipeline.cancelled(&[Seq(1)], lane.now);
    let asked = lane.pipeline.next_scheduled_rows(lane.now).unwrap();
    lane.pipeline.scheduled_rows(&asked, stored(&lane).into_values().collect(), lane.now);
    assert!(matches!(lane.pipeline.poll(lane.now), PipelineAction::Settle(_)));
    lane.pass(MINUTE);
    assert_eq!(lane.pipeline.next_scheduled_rows(lane.now), None, "the cancelled event's row may still be stored");
}
