//! A SQL destination whose ledger records an adoption that the outbox does not know.

use litepost_testkit::cli::Project;

use super::ledger::uncertain;
use crate::recovery::{self, applied, run, target, write};

/// A backup in which event 1 is delivered and `pending` is not.
fn backed_up(keys: &str, pending: &[(&str, i64)]) -> Project {
    let project = recovery::shop(keys);
    write(&project, &[("a", 1)]);
    run(&project);
    write(&project, pending);
    project.good(&["backup", "--database", "shop.db", "backup.db"]);
    project
}

pub(super) fn restore_in_place(project: &Project) {
    let mut outbox = project.database("shop.db");
    outbox.restore("main", project.path("backup.db"), None::<fn(rusqlite::backup::Progress)>).unwrap();
}

/// Adopts a copy of the backup, and delivers the statement `n` from it. Returns its configuration.
fn deliver_from_clone(project: &Project, n: i64) -> &'static str {
    let config = project.read("litepost.toml");
    project.write("clone.toml", config.replace("'shop.db'", "'clone.db'"));
    project.good(&["restore", "backup.db", "--database", "clone.db"]);
    write_to_clone(project, n);
    project.good(&["run", "--until-idle", "--config", "clone.toml"]);
    "clone.toml"
}

fn write_to_clone(project: &Project, n: i64) {
    let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES ({n})","args":[]}}"#);
    project.good(&["enqueue", "--database", "clone.db", "--topic", "applied", "--type", "sql", "--payload", &payload]);
}

#[track_caller]
fn stops_until_adopted(project: &Project, epoch: i64) {
    let before = applied(project);
    let verified = project.litepost(&["verify", "--remote"]);
    assert!(verified.says("an adoption that this outbox lacks"), "{verified:?}");
    assert!(project.litepost(&["run", "--until-idle"]).says("run `litepost adopt`"));
    assert_eq!(applied(project), before);
    // The adoption does not depend on the wording of the stop.
    let reworded = "UPDATE litepost_cursor SET state_error = 'stopped'";
    project.execute("shop.db", reworded);
    assert!(project.good(&["adopt"]).contains(&format!("was adopted as epoch {epoch}")));
    run(project);
    project.good(&["verify", "--remote"]);
}

#[test]
fn a_backup_that_is_restored_twice_gets_an_epoch_of_its_own() {
    let project = backed_up("", &[("a", 2)]);
    for n in [3, 4] {
        std::fs::remove_file(project.path("shop.db")).unwrap();
        project.good(&["restore", "backup.db", "--database", "shop.db"]);
        write(&project, &[("a", n)]);
        if n == 3 {
            run(&project);
        }
    }
    run(&project);
    assert_eq!((applied(&project), uncertain(&project)), ("1 2 3 4".into(), String::new()));
}

#[test]
fn an_idle_epoch_of_a_newer_backup_does_not_make_an_older_one_skip_events() {
    let project = backed_up("", &[]);
    write(&project, &[("a", 2)]);
    run(&project);
    project.good(&["adopt", "--in-place"]);
    run(&project);
    std::fs::remove_file(project.path("shop.db")).unwrap();
    project.good(&["restore", "backup.db", "--database", "shop.db"]);
    write(&project, &[("a", 3)]);
    run(&project);
    assert_eq!(applied(&project), "1 2 3");
}

#[test]
fn an_original_and_its_clone_both_continue_if_they_share_only_dead_letters() {
    let project = recovery::shop("retry = { max_attempts = 1 }\non_dead = 'continue'");
    target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("a", 1), ("b", 2)]);
    run(&project);
    target(&project, "DELETE FROM bad");
    project.good(&["backup", "--database", "shop.db", "backup.db"]);
    let clone = deliver_from_clone(&project, 3);
    project.good(&["dead", "replay", "--destination", "shop.copy", "--config", clone]);
    project.good(&["run", "--until-idle", "--config", clone]);
    write(&project, &[("a", 4)]);
    project.good(&["dead", "replay", "--destination", "shop.copy", "--out-of-order"]);
    run(&project);
    project.good(&["verify", "--remote"]);
    assert_eq!((applied(&project), uncertain(&project)), ("2 3 1 4".into(), "4".into()));
}

mod system {
    use super::*;

    #[test]
    fn an_outbox_that_has_lost_its_adoptions_stops_until_it_is_adopted_once() {
        for (pending, expected) in [(&[("a", 2)][..], ("1 2 3 4", "")), (&[], ("1 3 4", ""))] {
            let project = backed_up("", pending);
            project.good(&["adopt", "--in-place"]);
            project.good(&["adopt", "--in-place"]);
            write(&project, &[("a", 3)]);
            run(&project);
            restore_in_place(&project);
            stops_until_adopted(&project, 4);
            write(&project, &[("a", 4)]);
            run(&project);
            assert_eq!((&*applied(&project), &*uncertain(&project)), expected);
        }
    }

    #[test]
    fn an_outbox_that_has_lost_an_adoption_by_version_0_1_1_stops() {
        let project = backed_up("", &[("a", 2)]);
        project.good(&["adopt", "--in-place"]);
        write(&project, &[("a", 3)]);
        run(&project);
        target(&project, "DELETE FROM litepost_ledger_event WHERE seq <= 0");
        restore_in_place(&project);
        stops_until_adopted(&project, 3);
        assert_eq!((applied(&project), uncertain(&project)), ("1 2 3".into(), String::new()));
    }

    #[test]
    fn an_original_stops_if_its_clone_may_have_applied_its_pending_events() {
        let project = backed_up("", &[("a", 2)]);
        let clone = deliver_from_clone(&project, 3);
        stops_until_adopted(&project, 3);
        write_to_clone(&project, 4);
        project.good(&["run", "--until-idle", "--config", clone]);
        assert_eq!((applied(&project), uncertain(&project)), ("1 2 3 4".into(), String::new()));
    }
}
