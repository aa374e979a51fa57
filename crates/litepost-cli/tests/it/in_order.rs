//! Replays and edits in order. `system_postgres_outbox/in_order.rs` has the seeded test.

mod held_keys;
mod selection;

use litepost_testkit::cli::Project;
use serde_json::{Value, json};

use crate::aside::{outbox, route, settle, write};
use crate::recovery::{self, HOLD, applied, run, target};
use crate::system::moved::{before, move_b};

const REPLAY: [&str; 7] = ["dead", "replay", "--in-order", "--destination", "shop.copy", "--key", "k"];

fn statement(n: i64) -> String {
    json!({ "sql": "INSERT INTO applied (n) VALUES (?)", "args": [n] }).to_string()
}

/// A destination that holds keys and rejects the numbers 1 and 2.
fn holding() -> Project {
    let project = recovery::shop("");
    route(&project, HOLD, &["a"]);
    target(&project, "INSERT INTO bad VALUES (1), (2)");
    project
}

/// Enqueues the number 1 for the key `k`, with a time in `column` that has passed.
fn write_with_time(project: &Project, column: &str) {
    let sql =
        format!("INSERT INTO litepost_outbox (topic, key, type, payload, {column}) VALUES ('a', 'k', 'sql', ?, ?)");
    outbox(project).execute(&sql, (statement(1), 1_600_000_000_000_i64)).unwrap();
}

fn repair_and_replay(project: &Project) -> String {
    target(project, "DELETE FROM bad");
    project.good(&REPLAY);
    settle(project);
    applied(project)
}

#[test]
fn an_edited_dead_letter_keeps_its_place() {
    let project = holding();
    target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("a", "k", 1), ("a", "k", 3)]);
    settle(&project);
    write(&project, &[("a", "k", 4)]);
    let payload = statement(7);
    let edit = ["dead", "edit", "1", "--in-order", "--payload", &payload, "--json"];
    let mut predicted: Value = serde_json::from_str(&project.good(&[&edit[..], &["--dry-run"]].concat())).unwrap();
    predicted["dry_run"] = false.into();
    assert_eq!(predicted, serde_json::from_str::<Value>(&project.good(&edit)).unwrap());
    assert!(project.bad(1, &["skip", "shop.copy", "3"]).contains("event 3 was appended again"));
    settle(&project);
    assert_eq!(applied(&project), "7 3 4");
}

#[test]
fn a_replay_in_order_drops_the_expiry() {
    let project = holding();
    write_with_time(&project, "expires_at");
    write(&project, &[("a", "k", 2), ("a", "k", 3)]);
    run(&project);
    assert_eq!(repair_and_replay(&project), "1 2 3");
}

#[test]
fn status_recommends_a_replay_in_order_only_if_it_would_work() {
    let project = holding();
    write(&project, &[("a", "k", 1), ("a", "k", 3)]);
    run(&project);
    assert!(project.good(&["status"]).contains("`litepost dead replay --in-order --destination shop.copy --key=k`"));
    project.good(&["dead", "discard", "1"]);
    let status = project.good(&["status"]);
    assert!(!status.contains("--in-order") && status.contains("`litepost resume shop.copy --key=k`"), "{status}");
}

#[test]
fn an_edit_that_is_rejected_holds_the_key_again_and_where_follows_the_held_event() {
    let project = recovery::shop("");
    route(&project, &format!("{HOLD}\nretain = '1h'"), &["a"]);
    target(&project, "INSERT INTO bad VALUES (1), (2)");
    write(&project, &[("a", "k", 1), ("a", "k", 3)]);
    run(&project);
    project.good(&["dead", "edit", "1", "--in-order", "--payload", &statement(2)]);
    settle(&project);
    let id: String =
        outbox(&project).query_row("SELECT id FROM litepost_outbox WHERE seq = 2", [], |row| row.get(0)).unwrap();
    let found = project.good(&["where", &id, "--json"]);
    assert!(found.contains("\"blocked\"") && applied(&project).is_empty(), "{found}");
    assert_eq!(repair_and_replay(&project), "2 3");
}

#[test]
fn a_strict_topic_is_not_released_without_the_dead_letters_of_other_keys() {
    let project = holding();
    route(&project, &format!("{HOLD}\nordering = 'strict'"), &["a"]);
    write(&project, &[("a", "j", 1), ("a", "k", 2), ("a", "i", 3)]);
    run(&project);
    project.good(&["skip", "shop.copy", "2"]);
    run(&project);
    assert_eq!(repair_and_replay(&project), "1 2 3");
}

#[test]
fn too_many_held_events_refuse_an_edit_in_order_but_not_a_replay() {
    let project = holding();
    write(&project, &[("a", "k", 1)]);
    let many = "WITH RECURSIVE n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 10000) \
        INSERT INTO litepost_outbox (topic, key, type, payload) SELECT 'a', 'k', 'sql', ? FROM n";
    outbox(&project).execute(many, [statement(3)]).unwrap();
    run(&project);
    assert!(project.bad(1, &["dead", "edit", "1", "--in-order", "--payload", "1"]).contains("over 10000 events"));
    assert!(project.good(&REPLAY).contains("as event 1\n"));
}

#[test]
fn a_successor_has_not_delivered_a_held_event_that_became_a_dead_letter() {
    let keys = format!("{HOLD}\nretain = '1h'");
    let project = before(&keys);
    target(&project, "INSERT INTO bad VALUES (1), (2)");
    write(&project, &[("b", "k", 1), ("b", "k", 2)]);
    run(&project);
    project.good(&["dead", "edit", "1", "--in-order", "--payload", &statement(7)]);
    run(&project);
    project.good(&["resume", "shop.copy", "--key", "k"]);
    move_b(&project, &keys, "copy.db");
    settle(&project);
    let found = project.good(&["where", "2", "--json"]);
    assert!(!found.contains("\"delivered\"") && found.contains("\"purged\""), "{found}");
    assert_eq!(applied(&project), "7");
}

mod system {
    use super::*;

    #[test]
    fn a_scheduled_dead_letter_is_replayed_in_order_after_pruning() {
        let project = holding();
        write_with_time(&project, "deliver_after");
        run(&project);
        write(&project, &[("a", "k", 2), ("a", "k", 3), ("a", "j", 4)]);
        settle(&project);
        assert_eq!(repair_and_replay(&project), "4 1 2 3");
    }

    #[test]
    fn a_malformed_dead_letter_stays_open_until_it_is_edited() {
        let project = holding();
        let sql = "INSERT INTO litepost_outbox (topic, key, type, payload, headers) \
        VALUES ('a', 'k', 'sql', ?, '{\"a\":\"' || CAST(x'ff' AS TEXT) || '\"}')";
        outbox(&project).execute(sql, [statement(1)]).unwrap();
        write(&project, &[("a", "k", 2), ("a", "k", 3)]);
        run(&project);
        target(&project, "DELETE FROM bad");
        assert!(project.bad(1, &REPLAY).contains("dead letter 1 is malformed"));
        assert!(!project.good(&["status"]).contains("dead replay --in-order"));
        let edit = ["dead", "edit", "1", "--in-order"];
        assert!(project.bad(1, &[&edit[..], &["--payload", &statement(7)]].concat()).contains("is malformed"));
        project.good(&[&edit[..], &["--headers", "none"]].concat());
        settle(&project);
        assert_eq!(applied(&project), "1 2 3");
    }

    #[test]
    fn a_gained_table_waits_for_an_edit_in_order_of_the_same_key() {
        let project = holding();
        write(&project, &[("a", "k", 1), ("a", "k", 3), ("b", "k", 4), ("a", "k", 5)]);
        settle(&project);
        project.good(&["dead", "edit", "1", "--in-order", "--payload", &statement(7)]);
        route(&project, HOLD, &["a", "b"]);
        let ended = project.litepost(&["run", "--until-idle"]);
        assert!(format!("{ended:?}").contains("event 5 is a replay") && applied(&project).is_empty(), "{ended:?}");
        for tables in [&["a"][..], &["a", "b"]] {
            route(&project, HOLD, tables);
            settle(&project);
        }
        assert_eq!(applied(&project), "7 3 5 4");
    }
}
