//! A restored SQL destination has lost events that were applied out of log order. It stops, and gets each of them once.

use litepost_testkit::cli::Project;

use crate::recovery::{self, applied, configure, run, target, write};
use crate::system::lost_data::copy;

const WAITS: &str = "retry = { first = '1h', cap = '1h' }";

fn retry(project: &Project) {
    project.good(&["retry", "shop.copy"]);
    run(project);
}

fn assert_stops(project: &Project) {
    let verified = project.litepost(&["verify", "--remote"]);
    assert!(verified.code == 1 && verified.says("rewind shop.copy --lost"), "{verified:#?}");
    let ended = project.litepost(&["run", "--until-idle"]);
    assert!(ended.code == 1 && ended.says("has lost data"), "{ended:#?}");
}

fn recover(project: &Project, flags: &[&str]) -> String {
    project.good(&[&["rewind", "shop.copy", "--lost"], flags].concat());
    project.good(&["run", "--until-idle"]);
    project.good(&["verify", "--remote"]);
    applied(project)
}

/// Events 2 and 3 are blocked when `backup.db` is made, and are applied afterwards.
fn retried_after_the_backup() -> Project {
    let project = recovery::shop(WAITS);
    target(&project, "INSERT INTO bad VALUES (2)");
    write(&project, &[("a", 1), ("b", 2), ("b", 3), ("a", 4)]);
    run(&project);
    target(&project, "DELETE FROM bad");
    copy(&project, "copy.db", "backup.db");
    retry(&project);
    assert_eq!(applied(&project), "1 4 2 3");
    project
}

/// Event 5 is pending, so that a relay connects.
fn restored() -> Project {
    let project = retried_after_the_backup();
    copy(&project, "backup.db", "copy.db");
    write(&project, &[("b", 5)]);
    project
}

#[test]
fn retries_that_were_blocked_in_the_backup_are_applied_before_their_keys_continue() {
    for change in [&["adopt", "--in-place"][..], &["verify"]] {
        for lanes in [1, 3] {
            let project = restored();
            project.good(change);
            configure(&project, &format!("lanes = {lanes}"));
            assert_stops(&project);
            assert!(project.good(&["where", "2"]).contains("possibly lost"));
            assert_eq!(recover(&project, &[]), "1 4 2 3 5", "{change:?} {lanes}");
            assert!(project.good(&["where", "2"]).contains("delivered"));
        }
    }
}

#[test]
fn they_are_recovered_together_with_later_events_as_often_as_they_are_lost() {
    let project = retried_after_the_backup();
    write(&project, &[("b", 5)]);
    run(&project);
    for _ in 0..2 {
        copy(&project, "backup.db", "copy.db");
        assert_eq!(recover(&project, &[]), "1 4 2 3 5");
    }
}

#[test]
fn a_retry_that_the_ledger_has_forgotten_is_not_repeated() {
    let project = recovery::shop(WAITS);
    target(&project, "INSERT INTO bad VALUES (2)");
    write(&project, &[("a", 1), ("b", 2), ("b", 3)]);
    run(&project);
    target(&project, "DELETE FROM bad");
    retry(&project);
    target(&project, "DELETE FROM litepost_ledger_event WHERE seq > 0");
    copy(&project, "copy.db", "backup.db");
    write(&project, &[("b", 4)]);
    run(&project);
    copy(&project, "backup.db", "copy.db");
    assert_eq!(recover(&project, &[]), "1 2 3 4");
}

#[test]
fn an_accepted_loss_is_reported() {
    let project = restored();
    assert_stops(&project);
    project.good(&["skip", "shop.copy", "--lost"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(applied(&project), "1 4 5");
    assert!(project.good(&["where", "2"]).contains("possibly lost"));
}

#[test]
fn pruned_retries_are_left_out_only_on_request() {
    let project = restored();
    let config = project.read("litepost.toml");
    project.configure(&config.replace("retain = '1h'", ""));
    project.good(&["prune"]);
    assert_stops(&project);
    assert!(project.bad(1, &["rewind", "shop.copy", "--lost"]).contains("--lost --to seq:5"));
    assert_eq!(recover(&project, &["--to", "5"]), "1 4 5");
}

#[test]
fn an_idle_relay_notices_the_loss() {
    let project = retried_after_the_backup();
    let token = || project.column::<i64>("copy.db", "SELECT token FROM litepost_ledger");
    let before = token();
    let mut relay = project.relay_with(&[("LITEPOST_SHORT_TIMERS", "1")]);
    relay.until("it has connected", |_| token() != before);
    target(&project, "DELETE FROM litepost_ledger_event WHERE seq > 0 OR applied_at = 9223372036854775807");
    relay.until_logged("has lost data");
}

#[test]
#[cfg(feature = "failpoints")]
fn a_retry_that_committed_just_before_a_crash_is_covered() {
    let project = recovery::shop(WAITS);
    target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("a", 1), ("b", 2)]);
    run(&project);
    target(&project, "DELETE FROM bad");
    copy(&project, "copy.db", "backup.db");
    project.good(&["retry", "shop.copy"]);
    crate::system::moved::crash(&project);
    configure(&project, "lanes = 2");
    project.good(&["run", "--until-idle"]);
    assert_eq!(applied(&project), "2 1");
    copy(&project, "backup.db", "copy.db");
    assert_eq!(recover(&project, &[]), "2 1");
}

/// Removes what version 0.1.1 would not have written to the outbox and to `ledgers`.
fn as_if_by_0_1_1(project: &Project, ledgers: &[&str]) {
    let execute = |file, sql| project.execute(file, sql);
    execute("shop.db", "DELETE FROM litepost_meta WHERE name GLOB 'out_of_order*'");
    for ledger in ledgers {
        execute(
            ledger,
            "DELETE FROM litepost_ledger_event WHERE seq < 0;
             UPDATE litepost_ledger SET updated_at = updated_at / 1000 WHERE last_hash <> ''",
        );
    }
}

#[test]
fn a_backup_made_under_0_1_1_is_recovered_only_from_a_given_position() {
    for is_upgraded_first in [false, true] {
        let project = retried_after_the_backup();
        write(&project, &[("a", 5)]);
        run(&project);
        as_if_by_0_1_1(&project, &["copy.db", "backup.db"]);
        write(&project, &[("a", 6)]);
        if is_upgraded_first {
            run(&project);
        }
        copy(&project, "backup.db", "copy.db");
        assert!(project.bad(1, &["rewind", "shop.copy", "--lost"]).contains("made under version 0.1.1"));
        assert!(project.litepost(&["rewind", "shop.copy", "--lost", "--to", "1"]).says("up to 4 may be missing"));
        project.good(&["run", "--until-idle"]);
        project.good(&["verify", "--remote"]);
        assert_eq!(applied(&project), "1 4 5 6");
        assert!(project.good(&["where", "2"]).contains("possibly lost"));
        assert!(project.good(&["where", "5"]).contains("delivered"));
    }
}

#[test]
fn a_backup_that_lacks_only_retries_of_0_1_1_stops_the_destination() {
    let project = retried_after_the_backup();
    as_if_by_0_1_1(&project, &["copy.db", "backup.db"]);
    target(&project, "INSERT INTO bad VALUES (5)");
    write(&project, &[("c", 5)]);
    run(&project);
    copy(&project, "backup.db", "copy.db");
    project.good(&["retry", "shop.copy"]);
    assert_stops(&project);
    assert_eq!(recover(&project, &["--to", "5"]), "1 4 5");
    assert!(project.good(&["where", "3"]).contains("possibly lost"));
}

#[test]
fn an_upgraded_ledger_and_an_empty_one_are_recovered_without_a_position() {
    let project = recovery::shop(WAITS);
    copy(&project, "copy.db", "empty.db");
    write(&project, &[("a", 1)]);
    run(&project);
    as_if_by_0_1_1(&project, &["copy.db"]);
    target(&project, "INSERT INTO bad VALUES (2)");
    write(&project, &[("b", 2)]);
    run(&project);
    target(&project, "DELETE FROM bad");
    copy(&project, "copy.db", "backup.db");
    retry(&project);
    write(&project, &[("b", 3)]);
    run(&project);
    for backup in ["backup.db", "empty.db"] {
        copy(&project, backup, "copy.db");
        assert_eq!(recover(&project, &[]), "1 2 3", "{backup}");
    }
}

#[test]
fn a_gained_event_is_recovered_without_the_later_events_of_its_key() {
    let project = recovery::shop("lanes = 2");
    let gained = r#"{"sql":"INSERT INTO applied (n) VALUES (1)"}"#;
    project.good(&["enqueue", "--topic", "other", "--key", "k", "--type", "sql", "--payload", gained]);
    write(&project, &[("k", 2)]);
    run(&project);
    copy(&project, "copy.db", "backup.db");
    let config = project.read("litepost.toml").replace("['applied']", "['applied', 'other']");
    for (lanes, n) in [("lanes = 2", 3), ("lanes = 3", 4)] {
        project.configure(&config.replace("lanes = 2", lanes));
        write(&project, &[("k", n)]);
        run(&project);
    }
    assert_eq!(applied(&project), "2 1 3 4");
    copy(&project, "backup.db", "copy.db");
    assert_eq!(recover(&project, &[]), "2 1 3 4");
}

#[test]
fn the_given_position_may_follow_the_log() {
    let project = retried_after_the_backup();
    as_if_by_0_1_1(&project, &["copy.db", "backup.db"]);
    run(&project);
    copy(&project, "backup.db", "copy.db");
    assert_eq!(recover(&project, &["--to", "5"]), "1 4");
    assert!(project.good(&["where", "3"]).contains("possibly lost"));
}

#[test]
fn events_that_a_restored_outbox_has_skipped_as_applied_are_missed_when_they_are_lost() {
    for is_retried in [true, false] {
        let project = recovery::shop(WAITS);
        copy(&project, "copy.db", "empty.db");
        target(&project, "INSERT INTO bad VALUES (1)");
        write(&project, &[("b", 1), ("a", 2)]);
        run(&project);
        write(&project, if is_retried { &[] } else { &[("a", 3)] });
        project.good(&["backup", "--database", "shop.db", "outbox.db"]);
        if is_retried {
            target(&project, "DELETE FROM bad");
        }
        copy(&project, "copy.db", "backup.db");
        retry(&project);
        project.good(&["restore", "outbox.db", "--database", "shop.db", "--replace"]);
        retry(&project);
        assert_eq!(applied(&project), if is_retried { "2 1" } else { "2 3" });
        copy(&project, "backup.db", "copy.db");
        assert_stops(&project);
        assert!(project.bad(1, &["rewind", "shop.copy", "--lost"]).contains("--to SEQ"));
        if is_retried {
            for _ in 0..2 {
                assert_eq!(recover(&project, &["--to", "3"]), "2");
                copy(&project, "backup.db", "copy.db");
                assert_stops(&project);
            }
        } else {
            copy(&project, "empty.db", "copy.db");
            project.good(&["retry", "shop.copy"]);
            assert_eq!(recover(&project, &[]), "2 3 1");
        }
    }
}

#[test]
fn a_backup_that_a_recovery_has_superseded_is_not_taken_for_complete() {
    for is_retried_first in [true, false] {
        let project = recovery::shop(WAITS);
        write(&project, &[("b", 1)]);
        run(&project);
        copy(&project, "copy.db", "first.db");
        target(&project, "INSERT INTO bad VALUES (3)");
        write(&project, &[("b", 2), ("b", 3), ("a", 4)]);
        run(&project);
        target(&project, "DELETE FROM bad");
        copy(&project, "copy.db", "second.db");
        if is_retried_first {
            retry(&project);
        }
        for _ in 0..2 {
            copy(&project, "first.db", "copy.db");
            assert_eq!(recover(&project, &[]), "1 2 3 4");
        }
        copy(&project, "second.db", "copy.db");
        assert_stops(&project);
        assert!(project.bad(1, &["rewind", "shop.copy", "--lost"]).contains("an earlier recovery"));
        assert_eq!(recover(&project, &["--to", "5"]), "1 2 4");
        assert!(project.good(&["where", "3"]).contains("possibly lost"));
    }
}

#[test]
fn a_new_database_is_not_said_to_have_the_retries_of_the_old_one() {
    for (events, last) in [(&[("b", 2)][..], "1"), (&[("a", 1), ("b", 2)], "2")] {
        let project = recovery::shop(WAITS);
        copy(&project, "copy.db", "empty.db");
        target(&project, "INSERT INTO bad VALUES (2)");
        write(&project, events);
        run(&project);
        target(&project, "DELETE FROM bad");
        retry(&project);
        project.good(&["adopt", "--in-place"]);
        copy(&project, "empty.db", "copy.db");
        write(&project, &[("a", 3)]);
        run(&project);
        assert!(project.good(&["where", last]).contains("possibly lost"), "{events:?}");
    }
}

#[test]
fn an_outbox_that_is_restored_to_before_a_recovery_still_reports_the_loss() {
    for command in ["skip", "rewind"] {
        let project = restored();
        project.good(&["backup", "--database", "shop.db", "outbox.db"]);
        project.good(&[command, "shop.copy", "--lost"]);
        target(&project, "INSERT INTO bad VALUES (2), (5)");
        write(&project, &[("c", 6)]);
        run(&project);
        project.good(&["restore", "outbox.db", "--database", "shop.db", "--replace"]);
        project.litepost(&["run", "--until-idle"]);
        assert_eq!(applied(&project), "1 4 6");
        assert!(project.good(&["where", "2"]).contains("possibly lost"), "{command}");
    }
}
