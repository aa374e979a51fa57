//! The commands other than `run`.

use litepost_testkit::servers::Postgres;
use serde_json::{Value, json};

use crate::support::{FILE, Shop, each};

fn tail(shop: &Shop, more: &[&str]) -> Vec<Value> {
    let lines = shop.good(&[&["tail", "--json"], more].concat());
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn setup_commands_follow_the_state_of_the_schema() {
    let shop = Shop::on(Postgres::start_with(&["fsync=off"]), FILE);
    assert!(shop.good(&["check"]).contains("not checked without --connect"));
    for command in [&["check", "--connect"][..], &["status"], &["doctor"], &["preflight"], &["run", "--until-idle"]] {
        let refusal = shop.output(1, command);
        assert!(refusal.contains("litepost migrate") && !refusal.contains("FILE"), "{command:?}: {refusal}");
    }

    let done = &shop.json(&["migrate", "--database", shop.url(), "--max-pending", "7"])["databases"][0];
    assert_eq!(
        [&done["database"], &done["from"], &done["max_pending"]],
        [&json!(shop.name()), &Value::Null, &json!(7)]
    );
    assert!(shop.good(&["migrate"]).contains("already up to date"));
    assert!(shop.good(&["check", "--connect"]).contains("creates the cursor of shop.file"));
    shop.good(&["preflight"]);
    let doctor: Value = serde_json::from_str(&shop.output(1, &["doctor", "--json"])).unwrap();
    let checks = doctor["checks"].as_array().unwrap();
    let level = |name: &str| &checks.iter().find(|check| check["check"] == name).unwrap()["level"];
    assert_eq!(["old_transaction", "intake_bloat", "fsync"].map(level), ["fine", "fine", "warning"]);

    shop.server.psql("CREATE SCHEMA printed");
    shop.server.psql(&format!("SET search_path = printed; {}", shop.good(&["schema", "--postgres"])));
    let url = format!("{}?schema=printed", shop.server.url());
    let migrated = shop.good(&["migrate", "--database", &url]);
    assert!(migrated.contains("/postgres?search_path=\"printed\": already up to date"), "{migrated}");
    shop.server.psql("DROP TABLE printed.litepost_relay_job CASCADE");
    assert!(shop.good(&["migrate", "--database", &url]).contains("added the objects for tracked jobs"));

    shop.good(&["init", "new", "--database", shop.url(), "--systemd"]);
    let unit = shop.read("new/litepost.service");
    assert!(unit.contains("ExecStart=") && !unit.contains("postgres:"), "{unit}");
    assert!(shop.good(&["check", "--connect", "--config", "new/litepost.toml"]).contains("postgres.audit"));
}

#[test]
fn events_in_the_intake_are_pending_without_a_relay() {
    let shop = Shop::start(FILE);
    let insert = "INSERT INTO litepost_outbox (topic, type, payload, created_at) \
                  VALUES ('orders', 'T', '1', (extract(epoch FROM now()) * 1000)::bigint - 3600000)";
    // For a destination that is not registered yet, and for one that is.
    for _ in 0..2 {
        shop.sql(insert);
        shop.enqueue(1..=2);
        let status = shop.status("file");
        assert_eq!([&status["pending"], &status["condition"]], [&json!(3), &json!("no_relay_running")]);
        assert_eq!(status["oldest_age_ms"].as_i64().unwrap() / 3_600_000, 1);
        shop.good(&["run", "--until-idle"]);
    }
    assert_eq!(shop.status("file")["pending"], 0);

    shop.enqueue(1..=1);
    assert!(shop.output(1, &["drain", "shop.file", "--timeout", "0.1"]).contains("is at event 6 of 7"));
}

#[test]
fn enqueue_tail_and_where_work_without_a_relay() {
    let shop = Shop::start(FILE);
    let id = shop.json(&["enqueue", "--topic", "orders", "--payload", "\\x41", "--dedup-key", "d"])["id"].clone();
    assert!(shop.good(&["where", id.as_str().unwrap()]).contains("is event 1"));

    let line =
        |version: i64| json!({ "topic": "orders", "key": "k", "payload": version, "version": version }).to_string();
    shop.write("lines.jsonl", [line(1), line(2), line(2), line(3)].join("\n"));
    let atomic = shop.bad(1, &["enqueue", "--jsonl", "lines.jsonl", "--atomic"]);
    assert!(atomic.contains("line 3") && atomic.contains("nothing was written"), "{atomic}");
    let lenient = shop.output(1, &["enqueue", "--jsonl", "lines.jsonl", "--continue-on-error"]);
    assert!(lenient.contains("3 events written, 1 bad line skipped"), "{lenient}");

    let events = tail(&shop, &["-n", "all"]);
    assert_eq!(each(&events, "payload"), json!(["\\x41", 1, 2, 3]));
    assert_eq!(each(&events, "dedup_key"), json!(["d", null, null, null]));
    assert_eq!(each(&tail(&shop, &["-n", "2"]), "seq"), json!([3, 4]));

    let mut follower = shop.project.start(&["tail", "--follow", "-n", "1"]);
    follower.until("the last event is printed", |follower| follower.log().ends_with('\n'));
    shop.enqueue(77..=77);
    follower.until("the new event is printed", |follower| follower.log().matches('\n').count() >= 2);
    let line = follower.log().lines().nth(1).unwrap().to_owned();
    assert!(line.ends_with("key=7  Created  77"), "{line}");
}

#[test]
fn operators_pause_skip_rewind_fast_forward_prune_and_forget() {
    let shop = Shop::start(&format!("retain = '1d'\n{FILE}"));
    let run = || {
        let _ = std::fs::remove_file(shop.path("events.jsonl"));
        shop.litepost(&["run", "--until-idle"]);
        each(&shop.delivered(), "payload")
    };
    shop.enqueue(1..=2);
    assert_eq!(run(), json!([1, 2]));

    shop.good(&["pause", "shop.file", "--reason", "maintenance"]);
    shop.enqueue(3..=3);
    assert_eq!(run(), json!([]));
    shop.good(&["resume", "shop.file"]);
    shop.good(&["retry", "shop.file"]);
    assert_eq!(run(), json!([3]));

    shop.good(&["rewind", "shop.file", "--to", "2"]);
    assert_eq!(run(), json!([2, 3]));

    // Both apply to events that are still in the intake.
    shop.enqueue(4..=5);
    assert_eq!(shop.json(&["skip", "shop.file", "--key", "4"])["skipped"], json!([4]));
    assert_eq!(run(), json!([5]));
    shop.enqueue(6..=6);
    shop.good(&["fast-forward", "--in-place"]);
    shop.enqueue(7..=7);
    assert_eq!(shop.json(&["adopt", "--in-place"])["epoch"], 3);
    assert_eq!(run(), json!([7]));

    assert_eq!(shop.json(&["prune", "--now"])["databases"][0]["pruned"], 6);
    shop.good(&["verify"]);
    shop.configure_app(&FILE.replace("sink.file", "sink.other"));
    shop.good(&["dead", "discard", "--all"]);
    shop.good(&["forget", "shop.file"]);
    let audit = shop.json(&["audit"]);
    assert_eq!(
        each(audit["audit"].as_array().unwrap(), "action"),
        json!(["pause", "resume", "retry", "rewind", "skip", "fast-forward", "adopt", "discard", "forget"])
    );
}

#[test]
fn what_needs_sqlite_says_so() {
    const SQLITE_ONLY: &str = "\"SQLite only\" in docs/write-events/outbox-in-postgresql.md";
    let shop = Shop::start(FILE);
    let url = shop.url();
    for command in [
        &["backup", "--database", url, "copy.db"][..],
        &["restore", "copy.db", "--database", url],
        &["bench", "--database", url],
        &["status", "--db-dir", url],
        &["prune", "--vacuum"],
        &["migrate", "--views"],
        &["import", "--from", url],
        &["where", "--namespace", "orders", "--seq", "1"],
        &["skip", "--namespace", "orders", "--seq", "1"],
    ] {
        let refusal = shop.litepost(command);
        assert!(matches!(refusal.code, 1 | 2) && refusal.says(SQLITE_ONLY), "{command:?}: {refusal:#?}");
    }

    shop.configure_app("[app.shop.db.old]\nwriter_class = 'a:B'\ntables = ['t']\ndedupe = 'outbox_seq'\n");
    assert!(shop.bad(1, &["check"]).contains("outbox_seq with a writer_class needs an outbox in SQLite"));
    shop.configure_app(&format!("{FILE}[app.again]\ndatabase = '{}'\n", url.replace("postgres:", "postgresql:")));
    assert!(shop.bad(1, &["check"]).contains("app.shop and app.again use the same outbox location"));
}

#[test]
fn summaries_name_lanes_and_do_not_speak_of_files() {
    let mut shop = Shop::start("[app.shop.sink.all]\ntype = 'blackhole'\nlanes = 2\nconnection = {}\n");
    let summary = shop.litepost(&["run", "--until-idle"]).stderr;
    assert!(summary.contains("shop.all lane 0: 0 delivered") && summary.contains("shop.all lane 1: 0"), "{summary}");
    let status = shop.good(&["status"]);
    assert!(status.contains("SIZE") && !status.contains("WAL"), "{status}");
    shop.set_url(shop.url().replace("shop:", "shop:wrong"));
    assert!(!shop.output(1, &["migrate"]).contains("no outbox file"));
}

#[test]
fn forget_counts_the_events_that_are_still_in_the_intake() {
    let shop = Shop::start(FILE);
    shop.good(&["run", "--until-idle"]);
    shop.enqueue(1..=20);
    shop.configure_app(&FILE.replace("sink.file", "sink.other"));

    assert_eq!(shop.json(&["forget", "shop.file", "--dry-run"])["forgotten"][0]["events"], 20);
}

#[test]
fn a_url_on_the_command_line_keeps_its_password_and_gets_the_configured_retention() {
    let shop = Shop::start(FILE);
    shop.configure_app(&format!("retain = '1d'\n{FILE}"));
    shop.enqueue(1..=3);
    shop.good(&["run", "--until-idle"]);

    let outdated_url = shop.url().replace(crate::support::PASSWORD, "outdated");
    shop.configure(&format!("[app.shop]\ndatabase = '{outdated_url}'\nretain = '1d'\n{FILE}"));
    assert_eq!(shop.json(&["prune", "--database", shop.url()])["databases"][0]["pruned"], 0);
}

#[test]
fn migrate_reports_the_repair_of_a_link_to_another_schema() {
    let shop = Shop::start(FILE);
    shop.sql("ALTER FUNCTION litepost_revoke_credit() SET search_path = elsewhere");
    assert!(shop.litepost(&["preflight"]).says("litepost_revoke_credit still refers to the former one"));
    assert!(shop.good(&["migrate"]).contains(": repaired"));
    shop.good(&["preflight"]);
}
