//! A Redis Cluster of three primaries, from the machine's binary.
//!
//! Called by tests of the Redis destination. Invariant: every node is a [`Redis`] of the test's own, on loopback.

use super::{Redis, free_port};
use crate::patience::until;

/// The first and last hash slot of each node.
const SLOTS: [(u16, u16); 3] = [(0, 5_460), (5_461, 10_922), (10_923, 16_383)];

/// A running cluster; it stops when this is dropped or the process ends.
#[derive(Debug)]
pub struct RedisCluster {
    /// The primaries, in the order of their slots.
    pub nodes: Vec<Redis>,
}

impl RedisCluster {
    /// Starts a new, empty cluster and waits until it accepts writes.
    ///
    /// # Panics
    /// When Redis is not installed or the cluster does not form.
    pub fn start() -> Self {
        let arguments = |port: u16| {
            let text =
                format!("--port {port} --cluster-enabled yes --cluster-port {} --appendfsync always", free_port());
            text.split(' ').map(str::to_owned).collect()
        };
        let nodes: Vec<Redis> = SLOTS.iter().map(|_| Redis::start_with(arguments)).collect();
        for (at, (node, (first, last))) in nodes.iter().zip(SLOTS).enumerate() {
            node.cli(&["CLUSTER", "SET-CONFIG-EPOCH", &(at + 1).to_string()]);
            node.cli(&["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &last.to_string()]);
        }
        for (at, node) in nodes.iter().enumerate() {
            let bus = node.cli(&["CONFIG", "GET", "cluster-port"]);
            for other in &nodes[..at] {
                other.cli(&[
                    "CLUSTER",
                    "MEET",
                    "127.0.0.1",
                    &node.port().to_string(),
                    bus.lines().last().unwrap_or_default(),
                ]);
            }
        }
        let cluster = Self { nodes };
        cluster.wait_until_ready();
        cluster
    }

    /// Waits until every node accepts writes.
    pub fn wait_until_ready(&self) {
        let is_ready = |node: &Redis| node.cli(&["CLUSTER", "INFO"]).contains("cluster_state:ok");
        until("the cluster is ready", || self.nodes.iter().all(is_ready));
    }

    /// The index of the node that was given the slot of `key` at the start.
    ///
    /// # Panics
    /// When the first node does not answer.
    pub fn node_of(&self, key: &str) -> usize {
        let slot: u16 = self.nodes[0].cli(&["CLUSTER", "KEYSLOT", key]).parse().expect("a slot number");
        SLOTS.iter().take_while(|(_, last)| slot > *last).count()
    }

    /// Moves the slot of `key` to the next node, one key at a time, and calls `between` after each.
    pub fn move_slot(&self, key: &str, mut between: impl FnMut()) {
        let at = self.node_of(key);
        let (from, to) = (&self.nodes[at], &self.nodes[(at + 1) % self.nodes.len()]);
        let slot = from.cli(&["CLUSTER", "KEYSLOT", key]);
        let (from_id, to_id) = (from.cli(&["CLUSTER", "MYID"]), to.cli(&["CLUSTER", "MYID"]));
        to.cli(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &from_id]);
        from.cli(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &to_id]);
        let port = to.port().to_string();
        for key in from.cli(&["CLUSTER", "GETKEYSINSLOT", &slot, "1000"]).lines() {
            from.cli(&["MIGRATE", "127.0.0.1", &port, key, "0", "60000", "AUTH", Redis::PASSWORD]);
            between();
        }
        for node in [to, from].into_iter().chain(&self.nodes) {
            node.cli(&["CLUSTER", "SETSLOT", &slot, "NODE", &to_id]);
        }
    }
}
