//! The relay's log reports rejections, dead letters and outages, without flooding and without payloads.

use std::fmt::Write as _;

use litepost_testkit::until;
use serde_json::Value;

use crate::daemon::{Daemon, log_of, terminate};
use crate::support::{Place, column};

/// A handler that raises an error which quotes the payload.
const PROGRAM: &str = "\
def refuse(event):
    raise ValueError(f'cannot mail {event.payload}')
";

fn shop(destination: &str, events: usize) -> Place {
    let place = Place::new();
    place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.out]\n{destination}"));
    place.good(&["migrate", "--create", "--database", "shop.db"]);
    let mut lines = String::new();
    for n in 0..events {
        writeln!(lines, r#"{{"topic":"mails","key":"k{n}","id":"id-{n}","payload":"private-{n}@example.com"}}"#)
            .unwrap();
    }
    place.write("events.jsonl", lines);
    place.good(&["enqueue", "--jsonl", "events.jsonl"]);
    place
}

fn lines(place: &Place, message: &str) -> Vec<Value> {
    let log = log_of(place);
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["message"].as_str().is_some_and(|text| text.contains(message))).collect()
}

#[test]
fn each_failure_is_logged_or_counted_once() {
    const EVENTS: usize = 50;
    let place = shop("type = 'handler'\nmax_attempts = 2\nconnection.python = 'mails:refuse'", EVENTS);
    place.write("mails.py", PROGRAM);
    let client = concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/src");
    let mut relay = Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[("PYTHONPATH", client)], None);
    let dead = || column(&place.path("shop.db"), "SELECT count(*) FROM litepost_dead");
    until("all are dead letters", || dead() == [i64::try_from(EVENTS).unwrap()]);
    terminate(&relay.child);
    relay.child.wait().unwrap();

    for (level, each, rest) in [
        ("WARN", "event rejected", "more events were rejected"),
        ("ERROR", "became a dead letter", "more events became dead letters"),
    ] {
        let (each, rest) = (lines(&place, each), lines(&place, rest));
        for line in &each {
            assert_eq!([&line["level"], &line["destination"]], [level, "shop.out"], "{line}");
            assert_eq!(line["event_id"], format!("id-{}", line["seq"].as_i64().unwrap() - 1), "{line}");
            assert!(line["error"].as_str().unwrap().contains("cannot mail"), "{line}");
            assert!(line["traceback"].as_str().unwrap().contains("in refuse"), "{line}");
        }
        let counted: u64 = rest.iter().map(|line| line["count"].as_u64().unwrap()).sum();
        assert!(!each.is_empty() && each.len() + usize::try_from(counted).unwrap() <= EVENTS, "{}", log_of(&place));
        assert!(level == "WARN" || each.len() + usize::try_from(counted).unwrap() == EVENTS, "{}", log_of(&place));
    }
    assert!(!log_of(&place).contains("private-"), "{}", log_of(&place));
}

#[test]
fn an_outage_is_logged_when_it_begins_and_when_it_ends() {
    // The destination's directory cannot be created while a file has its name.
    let place = shop("type = 'file'\nconnection.path = 'out/events.jsonl'", 3);
    place.write("out", "");
    let _relay = Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[], None);
    until("the outage is logged", || !lines(&place, "destination unavailable").is_empty());
    std::fs::remove_file(place.path("out")).unwrap();
    std::fs::create_dir_all(place.path("out")).unwrap();
    until("its end is logged", || !lines(&place, "destination available again").is_empty());
    let [began, ended] = ["destination unavailable", "available again"].map(|message| lines(&place, message));
    assert_eq!([began.len(), ended.len()], [1, 1], "{}", log_of(&place));
    assert!(began[0]["error"].as_str().unwrap().contains("events.jsonl") && ended[0]["destination"] == "shop.out");
}
