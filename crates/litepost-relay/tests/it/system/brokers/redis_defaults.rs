//! Redis with its default persistence. The other tests restart their server, so it has an append-only file.

use litepost_testkit::conformance::{Desk, Harness as _, Target};

use super::redis::RedisHarness;
use crate::brokers::probe::weaker;

fn harness() -> RedisHarness {
    let harness = super::redis::harness();
    harness.server().cli(&["CONFIG", "SET", "appendonly", "no"]);
    harness
}

litepost_testkit::conformance!(@cases harness; acknowledged_means_readable);

#[test]
fn the_check_names_settings_that_lose_entries() {
    let harness = harness();
    let desk = Desk::new("redis", "", &harness.connection(harness.port(), Target::Ready));
    assert!(weaker(&desk).contains("appendonly no"));
    for (setting, value) in [("appendonly", "yes"), ("appendfsync", "always")] {
        assert_ne!(weaker(&desk), "");
        harness.server().cli(&["CONFIG", "SET", setting, value]);
    }
    assert_eq!(weaker(&desk), "");
    harness.server().cli(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    assert!(weaker(&desk).contains("may be evicted"));
}
