//! `litepost migrate` repairs what schema tools do to litepost's tables, and `litepost schema` prints their migrations.

use litepost_testkit::cli::Project;
use serde_json::Value;

use crate::aside::outbox;

const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\nmax_pending = 1000\n\
    [app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\nmax_attempts = 1\nconnection = { path = 'copy.db' }\n";

/// An event that inserts `n` at the destination, which rejects 0.
fn enqueue(project: &Project, topic: &str, n: i64, deliver_after: Option<i64>) {
    let sql = "INSERT INTO litepost_outbox (topic, key, type, payload, version, deliver_after) \
               VALUES (?1, ?2, 'sql', json_object('sql', 'INSERT INTO t VALUES (' || ?2 || ')'), 1, ?3)";
    outbox(project).execute(sql, (topic, n, deliver_after)).unwrap();
}

fn deliver(project: &Project) {
    // A dead letter makes the status 1.
    project.litepost(&["run", "--until-idle"]);
}

/// Delivered events 1 to 3, a dead letter, a scheduled event 50, an unrouted event 60, and the pending event 4. In
/// format 1 they are all pending.
fn used(format_1: bool, config: &str) -> Project {
    let project = Project::with_config(config);
    project.execute("copy.db", "CREATE TABLE t (n CHECK (n > 0))");
    if format_1 {
        outbox(&project).execute_batch(&format!("PRAGMA journal_mode = WAL; {}", litepost_testkit::FORMAT_1)).unwrap();
    } else {
        project.good(&["migrate"]);
        deliver(&project);
    }
    enqueue(&project, "t", 1, None);
    enqueue(&project, "t", 50, Some(i64::MAX / 2));
    enqueue(&project, "other", 60, None);
    for n in [0, 2, 3] {
        enqueue(&project, "t", n, None);
    }
    if !format_1 {
        deliver(&project);
        project.good(&["prune"]);
    }
    enqueue(&project, "t", 4, None);
    project
}

fn repair(project: &Project) -> Value {
    project.json(&["migrate"])["databases"][0]["repair"].clone()
}

fn applied(project: &Project) -> Vec<i64> {
    project.column("copy.db", "SELECT n FROM t ORDER BY n")
}

/// Drops or empties each object with a probability of one in `odds`. Returns the objects' names.
fn damage(project: &Project, seed: u64, odds: u64) -> Vec<String> {
    let connection = outbox(project);
    let objects: Vec<(String, String)> = connection
        .prepare("SELECT type, name FROM sqlite_schema WHERE name GLOB 'litepost_*' ORDER BY type DESC, name")
        .unwrap()
        .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))
        .unwrap()
        .map(Result::unwrap)
        .collect();
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut damaged = Vec::new();
    for (kind, name) in objects {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let sql = match (state >> 33) % (2 * odds) {
            0 if kind == "table" => format!("DELETE FROM {name}"),
            0 | 1 => format!("DROP {kind} IF EXISTS {name}"),
            _ => continue,
        };
        // A trigger may refuse the DELETE.
        if connection.execute_batch(&sql).is_ok() {
            damaged.push(name);
        }
    }
    damaged
}

mod extended {
    #[test]
    fn more_random_damage_is_repaired() {
        super::repair_random_damage(8..36);
    }
}

fn repair_random_damage(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let is_format_1 = seed % 4 == 3;
        let project = used(is_format_1, CONFIG);
        let damaged = damage(&project, seed, [2, 4, 8][usize::try_from(seed % 3).unwrap()]);
        let lost = |table: &str| damaged.iter().any(|name| name == table);
        let report = repair(&project);
        let context = format!("seed {seed}: {damaged:?}: {report:#}");
        let verify = || {
            let answer = project.litepost(&["verify"]);
            assert!(answer.stdout.contains("good"), "{context}\n{answer:#?}");
        };
        verify();
        assert_eq!(repair(&project), Value::Null, "{context}");
        for n in 100..110 {
            enqueue(&project, "t", n, None);
        }
        // The ledger has passed the dead letter, which the log offers again if the outbox has lost its progress.
        if project.litepost(&["run", "--until-idle"]).says("run `litepost adopt`") {
            assert!(lost("litepost_blocked") || lost("litepost_cursor"), "{context}");
            project.good(&["adopt"]);
            deliver(&project);
        }
        verify();
        let mut applied = applied(&project);
        let count = applied.len();
        applied.dedup();
        assert!(count == applied.len() || context.contains("applied twice"), "{context}");
        let last_delivered = if is_format_1 { 0 } else { 3 };
        let last_kept = if lost("litepost_outbox") { last_delivered } else { 4 };
        let wanted: Vec<i64> = (1..=last_kept).chain(100..110).collect();
        assert_eq!(applied, wanted, "{context}");
        if !lost("litepost_outbox") && !lost("litepost_aside") {
            let stored = "SELECT DISTINCT CAST(key AS INTEGER) AS n FROM (SELECT key FROM litepost_outbox \
                          UNION SELECT key FROM litepost_aside UNION SELECT key FROM litepost_dead) WHERE n = 50";
            assert_eq!(project.column::<i64>("shop.db", stored), [50], "{context}");
        }
    }
}

#[test]
fn a_log_that_was_recreated_and_refilled_is_delivered_from_its_first_event() {
    let project = used(false, &CONFIG.replace("max_pending", "retain = 'never'\nmax_pending"));
    let connection = outbox(&project);
    let table: String =
        connection.query_row("SELECT sql FROM sqlite_schema WHERE name = 'litepost_outbox'", [], |r| r.get(0)).unwrap();
    connection.execute_batch(&format!("DROP TABLE litepost_outbox; {table}")).unwrap();
    (100..110).for_each(|n| enqueue(&project, "t", n, None));
    assert!(project.bad(2, &["run", "--until-idle"]).contains("litepost migrate"));
    let report = project.good(&["migrate"]);
    assert!(report.contains("shop.db: repaired") && report.contains("  lost: the log"), "{report}");
    assert!(project.good(&["audit", "--json"]).contains(r#""message":"the log"#));
    deliver(&project);
    assert_eq!(applied(&project), (1..=3).chain(100..110).collect::<Vec<_>>());
}

#[test]
fn the_relay_stops_for_a_log_that_was_emptied_and_refilled() {
    let project = used(false, CONFIG);
    let connection = outbox(&project);
    connection.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();
    connection.execute("DELETE FROM litepost_outbox", []).unwrap();
    (100..110).for_each(|n| enqueue(&project, "t", n, None));
    for command in [&["run", "--until-idle"][..], &["prune"]] {
        let ended = project.litepost(command);
        assert!(ended.code != 0 && ended.says("litepost migrate"), "{ended:?}");
    }
    assert!(project.good(&["migrate"]).contains("  lost: the log"));
    deliver(&project);
    assert_eq!(applied(&project), (1..=3).chain(100..110).collect::<Vec<_>>());
}

#[test]
fn set_aside_events_survive_a_lost_log() {
    let project = used(false, CONFIG);
    outbox(&project).execute_batch("DROP TABLE litepost_outbox").unwrap();
    repair(&project);
    deliver(&project);
    let numbers = |sql| project.column::<i64>("shop.db", sql);
    assert_eq!(numbers("SELECT waiting FROM litepost_blocked WHERE state = 'scheduled'"), [1]);
    assert_eq!(numbers("SELECT count(*) FROM litepost_unrouted"), [1]);
}

#[test]
fn a_lost_cursor_does_not_skip_pending_events_of_a_destination_that_started_now() {
    let project = used(false, &CONFIG.replace("max_attempts", "start = 'now'\nmax_attempts"));
    outbox(&project).execute_batch("DELETE FROM litepost_cursor").unwrap();
    assert_eq!(repair(&project)["lost"][0]["table"], "litepost_cursor");
    deliver(&project);
    assert_eq!(applied(&project), [1, 2, 3, 4]);
}

#[test]
fn a_lost_cursor_leaves_a_scheduled_event_in_seconds_waiting() {
    let project = Project::with_config(CONFIG);
    project.execute("copy.db", "CREATE TABLE t (n)");
    project.good(&["migrate"]);
    let in_seconds = 4_102_444_800;
    enqueue(&project, "t", 50, Some(in_seconds));
    deliver(&project);

    outbox(&project).execute_batch("DELETE FROM litepost_cursor").unwrap();
    repair(&project);
    assert_eq!(project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_dead"), [0]);
}

#[test]
fn the_sql_formats_run_inside_a_transaction() {
    for format in ["sql", "json", "drizzle", "prisma", "goose"] {
        let project = Project::new();
        let file = project.good(&["schema", "--format", format]);
        let mut connection = outbox(&project);
        let tx = connection.transaction().unwrap();
        let statements: Vec<String> = match format {
            "json" => serde_json::from_str(&file).unwrap(),
            "drizzle" => file.split("--> statement-breakpoint").map(Into::into).collect(),
            _ => {
                tx.execute_batch(file.split("-- +goose Down").next().unwrap()).unwrap();
                Vec::new()
            }
        };
        for statement in statements {
            tx.execute(&statement, []).unwrap();
        }
        tx.commit().unwrap();
        assert!(project.good(&["migrate", "--database", "shop.db"]).contains("already up to date"), "{format}");
    }
}

#[test]
fn a_new_origin_applies_no_statement_twice() {
    for lost_progress in ["DELETE FROM litepost_cursor", "UPDATE litepost_cursor SET acked = 0, delivered = 0"] {
        let project = Project::with_config(&CONFIG.replace("max_pending = 1000", "retain = '1h'"));
        project.execute("copy.db", "CREATE TABLE t (n)");
        project.good(&["migrate"]);
        (1..=3).for_each(|n| enqueue(&project, "t", n, None));
        deliver(&project);
        enqueue(&project, "t", 4, None);
        outbox(&project).execute_batch(&format!("DELETE FROM litepost_meta; {lost_progress}")).unwrap();
        repair(&project);
        deliver(&project);
        assert_eq!(applied(&project), [1, 2, 3, 4], "{lost_progress}");
        let doubtful = "SELECT seq FROM litepost_dead WHERE error_code = 'may_be_applied' ORDER BY seq";
        assert_eq!(project.column::<i64>("shop.db", doubtful), [1, 2], "the ledger has the hash of 3");
    }
}

#[test]
fn an_event_that_a_repair_makes_a_dead_letter_is_delivered_only_by_its_replay() {
    let project = Project::with_config(&CONFIG.replace("max_attempts = 1", "retry = { first = '1h', cap = '1h' }"));
    project.good(&["migrate"]);
    let target = project.database("copy.db");
    target.execute_batch("CREATE TABLE t (n CHECK (n > 0))").unwrap();
    let zero = [
        "enqueue",
        "--topic",
        "t",
        "--key",
        "k",
        "--type",
        "sql",
        "--payload",
        r#"{"sql":"INSERT INTO t VALUES (0)"}"#,
    ];
    project.good(&zero);
    deliver(&project);
    project.good(&zero);
    target.execute_batch("DROP TABLE t; CREATE TABLE t (n)").unwrap();
    outbox(&project).execute_batch("DELETE FROM litepost_cursor").unwrap();
    repair(&project);
    deliver(&project);
    project.good(&["dead", "replay", "--error-code", "state_lost"]);
    deliver(&project);
    assert_eq!(applied(&project), [0, 0]);
    project.good(&["verify"]);
}

#[test]
fn a_new_origin_applies_no_held_statement_twice() {
    use crate::recovery::{self, HOLD, applied, run, write};
    let project = recovery::shop(HOLD);
    write(&project, &[("k", 1), ("k", 2), ("k", 3)]);
    run(&project);
    outbox(&project).execute_batch("DELETE FROM litepost_meta; DELETE FROM litepost_cursor").unwrap();
    repair(&project);
    for _ in 0..3 {
        run(&project);
        project.litepost(&["resume", "shop.copy", "--key", "k"]);
    }
    assert_eq!(applied(&project), "1 2 3");
    assert_eq!(project.column::<i64>("shop.db", "SELECT seq FROM litepost_dead ORDER BY seq"), [1, 2]);
}

mod system {
    use super::*;

    #[test]
    fn random_damage_is_repaired_without_skipping_or_silently_repeating_events() {
        repair_random_damage(0..8);
    }

    #[test]
    #[cfg(feature = "failpoints")]
    fn a_lost_lane_assignment_applies_no_statement_twice() {
        use crate::recovery::{self, applied, configure, run, write};
        for changes in [&["lanes = 2"][..], &["ordering = 'strict'"], &["lanes = 2", "lanes = 3"]] {
            let project = recovery::shop("");
            write(&project, &[("a", 1)]);
            run(&project);
            write(&project, &[("a", 2), ("b", 3), ("c", 4)]);
            crate::system::moved::crash(&project);
            project.good(&["pause", "shop.copy"]);
            configure(&project, changes[0]);
            run(&project);
            write(&project, &[("a", 5)]);
            outbox(&project).execute_batch("DROP TABLE litepost_split").unwrap();
            let report = repair(&project).to_string();
            configure(&project, changes[changes.len() - 1]);
            project.good(&["resume", "shop.copy"]);
            run(&project);
            assert_eq!(applied(&project), "1 2 3 4", "{changes:?}");
            let doubtful = "SELECT seq FROM litepost_dead WHERE error_code = 'may_be_applied' ORDER BY seq";
            assert_eq!(project.column::<i64>("shop.db", doubtful), [2, 3], "the ledger has the hash of 4");
            assert!(report.contains("become dead letters"), "{report}");
            project.good(&["dead", "discard", "--destination", "shop.copy"]);
            run(&project);
            assert_eq!(applied(&project), "1 2 3 4 5", "{changes:?}");
        }
    }
}
