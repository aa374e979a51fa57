//! A restored ledger lacks the rows of the present lanes. Each lane continues from its own position, or the recovery is refused.

use crate::recovery::{self, applied, configure, run, target, write};
use crate::system::lost_data::{adopt, copy};

#[test]
fn a_backup_from_before_an_adoption_is_recovered_exactly_or_refused() {
    let cases = [
        (1, "adopt", true),
        (2, "adopt", true),
        (2, "adopt adopt", true),
        (1, "adopt 3", true),
        (2, "adopt 3", false),
        (1, "3 adopt", false),
    ];
    for (lanes, changes, is_recovered) in cases {
        let project = recovery::shop(&format!("lanes = {lanes}"));
        let mut written = 0;
        let mut deliver = || {
            write(&project, &[("a", written + 1), ("b", written + 2), ("c", written + 3), ("d", written + 4)]);
            written += 4;
            run(&project);
        };
        deliver();
        // The ledger deletes its gaps after a day.
        target(&project, "DELETE FROM litepost_ledger_event");
        copy(&project, "copy.db", "backup.db");
        for change in changes.split(' ') {
            match change {
                "adopt" => adopt(&project),
                lanes => configure(&project, &format!("lanes = {lanes}")),
            }
            deliver();
        }
        copy(&project, "backup.db", "copy.db");
        let rewound = project.litepost(&["rewind", "shop.copy", "--lost"]);
        let ended = project.litepost(&["run", "--until-idle"]);
        let expected: Vec<i64> = (1..=if is_recovered { written } else { 4 }).collect();
        assert_eq!(project.column::<i64>("copy.db", "SELECT n FROM applied ORDER BY n"), expected, "{lanes} {changes}");
        assert_eq!((rewound.code == 0, ended.code == 0), (is_recovered, is_recovered), "{rewound:?} {ended:?}");
    }
}

#[test]
fn a_lane_that_had_not_connected_at_the_backup_is_recovered_from_its_start() {
    let project = recovery::shop("lanes = 2");
    write(&project, &[("a", 1), ("b", 2)]);
    run(&project);
    assert_eq!(
        project.column::<i64>("copy.db", "SELECT seq FROM litepost_ledger ORDER BY seq"),
        [1, 2],
        "one per lane"
    );
    target(
        &project,
        "DELETE FROM litepost_ledger WHERE seq = 1; DELETE FROM litepost_ledger_event WHERE seq = -1; DELETE FROM applied WHERE n = 1",
    );
    project.good(&["rewind", "shop.copy", "--lost"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(applied(&project), "2 1");
}

#[test]
fn an_even_older_backup_is_recovered_after_one_from_before_an_adoption() {
    for (lanes, runs_between) in [(1, false), (3, false), (3, true)] {
        let project = recovery::shop("");
        let mut n = 0;
        for backup in ["older.db", "newer.db"] {
            write(&project, &[("a", n + 1), ("b", n + 2), ("c", n + 3), ("d", n + 4)]);
            run(&project);
            copy(&project, "copy.db", backup);
            n += 4;
        }
        adopt(&project);
        configure(&project, &format!("lanes = {lanes}"));
        write(&project, &[("a", 9)]);
        run(&project);
        copy(&project, "newer.db", "copy.db");
        project.good(&["rewind", "shop.copy", "--lost"]);
        if runs_between {
            run(&project);
        }
        copy(&project, "older.db", "copy.db");
        assert_eq!(project.litepost(&["verify", "--remote"]).code, 1, "{lanes} {runs_between}");
        project.good(&["rewind", "shop.copy", "--lost"]);
        project.good(&["run", "--until-idle"]);
        let applied = project.column::<i64>("copy.db", "SELECT n FROM applied ORDER BY n");
        assert_eq!(applied, (1..=9).collect::<Vec<_>>(), "{lanes} {runs_between}");
    }
}

#[test]
fn a_position_in_a_history_that_the_outbox_has_lost_hides_no_loss() {
    let project = recovery::shop("");
    write(&project, &[("a", 1)]);
    run(&project);
    project.good(&["backup", "--database", "shop.db", "outbox.db"]);
    write(&project, &[("a", 2), ("a", 3)]);
    run(&project);
    copy(&project, "copy.db", "backup.db");
    project.good(&["restore", "outbox.db", "--database", "shop.db", "--replace"]);
    write(&project, &[("a", 4)]);
    run(&project);
    adopt(&project);
    copy(&project, "backup.db", "copy.db");
    assert_eq!(project.litepost(&["verify", "--remote"]).code, 1);
    assert!(project.bad(1, &["rewind", "shop.copy", "--lost"]).contains("a backup older than"));
}

#[test]
fn a_row_that_began_before_a_blocked_event_is_no_position_to_recover_from() {
    let waits = "retry = { first = '1h', cap = '1h' }";
    let project = recovery::shop(&format!("lanes = 2\n{waits}"));
    target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("a", 1), ("b", 2), ("b", 3)]);
    run(&project);
    configure(&project, waits);
    for _ in 0..2 {
        project.litepost(&["retry", "shop.copy"]);
        run(&project);
        target(&project, "DELETE FROM bad");
    }
    copy(&project, "copy.db", "backup.db");
    write(&project, &[("b", 4)]);
    run(&project);
    adopt(&project);
    copy(&project, "backup.db", "copy.db");
    let rewound = project.litepost(&["rewind", "shop.copy", "--lost"]);
    project.litepost(&["run", "--until-idle"]);
    assert_eq!((applied(&project).as_str(), rewound.code), ("2 3 1", 1));
}
