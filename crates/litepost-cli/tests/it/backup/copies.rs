//! `on_copy`, and the clones of an image.

use litepost_testkit::cli::Project;

use super::epochs::restore_in_place;
use super::ledger::{back_up, uncertain};
use crate::recovery::{self, applied, run, write};

fn on_copy(project: &Project, word: &str) {
    let config = project.read("litepost.toml");
    project.configure(&config.replace("retain", &format!("on_copy = '{word}'\nretain")));
}

/// Restores as another tool would, without an adoption. The old file stays, so that its inode is not used again.
fn replace_file(project: &Project, number: i64) {
    std::fs::rename(project.path("shop.db"), project.path(&format!("old{number}.db"))).unwrap();
    for suffix in ["-wal", "-shm"] {
        let _ = std::fs::remove_file(project.path(&format!("shop.db{suffix}")));
    }
    std::fs::copy(project.path("backup.db"), project.path("shop.db")).unwrap();
}

/// The backup has 2 and 3 pending, which the destination has applied since, with 4.
fn backed_up(word: &str) -> Project {
    let project = recovery::shop("lanes = 2");
    on_copy(&project, word);
    write(&project, &[("a", 1)]);
    run(&project);
    write(&project, &[("a", 2), ("a", 3)]);
    back_up(&project);
    write(&project, &[("a", 4)]);
    run(&project);
    project
}

/// Another machine with a copy of `file`, which delivers to the same destination.
fn clone_of(project: &Project, file: &str) -> Project {
    let (clone, config) = (Project::new(), project.read("litepost.toml"));
    clone.configure(&config.replace("'copy.db'", &format!("'{}'", project.path("copy.db").display())));
    std::fs::copy(project.path(file), clone.path("shop.db")).unwrap();
    clone
}

#[test]
fn continue_adopts_a_restore_in_place_that_loses_an_adoption() {
    let project = backed_up("continue");
    for n in [5, 6] {
        restore_in_place(&project);
        write(&project, &[("a", n)]);
        project.good(&["run", "--until-idle"]);
    }
    assert_eq!((applied(&project), uncertain(&project)), ("1 2 3 4 5 6".into(), String::new()));
}

#[test]
fn continue_leaves_an_outbox_stopped_once_a_later_copy_has_taken_over() {
    let project = recovery::shop("");
    on_copy(&project, "continue");
    write(&project, &[("a", 1)]);
    run(&project);
    write(&project, &[("a", 2)]);
    back_up(&project);
    let clone = clone_of(&project, "backup.db");
    clone.good(&["run", "--until-idle"]);
    write(&project, &[("a", 3)]);
    for _ in 0..2 {
        assert!(project.litepost(&["run", "--until-idle"]).says("[stop: later_copy]"));
    }
    write(&clone, &[("a", 4)]);
    clone.good(&["run", "--until-idle"]);
    assert_eq!(applied(&project), "1 2 4");
}

#[cfg(unix)]
#[test]
fn new_is_settled_before_the_application_starts() {
    let project = backed_up("new");
    let staging = clone_of(&project, "backup.db");
    let payload = r#"{"sql":"INSERT INTO applied (n) VALUES (5)"}"#;
    let enqueue = ["enqueue", "--database", "shop.db", "--topic", "applied", "--type", "sql", "--payload", payload];
    staging.good(&[&["run", "--", env!("CARGO_BIN_EXE_litepost")], &enqueue[..]].concat());
    assert_eq!(applied(&project), "1 2 3 4 5");
}

#[test]
fn a_backup_with_events_from_before_the_first_relay_stays_the_same_outbox() {
    for was_earlier_release in [false, true] {
        let project = recovery::shop("");
        write(&project, &[("a", 1), ("a", 2)]);
        back_up(&project);
        if was_earlier_release {
            // It kept the origin, as this one does where a destination is registered.
            let cursor = "INSERT INTO litepost_cursor (destination, lane, lanes, start_after, acked, updated_at) \
                VALUES ('shop.copy', 0, 1, 0, 0, 0)";
            project.execute("shop.db", cursor);
        }
        run(&project);
        replace_file(&project, 0);
        write(&project, &[("a", 3)]);
        run(&project);
        assert_eq!((applied(&project), uncertain(&project)), ("1 2 3".into(), String::new()), "{was_earlier_release}");
    }
}

#[test]
fn check_says_that_a_restored_destination_needs_retain() {
    let project = recovery::shop("");
    assert!(!project.good(&["check"]).contains("retain"));
    let config = project.read("litepost.toml");
    project.configure(&config.replace("retain = '1h'", ""));
    assert!(project.good(&["check"]).contains("a restored shop.copy cannot be filled again; set retain"));
}

#[test]
fn a_running_relay_adopts_the_backup_of_an_earlier_file_that_is_restored_in_place() {
    let project = backed_up("continue");
    replace_file(&project, 0);
    write(&project, &[("a", 5)]);
    run(&project);
    let mut relay = project.relay();
    write(&project, &[("a", 6)]);
    relay.until("it delivers", |_| applied(&project).ends_with('6'));
    restore_in_place(&project);
    write(&project, &[("a", 7)]);
    relay.until("it continues", |_| applied(&project).ends_with('7'));
    assert_eq!((applied(&project), uncertain(&project)), ("1 2 3 4 5 6 7".into(), String::new()));
}

mod system {
    use super::*;

    #[test]
    fn continue_adopts_each_restore_of_one_backup() {
        let project = backed_up("continue");
        for n in 5..=8 {
            if n % 2 == 0 {
                restore_in_place(&project);
            } else {
                replace_file(&project, n);
            }
            write(&project, &[("a", n)]);
            project.good(&["check", "--connect"]);
            project.good(&["run", "--until-idle"]);
            project.good(&["verify", "--remote"]);
        }
        assert_eq!((applied(&project), uncertain(&project)), ("1 2 3 4 5 6 7 8".into(), String::new()));
    }

    #[test]
    fn stop_is_the_default_and_one_adoption_passes_the_epochs_of_other_copies() {
        let project = backed_up("stop");
        for n in 5..=7 {
            replace_file(&project, n);
            assert!(project.litepost(&["run", "--until-idle"]).says("is a copy of the outbox"));
            project.good(&["adopt"]);
            write(&project, &[("a", n)]);
            project.good(&["verify", "--remote"]);
            project.good(&["run", "--until-idle"]);
        }
        assert_eq!((applied(&project), uncertain(&project)), ("1 2 3 4 5 6 7".into(), String::new()));
    }

    #[test]
    fn new_skips_what_is_pending_and_shares_nothing_with_the_original() {
        for name in ["copy", "staging"] {
            let project = backed_up("new");
            let staging = clone_of(&project, "backup.db");
            let config = staging.read("litepost.toml");
            staging.configure(&config.replace("db.copy", &format!("db.{name}")));
            let ran = staging.litepost(&["run", "--until-idle"]);
            assert!(ran.says("independent outbox") && ran.says("\"skipped\":2"), "{ran:#?}");
            let skipped = format!(
                "SELECT seq FROM litepost_dead WHERE reason = 'skipped' AND destination = 'shop.{name}' ORDER BY seq"
            );
            // A destination that the original lacks gets none of its events, so it has nothing to skip.
            assert_eq!(staging.column::<i64>("shop.db", &skipped), if name == "copy" { &[2, 3][..] } else { &[] });
            write(&staging, &[("a", 5)]);
            write(&project, &[("a", 6)]);
            for outbox in [&staging, &project] {
                run(outbox);
                outbox.good(&["verify", "--remote"]);
            }
            assert_eq!(applied(&project), "1 2 3 4 5 6");
        }
    }

    #[test]
    fn clones_of_an_empty_image_are_independent() {
        let image = recovery::shop("");
        back_up(&image);
        let devices = [(); 4].map(|()| clone_of(&image, "backup.db"));
        // Two of them start their relay before their application.
        devices[2..].iter().for_each(run);
        for n in 0..8 {
            let device = &devices[usize::try_from(n).unwrap() % 4];
            write(device, &[("a", n)]);
            device.good(&["run", "--until-idle"]);
        }
        assert_eq!(applied(&image), "0 1 2 3 4 5 6 7");
        assert_eq!(
            image.column::<i64>("copy.db", "SELECT count(DISTINCT substr(origin, 1, 12)) FROM litepost_ledger"),
            [4]
        );
    }
}
