//! Work that no event asks for is done in a file that is closed whenever it is idle.

use crate::site::{Running, SHOP, execute, query, site, triggers};
use crate::support::Place;

const REBUILD: &str = "BEGIN; CREATE TABLE new (id INTEGER PRIMARY KEY, user_id INTEGER, total INTEGER, note TEXT);
    INSERT INTO new SELECT *, 'rebuilt' FROM orders; DROP TABLE orders; ALTER TABLE new RENAME TO orders; COMMIT";

/// Seventeen files would take turns too, but one of them could stay open.
fn start(place: &Place) -> Running {
    let mut command = place.command(&["run"]);
    command.env("LITEPOST_CLOSE_IDLE", "1");
    Running::of(command)
}

fn until_closed(relay: &mut Running, place: &Place) {
    let sql = "SELECT count(*) > 0 AND count(owner) = 0 AND count(holder) = count(*) FROM litepost_cursor";
    relay.until("the file is closed", |_| query(place, "app.db", sql) == "1");
}

fn reload(relay: &mut Running, place: &Place, configuration: &str) {
    until_closed(relay, place);
    place.write("litepost.toml", configuration);
    relay.signal("-HUP");
}

#[test]
fn twenty_replicas_get_their_copy_and_follow_a_migration() {
    let (place, tenants) = (Place::new(), 0..20);
    let app = |n| {
        format!(
            "[app.t{n}]\ndatabase = 't{n}.db'\n[app.t{n}.replica.r]\ntype = 'sqlite'\nconnection.path = 'copy{n}.db'\n"
        )
    };
    place.write("litepost.toml", tenants.clone().map(app).collect::<String>());
    let migrate = |sql: &str| tenants.clone().for_each(|n| execute(&place, &format!("t{n}.db"), sql));
    let all = |sql: &str| {
        let has_it = |file: String| place.path(&file).exists() && query(&place, &file, sql) == "2";
        tenants.clone().all(|n| has_it(format!("copy{n}.db")))
    };
    migrate(&format!("PRAGMA journal_mode = WAL; {SHOP}"));
    let mut relay = Running::start(&place, &["run"]);
    relay.until("all are copied", |_| all("SELECT count(*) FROM orders"));
    let is_closed = |n| query(&place, &format!("t{n}.db"), "SELECT count(owner) FROM litepost_cursor") == "0";
    relay.until("all are closed", |_| tenants.clone().all(is_closed));
    migrate(REBUILD);
    relay.until("all have followed", |_| all("SELECT count(note) FROM orders"));
}

#[test]
fn a_replica_follows_new_options() {
    let place = site(SHOP);
    let app = "[app.shop]\ndatabase = 'app.db'\n[app.shop.replica.r]\ntype = 'sqlite'\nconnection.path = 'copy.db'\n";
    place.write("litepost.toml", format!("{app}tables = ['users']"));
    let mut relay = start(&place);
    let rows = |table: &str| query(&place, "copy.db", &format!("SELECT count(*) FROM {table}"));
    relay.until("the first table is copied", |_| place.path("copy.db").exists() && rows("users") == "2");
    reload(&mut relay, &place, app);
    relay.until("the other is copied", |_| rows("orders") == "2");
}

#[test]
fn filters_lanes_limits_and_captured_tables_follow_a_reload() {
    let place = site(SHOP);
    let config = |app: &str, file: &str, other: &str| {
        format!(
            "[app.shop]\ndatabase = 'app.db'\n{app}\n[app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'\n{file}\n\
             [app.shop.sink.other]\ntype = 'blackhole'\nconnection = {{}}\ntopics = ['none']\n{other}"
        )
    };
    let (changes, both) = ("changes = ['orders']", "topics = ['a', 'b']");
    place.write("litepost.toml", config(changes, "topics = ['a']", ""));
    place.good(&["migrate"]);
    execute(&place, "app.db", "INSERT INTO litepost_outbox (topic, payload) VALUES ('b', '1'), ('a', '2')");
    let mut relay = start(&place);
    let lines = || std::fs::read_to_string(place.path("out.jsonl")).unwrap_or_default().lines().count();
    relay.until("one is delivered", |_| lines() == 1);
    reload(&mut relay, &place, &config(changes, both, ""));
    relay.until("the older event of the new topic is delivered", |_| lines() == 2);
    reload(&mut relay, &place, &config(changes, both, "lanes = 3"));
    relay.until("the lanes have changed", |_| query(&place, "app.db", "SELECT count(*) FROM litepost_cursor") == "4");
    reload(&mut relay, &place, &config("", both, "lanes = 3"));
    relay.until("the triggers are gone", |_| triggers(&place) == 0);
    reload(&mut relay, &place, &config("max_payload_bytes = 2000", both, "lanes = 3"));
    let large = "INSERT INTO litepost_outbox (topic, payload) VALUES ('a', zeroblob(3000))";
    let limit = "SELECT count(*) FROM litepost_meta WHERE value = '2000'";
    relay.until("the limit is stored", |_| query(&place, "app.db", limit) == "1");
    crate::site::open(&place, "app.db").execute_batch(large).unwrap_err();
}

#[test]
fn a_snapshot_follows_a_rebuild() {
    let place = site(SHOP);
    let app = "[app.shop]\ndatabase = 'app.db'\nchanges = ['orders']\nsnapshot_after_gap = true\n";
    place.write("litepost.toml", format!("{app}[app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'\n"));
    place.good(&["migrate"]);
    let mut relay = start(&place);
    until_closed(&mut relay, &place);
    execute(&place, "app.db", REBUILD);
    let events = || std::fs::read_to_string(place.path("out.jsonl")).unwrap_or_default();
    relay.until("the snapshot arrives", |_| events().contains("snapshot.completed"));
    assert_eq!(events().matches("\"row.read\"").count(), 2);
}

#[test]
fn a_skipped_event_is_settled_and_a_corrected_destination_continues() {
    let place = site(SHOP);
    let app = "[app.shop]\ndatabase = 'app.db'\n[app.shop.sink.out]\ntype = 'blackhole'\nconnection = {}\n";
    place.write("litepost.toml", app);
    place.good(&["migrate"]);
    let mut relay = start(&place);
    until_closed(&mut relay, &place);
    place.good(&["pause", "shop.out", "--key", "a"]);
    execute(
        &place,
        "app.db",
        "INSERT INTO litepost_outbox (topic, key, payload) VALUES ('t', 'a', '1'), ('t', 'a', '2')",
    );
    let is = |sql: &str, expected: &str| query(&place, "app.db", sql) == expected;
    relay.until("both are held", |_| is("SELECT waiting FROM litepost_blocked", "2"));
    until_closed(&mut relay, &place);
    place.good(&["skip", "shop.out", "1", "--reason", "test"]);
    relay.until("the first is a dead letter", |_| is("SELECT count(*) FROM litepost_dead", "1"));
    // A held key cannot move to another ordering.
    reload(&mut relay, &place, &format!("{app}ordering = 'strict'"));
    relay.until("the destination stops", |_| is("SELECT state FROM litepost_cursor", "stalled"));
    place.write("litepost.toml", app);
    relay.signal("-HUP");
    relay.until("it continues", |_| is("SELECT state FROM litepost_cursor", "closed"));
}
