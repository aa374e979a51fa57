//! Work that no event asks for is done in a file that is closed whenever it is idle.

use litepost_testkit::cli::{Project, Relay};

use crate::site::{SHOP, query, site, triggers};

const REBUILD: &str = "BEGIN; CREATE TABLE new (id INTEGER PRIMARY KEY, user_id INTEGER, total INTEGER, note TEXT);
    INSERT INTO new SELECT *, 'rebuilt' FROM orders; DROP TABLE orders; ALTER TABLE new RENAME TO orders; COMMIT";

/// Seventeen files would take turns too, but one of them could stay open.
fn start(project: &Project) -> Relay {
    let mut command = project.command(&["run"]);
    command.env("LITEPOST_CLOSE_IDLE", "1");
    Relay::spawn(command)
}

fn until_closed(relay: &mut Relay, project: &Project) {
    let sql = "SELECT count(*) > 0 AND count(owner) = 0 AND count(holder) = count(*) FROM litepost_cursor";
    relay.until("the file is closed", |_| query(project, "app.db", sql) == "1");
}

fn reload(relay: &mut Relay, project: &Project, configuration: &str) {
    until_closed(relay, project);
    project.configure(configuration);
    relay.signal("HUP");
}

#[test]
fn twenty_replicas_get_their_copy_and_follow_a_migration() {
    let (project, tenants) = (Project::new(), 0..20);
    let app = |n| {
        format!(
            "[app.t{n}]\ndatabase = 't{n}.db'\n[app.t{n}.replica.r]\ntype = 'sqlite'\nconnection.path = 'copy{n}.db'\n"
        )
    };
    project.configure(&tenants.clone().map(app).collect::<String>());
    let migrate = |sql: &str| tenants.clone().for_each(|n| project.execute(&format!("t{n}.db"), sql));
    let all = |sql: &str| {
        let has_it = |file: String| project.path(&file).exists() && query(&project, &file, sql) == "2";
        tenants.clone().all(|n| has_it(format!("copy{n}.db")))
    };
    migrate(&format!("PRAGMA journal_mode = WAL; {SHOP}"));
    let mut relay = project.start(&["run"]);
    relay.until("all are copied", |_| all("SELECT count(*) FROM orders"));
    let is_closed = |n| query(&project, &format!("t{n}.db"), "SELECT count(owner) FROM litepost_cursor") == "0";
    relay.until("all are closed", |_| tenants.clone().all(is_closed));
    migrate(REBUILD);
    relay.until("all have followed", |_| all("SELECT count(note) FROM orders"));
}

#[test]
fn a_replica_follows_new_options() {
    let project = site(SHOP);
    let app = "[app.shop]\ndatabase = 'app.db'\n[app.shop.replica.r]\ntype = 'sqlite'\nconnection.path = 'copy.db'\n";
    project.configure(&format!("{app}tables = ['users']"));
    let mut relay = start(&project);
    let rows = |table: &str| query(&project, "copy.db", &format!("SELECT count(*) FROM {table}"));
    relay.until("the first table is copied", |_| project.path("copy.db").exists() && rows("users") == "2");
    reload(&mut relay, &project, app);
    relay.until("the other is copied", |_| rows("orders") == "2");
}

#[test]
fn filters_lanes_limits_and_captured_tables_follow_a_reload() {
    let project = site(SHOP);
    let config = |app: &str, file: &str, other: &str| {
        format!(
            "[app.shop]\ndatabase = 'app.db'\n{app}\n[app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'\n{file}\n\
             [app.shop.sink.other]\ntype = 'blackhole'\nconnection = {{}}\ntopics = ['none']\n{other}"
        )
    };
    let (changes, both) = ("changes = ['orders']", "topics = ['a', 'b']");
    project.configure(&config(changes, "topics = ['a']", ""));
    project.good(&["migrate"]);
    project.execute("app.db", "INSERT INTO litepost_outbox (topic, payload) VALUES ('b', '1'), ('a', '2')");
    let mut relay = start(&project);
    let lines = || project.read("out.jsonl").lines().count();
    relay.until("one is delivered", |_| lines() == 1);
    reload(&mut relay, &project, &config(changes, both, ""));
    relay.until("the older event of the new topic is delivered", |_| lines() == 2);
    reload(&mut relay, &project, &config(changes, both, "lanes = 3"));
    relay.until("the lanes have changed", |_| query(&project, "app.db", "SELECT count(*) FROM litepost_cursor") == "4");
    reload(&mut relay, &project, &config("", both, "lanes = 3"));
    relay.until("the triggers are gone", |_| triggers(&project) == 0);
    reload(&mut relay, &project, &config("max_payload_bytes = 2000", both, "lanes = 3"));
    let large = "INSERT INTO litepost_outbox (topic, payload) VALUES ('a', zeroblob(3000))";
    let limit = "SELECT count(*) FROM litepost_meta WHERE value = '2000'";
    relay.until("the limit is stored", |_| query(&project, "app.db", limit) == "1");
    project.database("app.db").execute_batch(large).unwrap_err();
}

#[test]
fn a_snapshot_follows_a_rebuild() {
    let project = site(SHOP);
    let app = "[app.shop]\ndatabase = 'app.db'\nchanges = ['orders']\nsnapshot_after_gap = true\n";
    project.configure(&format!("{app}[app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'\n"));
    project.good(&["migrate"]);
    let mut relay = start(&project);
    until_closed(&mut relay, &project);
    project.execute("app.db", REBUILD);
    let events = || project.read("out.jsonl");
    relay.until("the snapshot arrives", |_| events().contains("snapshot.completed"));
    assert_eq!(events().matches("\"row.read\"").count(), 2);
}

#[test]
fn a_skipped_event_is_settled_and_a_corrected_destination_continues() {
    let project = site(SHOP);
    let app = "[app.shop]\ndatabase = 'app.db'\n[app.shop.sink.out]\ntype = 'blackhole'\nconnection = {}\n";
    project.configure(app);
    project.good(&["migrate"]);
    let mut relay = start(&project);
    until_closed(&mut relay, &project);
    project.good(&["pause", "shop.out", "--key", "a"]);
    project
        .execute("app.db", "INSERT INTO litepost_outbox (topic, key, payload) VALUES ('t', 'a', '1'), ('t', 'a', '2')");
    let is = |sql: &str, expected: &str| query(&project, "app.db", sql) == expected;
    relay.until("both are held", |_| is("SELECT waiting FROM litepost_blocked", "2"));
    until_closed(&mut relay, &project);
    project.good(&["skip", "shop.out", "1", "--reason", "test"]);
    relay.until("the first is a dead letter", |_| is("SELECT count(*) FROM litepost_dead", "1"));
    // A held key cannot move to another ordering.
    reload(&mut relay, &project, &format!("{app}ordering = 'strict'"));
    relay.until("the destination stops", |_| is("SELECT state FROM litepost_cursor", "stalled"));
    project.configure(app);
    relay.signal("HUP");
    relay.until("it continues", |_| is("SELECT state FROM litepost_cursor", "closed"));
}
