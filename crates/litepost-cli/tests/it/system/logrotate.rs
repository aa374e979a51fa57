//! logrotate runs beside a relay, or between a crash inside a batch and the restart.

use std::process::Command;

use crate::support::Place;

const EVENTS: usize = 6;

/// The events are pending, and are sent in batches of two.
fn pending() -> Place {
    let place = Place::new();
    place.write(
        "litepost.toml",
        "[app.shop]\ndatabase = 'shop.db'\nlease = '1s'\nretain = '1h'\nbatch_size = 2\n\
         [app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'\n",
    );
    place.good(&["migrate", "--database", "shop.db"]);
    let outbox = rusqlite::Connection::open(place.path("shop.db")).unwrap();
    for n in 0..EVENTS {
        outbox.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', ?)", [n.to_string()]).unwrap();
    }
    place
}

/// A relay has crashed at `failpoint`.
fn crashed(failpoint: &str) -> Place {
    let place = pending();
    let outbox = rusqlite::Connection::open(place.path("shop.db")).unwrap();
    let mut relay = place.command(&["run", "--until-idle"]);
    let status = relay.env("LITEPOST_FAILPOINT", format!("{failpoint}=abort")).output().unwrap().status;
    assert_eq!(status.code(), None, "{failpoint} was not reached");
    outbox.execute("UPDATE litepost_cursor SET owner = NULL", []).unwrap();
    place
}

fn shell(place: &Place, line: &str) -> String {
    let output = Command::new("sh").args(["-c", line]).current_dir(place.folder()).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn rotate(place: &Place, options: &str) {
    place.write("rotate.conf", format!("{} {{\nrotate 4\n{options}\n}}\n", place.path("out.jsonl").display()));
    shell(place, "chmod 700 . && chmod 600 rotate.conf && /usr/sbin/logrotate --force --state state rotate.conf");
}

fn assert_each_event_once(place: &Place, files: &str) {
    let payload = |line: &str| serde_json::from_str::<serde_json::Value>(line).unwrap()["payload"].to_string();
    let payloads: Vec<String> = shell(place, &format!("gzip -cdf {files} out.jsonl")).lines().map(payload).collect();
    assert_eq!(payloads, (0..EVENTS).map(|n| n.to_string()).collect::<Vec<_>>(), "{files}");
}

#[test]
fn a_renamed_file_shows_what_an_interrupted_batch_wrote() {
    for (failpoint, torn) in [("file.before-write", 0), ("file.after-sync:2", 0), ("file.before-sync:2", 9)] {
        let place = crashed(failpoint);
        if torn > 0 {
            shell(&place, &format!("truncate -s -{torn} out.jsonl"));
        }
        for _ in 0..4 {
            rotate(&place, "create");
        }
        place.good(&["run", "--until-idle"]);
        assert_each_event_once(&place, "out.jsonl.4");
    }
}

#[test]
fn a_crash_between_batches_needs_no_rotated_file() {
    for (options, rotated) in [("compress", "out.jsonl.1.gz"), ("copytruncate", "out.jsonl.1")] {
        let place = crashed("deliver.after:2");
        rotate(&place, options);
        place.good(&["run", "--until-idle"]);
        assert_each_event_once(&place, rotated);
    }
}

#[test]
fn a_copy_shows_what_an_interrupted_batch_wrote() {
    for (failpoint, options, rotated) in [
        ("file.after-sync:2", "compress", "out.jsonl.1.gz"),
        ("file.before-write:2", "compress", "out.jsonl.1.gz"),
        ("file.after-sync", "copytruncate", "out.jsonl.1"),
        ("file.after-sync:2", "copytruncate\ncompress", "out.jsonl.1.gz"),
    ] {
        let place = crashed(failpoint);
        rotate(&place, options);
        place.good(&["run", "--until-idle"]);
        assert_each_event_once(&place, rotated);
    }
}

#[test]
fn lines_that_a_compressor_has_missed_are_written_again() {
    let place = crashed("file.after-sync:2");
    // gzip reached the end of the file before the second batch, and has not deleted it yet.
    shell(&place, "mv out.jsonl out.jsonl.1 && head -n 2 out.jsonl.1 | gzip > out.jsonl.1.gz");
    place.good(&["run", "--until-idle"]);
    assert_each_event_once(&place, "out.jsonl.1.gz");
}

#[test]
fn lines_that_copytruncate_has_missed_stop_delivery_until_a_rewind() {
    let place = pending();
    place.good(&["run", "--until-idle"]);
    // The last batch arrived between the copy and the truncation.
    rotate(&place, "copytruncate\npostrotate\ncd $(dirname $1) && sed -i '5,$d' out.jsonl.1\nendscript");
    let answer = place.litepost(&["run", "--until-idle"]);
    assert!(answer.code == 1 && answer.says("has lost data"), "{answer:?}");
    assert!(place.litepost(&["status"]).says("has lost data"));
    assert!(place.good(&["where", "5", "--json"]).contains("possibly_lost"));
    place.good(&["rewind", "shop.out", "--to", "5"]);
    shell(&place, "rm .litepost-file-*");
    place.good(&["run", "--until-idle"]);
    assert_each_event_once(&place, "out.jsonl.1");
    assert!(!place.good(&["where", "5", "--json"]).contains("possibly_lost"));
}

#[test]
fn drain_asks_whether_a_truncation_has_lost_lines() {
    let place = pending();
    place.good(&["run", "--until-idle"]);
    rotate(&place, "copytruncate");
    place.good(&["drain", "shop.out"]);
    shell(&place, "sed -i '5,$d' out.jsonl.1");
    assert!(place.bad(1, &["drain", "shop.out"]).contains("has lost data"));
}

#[test]
fn deleting_the_journal_does_not_hide_lost_lines() {
    let place = pending();
    place.good(&["run", "--until-idle"]);
    place.write("out.jsonl", "");
    assert!(place.litepost(&["run", "--until-idle"]).says("has lost data"));
    shell(&place, "rm .litepost-file-*");
    place.good(&["enqueue", "--topic", "t", "--payload", "{}"]);
    place.good(&["run", "--until-idle"]);
    assert_eq!(
        ["6", "7"].map(|event| place.good(&["where", event, "--json"]).contains("possibly_lost")),
        [true, false]
    );
}

#[test]
fn delivery_stops_until_the_file_of_an_interrupted_batch_is_supplied() {
    for (failpoint, options, rotated) in [
        ("file.after-sync:2", "compress\nolddir old\ncreateolddir", "old/out.jsonl.1.gz"),
        ("file.before-write:2", "olddir old\ncreateolddir", "old/out.jsonl.1"),
        ("file.after-sync", "copytruncate\nolddir old\ncreateolddir", "old/out.jsonl.1"),
    ] {
        let place = crashed(failpoint);
        rotate(&place, options);
        let answer = place.litepost(&["run", "--until-idle"]);
        assert_eq!((answer.code, shell(&place, "cat out.jsonl").as_str()), (1, ""), "{options}: {answer:?}");
        let said = answer.stdout + &answer.stderr;
        let name = &said[said.find("litepost-recover-").unwrap()..][.."litepost-recover-".len() + 16];
        shell(&place, &format!("gzip -cdf {rotated} > {name}"));
        place.good(&["run", "--until-idle"]);
        assert_each_event_once(&place, rotated);
    }
}
