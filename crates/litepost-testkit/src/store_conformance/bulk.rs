//! Long operations: their chunks, their interruption, and their dry runs.

use std::panic::{AssertUnwindSafe, catch_unwind};

use litepost_core::pipeline::BlockedState;
use litepost_core::{DeadReason, Seq};
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{ReplayedDeadLetter, head};

use super::fixture::{D, Outbox, ids, key, refused, settlement, waits};
use super::{Create, Input};

/// 150 dead letters of the key `k` and one more event, which is `held` behind them, or is delivered and has another key. The
/// payloads of 100 dead letters fill a chunk on any machine.
fn large_letters(create: Create, held: bool) -> Outbox {
    let mut outbox = Outbox::new(create, 0, 1);
    let event = |key| Input::new("orders", key, &"x".repeat(21_000));
    outbox.harness.enqueue(&[vec![event("k"); 150], vec![event(if held { "k" } else { "other" })]].concat());
    let dead: Vec<_> = (1..=150).map(|seq| (seq, DeadReason::Permanent)).collect();
    let blocked = held.then(|| (key("k"), waits(151, 1, BlockedState::Held)));
    outbox.settle(0, &settlement(151, &dead, blocked.into_iter().collect()));
    outbox
}

/// Ends a replay in order after its first chunk.
fn interrupt_replay_in_order(outbox: &Outbox) {
    let mut operator = outbox.operator().on_progress(|_, _| std::panic::resume_unwind(Box::new(())));
    assert!(catch_unwind(AssertUnwindSafe(|| operator.replay_in_order(D, "k"))).is_err());
    outbox.healthy();
}

fn positions(replayed: &[ReplayedDeadLetter]) -> Vec<(i64, i64)> {
    replayed.iter().map(|letter| (letter.seq.0, letter.replayed_as.0)).collect()
}

pub(super) fn a_key_stays_held_until_its_oldest_dead_letter_is_put_back(create: Create) {
    let outbox = large_letters(create, true);
    let state = || outbox.keys(|key| (key.row.first.0, key.row.waiting, key.row.state));
    interrupt_replay_in_order(&outbox);
    assert_eq!(state(), [(51, 101, BlockedState::Held)]);
    let rest = outbox.operator().replay_in_order(D, "k").unwrap();
    assert_eq!(positions(&rest.replayed), (1..=50).map(|seq| (seq, seq)).collect::<Vec<_>>());
    assert_eq!(state(), [(1, 151, BlockedState::Releasing)]);
    outbox.healthy();
}

pub(super) fn an_interrupted_replay_in_order_continues_in_order(create: Create) {
    let outbox = large_letters(create, false);
    interrupt_replay_in_order(&outbox);
    assert_eq!(outbox.read(head), Seq(251));
    let rest = outbox.operator().replay_in_order(D, "k").unwrap();
    assert_eq!(positions(&rest.replayed), (101..=150).map(|seq| (seq, seq + 151)).collect::<Vec<_>>());
}

pub(super) fn a_replay_in_order_is_refused_before_its_first_chunk(create: Create) {
    let outbox = large_letters(create, true);
    outbox.operator().discard(&ids(&[2])).unwrap();
    // The discarded event cannot be left out in place, so the replays need room in the log.
    outbox.harness.limit_pending_bytes(63_000);
    let message = refused(outbox.operator().replay_in_order(D, "k"));
    assert!(message.ends_with("the outbox is full"), "{message}");
    assert_eq!(outbox.keys(|key| key.row.first), [Seq(151)]);
}

pub(super) fn named_dead_letters_are_checked_first_and_changed_in_chunks(create: Create) {
    let outbox = large_letters(create, false);
    let named = |last| ids(&(1..=last).collect::<Vec<_>>());
    assert_eq!(refused(outbox.operator().discard(&named(151))), "there is no dead letter 151");
    let mut chunks = Vec::new();
    outbox.operator().discard_each(&named(150), |chunk| chunks.push(chunk.len())).unwrap();
    assert_eq!(chunks, [100, 50]);
}

pub(super) fn a_dry_run_predicts_the_limit_on_pending_bytes(create: Create) {
    let outbox = large_letters(create, false);
    outbox.harness.limit_pending_bytes(63_000);
    outbox.operator().replay(&ids(&[1])).unwrap();
    for dry_run in [true, false] {
        let message = refused(outbox.operator().dry_run(dry_run).replay(&DeadFilter::default()));
        assert_eq!(message, "cannot replay dead letter 4: the outbox is full");
    }
}
