//! A Redis destination whose outbox is restored in place: no event is skipped, and none is repeated without an adoption.

use litepost_testkit::servers::Redis;

use crate::backup::epochs::restore_in_place;
use crate::backup::ledger::{WAITS, back_up};
use crate::recovery::run;
use crate::support::Place;

const ONCE: &str = "retry = { max_attempts = 1 }";

fn configure(place: &Place, server: &Redis, keys: &str) {
    let sink = format!("type = 'redis'\n{keys}\nconnection.url = '{}'", server.url());
    place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.bus]\n{sink}\n"));
}

fn shop(keys: &str) -> (Place, Redis) {
    let (place, server) = (Place::new(), Redis::start());
    configure(&place, &server, keys);
    place.good(&["migrate"]);
    run(&place);
    (place, server)
}

fn write(place: &Place, topics: &[&str]) {
    for topic in topics {
        place.good(&["enqueue", "--topic", topic, "--payload", "{}"]);
    }
}

fn lengths(server: &Redis) -> [String; 3] {
    ["a", "b", "c"].map(|stream| server.cli(&["XLEN", stream]).trim().to_owned())
}

/// Runs the relay while the stream `b` refuses its events.
fn run_without_b(place: &Place, server: &Redis) {
    server.cli(&["SET", "b", "no stream"]);
    run(place);
    server.cli(&["DEL", "b"]);
}

/// Redis has refused event 2 and added 1 and 3. The outbox is restored to when all were pending.
fn passed_after_the_backup() -> (Place, Redis) {
    let (place, server) = shop(ONCE);
    write(&place, &["a", "b", "c"]);
    back_up(&place);
    run_without_b(&place, &server);
    restore_in_place(&place);
    (place, server)
}

#[test]
fn a_passed_event_stops_the_destination() {
    for is_old in [false, true] {
        let (place, server) = passed_after_the_backup();
        // Version 0.1.1 stores neither field.
        for state in server.cli(&["KEYS", "litepost:*"]).lines().filter(|_| is_old) {
            server.cli(&["HDEL", state, "gaps", "gaps_token"]);
        }
        for _ in 0..2 {
            assert!(place.litepost(&["run", "--until-idle"]).says("run `litepost adopt`"));
        }
        place.good(&["adopt"]);
        place.good(&["run", "--until-idle"]);
        assert_eq!(lengths(&server)[1], "1");
    }
}

#[test]
fn a_passed_event_is_delivered_by_new_lanes() {
    let (place, server) = passed_after_the_backup();
    configure(&place, &server, "lanes = 2");
    place.good(&["run", "--until-idle"]);
    assert_eq!(lengths(&server), ["1"; 3]);
}

#[test]
fn a_key_that_is_blocked_again_repeats_nothing() {
    let (place, server) = shop(WAITS);
    write(&place, &["b", "a"]);
    run_without_b(&place, &server);
    back_up(&place);
    place.good(&["retry", "shop.bus"]);
    run(&place);
    for database in ["shop.db", "backup.db"] {
        for topic in ["b", "c"] {
            place.good(&["enqueue", "--database", database, "--topic", topic, "--id", topic, "--payload", "{}"]);
        }
    }
    run(&place);
    restore_in_place(&place);
    run(&place);
    place.good(&["retry", "shop.bus"]);
    run(&place);
    assert_eq!(lengths(&server), ["1", "2", "1"]);
}

#[test]
fn an_event_that_was_passed_as_unrouted_is_delivered_when_its_topic_is_added() {
    let (place, server) = shop("topics = ['a', 'c']");
    write(&place, &["a", "b", "c"]);
    run(&place);
    configure(&place, &server, "");
    place.good(&["run", "--until-idle"]);
    assert_eq!(lengths(&server), ["1"; 3]);
}
