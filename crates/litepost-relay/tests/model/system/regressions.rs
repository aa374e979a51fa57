//! Short plans that have failed. Each runs on both stores.

use litepost_testkit::servers::Postgres;

use crate::plan::Kind::{Expiring, Later, Plain};
use crate::plan::Step::{Add, Crash, Drain, Forget, Lanes, Move, Pause, Prune, Reject, Repair, Replace, Wait, Write};
use crate::plan::{Plan, Step};

fn check(plan: &Plan) {
    crate::run(plan, None);
    crate::run(plan, Some(&Postgres::start_with(&["fsync=off"])));
}

fn check_steps(steps: &[Step]) {
    check(&Plan::of(steps));
}

#[test]
fn a_replaced_destination_hands_over_its_scheduled_events() {
    check_steps(&[Add(0, 0), Write(0, 0, Later), Write(0, 1, Plain), Drain, Prune, Replace(0, 1), Drain, Forget(0)]);
}

#[test]
fn a_blocked_key_keeps_its_order_when_its_table_moves() {
    let blocked = [Add(3, 0), Reject(3, 0), Write(0, 0, Plain), Write(0, 1, Plain), Drain, Prune];
    check_steps(&[&blocked[..], &[Repair, Write(0, 0, Plain), Move(3, 4, 0)]].concat());
}

#[test]
fn the_backlog_of_a_paused_destination_moves_with_its_topic() {
    let behind = [Add(0, 0), Add(1, 1), Drain, Pause(0), Write(0, 0, Plain), Drain];
    check_steps(&[&behind[..], &[Move(0, 1, 0), Write(0, 0, Plain), Drain]].concat());
}

#[test]
fn a_table_added_after_a_crash_keeps_its_order() {
    let unrouted = [Add(3, 0), Write(1, 0, Plain), Drain, Crash];
    check_steps(&[&unrouted[..], &[Write(0, 0, Plain), Write(1, 0, Plain), Add(3, 1)]].concat());
}

#[test]
fn a_paused_destination_with_new_lanes_does_not_hide_unrouted_events() {
    let paused = [Add(0, 0), Add(1, 1), Drain, Pause(0), Lanes(0, 2), Drain];
    check_steps(&[&paused[..], &[Write(2, 0, Plain), Drain, Add(1, 2), Write(2, 0, Plain), Drain]].concat());
}

#[test]
fn an_applied_statement_does_not_expire_after_its_table_has_moved() {
    let steps = [Add(3, 0), Drain, Write(0, 0, Expiring), Drain, Wait, Wait, Move(3, 4, 0)];
    check(&Plan { retain: true, ..Plan::of(&steps) });
}

#[test]
fn a_backlog_follows_two_moves_although_another_destination_has_received_it() {
    let behind = [Add(0, 0), Add(3, 0), Add(1, 1), Add(2, 2), Drain, Pause(0), Pause(1), Write(0, 0, Plain), Drain];
    check_steps(&[&behind[..], &[Move(0, 1, 0), Drain, Prune, Move(1, 2, 0), Drain]].concat());
}

#[test]
fn a_dead_letter_that_was_put_back_moves_with_its_table() {
    let held = [Add(3, 0), Add(4, 1), Reject(3, 0), Write(0, 0, Plain), Write(0, 0, Plain), Drain, Lanes(3, 2), Drain];
    let steps = [&held[..], &[Repair, Step::ReplayInOrder(3, 0), Move(3, 4, 0)]].concat();
    check(&Plan { on_reject: crate::plan::OnReject::Hold, ..Plan::of(&steps) });
}

#[test]
fn a_replay_does_not_hide_its_original_from_where() {
    let scheduled = [Add(0, 0), Add(1, 0), Write(0, 0, Later), Write(0, 1, Plain), Drain, Prune];
    check_steps(&[&scheduled[..], &[Step::Skip(0, 0)]].concat());
}

#[test]
fn a_replacement_outlasts_the_lease_of_a_killed_relay() {
    check_steps(&[Add(0, 0), Add(1, 1), Drain, Step::Start, Step::Kill, Write(0, 0, Plain), Replace(0, 2), Drain]);
}

#[test]
fn a_gained_topic_does_not_claim_the_events_behind_a_blocked_key() {
    let blocked = [Add(0, 0), Add(1, 1), Reject(0, 2), Write(0, 2, Plain), Write(1, 2, Plain), Drain];
    check(&Plan { retain: true, ..Plan::of(&[&blocked[..], &[Add(0, 1)]].concat()) });
}

#[test]
fn two_destinations_that_gain_a_topic_after_a_crash_both_receive_its_events() {
    let crashed = [Add(0, 1), Add(4, 1), Drain, Write(0, 0, Plain), Write(1, 0, Plain), Crash];
    check_steps(&[&crashed[..], &[Step::Slow(4), Add(4, 0), Add(0, 0)]].concat());
}

#[test]
fn a_new_destination_waits_for_one_that_gains_the_same_topic() {
    let passed_in_ledger = [Add(3, 0), Drain, Write(1, 0, Plain), Write(0, 0, Plain), Crash];
    check_steps(&[&passed_in_ledger[..], &[Step::Outage(3), Add(3, 1), Add(0, 1), Drain]].concat());
}

#[test]
fn only_the_cancelled_events_of_a_due_batch_are_left_out() {
    check_steps(&[Add(0, 0), Add(3, 0), Drain, Step::Reminders(0, 0b10_1010), Wait, Wait, Wait, Drain]);
}

#[test]
fn a_ledger_outlives_an_adoption_and_a_change_of_lanes() {
    let crashed = [Add(3, 0), Drain, Write(0, 0, Plain), Write(0, 1, Plain), Write(0, 2, Plain), Crash];
    check_steps(&[&crashed[..], &[Step::Outage(3), Lanes(3, 2), Drain, Step::Adopt, Repair]].concat());
}

#[test]
fn a_failover_that_loses_a_dead_letter_neither_loses_its_event_nor_repeats_the_others() {
    let writes = [Write(0, 1, Plain), Write(0, 0, Plain), Write(0, 2, Later), Write(0, 1, Plain)];
    let steps = [&[Add(3, 0), Drain, Reject(3, 0)][..], &writes, &[Step::Failover(true), Repair]].concat();
    check(&Plan { on_reject: crate::plan::OnReject::DeadLetter, ..Plan::of(&steps) });
}

#[test]
fn a_reused_name_has_not_received_the_events_of_the_forgotten_destination() {
    let forgotten = [Add(0, 0), Add(3, 1), Write(0, 0, Plain), Drain, Step::Remove(0), Forget(0)];
    check(&Plan { retain: true, ..Plan::of(&[&forgotten[..], &[Step::ReuseName(1), Add(1, 2), Drain]].concat()) });
}

#[test]
fn a_held_key_keeps_its_order_when_its_table_moves_in_two_changes() {
    let held = [Add(3, 0), Add(4, 1), Reject(3, 0), Write(0, 0, Plain), Write(0, 0, Plain), Drain, Repair];
    let steps = [&held[..], &[Step::Drop(3, 0), Drain, Add(4, 0), Drain]].concat();
    check(&Plan { on_reject: crate::plan::OnReject::Hold, ..Plan::of(&steps) });
}

#[test]
fn a_successor_is_not_taken_for_a_rename_after_an_adoption() {
    let both = [Add(4, 0), Add(3, 1), Write(0, 0, Plain), Write(1, 0, Plain), Drain];
    check_steps(&[&both[..], &[Step::Adopt, Replace(4, 3), Write(0, 0, Plain)]].concat());
}

#[test]
fn the_ledger_of_a_forgotten_destination_does_not_cover_its_blocked_keys() {
    let blocked = [Add(4, 0), Add(3, 1), Reject(4, 1), Write(0, 1, Plain), Drain];
    let crashed = [Write(0, 0, Plain), Write(0, 1, Plain), Write(0, 0, Plain), Step::CrashAfter(4, 2), Repair];
    check_steps(&[&blocked[..], &crashed, &[Step::Remove(4), Forget(4), Add(3, 0)]].concat());
}

#[test]
fn a_statement_that_only_a_forgotten_ledger_records_is_not_repeated() {
    let crashed = [Add(4, 0), Add(3, 1), Drain, Write(0, 0, Plain), Write(0, 1, Plain), Step::CrashAfter(4, 2)];
    check_steps(&[&crashed[..], &[Step::Remove(4), Forget(4), Add(3, 0)]].concat());
}

#[test]
fn a_held_key_keeps_its_order_when_its_topic_is_dropped_and_returns() {
    let held = [Add(0, 0), Reject(0, 0), Write(0, 0, Plain), Write(0, 0, Plain), Drain, Repair];
    let steps = [&held[..], &[Step::Drop(0, 0), Drain, Step::ReplayInOrder(0, 0), Add(0, 0), Drain]].concat();
    check(&Plan { on_reject: crate::plan::OnReject::Hold, ..Plan::of(&steps) });
}

#[test]
fn a_dead_letter_that_was_put_back_becomes_unrouted_when_its_topic_is_dropped() {
    let held = [Add(0, 0), Add(0, 1), Reject(0, 0), Write(0, 0, Plain), Write(1, 0, Plain), Drain, Repair];
    let steps = [&held[..], &[Step::ReplayInOrder(0, 0), Step::Drop(0, 0)]].concat();
    check(&Plan { on_reject: crate::plan::OnReject::Hold, ..Plan::of(&steps) });
}

#[test]
fn an_unread_event_that_was_appended_again_does_not_move_with_its_table() {
    let held = [Add(3, 0), Add(3, 1), Add(4, 2), Drain, Reject(3, 1), Write(0, 1, Plain), Drain, Repair];
    let steps = [&held[..], &[Write(0, 1, Plain), Step::ReplayInOrder(3, 1), Move(3, 4, 0)]].concat();
    check(&Plan { on_reject: crate::plan::OnReject::Hold, ..Plan::of(&steps) });
}

#[test]
fn an_unread_event_that_was_appended_again_does_not_move_with_its_topic() {
    let held = [Add(0, 0), Add(0, 1), Drain, Reject(0, 1), Write(0, 1, Plain), Drain, Repair];
    // The second event has another key, so it must move although the third does not.
    let unread = [Write(0, 0, Plain), Write(0, 1, Plain)];
    let steps = [&held[..], &unread, &[Step::ReplayInOrder(0, 1), Move(0, 7, 0)]].concat();

    for continues in [false, true] {
        check(&Plan { continues, on_reject: crate::plan::OnReject::Hold, ..Plan::of(&steps) });
    }
}

#[test]
fn a_table_gained_after_a_crash_gets_the_events_in_a_gap_of_the_ledger() {
    let crashed =
        [Write(1, 3, Plain), Add(4, 0), Drain, Write(1, 1, Plain), Write(0, 1, Plain), Step::CrashAfter(4, 1)];
    check_steps(&[&crashed[..], &[Add(4, 1)]].concat());
}

#[test]
fn a_dead_letter_whose_event_is_set_aside_is_replayed_in_order_after_pruning() {
    let unrouted = [Add(0, 1), Write(0, 0, Plain), Write(1, 1, Plain), Drain, Prune];
    let held = [Reject(0, 0), Write(1, 1, Plain), Write(1, 1, Plain), Write(0, 0, Plain), Add(0, 0), Drain, Prune];
    let steps = [&unrouted[..], &held, &[Repair, Step::ReplayInOrder(0, 0), Drain]].concat();
    check(&Plan { on_reject: crate::plan::OnReject::Hold, ..Plan::of(&steps) });
}

#[test]
fn a_moved_table_does_not_apply_older_statements_after_those_of_its_old_destination() {
    let gained = [Add(0, 0), Add(3, 1), Write(0, 0, Plain), Drain, Add(3, 0), Write(0, 0, Plain), Drain];
    for on_reject in [crate::plan::OnReject::Retry, crate::plan::OnReject::Hold] {
        check(&Plan { retain: true, on_reject, ..Plan::of(&[&gained[..], &[Move(3, 4, 0), Drain]].concat()) });
    }
}
