//! A broker that removes duplicates still recognises earlier events after its destination is renamed.

use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::rename::rename;
use litepost_store::operations::{AuditAttribution, Operator};
use litepost_testkit::conformance::{Desk, Duplicates, Harness, Target, judge};

/// Loses the cursor's writes as a crash can, and renames the destination. Returns the old configuration.
pub(super) fn rename_after_a_crash(desk: &Desk, from: &str, to: &str) -> String {
    let lost = "UPDATE litepost_cursor SET acked = 0, acked_above = '', delivered = 0; UPDATE litepost_tally SET delivered = 0";
    desk.outbox().execute_batch(lost).unwrap();
    let path = desk.path("litepost.toml");
    let old = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, old.replace(&format!("sink.{from}]"), &format!("sink.{to}]"))).unwrap();
    let config = Config::load(&path, LoadPurpose::Deliver).unwrap();
    let (file, to, from) = (&config.files()[0], &config.apps[0].destinations[0], format!("shop.{from}"));
    let mut operator = Operator::open(&*file.location.store(), AuditAttribution::default()).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(rename(&mut operator, file, &from, to, false)).unwrap();
    old
}

pub(crate) fn each_arrives_once(harness: &mut impl Harness) -> (Desk, String) {
    let mut desk = Desk::new(harness.traits().kind, "", &harness.connection(harness.port(), Target::Ready));
    let mut configurations = Vec::new();
    for (from, to) in [("out", "second"), ("second", "third")] {
        desk.write_many(5, 2);
        desk.drain_everything();
        configurations.push(rename_after_a_crash(&desk, from, to));
    }
    desk.drain_everything();
    judge(desk.sent(), &harness.consume(Target::Ready), Duplicates::Never).unwrap_or_else(|wrong| panic!("{wrong}"));
    (desk, configurations.remove(0))
}

#[test]
fn redis_keeps_its_positions_and_does_not_share_them_with_the_old_name() {
    let mut harness = super::redis::harness();
    let (desk, first) = each_arrives_once(&mut harness);
    std::fs::write(desk.path("litepost.toml"), first).unwrap();
    desk.drain_everything();
    assert_eq!(harness.server().cli(&["XLEN", "ready"]), "20");
}

#[test]
fn nats_keeps_its_message_ids() {
    each_arrives_once(&mut super::nats::harness());
}
