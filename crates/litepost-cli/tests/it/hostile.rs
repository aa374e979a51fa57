//! Files and folders that are not as they should be.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use crate::support::{Answer, Place, column};

fn shop() -> Place {
    let place = Place::new();
    place.good(&["migrate", "--database", "shop.db"]);
    place
}

#[test]
fn a_full_disk_is_told_and_nothing_is_half_written() {
    let place = shop();
    let line = format!("{{\"topic\":\"t\",\"payload\":\"{}\"}}\n", "x".repeat(100_000));
    place.write("events.jsonl", line.repeat(20));
    let enqueue = ["enqueue", "--database", "shop.db", "--jsonl", "events.jsonl"];
    place.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "first"]);
    // A file size limit stands in for the disk: 512 kB is room for a few of the 20 events, which share a transaction.
    let mut limited = Command::new("sh");
    limited.args(["-ec", "trap '' XFSZ; ulimit -f 1000; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_litepost")]);
    let answer = Answer::of(limited.args(enqueue).current_dir(place.folder()).output().unwrap());
    assert_eq!(answer.code, 2, "{answer:#?}");
    assert!(answer.stderr.contains("input/output error (SQLite code 778)"), "{answer:#?}");
    let stored = || column(&place.path("shop.db"), "SELECT seq FROM litepost_outbox ORDER BY seq");
    assert_eq!(stored(), [1]);
    place.good(&["verify", "--database", "shop.db"]);
    place.good(&enqueue);
    assert_eq!(stored(), (1..=21).collect::<Vec<_>>());
}

#[cfg(target_os = "linux")]
#[test]
fn a_full_stdout_is_reported() {
    let place = shop();
    // stdout on a full disk: the answer cannot be written, which is told.
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let output = place.command(&["tail", "--database", "shop.db", "--json"]).stdout(full).output().unwrap();
    // An empty log has nothing to write.
    assert_eq!(output.status.code(), Some(0));
    place.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "x"]);
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let output = place.command(&["tail", "--database", "shop.db", "--json"]).stdout(full).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(
        String::from_utf8(output.stderr).unwrap(),
        "error: stdout cannot be written: No space left on device (os error 28)\n  hint: check where the output goes (is the disk full?)\n"
    );
}

#[test]
fn a_folder_that_cannot_be_written_is_told() {
    let place = shop();
    let folder = place.path("closed");
    std::fs::create_dir(&folder).unwrap();
    std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o555)).unwrap();
    for path in ["shop.db/x/new.db", "closed/new.db"] {
        let Answer { code, stderr, .. } = place.unprivileged(&["migrate", "--database", path]);
        assert!(code == 1 && stderr.starts_with("error: ") && stderr.contains("\n  hint: check"), "{stderr}");
    }
}

#[test]
fn a_configuration_that_is_no_configuration() {
    let place = Place::new();
    place.write("litepost.toml", [0xff, 0xfe, b'\n', 0]);
    assert_eq!(
        place.bad(1, &["check"]),
        "error: cannot read litepost.toml: line 1 is not valid UTF-8\n  hint: save the file as UTF-8\n"
    );
    std::fs::remove_file(place.path("litepost.toml")).unwrap();
    std::fs::create_dir(place.path("litepost.toml")).unwrap();
    assert!(place.bad(1, &["check"]).starts_with("error: cannot read litepost.toml: Is a directory"));
    place.write("bomb.toml", format!("a = {}{}", "[".repeat(100_000), "]".repeat(100_000)));
    assert_eq!(place.litepost(&["check", "--config", "bomb.toml"]).code, 1);
    place.write("keys.toml", format!("{} = 1", "a.".repeat(50_000) + "a"));
    assert_eq!(place.litepost(&["check", "--config", "keys.toml"]).code, 1);
}

mod system {
    use super::*;

    #[test]
    fn a_damaged_database_is_told_and_not_made_worse() {
        let place = shop();
        for n in 0..50 {
            place.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", &"x".repeat(2_000 + n)]);
        }
        rusqlite::Connection::open(place.path("shop.db"))
            .unwrap()
            .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")
            .unwrap();
        let mut bytes = std::fs::read(place.path("shop.db")).unwrap();
        // The last pages hold events, however large the schema is.
        for byte in bytes.iter_mut().rev().take(40 * 1_024) {
            *byte = 0xa5;
        }
        std::fs::write(place.path("shop.db"), &bytes).unwrap();
        let stderr = place.bad(1, &["tail", "--database", "shop.db", "-n", "all"]);
        assert!(
            stderr.contains("the database is damaged (SQLite code 11)")
                && stderr.contains("hint: run `PRAGMA integrity_check`"),
            "{stderr}"
        );
    }

    #[test]
    fn a_lock_that_is_held_for_long_is_told_and_nothing_is_dropped() {
        let place = shop();
        let holder = rusqlite::Connection::open(place.path("shop.db")).unwrap();
        holder.execute_batch("BEGIN IMMEDIATE").unwrap();
        let stderr = place.bad(2, &["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "x"]);
        assert_eq!(
            stderr,
            "error: shop.db: the database is locked by another connection; the event was not written\n  \
         hint: keep write transactions short, or raise busy_timeout; then retry the whole transaction\n"
        );
        holder.execute_batch("ROLLBACK").unwrap();
        place.good(&["enqueue", "--database", "shop.db", "--topic", "t", "--payload", "x"]);
    }
}
