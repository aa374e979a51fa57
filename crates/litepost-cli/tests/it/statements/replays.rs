//! A plain replay goes ahead of its key's waiting events, and never overwrites a later one unasked.

use super::holds::held;
use super::*;

fn a_replay_goes_ahead_and_releases_the_key(project: Project) {
    let project = held(project);
    set_balances(&project, &[(1, 12)]);

    project.good(&["dead", "replay", "--all"]);
    assert_eq!(deliver(&project), (0, vec![12, 20]));
}

/// Dead letter 1 is overtaken by an event that is pruned since. Dead letter 2 is the last event of its key.
fn overtaken(project: Project) -> Project {
    refuse(&project, &[10, 20]);
    set_balances(&project, &[(1, 10), (1, 11), (2, 20)]);
    deliver(&project);
    project.good(&["resume", "shop.copy", "--key", "1"]);
    assert_eq!(deliver(&project), (0, vec![11, 0]));

    project.good(&["prune"]);
    refuse(&project, &[]);
    project
}

fn an_overtaken_letter_stays_open_until_the_hint_is_pasted(project: Project) {
    let project = overtaken(project);
    assert!(project.litepost(&["dead", "replay", "--all", "--dry-run"]).says("dead letter 1 (key 1) stays open"));

    let answer = project.litepost(&["dead", "replay", "--all"]);
    assert_eq!(answer.code, 1, "{answer:?}");
    assert_eq!(deliver(&project), (0, vec![11, 20]));

    paste(&project, &answer.stderr, "--out-of-order");
    assert_eq!(deliver(&project), (0, vec![10, 20]));
}

#[test]
fn in_sqlite() {
    a_replay_goes_ahead_and_releases_the_key(shop(""));
    an_overtaken_letter_stays_open_until_the_hint_is_pasted(shop("retain = '0s'"));
}

#[test]
fn a_replay_goes_ahead_of_pending_events_that_nothing_holds() {
    let project = shop("on_dead = 'continue'");
    refuse(&project, &[10]);
    set_balances(&project, &[(1, 10)]);
    deliver(&project);
    refuse(&project, &[]);
    set_balances(&project, &[(1, 11), (2, 20)]);

    project.good(&["dead", "replay", "1"]);
    assert_eq!(deliver(&project), (0, vec![11, 20]));
}

#[test]
fn a_replay_is_refused_while_a_crash_hides_whether_a_released_event_is_applied() {
    let project = held(shop(""));
    project.good(&["resume", "shop.copy", "--key", "1"]);
    let mut run = project.command(&["run", "--until-idle"]);
    assert!(!run.env("LITEPOST_FAILPOINT", "deliver.after=abort").output().unwrap().status.success());
    assert_eq!(balances(&project), [11, 20]);

    assert!(project.bad(1, &["dead", "replay", "1"]).contains("may already be applied"));
    assert_eq!(deliver(&project), (0, vec![11, 20]));
    assert!(project.bad(1, &["dead", "replay", "1"]).contains("was already delivered"));
}

#[test]
fn an_edit_follows_the_same_rule() {
    let project = overtaken(shop(""));
    let edit = ["dead", "edit", "1", "--payload", r#"{"sql": "UPDATE wallets SET balance = 5 WHERE id = 1"}"#];
    assert!(project.bad(1, &edit).contains("--out-of-order"));

    project.good(&[&edit[..], &["--out-of-order"]].concat());
    assert_eq!(deliver(&project), (0, vec![5, 0]));
}

#[test]
fn the_api_follows_the_same_rule() {
    let project = overtaken(shop(""));
    let mut relay = project.relay();

    let (status, answer) = relay.request("POST", "/api/dead/replay", r#"{"all": true}"#);
    let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
    let refusal = &answer["refused"][0];
    assert_eq!(json!([status, refusal["dead_id"], refusal["reason"]]), json!([409, 1, "overtaken"]), "{answer}");
    relay.until("the other one is replayed", |_| balances(&project) == [11, 20]);

    assert_eq!(relay.request("POST", "/api/dead/replay", r#"{"ids": [1], "out_of_order": true}"#).0, 200);
    relay.until("it is replayed", |_| balances(&project) == [10, 20]);
}

#[cfg(feature = "postgres")]
mod system {
    use litepost_testkit::servers::Postgres;

    use super::*;

    #[test]
    fn in_postgres() {
        let scenarios =
            [a_replay_goes_ahead_and_releases_the_key, an_overtaken_letter_stays_open_until_the_hint_is_pasted];
        for scenario in scenarios {
            let server = Postgres::start_with(&["fsync=off"]);
            scenario(shop_with(&format!("database = '{}'", server.url()), "max_attempts = 1\nretain = '0s'"));
        }
    }
}

/// Two keyless INSERTs are dead letters 1 and 2, and an UPDATE of both rows has followed them.
fn shop_with_followed_inserts() -> Project {
    let project = shop("");
    project.execute(
        "copy.db",
        "DROP TABLE wallets; CREATE TABLE wallets (id INTEGER PRIMARY KEY, owner, balance);
         CREATE TRIGGER wallet BEFORE INSERT ON wallets WHEN new.id IN refused BEGIN SELECT raise(ABORT, 'refused'); END",
    );
    refuse(&project, &[1, 2]);
    for id in [1, 2] {
        enqueue(&project, "wallets", None, &format!("INSERT INTO wallets (id, owner, balance) VALUES ({id}, 7, 10)"));
    }
    enqueue(&project, "wallets", None, "UPDATE wallets SET balance = balance + 1 WHERE owner = 7");
    deliver(&project);
    refuse(&project, &[]);
    project
}

#[test]
fn a_follower_waits_for_every_insert_that_it_has_missed() {
    let project = shop_with_followed_inserts();
    for dead_id in ["2", "1"] {
        project.good(&["dead", "replay", dead_id]);
        deliver(&project);
    }
    assert_eq!(deliver(&project), (0, vec![11, 11]));
}

#[test]
fn a_replayed_insert_keeps_its_place_when_its_dead_letter_is_purged() {
    let project = shop_with_followed_inserts();
    project.good(&["dead", "replay", "1", "2"]);
    project.good(&["dead", "purge", "--older-than", "0s"]);
    deliver(&project);
    assert_eq!(deliver(&project), (0, vec![11, 11]));
}

#[test]
fn a_filter_replays_no_statement_that_may_be_applied() {
    let project = shop("");
    refuse(&project, &[10, 20]);
    set_balances(&project, &[(1, 10), (2, 20)]);
    deliver(&project);
    refuse(&project, &[]);
    project.execute("shop.db", "UPDATE litepost_dead SET error_code = 'may_be_applied' WHERE key = '1'");

    assert!(project.bad(1, &["dead", "replay", "--destination", "shop.copy"]).contains("may have applied it"));
    assert_eq!(deliver(&project).1, [0, 20]);
    project.good(&["dead", "replay", "--error-code", "may_be_applied"]);
    assert_eq!(deliver(&project), (0, vec![10, 20]));
}
