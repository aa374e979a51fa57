//! Redis Cluster with three real nodes, consumed by redis-py; and what `check --connect` finds on other deployments.

use litepost::NewEvent;
use litepost::SqliteStore;
use litepost_core::Seq;
use litepost_relay::relay::DrainOutcome;
use litepost_store::operations::{AuditAttribution, Operator, RewindTo};
use litepost_testkit::conformance::{Desk, Duplicates, consume_with, judge};
use litepost_testkit::servers::{Redis, RedisCluster, free_port};

use crate::brokers::probe::broken;

const CONSUMER: &str = "
import base64, json, sys, redis
client = redis.RedisCluster.from_url(sys.argv[1])
for name in sys.argv[2:]:
    for _, fields in client.xrange(name):
        parts = (('key', fields[b'litepost-key']), ('body', fields[b'payload']))
        encoded = {part: base64.b64encode(text).decode() for part, text in parts}
        print(json.dumps({'id': fields[b'litepost-id'].decode(), **encoded}))
";
/// One stream per key of `write_many(_, 6)`.
const STREAMS: [&str; 6] = ["k0", "k1", "k2", "k3", "k4", "k5"];

/// The first URL has no server.
fn connection(cluster: &RedisCluster, keys: &str) -> String {
    let urls: Vec<String> = cluster.nodes.iter().map(Redis::url).collect();
    let unreachable = format!("redis://:{}@127.0.0.1:{}", Redis::PASSWORD, free_port());
    format!("{{ url = \"{unreachable},{}\", stream = \"{{key}}\"{keys} }}", urls.join(","))
}

fn each_arrived_once(cluster: &RedisCluster, desk: &Desk) {
    let url = cluster.nodes[0].url();
    let received = consume_with(CONSUMER, &[&[url.as_str()], &STREAMS[..]].concat());
    judge(desk.sent(), &received, Duplicates::Never).unwrap_or_else(|wrong| panic!("{wrong}"));
    assert_eq!(desk.dead(), 0);
    desk.verify();
}

fn length(cluster: &RedisCluster, stream: &str) -> usize {
    cluster.nodes[cluster.node_of(stream)].cli(&["XLEN", stream]).parse().unwrap()
}

fn lane_state(cluster: &RedisCluster) -> String {
    cluster.nodes.iter().map(|node| node.cli(&["KEYS", "litepost:shop.out:*"])).collect()
}

#[test]
fn each_event_arrives_once_through_crashes_new_lanes_and_a_moving_slot() {
    let cluster = RedisCluster::start();
    let nodes: std::collections::HashSet<usize> = STREAMS.iter().map(|stream| cluster.node_of(stream)).collect();
    assert_eq!(nodes.len(), 3, "the streams are on all nodes");
    let connection = connection(&cluster, "");
    let mut desk = Desk::new("redis", "batch_size = 7", &connection);
    assert_eq!(broken(&desk), "");
    desk.write_many(100, 6);
    desk.drain_everything();
    // As after a crash that lost every write of the cursor.
    let lost = "UPDATE litepost_cursor SET acked = 0, acked_above = '', delivered = 0; UPDATE litepost_tally SET delivered = 0";
    desk.outbox().execute_batch(lost).unwrap();
    for lanes in [1, 3, 2] {
        desk.configure("redis", &format!("lanes = {lanes}\nbatch_size = 7"), &connection);
        desk.write_many(90, 6);
        let (before, relay) = (desk.delivered(), desk.start());
        desk.until_transient("it delivers", |desk| desk.delivered() > before);
        relay.kill(&desk);
    }
    let relay = desk.start();
    desk.until_settled();
    cluster.move_slot("k0", || desk.write_many(30, 6));
    desk.write_many(30, 6);
    desk.until_settled();
    relay.stop();
    each_arrived_once(&cluster, &desk);

    // The slots still have records of the last batch, and a rewind must not be taken for a repeat.
    let (last, before) = (desk.number("SELECT max(seq) FROM litepost_outbox"), length(&cluster, "k1"));
    let operator = Operator::open(
        &SqliteStore::new(desk.path("shop.db")),
        AuditAttribution { actor: "test".into(), reason: None },
    )
    .unwrap();
    operator.reapply(true).rewind("shop.out", RewindTo::Seq(Seq(last - 5))).unwrap();
    desk.drain_everything();
    assert_eq!(length(&cluster, "k1"), before + 1);
}

#[test]
fn a_node_that_fails_between_the_two_steps_repeats_nothing_and_lost_entries_are_noticed() {
    let mut cluster = RedisCluster::start();
    let mut desk = Desk::new("redis", "", &connection(&cluster, ""));
    desk.write_many(60, 6);
    let relay = desk.start();
    desk.until_settled();
    let home = cluster.node_of(&lane_state(&cluster));
    let (stream, node) = STREAMS.iter().map(|s| (*s, cluster.node_of(s))).find(|(_, node)| *node != home).unwrap();
    cluster.nodes[home].kill();
    desk.write_many(60, 6);
    desk.until("the other nodes have their entries", |_| cluster.nodes[node].cli(&["XLEN", stream]) == "20");
    assert_eq!(desk.delivered(), 60, "the lane's state could not be written");
    relay.kill(&desk);
    cluster.nodes[home].start_again();
    cluster.wait_until_ready();
    // Other lanes must recognise those entries too.
    desk.configure("redis", "lanes = 2", &connection(&cluster, ""));
    desk.drain_everything();
    each_arrived_once(&cluster, &desk);

    desk.write_many(6, 6);
    desk.drain_everything();
    // As after a failover to a replica that was lagging.
    let node = &cluster.nodes[node];
    let slot = node.cli(&["CLUSTER", "KEYSLOT", stream]);
    for key in
        node.cli(&["CLUSTER", "GETKEYSINSLOT", &slot, "10"]).lines().filter(|key| !key.starts_with("litepost:shop"))
    {
        node.cli(&["DEL", key]);
    }
    desk.write_many(6, 6);
    let report = desk.drain();
    let noticed = |drained: &DrainOutcome| matches!(drained, DrainOutcome::Unavailable { error } if error.encode().contains("has lost data"));
    assert!(report.lanes.iter().any(|lane| noticed(&lane.drained)), "{report:?}");
    desk.configure("redis", "lanes = 2", &connection(&cluster, ", on_loss = \"continue\""));
    desk.drain_everything();
    assert_eq!(length(&cluster, stream), 1);
    assert!(super::redis::is_possibly_lost(&desk, 1));
}

#[test]
fn the_state_of_a_single_server_is_honoured_and_a_held_key_keeps_its_order() {
    let (single, cluster) = (Redis::start(), RedisCluster::start());
    let mut desk = Desk::new("redis", "", &format!("{{ url = \"{}\", stream = \"{{key}}\" }}", single.url()));
    desk.write_many(30, 6);
    desk.drain_everything();
    for key in single.cli(&["KEYS", "*"]).lines() {
        let port = cluster.nodes[cluster.node_of(key)].port().to_string();
        single.cli(&["MIGRATE", "127.0.0.1", &port, key, "0", "60000", "AUTH", Redis::PASSWORD]);
    }
    let lost = "UPDATE litepost_cursor SET acked = 0, acked_above = '', delivered = 0; UPDATE litepost_tally SET delivered = 0";
    desk.outbox().execute_batch(lost).unwrap();
    desk.configure("redis", "", &connection(&cluster, ""));
    desk.write_many(30, 6);
    desk.drain_everything();
    each_arrived_once(&cluster, &desk);

    // One key whose events go to streams on different nodes, the first of which is not a stream.
    desk.configure("redis", "", &connection(&cluster, "").replace("{key}", "{header.to}"));
    let other = *STREAMS.iter().find(|stream| cluster.node_of(stream) != cluster.node_of("busy")).unwrap();
    let busy = &cluster.nodes[cluster.node_of("busy")];
    busy.cli(&["SET", "busy", "1"]);
    for (key, to) in [("a", "busy"), ("a", other), ("b", other)] {
        desk.write(NewEvent::new("orders", "1").header("to", to), Some(key), b"1");
    }
    let relay = desk.start();
    desk.until("the other key is delivered", |desk| desk.delivered() == 61);
    assert_eq!(length(&cluster, other), 11);
    busy.cli(&["DEL", "busy"]);
    desk.until_settled();
    relay.stop();
    assert_eq!((length(&cluster, "busy"), length(&cluster, other), desk.dead()), (1, 12, 0));
}

#[test]
fn the_check_finds_what_would_stop_a_relay() {
    let server = Redis::start();
    let found = |url: &str, keys: &str| {
        broken(&Desk::new("redis", "", &format!("{{ url = \"{url}\", stream = \"s\"{keys} }}")))
    };
    let url = server.url();
    assert_eq!(found(&url, ""), "");
    assert_eq!(server.cli(&["DBSIZE"]), "0", "the check writes nothing");
    assert!(found(&url, ", create_stream = false").contains("there is no stream s"));
    assert!(found(&url, ", replicas = 1").contains("has 0 replicas"));
    server.cli(&["ACL", "SETUSER", "reader", "on", ">pw", "~*", "+@all", "-xadd"]);
    assert!(found(&url, ", user = \"reader\", password = \"pw\"").contains("may not add to the stream s"));
    server.cli(&["SET", "s", "1"]);
    assert!(found(&url, "").contains("is a string, not a stream"));
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    assert!(found(&url, "").contains("OOM"));
    server.cli(&["REPLICAOF", "127.0.0.1", &free_port().to_string()]);
    assert!(found(&url, "").contains("is a replica"));
    assert!(found(&Redis::start_sentinel().url(), "").contains("Redis Sentinel is not supported"));
}

#[test]
fn a_header_above_the_value_limit_is_a_dead_letter() {
    let server = Redis::start();
    server.cli(&["CONFIG", "SET", "client-query-buffer-limit", "1mb"]);
    let mut desk = Desk::new("redis", "", &format!("{{ url = \"{}\" }}", server.url()));
    desk.outbox().execute("INSERT INTO litepost_meta VALUES ('max_header_bytes', '4000000')", []).unwrap();
    desk.write(NewEvent::new("orders", "1").header("h", "x".repeat(3 << 19)), Some("a"), b"1");
    desk.write_many(3, 3);
    desk.drain_everything();
    assert_eq!((desk.text("SELECT error_code FROM litepost_dead").as_str(), desk.delivered()), ("too_large", 3));
}

#[test]
#[cfg(feature = "nats")]
fn a_new_name_keeps_the_positions() {
    let cluster = RedisCluster::start();
    let mut desk = Desk::new("redis", "", &connection(&cluster, ""));
    desk.write_many(12, 6);
    desk.drain_everything();
    super::new_name::rename_after_a_crash(&desk, "out", "second");
    desk.write_many(12, 6);
    desk.drain_everything();
    each_arrived_once(&cluster, &desk);
    assert!(cluster.nodes.iter().all(|node| node.cli(&["KEYS", "*shop.second*"]).is_empty()));
}
