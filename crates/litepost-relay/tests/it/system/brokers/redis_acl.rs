//! Redis users whose ACL allows only some streams.

use litepost::NewEvent;
use litepost_relay::relay::DrainOutcome;
use litepost_testkit::conformance::Desk;
use litepost_testkit::servers::{Redis, RedisCluster};

/// The two streams share a hash slot, so one script adds to both in a cluster too.
const ALLOWED: &str = "{shop}orders";
const FORBIDDEN: &str = "{shop}refunds";

fn set_rules(nodes: &[Redis], rules: &[&str]) {
    for node in nodes {
        assert_eq!(node.cli(&[&["ACL", "SETUSER", "relay", "reset", "on", ">word", "+@all"], rules].concat()), "OK");
    }
}

fn desk(server: &Redis) -> Desk {
    let url = format!("redis://relay:word@127.0.0.1:{}", server.port());
    Desk::new(
        "redis",
        "batch_size = 500",
        &format!("{{ url = '{url}', stream = '{{header.stream}}', format = 'raw' }}"),
    )
}

fn write(desk: &mut Desk, stream: &str, key: &str, payload: &str) {
    desk.write(NewEvent::new("orders", payload).header("stream", stream), Some(key), payload.as_bytes());
}

fn payloads(server: &Redis, stream: &str) -> Vec<String> {
    let reply = server.cli(&["XRANGE", stream, "-", "+"]);
    let lines: Vec<&str> = reply.lines().collect();
    lines.windows(2).filter(|pair| pair[0] == "payload").map(|pair| pair[1].to_owned()).collect()
}

/// `owner` is the node that has the streams. The first refusal is in the second run of a batch's script.
fn assert_only_forbidden_keys_wait(nodes: &[Redis], owner: &Redis, rules: &[&str]) {
    set_rules(nodes, rules);
    let mut desk = desk(owner);
    let mut expected: Vec<String> = (0..260).map(|number| number.to_string()).collect();
    for payload in &expected {
        write(&mut desk, ALLOWED, "other", payload);
    }
    write(&mut desk, FORBIDDEN, "held", "first");
    write(&mut desk, ALLOWED, "held", "second");
    write(&mut desk, FORBIDDEN, "held", "third");
    write(&mut desk, ALLOWED, "other", "last");

    let relay = desk.start();
    let held = "SELECT count(*) FROM litepost_blocked WHERE error_code = 'NOPERM' AND attempts = 0";
    desk.until("only one key waits", |desk| desk.delivered() == 261 && desk.number(held) == 1);
    expected.push("last".into());
    assert_eq!(payloads(owner, ALLOWED), expected, "{rules:?}");

    set_rules(nodes, &["~*"]);
    desk.until_settled();
    relay.stop();
    expected.push("second".into());
    assert_eq!(payloads(owner, ALLOWED), expected, "{rules:?}");
    assert_eq!(payloads(owner, FORBIDDEN), ["first", "third"], "{rules:?}");
}

#[test]
fn a_forbidden_stream_holds_only_its_own_keys_until_it_is_allowed() {
    let is_only_readable = ["~litepost:*", "~*orders", "%R~*refunds"];
    let is_forbidden_to_xadd = ["~*", "-xadd", "(~*orders +xadd)"];
    for rules in [is_only_readable, is_forbidden_to_xadd] {
        let nodes = [Redis::start()];
        assert_only_forbidden_keys_wait(&nodes, &nodes[0], &rules);
    }
}

#[test]
fn a_forbidden_stream_in_a_cluster_holds_only_its_own_keys() {
    let cluster = RedisCluster::start();
    let owner = &cluster.nodes[cluster.node_of(ALLOWED)];
    assert_only_forbidden_keys_wait(&cluster.nodes, owner, &["~litepost:*", "~*orders"]);
}

#[test]
fn a_forbidden_position_key_is_an_outage() {
    let nodes = [Redis::start()];
    set_rules(&nodes, &["~*orders"]);
    let mut desk = desk(&nodes[0]);
    write(&mut desk, ALLOWED, "k", "1");

    let outcome = desk.drain().lanes.swap_remove(0).drained;

    assert!(matches!(outcome, DrainOutcome::Unavailable { .. }), "{outcome:?}");
    assert!(payloads(&nodes[0], ALLOWED).is_empty());
}
