//! `litepost retry`, with and without a running relay.

use litepost_testkit::cli::Project;
use serde_json::{Value, json};

use crate::recovery::{self, applied, run, target, write};

const SLOW: &str = "retry = { first = '300d', cap = '300d' }";

fn number(project: &Project, sql: &str) -> i64 {
    project.column::<i64>("shop.db", sql)[0]
}

fn retry(project: &Project, more: &[&str]) -> Value {
    project.json(&[&["retry", "shop.copy"], more].concat())
}

#[test]
fn without_a_relay_only_keys_in_backoff_become_due() {
    let project = recovery::shop("retry = { first = '300d', cap = '300d', max_attempts = 2 }\non_dead = 'hold'");
    target(&project, "INSERT INTO bad VALUES (1), (3)");
    write(&project, &[("dead", 1), ("dead", 2)]);
    run(&project);
    retry(&project, &[]);
    write(&project, &[("blocked", 3), ("blocked", 4), ("paused", 5)]);
    project.execute(
        "shop.db",
        r#"INSERT INTO litepost_outbox (topic, type, payload, deliver_after)
           VALUES ('applied', 'sql', '{"sql":"INSERT INTO applied (n) VALUES (6)","args":[]}', 99999999999999)"#,
    );
    project.good(&["pause", "shop.copy", "--key", "paused"]);
    run(&project);
    assert_eq!(number(&project, "SELECT count(*) FROM litepost_dead"), 1, "the retry counted as the second attempt");
    target(&project, "DELETE FROM bad");

    let retried = json!({ "keys": 1, "held": 2, "paused": false });
    assert_eq!(retry(&project, &["--dry-run"]), json!({ "dry_run": true, "retried": retried }));
    run(&project);
    assert_eq!(applied(&project), "");
    assert_eq!(retry(&project, &["--actor", "ada", "--reason", "fixed"])["retried"], retried);
    run(&project);
    assert_eq!(applied(&project), "3 4");
    let audited = "SELECT count(*) FROM litepost_audit WHERE action = 'retry' AND actor = 'ada' AND reason = 'fixed'";
    assert_eq!(number(&project, audited), 1);
    project.good(&["verify"]);

    project.good(&["pause", "shop.copy"]);
    assert!(project.good(&["retry", "shop.copy"]).contains("shop.copy is paused"));
    assert!(project.bad(1, &["retry", "shop.typo"]).contains("use one of shop.copy"));
}

#[test]
fn a_running_relay_retries_at_once() {
    let project = recovery::shop(SLOW);
    target(&project, "ALTER TABLE applied RENAME TO away");
    write(&project, &[("a", 1), ("b", 2)]);
    let mut relay = project.relay();
    relay.until("both keys are blocked", |_| number(&project, "SELECT count(*) FROM litepost_blocked") == 2);
    target(&project, "ALTER TABLE away RENAME TO applied");
    assert_eq!(project.good(&["retry", "shop.copy"]), "retrying shop.copy; blocked keys that are due now: 2\n");
    relay.until("both are delivered", |_| number(&project, "SELECT sum(delivered) FROM litepost_cursor") == 2);
}

#[test]
fn one_held_key_that_goes_through_releases_those_of_every_lane() {
    let project = recovery::shop(&format!("{SLOW}\nlanes = 2"));
    target(&project, "ALTER TABLE applied RENAME TO away");
    write(&project, &[("a", 1), ("b", 2), ("c", 3), ("d", 4)]);
    run(&project);
    assert_eq!(number(&project, "SELECT count(DISTINCT lane) FROM litepost_blocked"), 2);
    target(&project, "ALTER TABLE away RENAME TO applied");
    project.execute("shop.db", "UPDATE litepost_blocked SET next_attempt = 0 WHERE line = 'b'");
    let mut relay = project.relay();
    relay.until("all are delivered", |_| number(&project, "SELECT sum(delivered) FROM litepost_cursor") == 4);
}

#[test]
fn one_key_is_selected_by_name_or_by_its_first_event() {
    let project = recovery::shop(SLOW);
    litepost::lanes::LaneStore::open(project.path("shop.db"))
        .unwrap()
        .register("shop.copy", 1, litepost_store::lanes::StartPosition::Earliest)
        .unwrap();
    write(&project, &[("a", 1), ("b", 2), ("c", 3)]);
    project.execute(
        "shop.db",
        "INSERT INTO litepost_blocked (destination, lane, line_kind, line, first_seq, waiting, state, attempts, blocked_at, next_attempt)
         SELECT 'shop.copy', 0, 'key', key, seq, 1, 'backoff', 1, 1, 99999999999999 FROM litepost_outbox",
    );
    let refusal = project.bad(1, &["retry", "shop.copy", "--key", "d"]);
    assert!(refusal.contains("the selected key is not waiting for a retry"), "{refusal}");
    let due = "SELECT first_seq FROM litepost_blocked WHERE next_attempt < 99999999999999 ORDER BY 1";
    for (selection, expected) in [(["--key", "a"], vec![1_i64]), (["--seq", "3"], vec![1, 3])] {
        assert_eq!(retry(&project, &selection)["retried"]["keys"], 1);
        let found: Vec<i64> = project.column::<i64>("shop.db", due);
        assert_eq!(found, expected);
    }
}
