//! `litepost check --connect`: the plan, against real files and servers, and that it changes nothing.

use litepost_testkit::servers::{Nats, Postgres};
use rusqlite::Connection;
use serde_json::Value;

use crate::support::Place;

fn plan(place: &Place, code: i32, more: &[&str]) -> Value {
    let arguments: Vec<&str> = ["check", "--connect", "--json"].into_iter().chain(more.iter().copied()).collect();
    let answer = place.litepost(&arguments);
    assert_eq!(answer.code, code, "{answer:#?}");
    serde_json::from_str(&answer.stdout).unwrap()
}

/// `kind: message` of every finding at a place.
fn at(answer: &Value, name: &str) -> Vec<String> {
    let places = answer["plan"].as_array().unwrap();
    let place = places.iter().find(|p| p["place"].as_str().unwrap().ends_with(name)).unwrap();
    let line = |f: &Value| format!("{}: {}", f["kind"].as_str().unwrap(), f["message"].as_str().unwrap());
    place["findings"].as_array().unwrap().iter().map(line).collect()
}

#[test]
fn an_invalid_configuration_hides_no_error_of_its_valid_destinations() {
    let place = Place::new();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let webhook = format!(
        "type = 'http'\ntopics = ['orders']\n\
         connection = {{ url = 'http://{}/', allow_private_addresses = true }}",
        listener.local_addr().unwrap()
    );
    place.write(
        "litepost.toml",
        format!(
            "[app.shop]\ndatabase = 'shop.db'\n\
             [app.shop.sink.copy]\n{webhook}\ntimeuot = '1s'\n\
             [app.shop.db.copy2]\ntype = 'sqlite'\ntables = ['gone']\nconnection = {{ path = 'copy.db' }}\n\
             [app.other]\ndatabase = 'other.db'\nretian = '1d'\n[app.other.sink.hook]\n{webhook}\n"
        ),
    );
    place.good(&["migrate", "--database", "shop.db"]);
    Connection::open(place.path("copy.db")).unwrap().execute_batch("CREATE TABLE stock (id INTEGER)").unwrap();

    let answer = plan(&place, 1, &[]);
    let problems = answer["problems"].as_array().unwrap().iter().filter(|problem| problem["severity"] == "error");
    let messages: Vec<&str> = problems.map(|problem| problem["message"].as_str().unwrap()).collect();
    let [sink_error, app_error, destination_error] = messages[..] else { panic!("{messages:#?}") };
    assert!(sink_error.contains("timeuot") && app_error.contains("retian"), "{messages:#?}");
    assert!(destination_error.starts_with("shop.copy2: the destination has no table gone"), "{destination_error}");

    let text = place.litepost(&["check", "--connect"]);
    assert!(text.code == 1 && text.stderr.contains("3 errors in litepost.toml"), "{text:#?}");
    assert!(text.stderr.contains("--connect has skipped each destination"), "{text:#?}");
    assert!(place.litepost(&["check"]).stderr.contains("2 errors in litepost.toml"));

    for misspelled in ["apps.shop.sink.hook", "app.shpo.sink.hook", "app.shop.sinks.hook", "app.shop.sink.hoko"] {
        let valid = format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.hook]\n{webhook}");
        place.write("litepost.toml", format!("{valid}\n[{misspelled}.connection]\ntls_root_cert = 'ca.pem'\n"));
        assert_eq!(place.litepost(&["check", "--connect"]).code, 1, "{misspelled}");
    }
    assert!(listener.accept().is_err(), "a destination with an error was contacted");
}

#[test]
fn what_a_relay_would_do_is_told_and_nothing_is_changed() {
    let place = Place::new();
    place.write(
        "litepost.toml",
        "[app.shop]\ndatabase = 'shop.db'\ndurable_reads = false\nmax_pending = 9\n\
         [app.shop.db.copy]\ntype = 'sqlite'\ntables = ['stock', 'gone']\nconnection = { path = 'copy.db' }\n\
         [app.shop.db.raw]\ntype = 'sqlite'\ntables = ['stock']\ndedupe = 'none'\nconnection = { path = 'copy.db' }\n\
         [app.shop.db.tight]\ntype = 'sqlite'\ntables = ['stock']\nauto_schema = false\nconnection = { path = 'copy.db' }\n\
         [app.shop.db.numbered]\ntype = 'sqlite'\ntables = ['stock']\ndedupe = 'outbox_seq'\nconnection = { path = 'copy.db' }\n\
         [app.shop.db.nowhere]\ntype = 'sqlite'\ntables = ['stock']\nconnection = { path = 'nowhere.db' }\n\
         [app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'events.jsonl', sync = false }\n\
         [app.shop.sink.hook]\ntype = 'http'\ntopics = ['*']\n\
         connection = { url = 'http://127.0.0.1:1/', allow_private_addresses = true }\n",
    );
    place.good(&["migrate", "--database", "shop.db"]);
    Connection::open(place.path("copy.db")).unwrap().execute_batch("CREATE TABLE stock (id INTEGER)").unwrap();
    let bytes = |name: &str| std::fs::read(place.path(name)).unwrap();
    let before = (bytes("shop.db"), bytes("copy.db"));
    let answer = plan(&place, 1, &[]);
    assert_eq!(
        at(&answer, "shop.copy"),
        [
            "creates: the ledger: litepost_ledger, litepost_ledger_event, litepost_relay_applied",
            "broken: the destination has no table gone: its statements stay pending until it exists",
        ]
    );
    assert_eq!(
        at(&answer, "shop.raw"),
        ["weaker: dedupe = \"none\": a crash repeats the statements sent since the cursor was last saved"]
    );
    assert!(at(&answer, "shop.tight")[0].starts_with("broken: the destination has no ledger"), "{answer:#}");
    assert!(
        at(&answer, "shop.numbered")[1].starts_with("changes: the table stock: the columns outbox_seq"),
        "{answer:#}"
    );
    assert!(at(&answer, "shop.nowhere")[0].contains("nowhere.db does not exist"), "{answer:#}");
    assert!(at(&answer, "shop.hook")[0].starts_with("broken: http://127.0.0.1:1/"), "{answer:#}");
    let audit = at(&answer, "shop.audit");
    assert!(audit[0].starts_with("creates: the file ") && audit[1].starts_with("weaker: sync = false"), "{answer:#}");
    let source = at(&answer, "shop.db");
    assert!(source.contains(&"changes: max_pending from none to 9".to_owned()), "{source:?}");
    assert!(
        source.contains(&"creates: the cursor of shop.copy, which begins at the first event".to_owned()),
        "{source:?}"
    );
    assert!(source.iter().any(|line| line.starts_with("weaker: durable_reads = false")), "{source:?}");
    assert_eq!((bytes("shop.db"), bytes("copy.db")), before, "looking changes nothing");
    assert!(!place.path("events.jsonl").exists() && !place.path("nowhere.db").exists());
    let people = place.litepost(&["check", "--connect"]);
    assert!(people.stdout.contains("shop.copy (sqlite):\n  creates the ledger"), "{}", people.stdout);
}

#[test]
fn what_is_sound_is_no_finding_and_what_is_weaker_is_one_when_strict() {
    let place = Place::new();
    let config = |keys: &str| {
        let text = format!(
            "[app.shop]\ndatabase = 'shop.db'\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['stock']\n{keys}\
             connection = {{ path = 'copy.db' }}\n"
        );
        place.write("litepost.toml", text);
    };
    config("");
    place.good(&["migrate", "--database", "shop.db"]);
    Connection::open(place.path("copy.db")).unwrap().execute_batch("CREATE TABLE stock (id INTEGER)").unwrap();
    plan(&place, 0, &["--strict"]);
    place.good(&["run", "--until-idle"]);
    let answer = plan(&place, 0, &["--strict"]);
    assert!(at(&answer, "shop.copy").is_empty() && at(&answer, "shop.db").is_empty(), "{answer:#}");
    config("dedupe = 'none'\n");
    plan(&place, 0, &[]);
    plan(&place, 1, &["--strict"]);
    Connection::open(place.path("copy.db"))
        .unwrap()
        .execute_batch("DROP TABLE litepost_ledger; CREATE TABLE litepost_ledger (origin TEXT)")
        .unwrap();
    config("");
    let answer = plan(&place, 1, &[]);
    assert!(
        at(&answer, "shop.copy")[0].starts_with("broken: the destination's ledger does not have the schema"),
        "{answer:#}"
    );
}

/// Of the columns for the numbers of events only those are told that a table lacks.
#[test]
fn a_table_that_has_its_columns_is_not_to_be_changed() {
    let place = Place::new();
    place.write(
        "litepost.toml",
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['stock']\ndedupe = 'outbox_seq'\n\
         connection = { path = 'copy.db' }\n",
    );
    place.good(&["migrate", "--database", "shop.db"]);
    let copy = Connection::open(place.path("copy.db")).unwrap();
    copy.execute_batch("CREATE TABLE stock (id INTEGER, outbox_seq INTEGER NOT NULL DEFAULT 0)").unwrap();
    let found = at(&plan(&place, 0, &[]), "shop.copy");
    assert!(found[1].contains("the columns outbox_origin and an index"), "{found:?}");
    copy.execute_batch("ALTER TABLE stock ADD COLUMN outbox_origin TEXT NOT NULL DEFAULT ''").unwrap();
    let found = at(&plan(&place, 0, &[]), "shop.copy");
    assert_eq!(found.len(), 1, "{found:?}");
}

#[test]
fn strict_accepts_a_file_in_an_unwritable_directory_with_a_note() {
    use std::os::unix::fs::PermissionsExt as _;

    let place = Place::new();
    let sink = "[app.shop.sink.audit]\ntype = 'file'\nconnection.path = 'log/events.jsonl'\n";
    place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n{sink}"));
    let set_mode = |name, mode| std::fs::set_permissions(place.path(name), std::fs::Permissions::from_mode(mode));
    place.write("log/events.jsonl", "");
    set_mode("log/events.jsonl", 0o666).unwrap();
    set_mode("log", 0o555).unwrap();
    let [migrated, checked] =
        [&["migrate"][..], &["check", "--connect", "--strict"]].map(|run| place.unprivileged(run));
    set_mode("log", 0o755).unwrap();
    assert_eq!((migrated.code, checked.code), (0, 0), "{migrated:#?} {checked:#?}");
    let note = checked.stdout.lines().find(|line| line.contains("can have no journal"));
    assert!(note.is_some_and(|line| line.starts_with("  note: ")), "{checked:#?}");
    assert!(checked.says("hint: let the relay's user write to the directory"), "{checked:#?}");
}

mod system {
    use super::*;

    #[test]
    fn servers_are_asked_and_left_as_they_were() {
        let (postgres, nats) = (Postgres::start(), Nats::start());
        let place = Place::new();
        let config = |create: bool| {
            let text = format!(
                "[app.shop]\ndatabase = 'shop.db'\n[app.shop.db.copy]\ntype = 'postgres'\ntables = ['Stock', 'gone']\n\
             connection = {{ url = '{}' }}\n[app.shop.sink.bus]\ntype = 'nats'\ntopics = ['*']\n\
             connection = {{ url = '{}', stream = 'shop', subject = 'shop.{{topic}}', create_stream = {create} }}\n",
                postgres.url(),
                nats.url()
            );
            place.write("litepost.toml", text);
        };
        config(true);
        place.good(&["migrate", "--database", "shop.db"]);
        postgres.psql("CREATE TABLE stock (id bigint)");
        let answer = plan(&place, 1, &[]);
        let copy = at(&answer, "shop.copy");
        assert_eq!(
            copy[0], "creates: the ledger: litepost_ledger, litepost_ledger_event, litepost_relay_applied",
            "{answer:#}"
        );
        let gone = |line: &&String| line.starts_with("broken: the destination has no table gone");
        assert_eq!(copy.iter().filter(|line| line.starts_with("broken")).count(), 1, "{copy:?}");
        assert!(copy.iter().any(|line| gone(&line)), "{copy:?}");
        assert_eq!(postgres.psql("SELECT count(*) FROM pg_class WHERE relname LIKE 'litepost%'").trim(), "0");
        assert_eq!(at(&answer, "shop.bus"), ["creates: the stream shop"]);
        config(false);
        assert_eq!(at(&plan(&place, 1, &[]), "shop.bus"), ["broken: there is no stream shop"]);
    }
}
