//! An app with `db_dir`: files come, other people's are there, and one destination serves them all.

use std::process::{Child, Stdio};

use litepost_testkit::until;

use crate::support::Place;

const CONFIG: &str = "[app.shop]\ndb_dir = 'data'\nlease = '1s'\n[app.shop.sink.audit]\ntype = 'file'\n\
    connection = { path = 'events.jsonl' }\n";

struct Relay(Child);

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn place(config: &str) -> Place {
    let place = Place::new();
    place.write("litepost.toml", config);
    place
}

fn start(place: &Place) -> Relay {
    Relay(place.command(&["run"]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

fn enqueue(place: &Place, topic: &str) {
    place.good(&["enqueue", "--topic", topic, "--payload", "1"]);
}

/// The topics of what was written, in order of their names.
fn written(place: &Place) -> Vec<String> {
    let text = std::fs::read_to_string(place.path("events.jsonl")).unwrap_or_default();
    // The last line may be half there.
    let events = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let mut topics: Vec<String> = events.map(|event| event["topic"].as_str().unwrap().to_owned()).collect();
    topics.sort();
    topics
}

#[test]
fn a_table_whose_first_event_comes_while_the_relay_runs_is_delivered_too() {
    let place = place(CONFIG);
    assert_eq!(place.good(&["run", "--until-idle"]), "", "there is nothing yet, which is no mistake");
    let _relay = start(&place);
    enqueue(&place, "orders");
    until("the first table", || written(&place) == ["orders"]);
    enqueue(&place, "invoices");
    until("the second one", || written(&place) == ["invoices", "orders"]);
}

/// "From now on" leaves out what was there when the relay was started, and nothing that came later.
#[test]
fn a_table_that_comes_while_the_relay_runs_is_delivered_from_its_first_event_on() {
    let place = place(&CONFIG.replace("connection", "start = 'now'\nconnection"));
    enqueue(&place, "before");
    let _relay = start(&place);
    until("it is registered", || {
        crate::support::column(&place.path("data/before.db"), "SELECT count(*) FROM litepost_cursor") == [1]
    });
    enqueue(&place, "orders");
    until("the new table", || written(&place) == ["orders"]);
}

#[test]
fn a_table_that_comes_while_no_relay_runs_is_delivered_from_its_first_event_on() {
    let place = place(&CONFIG.replace("connection", "start = 'now'\nconnection"));
    enqueue(&place, "before");
    place.good(&["run", "--until-idle"]);
    enqueue(&place, "orders");
    place.good(&["run", "--until-idle"]);
    assert_eq!(written(&place), ["orders"]);
}

#[test]
fn a_tenant_that_comes_while_no_relay_runs_is_delivered_from_its_first_event_on() {
    let place = place(&CONFIG.replace("db_dir = 'data'", "database = '*.db'\nstart = 'now'"));
    for (file, topic) in [("old.db", "before"), ("new.db", "orders")] {
        place.good(&["migrate", "--database", file]);
        place.good(&["enqueue", "--database", file, "--topic", topic, "--payload", "1"]);
        place.good(&["run", "--until-idle"]);
    }
    assert_eq!(written(&place), ["orders"]);
}

#[test]
fn a_destination_that_starts_now_does_not_drop_the_backlog_of_a_table_that_it_takes_over() {
    let place = crate::recovery::shop("");
    let configure = |one: &str, two: &str| {
        let sqlite = "type = 'sqlite'\nconnection.path = 'copy.db'";
        let both =
            format!("[app.shop.db.one]\n{sqlite}\ntables = {one}\n[app.shop.db.two]\n{sqlite}\ntables = {two}\n");
        place.write("litepost.toml", format!("[app.shop]\ndb_dir = 'data'\n{both}"));
    };
    let insert = |n: i64| {
        let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES (?)","args":[{n}]}}"#);
        place.good(&["enqueue", "--topic", "b", "--type", "sql", "--payload", &payload]);
    };
    configure("['a', 'b']", "['c']\nstart = 'now'");
    insert(1);
    place.good(&["run", "--until-idle"]);
    insert(2);
    configure("['a']", "['b', 'c']\nstart = 'now'");
    let ended = place.litepost(&["run", "--until-idle"]);
    assert!(ended.code == 1 && ended.says("remove `start`"), "{ended:#?}");
    insert(3);
    configure("['a']", "['b', 'c']");
    place.good(&["run", "--until-idle"]);
    assert_eq!(crate::recovery::applied(&place), "1 2 3");
}

#[test]
fn other_databases_in_the_folder_are_passed_by() {
    let place = place(CONFIG);
    enqueue(&place, "orders");
    place.write("data/empty.db", "");
    rusqlite::Connection::open(place.path("data/reports.db")).unwrap().execute_batch("CREATE TABLE r (a)").unwrap();
    place.good(&["check"]);
    place.good(&["run", "--until-idle"]);
    place.good(&["status"]);
    assert_eq!(written(&place), ["orders"]);
    let made = crate::support::column(&place.path("data/reports.db"), "SELECT count(*) FROM sqlite_schema");
    assert_eq!(made, [1], "nothing was made in it");
}

/// Each of the tables has its own sinks, and the first one's are older than the configuration.
#[test]
fn a_file_that_all_tables_share_goes_on_after_a_reload() {
    let with = |topics: &str| CONFIG.replace("connection", &format!("topics = [{topics}]\nconnection"));
    let place = place(&with("'orders'"));
    enqueue(&place, "orders");
    let _relay = start(&place);
    until("the first table", || written(&place) == ["orders"]);
    place.write("litepost.toml", with("'orders', 'invoices'"));
    enqueue(&place, "invoices");
    place.good(&["reload"]);
    enqueue(&place, "orders");
    until("both tables", || written(&place) == ["invoices", "orders", "orders"]);
}

/// Tables are shared out among relays, but a file has one writer.
#[test]
fn of_two_relays_the_one_that_has_the_file_delivers_every_table() {
    let place = place(CONFIG);
    let tables = ["a", "b", "c", "d", "e", "f"];
    for table in tables {
        enqueue(&place, table);
    }
    let mut relays = vec![start(&place), start(&place)];
    until("every table", || written(&place) == tables);
    // And the other one when it is gone.
    for _ in 0..2 {
        drop(relays.remove(0));
        relays.push(start(&place));
        let before = written(&place).len();
        for table in tables {
            enqueue(&place, table);
        }
        until("every table, again", || written(&place).len() == before + tables.len());
    }
}

#[test]
fn what_waits_in_a_file_that_nobody_serves_is_counted() {
    let place = place(CONFIG);
    for table in ["a", "a", "b"] {
        enqueue(&place, table);
    }
    let told = place.good(&["status", "--db-dir", "data"]);
    assert!(told.contains("a.db: 2 events have no destination yet"), "{told}");
    let told: serde_json::Value = serde_json::from_str(&place.good(&["status", "--db-dir", "data", "--json"])).unwrap();
    assert_eq!((&told["unserved"][1]["events"], &told["destinations"]), (&1.into(), &serde_json::json!([])));
}

#[test]
fn a_target_may_stand_in_the_folder_unless_a_table_has_its_name() {
    let place = place(
        "[app.shop]\ndb_dir = '.'\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['orders']\n\
         connection = { path = 'warehouse.db' }\n",
    );
    place.good(&["check"]);
    for (config, at) in [
        (CONFIG.replace("events.jsonl", "data/events.db"), "files in db_dir are outbox files"),
        (
            "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.s]\ntype = 'file'\nconnection = { path = 'shop.db' }\n"
                .into(),
            "this is an outbox file",
        ),
    ] {
        place.write("litepost.toml", config);
        let said = place.bad(1, &["check"]);
        assert!(said.contains("writes into an outbox file") && said.contains(at), "{said}");
    }
}
