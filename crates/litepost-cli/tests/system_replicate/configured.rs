//! Replicas in a configuration file, and replicas beside destinations for events.

use litepost_testkit::cli::Project;
use serde_json::json;

use crate::site::{SHOP, destinations, has, query, site, triggers};

const APP: &str = "[app.shop]\ndatabase = 'app.db'\n";
const REPLICA: &str = "[app.shop.replica.copy]\ntype = 'sqlite'\nconnection = { path = 'copy.db' }\n";
const AUDIT: &str = "[app.shop.sink.audit]\ntype = 'file'\ntopics = ['*']\nconnection = { path = 'events.jsonl' }\n";
const EVENT: &str = "INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', '{}');";

fn topics(project: &Project) -> Vec<String> {
    project.json_lines("events.jsonl").iter().map(|event| event["topic"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn settings_that_cannot_apply_to_a_replica_are_refused() {
    let project = site(SHOP);
    let keys =
        ["lanes = 2", "concurrency = 2", "topics = ['*']", "on_dead = 'hold'", "max_attempts = 3", "start = 'now'"];
    let refused = keys.map(|key| (format!("{APP}{REPLICA}{key}"), "does not apply to a replica"));
    for (text, expected) in refused.into_iter().chain([
        (format!("{APP}{REPLICA}tabels = ['users']"), "did you mean tables?"),
        (format!("{APP}{REPLICA}tables = []"), "the list is empty"),
        (format!("{APP}{REPLICA}types = {{ password = 'text' }}"), "expected \"table.column\""),
        (format!("{APP}{}", REPLICA.replace("'sqlite'", "'kafka'")), "cannot replicate to \"kafka\""),
        (format!("{APP}{}", REPLICA.replace("'sqlite'", "'postgres'")), "unknown key \"path\""),
        (format!("{APP}{}", REPLICA.replace("copy.db", "postgres://db.invalid/shop")), "does not name a SQLite file"),
        (format!("{APP}{}", REPLICA.replace("copy.db", "app.db")), "writes into an outbox file"),
        (format!("{APP}{REPLICA}{}", AUDIT.replace("audit", "copy")), "are both named shop.copy"),
        (format!("{}{REPLICA}", APP.replace("app.db", "*.sqlite")), "needs a single SQLite database"),
        (format!("[app.shop]\ndb_dir = 'data'\n{REPLICA}"), "needs a single SQLite database"),
    ]) {
        project.configure(&text);
        has(&project.bad(1, &["check"]), &[expected]);
    }
}

#[test]
fn the_relay_runs_a_declared_replica_beside_a_destination_for_every_topic() {
    let project = site(SHOP);
    let keys = "exclude = ['users.password']\ntypes = { orders.total = 'BIGINT' }\nfreshness = '1m'\n";
    let text = format!("{APP}lanes = 2\n{REPLICA}{keys}{AUDIT}");
    let schema = jsonschema::validator_for(&litepost_relay::config::json_schema()).unwrap();
    let is_valid = |text: &str| schema.is_valid(&json!(text.parse::<toml::Table>().unwrap()));
    assert!(is_valid(&text) && !is_valid(&format!("{APP}{REPLICA}lanes = 2")));
    project.configure(&text);
    has(&project.good(&["check", "--connect"]), &["replica of all tables", "shop.copy (sqlite)", "users"]);
    has(&project.good(&["replicate", "--dry-run"]), &["shop.copy would replicate 2 tables"]);
    assert_eq!((triggers(&project), project.path("copy.db").exists()), (0, false));

    project.good(&["run", "--until-idle"]);
    project.execute("app.db", &format!("INSERT INTO users VALUES (3, 'cy', 'z'); {EVENT}"));
    project.good(&["run", "--until-idle"]);
    assert_eq!(query(&project, "copy.db", "SELECT * FROM users"), "1|ada\n2|bob\n3|cy");
    assert_eq!(
        query(&project, "copy.db", "SELECT upper(type) FROM pragma_table_info('orders') WHERE cid = 2"),
        "BIGINT"
    );
    assert_eq!(topics(&project), ["orders"]);
    assert!(project.json(&["status"])["set_aside"].is_null());
    for command in [&["check", "--connect"][..], &["verify", "--remote"], &["replicate", "--verify"]] {
        project.good(command);
    }

    project.execute("app.db", &format!("DELETE FROM users WHERE id = 3; {EVENT}"));
    project.good(&["replicate", "--config", "litepost.toml", "--name", "copy", "--until-idle"]);
    assert_eq!((query(&project, "copy.db", "SELECT count(*) FROM users"), topics(&project).len()), ("2".to_owned(), 1));
    has(&project.bad(1, &["replicate", "--name", "audit"]), &["use one of: shop.copy"]);
    for flag in ["--repair", "--cutover", "--remove"] {
        project.good(&["replicate", "--config", "litepost.toml", flag]);
    }
    assert_eq!((destinations(&project).len(), triggers(&project)), (1, 0));
}

#[test]
fn a_reload_adds_changes_and_stops_a_replica() {
    let project = site(SHOP);
    project.configure(&format!("{APP}{AUDIT}"));
    project.good(&["migrate"]);
    let mut relay = project.start(&["run"]);
    relay.until_logged("delivering");
    let reload = |replica: &str| {
        project.configure(&format!("{APP}{AUDIT}{replica}"));
        project.good(&["reload"]);
    };
    let count = |table: &str| query(&project, "copy.db", &format!("SELECT count(*) FROM {table}"));
    reload(&format!("{REPLICA}tables = ['users']"));
    relay.until("users are copied", |_| project.path("copy.db").exists() && count("users") == "2");
    has(&count("orders"), &["no such table"]);
    reload(REPLICA);
    relay.until("orders are copied", |_| count("orders") == "2");

    // The relay must not install the triggers again, and must keep delivering events.
    project.good(&["replicate", "--remove"]);
    project.execute("app.db", &format!("CREATE TABLE later (id INTEGER PRIMARY KEY); {EVENT}"));
    relay.until("the event is delivered", |_| topics(&project) == ["orders"]);
    reload("");
    assert_eq!((relay.stop("TERM"), triggers(&project), destinations(&project).len()), (Some(0), 0, 1));
}

#[test]
fn the_command_keeps_the_retention_of_another_relay() {
    let project = site(SHOP);
    project.configure(&format!("{APP}retain = '7d'\nretain_unrouted = 'never'\n{AUDIT}"));
    project.good(&["migrate"]);
    let replicate = ["replicate", "app.db", "copy.db", "--until-idle"];
    for _ in 0..2 {
        project.execute("app.db", &format!("{EVENT} UPDATE orders SET total = total + 1; {EVENT}"));
        assert!(!project.litepost(&["run", "--until-idle"]).stderr.contains("no destination matches"));
        let answer = project.litepost(&replicate);
        assert!(answer.code == 0 && !answer.stderr.contains("no destination matches"), "{answer:#?}");
    }
    assert_eq!(topics(&project), ["orders"; 4]);
    assert_eq!(query(&project, "app.db", "SELECT count(*) FROM litepost_outbox WHERE topic = 'orders'"), "4");
    assert_eq!(query(&project, "app.db", "SELECT value FROM litepost_meta WHERE name = 'retain_unrouted_ms'"), "never");
    assert!(!project.good(&["status"]).contains("litepost forget"));
}

#[test]
fn events_do_not_expire_before_the_file_has_a_destination_for_them() {
    let project = site(SHOP);
    let replicate = ["replicate", "app.db", "copy.db", "--until-idle"];
    project.good(&replicate);
    project.execute("app.db", &format!("{EVENT} UPDATE orders SET total = 0; {EVENT} UPDATE orders SET total = 1"));
    project.good(&replicate);
    assert_eq!(query(&project, "app.db", "SELECT count(*) FROM litepost_outbox"), "1", "the log is pruned");
    // As if the events had been written long ago.
    assert_eq!(query(&project, "app.db", "UPDATE litepost_unrouted SET since = 1 RETURNING topic"), "orders\norders");
    project.good(&replicate);

    project.configure(&format!("{APP}retain_unrouted = '7d'\n{}", AUDIT.replace("'*'", "'other'")));
    project.good(&["run", "--until-idle"]);
    assert!(project.json(&["status"])["set_aside"][0]["unrouted"][0]["expires_at"].is_i64());
    project.configure(&format!("{APP}{AUDIT}"));
    project.good(&["run", "--until-idle"]);
    assert_eq!(topics(&project), ["orders"; 2]);
}
