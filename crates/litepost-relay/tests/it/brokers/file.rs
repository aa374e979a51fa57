//! A file that several outboxes share, or that is rotated around a crash.

use litepost::SqliteStore;
use litepost_core::Seq;
use litepost_store::operations::{AuditAttribution, Operator, RewindTo};
use litepost_testkit::conformance::Desk;

fn lines(desk: &Desk, name: &str) -> usize {
    std::fs::read_to_string(desk.path(name)).unwrap_or_default().lines().count()
}

/// Delivers 20 events, loses the saved progress in a crash, and renames the file.
fn rotated_after_a_crash() -> Desk {
    let mut desk = Desk::new("file", "", "{ path = 'out.jsonl' }");
    desk.write_many(20, 3);
    let relay = desk.start();
    desk.until_settled();
    relay.kill(&desk);
    std::fs::rename(desk.path("out.jsonl"), desk.path("rotated.jsonl")).unwrap();
    desk
}

fn lose_progress(desk: &Desk) {
    let lost = "UPDATE litepost_cursor SET acked = 0, acked_above = '', delivered = 0; UPDATE litepost_tally SET delivered = 0";
    desk.outbox().execute_batch(lost).unwrap();
}

#[test]
fn events_in_a_rotated_file_are_not_repeated_after_a_crash() {
    let mut desk = rotated_after_a_crash();
    assert_eq!(lines(&desk, "rotated.jsonl"), 20);
    std::fs::remove_file(desk.path("rotated.jsonl")).unwrap();
    lose_progress(&desk);
    desk.write_many(1, 1);
    desk.drain_everything();
    assert_eq!(lines(&desk, "out.jsonl"), 1);
}

#[test]
fn holders_that_do_not_catch_up_keep_the_record() {
    let mut desk = rotated_after_a_crash();
    lose_progress(&desk);
    desk.outbox().execute_batch("UPDATE litepost_cursor SET token = token + 2").unwrap();
    desk.drain_everything();
    assert_eq!(lines(&desk, "out.jsonl"), 0);
    lose_progress(&desk);
    desk.write_many(1, 1);
    desk.drain_everything();
    assert_eq!(lines(&desk, "out.jsonl"), 1);
}

#[test]
fn rotations_without_a_write_keep_the_record() {
    let desk = rotated_after_a_crash();
    for turn in 0..4 {
        lose_progress(&desk);
        desk.drain_everything();
        assert_eq!(lines(&desk, "out.jsonl"), 0, "{turn}");
        std::fs::rename(desk.path("out.jsonl"), desk.path(&format!("empty.{turn}"))).unwrap();
    }
}

#[test]
fn a_rewind_fills_a_new_file_also_after_a_crash() {
    let desk = rotated_after_a_crash();
    let mut operator = Operator::open(&SqliteStore::new(desk.path("shop.db")), AuditAttribution::default()).unwrap();
    operator.rewind("shop.out", RewindTo::Seq(Seq(1))).unwrap();
    desk.drain_everything();
    assert_eq!(lines(&desk, "out.jsonl"), 20);
}

#[test]
fn a_running_relay_stops_at_a_truncation_unless_a_copy_has_every_line() {
    let mut desk = Desk::new("file", "", "{ path = 'out.jsonl' }");
    let relay = desk.start();
    let truncate = |desk: &Desk| std::fs::write(desk.path("out.jsonl"), "").unwrap();
    desk.write_many(3, 1);
    desk.until_settled();
    std::fs::copy(desk.path("out.jsonl"), desk.path("out.jsonl.1")).unwrap();
    truncate(&desk);
    desk.write_many(2, 1);
    desk.until_settled();
    assert_eq!(lines(&desk, "out.jsonl"), 2);
    truncate(&desk);
    desk.write_many(1, 1);
    let stops = "SELECT count(*) FROM litepost_cursor WHERE state_error LIKE '%has lost data%'";
    desk.until("it stops", |desk| desk.number(stops) == 1);
    relay.stop();
    assert_eq!((desk.delivered(), lines(&desk, "out.jsonl")), (5, 0));
}

#[test]
fn outboxes_with_equal_events_each_get_their_line() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shared.jsonl");
    let desks = ["north", "south"].map(|_| Desk::new("file", "", &format!("{{ path = {path:?} }}")));
    let insert = "INSERT INTO litepost_outbox (id, topic, payload, created_at, source) VALUES ('a', 't', '1', 1600000000000, 'shop')";
    for desk in &desks {
        desk.outbox().execute_batch(insert).unwrap();
        desk.drain_everything();
    }
    for desk in &desks {
        lose_progress(desk);
        desk.drain_everything();
    }
    let text = std::fs::read_to_string(path).unwrap();
    assert!(matches!(text.lines().collect::<Vec<_>>()[..], [north, south] if north == south), "{text}");
}
