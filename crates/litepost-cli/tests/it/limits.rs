//! The stated limits: input past one is refused within a memory cap, and stored events stay deliverable.

use std::process::Command;

use litepost::{EnqueueError, NewEvent};
use rusqlite::Connection;

use crate::support::{Answer, Place, column};

fn configure(place: &Place, limits: &str) {
    let sink = "[app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'events.jsonl' }";
    place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\nretain = 'never'\n{limits}\n{sink}\n"));
}

fn migrated(limits: &str) -> Place {
    let place = Place::new();
    configure(&place, limits);
    place.good(&["migrate"]);
    place
}

fn enqueue(place: &Place, event: &NewEvent) -> Result<(), EnqueueError> {
    let mut connection = Connection::open(place.path("shop.db")).unwrap();
    connection.pragma_update(None, "trusted_schema", false).unwrap();
    let tx = connection.transaction().unwrap();
    let result = litepost::enqueue(&tx, event).map(drop);
    tx.commit().unwrap();
    result
}

fn sized(bytes: usize) -> NewEvent {
    NewEvent::new("orders", "é".repeat(bytes / 2))
}

/// Runs a command with at most 384 MiB of data.
fn capped(place: &Place, arguments: &[&str]) -> Answer {
    let mut command = Command::new("sh");
    command.args(["-ec", "ulimit -d 393216; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_litepost")]).args(arguments);
    Answer::of(command.current_dir(place.folder()).output().unwrap())
}

#[test]
fn endless_input_is_refused_within_a_memory_cap() {
    let place = migrated("");
    for (arguments, limit) in [
        (&["enqueue", "--topic", "t", "--payload-file", "/dev/zero"][..], "max_payload_bytes"),
        (&["check", "--config", "/dev/zero"], "LITEPOST_MAX_CONFIG_BYTES"),
    ] {
        let answer = capped(&place, arguments);
        assert!(answer.code == 1 && answer.stderr.contains(limit), "{answer:?}");
    }
}

#[test]
fn the_size_of_a_configuration_can_be_raised() {
    let place = Place::new();
    configure(&place, &"#".repeat(1 << 20));
    let check = |limit| Answer::of(place.command(&["check"]).env("LITEPOST_MAX_CONFIG_BYTES", limit).output().unwrap());
    assert_eq!((check("").code, check("2MiB").code), (1, 0));
    assert!(check("lots").stderr.contains("LITEPOST_MAX_CONFIG_BYTES must be a size"));
}

#[test]
fn payloads_and_headers_are_limited_in_bytes() {
    let refusal = |place: &Place, event: NewEvent| enqueue(place, &event).unwrap_err().to_string();
    let with_header = |bytes| sized(2).header("h", "x".repeat(bytes));
    let place = migrated("");
    assert!(refusal(&place, NewEvent::new("t", vec![0_u8; (64 << 20) + 1])).contains("max_payload_bytes"));
    assert!(refusal(&place, with_header(1 << 20)).contains("max_header_bytes"));
    configure(&place, "max_payload_bytes = '2KiB'\nmax_header_bytes = 'never'");
    place.good(&["run", "--until-idle"]);
    enqueue(&place, &sized(2_048)).unwrap();
    enqueue(&place, &with_header(1 << 20)).unwrap();
    assert!(refusal(&place, sized(2_050)).contains("max_payload_bytes"));
    assert_eq!(column(&place.path("shop.db"), "SELECT seq FROM litepost_outbox"), [1, 2]);
}

#[test]
fn pending_bytes_count_the_earlier_backlog_and_are_freed_by_delivery() {
    let place = migrated("");
    let totals = || column(&place.path("shop.db"), "SELECT count(*) FROM litepost_meta WHERE name GLOB 'bytes:*'")[0];
    let accepted = || (0..50).take_while(|_| enqueue(&place, &sized(1_000)).is_ok()).count();
    enqueue(&place, &sized(3_000).dedup_key("first")).unwrap();
    configure(&place, "max_pending_bytes = 10000");
    place.good(&["migrate"]);
    assert_eq!(accepted(), 7);
    assert_eq!(enqueue(&place, &sized(2)), Err(EnqueueError::FullOfBytes { max_pending_bytes: 10_000 }));
    enqueue(&place, &sized(3_000).dedup_key("first")).unwrap();
    for _ in 0..2 {
        place.good(&["run", "--until-idle"]);
        assert_eq!((accepted(), totals()), (10, 11));
    }
    configure(&place, "max_pending_bytes = 12000");
    place.good(&["migrate"]);
    assert_eq!(accepted(), 2);
    place.good(&["verify"]);
    configure(&place, "max_pending_bytes = 'never'");
    place.good(&["migrate"]);
    assert_eq!((accepted(), totals()), (50, 0));
}

#[test]
fn stored_events_stay_deliverable_however_large_or_deep() {
    let place = migrated("");
    let nested = |depth: usize| format!("{}1{}", "{\"a\":".repeat(depth), "}".repeat(depth));
    let sql = "INSERT INTO litepost_outbox (topic, payload, headers, expires_at) VALUES ('t', ?1, ?2, 1700000000000)";
    Connection::open(place.path("shop.db")).unwrap().execute(sql, [nested(200_000), nested(900)]).unwrap();
    configure(&place, "max_payload_bytes = 1024\nmax_header_bytes = 1024");
    place.good(&["run", "--until-idle"]);
    for command in ["dead list", "dead show 1", "dead show 1 --json", "dead export", "dead replay --all"] {
        let answer = capped(&place, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(answer.code, 0, "{command}: {}", answer.stderr);
    }
    place.good(&["run", "--until-idle"]);
    assert!(std::fs::read_to_string(place.path("events.jsonl")).unwrap().contains(&nested(200_000)));
    place.good(&["verify"]);
}
