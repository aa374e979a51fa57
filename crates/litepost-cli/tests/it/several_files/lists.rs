//! A list that is cut says so, and how to get the rest.

use super::{TENANTS, tenants, words};

#[test]
fn verify_says_that_it_lists_only_the_first_findings_of_a_kind() {
    let project = tenants();
    let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300) \
        INSERT INTO litepost_outbox (topic, payload) SELECT 't', '{}' FROM n";
    project.execute(TENANTS[0], insert);
    let connection = project.database(TENANTS[0]);
    connection.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();

    for (deleted, is_cut) in [("seq = 10", false), ("seq > 10 AND seq % 2 = 0", true)] {
        connection.execute(&format!("DELETE FROM litepost_outbox WHERE {deleted}"), []).unwrap();
        assert_eq!(project.bad(1, &["verify"]).contains("tenants/a.db: at most 100 findings of a kind"), is_cut);
    }
}

#[test]
fn a_list_says_when_it_is_cut_and_only_then() {
    let project = tenants();
    project.good(&["skip", "shop.audit", "--all"]);
    project.litepost(&["run", "--until-idle"]);
    project.good(&["pause", "shop.audit"]);
    let notice = |line: &str| project.bad(0, &words(line));

    assert_eq!(notice("dead list -n 1"), "showing 3 of 6; raise --limit to see more\n");
    assert_eq!(project.json(&["dead", "list", "-n", "1"])["total"], 6);
    assert!(
        notice(&format!("dead list -n 1 -d {}", TENANTS[0]))
            .contains("1 of 2; raise --limit to see more, or continue with --after 1")
    );
    assert!(notice("audit -n 1").contains("showing the newest 3; raise --limit"));
    assert_eq!(project.json(&["audit", "-n", "1"])["audit"][0]["action"], "pause");
    assert!(notice("tail -n 2").contains("showing the last 2; use --lines all"));
    assert!(notice("tail -n 1 --from 2").contains("showing the first 1; use --lines all"));

    for whole in ["dead list -n 2", "dead list -n 1 --after 1", "audit -n 2", "tail -n 3", "tail -n 2 --from 2"] {
        assert_eq!(notice(whole), "", "{whole}");
    }
}
