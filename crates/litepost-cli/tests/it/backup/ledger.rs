//! A restored outbox and a SQL destination without records that has moved on: no statement is applied twice unless an operator asks for it.

use litepost_testkit::cli::Project;

use crate::recovery::{self, HOLD, applied, run, target, write};

pub(super) const WAITS: &str = "retry = { first = '1h', cap = '1h' }";

pub(super) const NO_RECORDS: &str = "retain_ledger = '0s'";

/// Its ledger is like that of version 0.1.2.
pub(super) fn project_with_old_ledger(keys: &str) -> Project {
    recovery::shop(&format!("{keys}\n{NO_RECORDS}"))
}

pub(super) fn back_up(project: &Project) {
    project.good(&["backup", "--database", "shop.db", "backup.db"]);
}

pub(super) fn restore(project: &Project) {
    project.good(&["restore", "backup.db", "--database", "shop.db", "--replace"]);
}

/// The positions of the open dead letters that the destination may have applied.
pub(super) fn uncertain(project: &Project) -> String {
    let sql = "SELECT coalesce(group_concat(seq, ' '), '') FROM litepost_dead \
        WHERE error_code = 'may_be_applied' AND replayed_at IS NULL AND discarded_at IS NULL";
    project.database("shop.db").query_row(sql, [], |row| row.get(0)).unwrap()
}

pub(super) fn replay_all(project: &Project) {
    let open_ids = "SELECT dead_id || '' FROM litepost_dead WHERE replayed_at IS NULL AND discarded_at IS NULL";
    let ids = project.column::<String>("shop.db", open_ids);
    let command = ["dead", "replay", "--destination", "shop.copy"].into_iter().chain(ids.iter().map(String::as_str));
    project.good(&command.collect::<Vec<_>>());
    run(project);
}

/// A backup in which event 1 blocks the key `a`, and a destination that has applied it since.
pub(super) fn released_after_the_backup() -> Project {
    let project = project_with_old_ledger(WAITS);
    target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("a", 1), ("b", 2)]);
    run(&project);
    back_up(&project);
    target(&project, "DELETE FROM bad");
    retry(&project);
    project
}

#[track_caller]
pub(super) fn assert_state(project: &Project, expected: (&str, &str)) {
    assert_eq!((&*applied(project), &*uncertain(project)), expected);
}

pub(super) fn retry(project: &Project) {
    project.good(&["retry", "shop.copy"]);
    run(project);
}

#[test]
fn a_backup_from_before_the_first_run_repeats_nothing() {
    let project = project_with_old_ledger(HOLD);
    write(&project, &[("a", 1)]);
    back_up(&project);
    write(&project, &[("a", 2)]);
    run(&project);
    restore(&project);
    write(&project, &[("a", 3)]);
    run(&project);
    assert_eq!((applied(&project), uncertain(&project)), ("1 2".into(), "1".into()));
    project.good(&["dead", "replay", "--destination", "shop.copy", "--key", "a", "--in-order"]);
    run(&project);
    assert_eq!(applied(&project), "1 2 1 3");
}

#[test]
fn a_key_that_is_blocked_in_the_backup_skips_what_was_applied_after_its_release() {
    let project = released_after_the_backup();
    for database in ["shop.db", "backup.db"] {
        for n in ["3", "4"] {
            let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES ({n})","args":[]}}"#);
            let event = ["--topic", "applied", "--type", "sql", "--key", "a", "--id", n, "--payload", &payload];
            project.good(&[&["enqueue", "--database", database], &event[..]].concat());
        }
    }
    run(&project);
    restore(&project);
    run(&project);
    retry(&project);
    assert_eq!((applied(&project), uncertain(&project)), ("2 1 3 4".into(), String::new()));
}

#[test]
fn a_retry_that_the_ledger_has_forgotten_becomes_a_dead_letter() {
    let project = project_with_old_ledger(WAITS);
    target(&project, "INSERT INTO bad VALUES (1), (2)");
    write(&project, &[("a", 1), ("b", 2), ("c", 3)]);
    run(&project);
    back_up(&project);
    target(&project, "DELETE FROM bad; INSERT INTO bad VALUES (4)");
    retry(&project);
    target(&project, "UPDATE litepost_ledger_event SET applied_at = 1 WHERE seq > 0");
    write(&project, &[("d", 4)]);
    run(&project);
    restore(&project);
    retry(&project);
    assert_eq!((applied(&project), uncertain(&project)), ("3 1 2".into(), "1".into()));
}

#[test]
fn a_retry_that_version_0_1_1_may_have_forgotten_becomes_a_dead_letter() {
    let project = released_after_the_backup();
    target(&project, "DELETE FROM litepost_ledger_event");
    super::gaps::age_backup(&project);
    restore(&project);
    retry(&project);
    assert_eq!((applied(&project), uncertain(&project)), ("2 1".into(), "1".into()));
}

#[test]
fn a_dead_letter_that_may_have_been_replayed_after_the_backup_needs_a_second_replay() {
    let project = project_with_old_ledger("retry = { max_attempts = 1 }\non_dead = 'continue'");
    target(&project, "INSERT INTO bad VALUES (1), (2)");
    write(&project, &[("a", 1), ("b", 2), ("c", 3)]);
    run(&project);
    back_up(&project);
    target(&project, "DELETE FROM bad");
    replay_all(&project);
    restore(&project);
    replay_all(&project);
    // The watermark's hash proves the second replay.
    assert_eq!((applied(&project), uncertain(&project)), ("3 1 2".into(), "4".into()));
    replay_all(&project);
    assert_eq!(applied(&project), "3 1 2 1");
}

#[test]
fn an_adoption_that_loses_nothing_keeps_blocked_events_and_dead_letters_deliverable() {
    let project = project_with_old_ledger(WAITS);
    target(&project, "INSERT INTO bad VALUES (1), (2)");
    write(&project, &[("a", 1), ("b", 2), ("c", 3)]);
    run(&project);
    project.good(&["skip", "shop.copy", "--key", "b"]);
    run(&project);
    project.good(&["adopt", "--in-place"]);
    target(&project, "DELETE FROM bad");
    retry(&project);
    replay_all(&project);
    assert_eq!((applied(&project), uncertain(&project)), ("3 1 2".into(), String::new()));
}

mod system {
    use super::*;

    #[test]
    fn pending_events_become_dead_letters_if_the_ledger_is_ahead_of_the_backup() {
        let project = project_with_old_ledger("");
        write(&project, &[("a", 1)]);
        run(&project);
        write(&project, &[("a", 2), ("b", 3)]);
        back_up(&project);
        write(&project, &[("a", 4), ("a", 5)]);
        run(&project);
        restore(&project);
        write(&project, &[("a", 6)]);
        project.good(&["adopt", "--in-place"]);
        run(&project);
        assert_eq!((applied(&project), uncertain(&project)), ("1 2 3 4 5".into(), "2 3".into()));
        replay_all(&project);
        assert_eq!((applied(&project), uncertain(&project)), ("1 2 3 4 5 2 3 6".into(), String::new()));
    }
}
