//! The operator's commands beside a relay in a process of its own: what they answer, and their exit codes.

use std::process::{Child, Stdio};
use std::time::Duration;

use litepost_testkit::until;

use crate::support::Place;

const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\nretain = '1h'\n\
    retry = { first = '1ms', cap = '1ms', max_attempts = 1 }\n\
    [app.shop.db.copy]\ntype = 'sqlite'\ntables = ['stock']\nconnection = { path = 'copy.db' }\n";

/// A relay that ends with the test.
struct Relay(Child);

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn shop() -> Place {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    place.good(&["migrate", "--database", "shop.db"]);
    rusqlite::Connection::open(place.path("copy.db"))
        .unwrap()
        .execute_batch("CREATE TABLE stock (id INTEGER PRIMARY KEY, n INTEGER CHECK (n > 0))")
        .unwrap();
    place
}

fn relay(place: &Place) -> Relay {
    Relay(place.command(&["run"]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

fn statement(place: &Place, key: &str, id: i64, n: i64) {
    let payload = format!(r#"{{"sql":"INSERT INTO stock VALUES (?, ?)","args":[{id},{n}]}}"#);
    place.good(&[
        "enqueue",
        "--database",
        "shop.db",
        "--topic",
        "stock",
        "--type",
        "sql",
        "--key",
        key,
        "--payload",
        &payload,
    ]);
}

fn number(place: &Place, file: &str, sql: &str) -> i64 {
    rusqlite::Connection::open(place.path(file)).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

fn json(place: &Place, arguments: &[&str]) -> serde_json::Value {
    serde_json::from_str(&place.good(arguments)).unwrap()
}

#[test]
fn dead_letters_from_list_to_purge() {
    let place = shop();
    for id in 1..=3 {
        statement(&place, &format!("k{id}"), id, -1);
    }
    let _relay = relay(&place);
    until("all are dead", || number(&place, "shop.db", "SELECT count(*) FROM litepost_dead") == 3);
    let which = place.bad(1, &["dead", "replay"]);
    assert!(which.starts_with("error: no dead letters were selected\n  hint: give IDs"), "{which}");
    let dry = json(&place, &["dead", "replay", "--all", "--dry-run", "--json"]);
    assert_eq!((dry["dry_run"].as_bool(), dry["replayed"].as_array().unwrap().len()), (Some(true), 3));
    let payload = r#"{"sql":"INSERT INTO stock VALUES (?, ?)","args":[1,7]}"#;
    let edited = place.good(&["dead", "edit", "1", "--payload", payload, "--reason", "n was wrong"]);
    assert!(edited.contains("- payload:") && edited.contains("+ payload:"), "{edited}");
    assert!(
        edited.ends_with("replayed dead letter 1 to shop.copy as event 4\nlater events of the same key follow\n"),
        "{edited}"
    );
    until("it is applied", || number(&place, "copy.db", "SELECT coalesce(max(n), 0) FROM stock") == 7);
    assert!(place.bad(1, &["dead", "replay", "1"]).contains("dead letter 1 was already replayed as event 4"));
    let exported = place.good(&["dead", "export", "--key", "k2"]);
    let letter: serde_json::Value = serde_json::from_str(&exported).unwrap();
    assert_eq!((letter["dead_id"].as_i64(), letter["seq"].as_i64()), (Some(2), Some(2)));
    assert!(letter["payload"].as_str().unwrap().contains("[2,-1]"));
    let discarded = json(&place, &["dead", "discard", "--key", "k2", "--json"]);
    assert_eq!(discarded["discarded"], serde_json::json!([2]));
    assert_eq!(json(&place, &["dead", "list", "--json"])["dead"].as_array().unwrap().len(), 1);
    assert_eq!(json(&place, &["dead", "list", "--done-too", "--json"])["dead"].as_array().unwrap().len(), 3);
    assert_eq!(json(&place, &["dead", "purge", "--older-than", "1h", "--json"])["purged"], 0);
    assert_eq!(place.good(&["dead", "purge", "--older-than", "0s"]), "purged 2 dead letters\n");
    let trail = json(&place, &["audit", "--json"]);
    let deeds: Vec<_> = trail["audit"].as_array().unwrap().iter().map(|entry| entry["action"].clone()).collect();
    assert_eq!(deeds, ["edit", "discard", "resume", "purge", "purge"]);
    assert_eq!(trail["audit"][0]["reason"], "n was wrong");
}

#[test]
fn pause_drain_skip_rewind_and_resume_beside_a_living_relay() {
    let place = shop();
    let _relay = relay(&place);
    statement(&place, "a", 1, 1);
    until("it flows", || number(&place, "copy.db", "SELECT count(*) FROM stock") == 1);
    assert_eq!(place.good(&["drain", "shop.copy"]), "shop.copy has settled all events up to 1\n");
    assert_eq!(place.good(&["pause", "shop.copy", "--key", "a"]), "paused key a of shop.copy\n");
    assert_eq!(place.good(&["pause", "shop.copy", "--key", "a"]), "key a of shop.copy was already paused\n");
    let status = place.good(&["status"]);
    assert!(status.contains("shop.copy: key a is paused by"), "{status}");
    statement(&place, "a", 2, 1);
    statement(&place, "a", 3, 1);
    until("it waits", || number(&place, "shop.db", "SELECT coalesce(sum(waiting), 0) FROM litepost_blocked") == 2);
    let answer = place.litepost(&["drain", "shop.copy", "--timeout", "20"]);
    assert_eq!(answer.code, 1, "{answer:?}");
    assert!(answer.stdout.contains("2 events are paused or held"), "{answer:?}");
    place.good(&["skip", "shop.copy", "2", "--reason", "no"]);
    until("it is settled", || number(&place, "shop.db", "SELECT count(*) FROM litepost_dead") == 1);
    let resumed = json(&place, &["resume", "shop.copy", "--key", "a", "--json"]);
    assert_eq!(resumed["lines"], 1);
    until("the rest follows", || number(&place, "copy.db", "SELECT max(id) FROM stock") == 3);
    let refused = place.bad(1, &["rewind", "shop.copy", "--to", "1"]);
    assert!(refused.contains("exactly once") && refused.contains("--reapply"), "{refused}");
    let unknown = place.bad(1, &["pause", "shop.nobody"]);
    assert!(unknown.contains("no outbox has a destination shop.nobody") && unknown.contains("shop.copy"));
    assert!(place.bad(1, &["resume", "shop.copy"]).contains("no matching pause or hold"));
    assert_eq!(number(&place, "copy.db", "SELECT count(*) FROM stock WHERE id = 2"), 0);
}

#[test]
fn slips_of_the_hand_are_told_and_do_nothing() {
    let place = shop();
    statement(&place, "a", 1, 1);
    statement(&place, "a", 2, 1);
    let answer = place.litepost(&["run", "--until-idle"]);
    assert_eq!(answer.code, 0, "{answer:?}");
    statement(&place, "a", 3, 1);
    let none = place.bad(1, &["skip", "shop.copy", "999"]);
    assert!(none.contains("event 999 is not in the log, which contains events 1 to 3"), "{none}");
    assert!(place.bad(1, &["skip", "shop.copy", "1"]).contains("has already settled event 1"));
    assert!(place.good(&["skip", "shop.copy", "3"]).starts_with("skipped 1 event;"));
    assert!(place.good(&["skip", "shop.copy", "3"]).starts_with("nothing to skip"));
    assert!(place.bad(1, &["pause", "shop.copy", "--topic", ""]).contains("the topic must not be empty"));
    let waits = place.litepost(&["drain", "shop.copy", "--timeout", "0"]);
    assert!(waits.stderr.contains("no relay delivers to shop.copy now"), "{waits:?}");
    place.good(&["pause", "shop.copy"]);
    let waits = place.litepost(&["drain", "shop.copy", "--timeout", "0"]);
    assert!(waits.stderr.contains("shop.copy is paused"), "{waits:?}");
    let trail = json(&place, &["audit", "--json"]);
    let skips = trail["audit"].as_array().unwrap().iter().filter(|entry| entry["action"] == "skip").count();
    assert_eq!(skips, 2);
}

#[test]
#[allow(clippy::disallowed_methods, reason = "that it waits is what is tested")]
fn a_rate_is_kept_by_a_replay() {
    let place = shop();
    for id in 1..=4 {
        statement(&place, &format!("k{id}"), id, -1);
    }
    place.litepost(&["run", "--until-idle"]);
    assert_eq!(number(&place, "shop.db", "SELECT count(*) FROM litepost_dead"), 4);
    // A slow machine makes it longer, nothing makes it shorter: the fourth is not due before 300 ms have passed.
    let began = std::time::Instant::now();
    let replayed = json(&place, &["dead", "replay", "--all", "--rate", "10/s", "--json"]);
    assert!(began.elapsed() >= Duration::from_millis(300), "three pauses of 100 ms");
    assert_eq!(replayed["replayed"].as_array().unwrap().len(), 4);
}

/// A destination that is given up would hold the log, and producers, for ever.
#[test]
fn a_destination_that_was_taken_out_is_forgotten_when_somebody_says_so() {
    let place = shop();
    let old = "[app.shop.sink.old]\ntype = 'file'\nconnection = { path = 'old.jsonl' }\n";
    place.write("litepost.toml", format!("{CONFIG}{old}"));
    statement(&place, "a", 1, -1);
    assert_eq!(place.litepost(&["run", "--until-idle"]).code, 0);
    let refused = place.bad(1, &["forget", "shop.old"]);
    assert!(refused.contains("is still in the configuration"), "{refused}");
    place.write("litepost.toml", CONFIG);
    statement(&place, "b", 2, 1);
    assert!(place.good(&["status"]).contains("shop.old: the destination is not in the configuration"));
    let told = "shop.old, which had settled events up to 1; up to 1 later events will not be delivered to it\n";
    assert_eq!(place.good(&["forget", "shop.old", "--dry-run"]), format!("would forget {told}"));
    assert_eq!(place.good(&["forget", "shop.old"]), format!("forgot {told}"));
    assert!(!place.good(&["status"]).contains("shop.old"));
    assert!(place.bad(1, &["forget", "shop.old"]).contains("no outbox has a destination shop.old"));
    assert_eq!(place.litepost(&["run", "--until-idle"]).code, 0);
    // Dead letters are somebody's work.
    place.write("litepost.toml", "[app.shop]\ndatabase = 'shop.db'\n");
    assert!(place.bad(1, &["forget", "shop.copy"]).contains("shop.copy has 1 unresolved dead letters"));
    place.good(&["dead", "discard", "--all"]);
    place.good(&["forget", "shop.copy"]);
    place.good(&["verify"]);
    // It may come back, and begins anew with the log: what its target remembers of before does not count.
    rusqlite::Connection::open(place.path("copy.db")).unwrap().execute("DELETE FROM stock", []).unwrap();
    place.write("litepost.toml", CONFIG);
    statement(&place, "b", 3, 1);
    assert_eq!(place.litepost(&["run", "--until-idle"]).code, 0);
    assert_eq!(number(&place, "copy.db", "SELECT sum(id) FROM stock"), 2 + 3);
    place.good(&["verify", "--remote"]);
}

#[test]
fn a_held_key_is_said_to_wait_for_an_operator() {
    let place = shop();
    place.write("litepost.toml", CONFIG.replace("retain", "on_dead = 'hold'\nretain"));
    statement(&place, "a", 1, -1);
    statement(&place, "a", 2, 1);
    place.litepost(&["run", "--until-idle"]);
    let status = place.good(&["status"]);
    assert!(status.contains("1 key is held behind a dead letter"), "{status}");
    assert!(status.contains("`litepost dead replay --in-order --destination shop."), "{status}");
    assert_eq!(json(&place, &["resume", "shop.copy", "--key", "a", "--json"])["lines"], 1);
    assert!(place.bad(1, &["resume", "shop.copy", "--key", "b"]).contains("no matching pause or hold"));
    place.litepost(&["run", "--until-idle"]);
    assert_eq!(number(&place, "copy.db", "SELECT max(id) FROM stock"), 2);
}

/// Nothing is delivered from it, so nothing may look well.
#[test]
fn a_copied_file_is_told_wherever_somebody_looks() {
    let place = shop();
    statement(&place, "a", 1, 1);
    assert_eq!(place.litepost(&["run", "--until-idle"]).code, 0);
    place.good(&["backup", "--database", "shop.db", "copied.db"]);
    place.write("litepost.toml", CONFIG.replace("'shop.db'", "'copied.db'"));
    let status = place.good(&["status"]);
    assert!(status.contains("copied.db is a copy of another outbox, so delivery is stopped"), "{status}");
    assert!(place.litepost(&["doctor"]).stdout.contains("a copy of another outbox, so delivery is stopped"));
    let is_copied = |name| {
        let connection = rusqlite::Connection::open(place.path(name)).unwrap();
        litepost::SqliteStore::read_through(&connection, |snapshot| Ok(snapshot.is_copy())).unwrap()
    };
    assert!(is_copied("copied.db") && !is_copied("shop.db"));
}

/// Its rows and its ledger are those of an hour ago.
#[test]
fn a_target_that_was_put_back_applies_what_it_lacks() {
    let place = shop();
    let run = || place.litepost(&["run", "--until-idle"]);
    statement(&place, "a", 1, 1);
    assert_eq!(run().code, 0);
    std::fs::copy(place.path("copy.db"), place.path("yesterday.db")).unwrap();
    statement(&place, "a", 2, 1);
    statement(&place, "b", 3, 1);
    assert_eq!(run().code, 0);
    let none = place.bad(1, &["rewind", "shop.copy", "--lost"]);
    assert!(none.contains("no data loss was detected at shop.copy"), "{none}");
    std::fs::copy(place.path("yesterday.db"), place.path("copy.db")).unwrap();
    let stopped = run();
    assert!(stopped.code != 0 && stopped.stderr.contains("litepost rewind shop.copy --lost"), "{stopped:?}");
    std::fs::rename(place.path("litepost.toml"), place.path("elsewhere.toml")).unwrap();
    let asked = place.bad(1, &["rewind", "shop.copy", "--lost", "--database", "shop.db"]);
    std::fs::rename(place.path("elsewhere.toml"), place.path("litepost.toml")).unwrap();
    assert!(
        asked.contains("the connection settings of shop.copy are unknown") && asked.contains("--config"),
        "{asked}"
    );
    let shown = json(&place, &["rewind", "shop.copy", "--lost", "--dry-run", "--json"]);
    assert_eq!((&shown["rewound"][0]["first"], &shown["rewound"][0]["events"]), (&2.into(), &2.into()), "{shown}");
    place.good(&["rewind", "shop.copy", "--lost", "--reason", "restored"]);
    assert_eq!(run().code, 0);
    assert_eq!(number(&place, "copy.db", "SELECT count(*) * 10 + count(DISTINCT id) FROM stock"), 33);
    place.good(&["verify", "--remote"]);
}

#[test]
fn dead_letters_are_selected_by_error_and_edited_as_bytes() {
    let place = shop();
    for id in 1..=3 {
        statement(&place, &format!("k{id}"), id, -1);
    }
    place.litepost(&["run", "--until-idle"]);
    let other_error = "UPDATE litepost_dead SET error = 'another error' WHERE dead_id = 2";
    assert_eq!(rusqlite::Connection::open(place.path("shop.db")).unwrap().execute(other_error, []), Ok(1));
    let discarded = json(&place, &["dead", "discard", "--same-error-as", "1", "--json"]);
    assert_eq!(discarded["discarded"].as_array().unwrap().len(), 2);
    assert_eq!(place.good(&["dead", "replay", "--same-error-as", "1"]), "no dead letter matches\n");
    assert!(place.bad(1, &["dead", "edit", "2", "--payload-base64", "?"]).contains("not valid base64"));
    assert!(place.bad(1, &["dead", "edit", "2", "--headers", "[]"]).contains("--headers must be a JSON object"));
    let edited = place.good(&["dead", "edit", "2", "--payload-base64", "/wA="]);
    assert!(edited.contains("+ payload: (2 bytes)\nreplayed dead letter 2 to shop.copy as event 4\n"), "{edited}");
    assert_eq!(number(&place, "shop.db", "SELECT payload = x'ff00' FROM litepost_outbox WHERE seq = 4"), 1);
}

mod system {
    use super::*;

    /// A dead letter that was replayed, or is replayed afterwards, is one statement and not two.
    #[test]
    fn a_rewound_target_applies_a_replayed_letter_once() {
        for replayed_before in [true, false] {
            let place = shop();
            place.write("litepost.toml", CONFIG.replace("retain", "on_dead = 'continue'\nretain"));
            let target = rusqlite::Connection::open(place.path("copy.db")).unwrap();
            let refuse =
                "CREATE TRIGGER t BEFORE INSERT ON stock WHEN new.id = 2 BEGIN SELECT raise(ABORT, 'not yet'); END";
            target.execute_batch(refuse).unwrap();
            for id in 1..=3 {
                statement(&place, "a", id, 1);
            }
            let run = || assert_eq!(place.litepost(&["run", "--until-idle"]).code, 0);
            run();
            target.execute_batch("DROP TRIGGER t").unwrap();
            if replayed_before {
                place.good(&["dead", "replay", "1", "--out-of-order"]);
                run();
            }
            target.execute_batch("CREATE TABLE log (id); CREATE TRIGGER l AFTER INSERT ON stock BEGIN INSERT INTO log VALUES (new.id); END; DELETE FROM stock").unwrap();
            place.good(&["rewind", "shop.copy", "--to", "1", "--reapply"]);
            run();
            place.good(&["dead", "replay", "--all"]);
            run();
            let applied: String = target.query_row("SELECT group_concat(id) FROM log", [], |row| row.get(0)).unwrap();
            assert_eq!(applied, if replayed_before { "1,3,2" } else { "1,2,3" });
            place.good(&["verify"]);
        }
    }
}
