//! Redis with lowered size limits that it does not show.

use litepost::NewEvent;
use litepost_testkit::conformance::{Desk, Duplicates, Harness as _, MIB, Target, judge};
use litepost_testkit::servers::{Redis, RedisCluster};

use super::redis::{desk, harness};

const DEAD: &str = "SELECT count(*) FROM litepost_dead WHERE reason = 'permanent' AND error_code = 'too_large'";

fn hide_config(server: &Redis) {
    server.cli(&["ACL", "SETUSER", "default", "-config"]);
}

/// Delivers small events around two of `fits` bytes and two of at least `too_large`.
fn deliver(desk: &mut Desk, fits: usize, too_large: usize) {
    let mut large = Vec::new();
    for (key, bytes) in [("k1", fits), ("k1", too_large + 9_000), ("k2", too_large), ("k2", fits - 1)] {
        desk.write_many(40, 4);
        let body = vec![b'x'; bytes];
        let id = desk.write(NewEvent::new("orders", &body[..]), Some(key), &body);
        large.extend((bytes >= too_large).then_some(id));
    }
    desk.write_many(40, 4);
    for id in &large {
        desk.unsend(id);
    }
    let relay = desk.start();
    desk.until_settled();
    relay.stop();
    assert_eq!((desk.number(DEAD), desk.dead(), desk.delivered()), (2, 2, 202));
}

#[test]
fn a_value_above_a_hidden_limit_is_a_dead_letter() {
    for (setting, hidden) in
        [("proto-max-bulk-len", true), ("client-query-buffer-limit", true), ("client-query-buffer-limit", false)]
    {
        let mut harness = harness();
        let limit = MIB * 3 / 2;
        harness.server().cli(&["CONFIG", "SET", setting, &limit.to_string()]);
        if hidden {
            hide_config(harness.server());
        }
        let mut desk = desk(&harness, "");
        // The query buffer also holds the line break after a value.
        deliver(&mut desk, MIB + 1_000, limit + usize::from(setting == "proto-max-bulk-len"));
        judge(desk.sent(), &harness.consume(Target::Ready), Duplicates::Never).unwrap();
    }
}

#[test]
fn a_cluster_may_hide_its_limit_too() {
    let cluster = RedisCluster::start();
    cluster.nodes.iter().for_each(hide_config);
    let connection = format!("{{ url = \"{}\", stream = \"{{key}}\" }}", cluster.nodes[0].url());
    deliver(&mut Desk::new("redis", "", &connection), MIB + 1_000, 2 * MIB + 1);
}
