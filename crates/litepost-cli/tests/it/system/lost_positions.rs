//! A restored ledger lacks the rows of the present lanes. Each lane continues from its own position, or the recovery is refused.

use crate::recovery::{applied, configure, run, shop, target, write};
use crate::support::column;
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
        let place = shop(&format!("lanes = {lanes}"));
        let mut written = 0;
        let mut deliver = || {
            write(&place, &[("a", written + 1), ("b", written + 2), ("c", written + 3), ("d", written + 4)]);
            written += 4;
            run(&place);
        };
        deliver();
        // The ledger deletes its gaps after a day.
        target(&place, "DELETE FROM litepost_ledger_event");
        copy(&place, "copy.db", "backup.db");
        for change in changes.split(' ') {
            match change {
                "adopt" => adopt(&place),
                lanes => configure(&place, &format!("lanes = {lanes}")),
            }
            deliver();
        }
        copy(&place, "backup.db", "copy.db");
        let rewound = place.litepost(&["rewind", "shop.copy", "--lost"]);
        let ended = place.litepost(&["run", "--until-idle"]);
        let expected: Vec<i64> = (1..=if is_recovered { written } else { 4 }).collect();
        assert_eq!(column(&place.path("copy.db"), "SELECT n FROM applied ORDER BY n"), expected, "{lanes} {changes}");
        assert_eq!((rewound.code == 0, ended.code == 0), (is_recovered, is_recovered), "{rewound:?} {ended:?}");
    }
}

#[test]
fn a_lane_that_had_not_connected_at_the_backup_is_recovered_from_its_start() {
    let place = shop("lanes = 2");
    write(&place, &[("a", 1), ("b", 2)]);
    run(&place);
    assert_eq!(column(&place.path("copy.db"), "SELECT seq FROM litepost_ledger ORDER BY seq"), [1, 2], "one per lane");
    target(
        &place,
        "DELETE FROM litepost_ledger WHERE seq = 1; DELETE FROM litepost_ledger_event WHERE seq = -1; DELETE FROM applied WHERE n = 1",
    );
    place.good(&["rewind", "shop.copy", "--lost"]);
    place.good(&["run", "--until-idle"]);
    assert_eq!(applied(&place), "2 1");
}

#[test]
fn an_even_older_backup_is_recovered_after_one_from_before_an_adoption() {
    for (lanes, runs_between) in [(1, false), (3, false), (3, true)] {
        let place = shop("");
        let mut n = 0;
        for backup in ["older.db", "newer.db"] {
            write(&place, &[("a", n + 1), ("b", n + 2), ("c", n + 3), ("d", n + 4)]);
            run(&place);
            copy(&place, "copy.db", backup);
            n += 4;
        }
        adopt(&place);
        configure(&place, &format!("lanes = {lanes}"));
        write(&place, &[("a", 9)]);
        run(&place);
        copy(&place, "newer.db", "copy.db");
        place.good(&["rewind", "shop.copy", "--lost"]);
        if runs_between {
            run(&place);
        }
        copy(&place, "older.db", "copy.db");
        assert_eq!(place.litepost(&["verify", "--remote"]).code, 1, "{lanes} {runs_between}");
        place.good(&["rewind", "shop.copy", "--lost"]);
        place.good(&["run", "--until-idle"]);
        let applied = column(&place.path("copy.db"), "SELECT n FROM applied ORDER BY n");
        assert_eq!(applied, (1..=9).collect::<Vec<_>>(), "{lanes} {runs_between}");
    }
}

#[test]
fn a_position_in_a_history_that_the_outbox_has_lost_hides_no_loss() {
    let place = shop("");
    write(&place, &[("a", 1)]);
    run(&place);
    place.good(&["backup", "--database", "shop.db", "outbox.db"]);
    write(&place, &[("a", 2), ("a", 3)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    place.good(&["restore", "outbox.db", "--database", "shop.db", "--replace"]);
    write(&place, &[("a", 4)]);
    run(&place);
    adopt(&place);
    copy(&place, "backup.db", "copy.db");
    assert_eq!(place.litepost(&["verify", "--remote"]).code, 1);
    assert!(place.bad(1, &["rewind", "shop.copy", "--lost"]).contains("a backup older than"));
}

#[test]
fn a_row_that_began_before_a_blocked_event_is_no_position_to_recover_from() {
    let waits = "retry = { first = '1h', cap = '1h' }";
    let place = shop(&format!("lanes = 2\n{waits}"));
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("a", 1), ("b", 2), ("b", 3)]);
    run(&place);
    configure(&place, waits);
    for _ in 0..2 {
        place.litepost(&["retry", "shop.copy"]);
        run(&place);
        target(&place, "DELETE FROM bad");
    }
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("b", 4)]);
    run(&place);
    adopt(&place);
    copy(&place, "backup.db", "copy.db");
    let rewound = place.litepost(&["rewind", "shop.copy", "--lost"]);
    place.litepost(&["run", "--until-idle"]);
    assert_eq!((applied(&place).as_str(), rewound.code), ("2 3 1", 1));
}
