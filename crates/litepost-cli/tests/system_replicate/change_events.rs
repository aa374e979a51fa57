//! Change events, from the configuration to a webhook.

use litepost_testkit::cli::Project;
use litepost_testkit::http::{HttpServer, Reply};
use serde_json::{Value, json};

use crate::site::{SHOP, has, json, query, site, triggers};

const REBUILD: &str =
    "BEGIN; CREATE TABLE new (id INTEGER PRIMARY KEY, name, password); INSERT INTO new SELECT * FROM users;
    PRAGMA defer_foreign_keys = ON; DELETE FROM orders; DROP TABLE users; ALTER TABLE new RENAME TO users; COMMIT";

fn configure(project: &Project, server: &HttpServer, app: &str) {
    server.add_path("/hook");
    let url = server.url("/hook");
    let sink = format!("connection = {{ url = '{url}', format = 'raw', allow_private_addresses = true }}");
    project.configure(&format!(
        "[app.shop]\n{app}\nretain = 'never'\n[app.shop.sink.hook]\ntype = 'http'\nmax_attempts = 1\n{sink}\n"
    ));
}

fn bodies(server: &HttpServer) -> Vec<Value> {
    server.taken().iter().map(|request| serde_json::from_slice(&request.body).unwrap()).collect()
}

#[test]
fn a_webhook_receives_changes_before_and_after_a_rebuild() {
    let (project, server) = (site(SHOP), HttpServer::start());
    configure(
        &project,
        &server,
        "database = 'app.db'\nchanges = [{ name = 'users', exclude = ['password'] }]\nsnapshot_after_gap = false",
    );
    project.good(&["migrate", "--database", "app.db"]);
    let mut relay = project.start(&["run"]);
    relay.until("the triggers exist", |_| triggers(&project) > 0);
    project.execute("app.db", "INSERT INTO users VALUES (3, 'cy', 'z'); UPDATE users SET name = 'cyd' WHERE id = 3");
    relay.until("both changes arrive", |_| server.taken().len() == 2);
    project.execute("app.db", REBUILD);
    relay.until("the notice arrives", |_| server.taken().len() == 3);
    project.execute("app.db", "DELETE FROM users WHERE id = 3");
    relay.until("the delete arrives", |_| server.taken().len() == 4);
    assert_eq!(relay.stop("TERM"), Some(0));

    let bodies = bodies(&server);
    let seen: Value = bodies.iter().map(|body| json!([body["op"], body["before"], body["after"]])).collect();
    let (cy, cyd) = (json!({"id": 3, "name": "cy"}), json!({"id": 3, "name": "cyd"}));
    assert_eq!(seen, json!([["c", null, cy], ["u", cy, cyd], ["m", null, null], ["d", cyd, null]]));
    let source = &bodies[0]["source"];
    assert_eq!(json!([source["name"], source["db"], source["table"]]), json!(["shop", "app", "users"]));
    assert_eq!(server.taken()[0].headers["content-type"], "application/json");

    configure(&project, &server, "database = 'app.db'");
    project.good(&["run", "--until-idle"]);
    assert_eq!(triggers(&project), 0);
}

#[test]
fn tail_dead_letters_and_replays_show_the_same_json() {
    let (project, server) = (site(SHOP), HttpServer::start());
    configure(&project, &server, "database = 'app.db'\nchanges = ['orders']");
    has(&project.good(&["migrate"]), &["capturing changes of: orders"]);
    project.execute("app.db", "UPDATE orders SET total = 0.5 WHERE id = 10");
    server.answer_next([Reply::status(422)]);
    project.litepost(&["run", "--until-idle"]);
    let shown = [&["tail", "--json"][..], &["dead", "show", "1", "--json"], &["dead", "export"]]
        .map(|command| project.good(command));
    project.good(&["dead", "replay", "1"]);
    project.good(&["run", "--until-idle"]);
    project.good(&["verify"]);

    let [delivered]: [Value; 1] = bodies(&server).try_into().unwrap();
    assert_eq!(
        (&delivered["after"], &delivered["source"]["seq"]),
        (&json!({"id": 10, "user_id": 1, "total": 0.5}), &json!(1))
    );
    for output in shown {
        let payload = json(&output)["payload"].clone();
        assert_eq!(payload.as_str().map_or_else(|| payload.clone(), json), delivered, "{output}");
    }
    has(
        &project.good(&["migrate", "--database", "app.db", "--remove-changes"]),
        &["no longer capturing changes of: orders"],
    );
    assert_eq!(triggers(&project), 0);
}

#[test]
fn mistakes_in_changes_are_named() {
    let (project, server) = (site(&format!("{SHOP} CREATE TABLE notes (line TEXT)")), HttpServer::start());
    for (app, message) in [
        ("database = 'app.db'\nchanges = ['notes']", "it has no primary key"),
        ("database = 'app.db'\nchanges = [{ name = 'users', exclude = ['pasword'] }]", "has no column pasword"),
        ("database = 'app.db'\nchanges = [{ name = 'users', excludes = [] }]", "unknown key \"excludes\""),
        ("database = 'app.db'\nchanges = ['users', 'USERS']", "listed twice"),
        ("database = 'app.db'\nchanges = [{ name = 'users', topic = '$litepost.rows' }]", "reserved"),
        ("db_dir = '.'\nchanges = ['users']", "to be a SQLite file"),
    ] {
        configure(&project, &server, app);
        let answer = project.litepost(&["migrate"]);
        assert_ne!(answer.code, 0, "{app}");
        has(&answer.stderr, &[message]);
        assert_eq!(triggers(&project), 0);
    }
}

#[test]
fn a_replica_and_change_events_share_a_table() {
    let (project, server) = (site(SHOP), HttpServer::start());
    configure(&project, &server, "database = 'app.db'\nchanges = ['users']");
    project.good(&["migrate"]);
    for sql in [
        "UPDATE users SET name = 'al' WHERE id = 1",
        "ALTER TABLE users DROP COLUMN password",
        "DELETE FROM orders; DELETE FROM users WHERE id = 2",
    ] {
        project.execute("app.db", sql);
        project.good(&["replicate", "app.db", "copy.db", "--until-idle"]);
        project.good(&["run", "--until-idle"]);
    }
    assert_eq!(query(&project, "copy.db", "SELECT id, name FROM users"), "1|al");
    let mut bodies = bodies(&server);
    bodies.sort_by_key(|body| body["source"]["seq"].as_i64());
    assert_eq!(bodies.iter().map(|body| body["op"].clone()).collect::<Value>(), json!(["u", "m", "r", "r", "m", "d"]));
}

#[test]
fn drain_waits_for_the_notice_of_a_migration() {
    let (project, server) = (site(SHOP), HttpServer::start());
    configure(&project, &server, "database = 'app.db'\nchanges = ['users']");
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    project.execute("app.db", "ALTER TABLE users ADD age");
    let mut drain = project.start(&["drain", "shop.hook"]);
    drain.until_logged("the capture of the table users is interrupted");
    let _relay = project.start(&["run"]);
    assert_eq!(drain.wait().code(), Some(0));

    // The notice and the rows have different keys, so they may arrive in any order.
    let oldest_event = bodies(&server).into_iter().min_by_key(|body| body["source"]["seq"].as_i64()).unwrap();
    assert_eq!(oldest_event["message"]["reason"], "schema_changed");
}

#[test]
fn a_snapshot_passes_a_small_outbox_and_commands_wait_for_it() {
    let (project, server) = (site(SHOP), HttpServer::start());
    let more = "WITH RECURSIVE n (i) AS (SELECT 3 UNION ALL SELECT i + 1 FROM n WHERE i < 25) \
        INSERT INTO users SELECT i, 'u' || i, '' FROM n";
    project.execute("app.db", more);
    configure(
        &project,
        &server,
        "database = 'app.db'\nchanges = ['users']\nchanges_format = 'debezium'\nmax_pending = 20",
    );
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    let reads = || {
        let reads = bodies(&server).into_iter().filter(|body| body["op"] == "r");
        let mut ids: Vec<i64> = reads.map(|body| body["after"]["id"].as_i64().unwrap()).collect();
        ids.sort_unstable();
        ids
    };
    assert_eq!(reads(), (1..=25).collect::<Vec<_>>());

    has(&project.litepost(&["migrate", "--snapshot", "orders"]).stderr, &["no app captures the table orders"]);
    has(&project.good(&["migrate", "--snapshot", "users"]), &["will send a snapshot of: users"]);
    let early = project.litepost(&["drain", "shop.hook", "--timeout", "1"]);
    assert_eq!(early.code, 1);
    has(&early.stderr, &["the snapshot of the table users is unfinished"]);
    let _relay = project.start(&["run"]);
    project.good(&["drain", "shop.hook"]);
    assert_eq!(reads(), (1..=25).flat_map(|id| [id, id]).collect::<Vec<_>>());
}

#[test]
fn a_gap_is_reported_until_a_snapshot_has_covered_it() {
    let (project, server) = (site(SHOP), HttpServer::start());
    let app = "database = 'app.db'\nchanges = ['users', 'later']";
    configure(&project, &server, &format!("{app}\nsnapshot_after_gap = false"));
    project.good(&["migrate"]);
    let reported = || {
        let checks = project.litepost(&["doctor", "--json"]).json()["checks"].as_array().unwrap().clone();
        let warnings = checks.iter().filter(|check| check["check"] == "change events" && check["level"] == "warning");
        (warnings.count(), project.good(&["status"]).matches("the table ").count())
    };
    project.execute("app.db", "CREATE TABLE later (id INTEGER PRIMARY KEY)");
    project.good(&["run", "--until-idle"]);
    assert_eq!(reported(), (0, 0), "a new and empty table has no gap");
    for is_automatic in [false, true] {
        project.execute("app.db", REBUILD);
        assert_eq!(reported(), (1, 1));
        project.good(&["run", "--until-idle"]);
        assert_eq!(reported(), (1, 1));
        let step = project.json(&["status"])["capture_gaps"][0]["next_step"].as_str().unwrap().to_owned();
        if is_automatic {
            // The default covers only later gaps.
            configure(&project, &server, app);
            project.good(&["run", "--until-idle"]);
            assert_eq!(reported(), (1, 1));
            configure(&project, &server, &format!("{app}\nsnapshot_after_gap = true"));
        } else {
            project.good(&step.split('`').nth(1).unwrap().split(' ').skip(1).collect::<Vec<_>>());
            assert_eq!(reported(), (1, 1));
        }
        project.good(&["run", "--until-idle"]);
        assert_eq!(reported(), (0, 0));
    }
    configure(&project, &server, app);
    project.execute("app.db", REBUILD);
    project.good(&["run", "--until-idle"]);
    assert_eq!(reported(), (0, 0));
    assert_eq!(bodies(&server).iter().filter(|body| body["op"] == "r").count(), 6);
}

#[test]
fn a_snapshot_needs_no_collation_of_the_application() {
    let (project, server) = (site(""), HttpServer::start());
    let application = project.database("app.db");
    application.create_collation("FOLDED", |one, other| one.to_lowercase().cmp(&other.to_lowercase())).unwrap();
    let create = "CREATE TABLE tags (name TEXT COLLATE FOLDED PRIMARY KEY);
        WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 501)
        INSERT INTO tags SELECT iif(i % 2, 'a', 'B') || i FROM n";
    application.execute_batch(create).unwrap();
    configure(&project, &server, "database = 'app.db'\nchanges = ['tags']");
    project.good(&["migrate", "--snapshot", "tags"]);
    project.good(&["run", "--until-idle"]);
    let names = bodies(&server).into_iter().filter_map(|body| body["after"]["name"].as_str().map(str::to_owned));
    assert_eq!(names.collect::<std::collections::BTreeSet<_>>().len(), 501);
}
