//! The relay's log reports rejections, dead letters and outages, without flooding and without payloads.

use std::fmt::Write as _;

use litepost_testkit::cli::{Project, Relay};
use litepost_testkit::http::{HttpServer, Reply};
use litepost_testkit::servers::{MariaDb, Postgres};
use serde_json::{Value, json};

/// A handler that raises an error which quotes the payload.
const PROGRAM: &str = "\
def refuse(event):
    raise ValueError(f'cannot mail {event.payload}')
";

fn project_with_mails(destination: &str, events: usize) -> Project {
    let project =
        Project::with_config(&format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.out]\n{destination}"));
    project.good(&["migrate", "--create", "--database", "shop.db"]);
    let mut lines = String::new();
    for n in 0..events {
        writeln!(lines, r#"{{"topic":"mails","key":"k{n}","id":"id-{n}","payload":"private-{n}@example.com"}}"#)
            .unwrap();
    }
    project.write("events.jsonl", lines);
    project.good(&["enqueue", "--jsonl", "events.jsonl"]);
    project
}

fn lines(relay: &Relay, message: &str) -> Vec<Value> {
    let has_message = |line: &Value| line["message"].as_str().is_some_and(|text| text.contains(message));
    relay.records().into_iter().filter(has_message).collect()
}

#[test]
fn an_outage_is_logged_when_it_begins_and_when_it_ends() {
    // The destination's directory cannot be created while a file has its name.
    let project = project_with_mails("type = 'file'\nconnection.path = 'out/events.jsonl'", 3);
    project.write("out", "");
    let mut relay = project.relay();
    relay.until("the outage is logged", |relay| !lines(relay, "destination unavailable").is_empty());
    std::fs::remove_file(project.path("out")).unwrap();
    std::fs::create_dir_all(project.path("out")).unwrap();
    relay.until("its end is logged", |relay| !lines(relay, "destination available again").is_empty());
    let [began, ended] = ["destination unavailable", "available again"].map(|message| lines(&relay, message));
    assert_eq!([began.len(), ended.len()], [1, 1], "{}", relay.log());
    assert!(began[0]["error"].as_str().unwrap().contains("events.jsonl") && ended[0]["destination"] == "shop.out");
}

const VALUES: [&str; 4] = ["Zoe", "73914", "zoe@example.org", "0482"];

/// Delivers `payloads`, whose errors contain `message`. No value may be logged at any level, but each is stored.
fn assert_values_are_not_logged(project: &Project, destination: &str, payloads: [Value; 4], message: &str) {
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{destination}\nmax_attempts = 1"));
    project.good(&["migrate", "--create", "--database", "shop.db"]);
    for payload in payloads {
        let kind = if payload["sql"].is_string() { "sql" } else { "Registered" };
        project.good(&["enqueue", "--topic", "t", "--type", kind, "--payload", &payload.to_string()]);
    }
    let client = concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/src");
    let variables = [("PYTHONPATH", client), ("LOG_LEVEL", "trace")];
    let mut relay = project.relay_with(&variables);
    relay.until("all are dead letters", |relay| lines(relay, "became a dead letter").len() == VALUES.len());
    for line in lines(&relay, "became a dead letter") {
        assert!(line["error"].as_str().unwrap().contains(message), "{line}");
    }
    let stored = project.good(&["dead", "list", "--json"]);
    assert!(VALUES.iter().all(|value| stored.contains(&format!("<{value}>"))), "{stored}");
    let log = relay.log();
    // A number may also be part of a time or an id.
    let leaks = |line: &&str| VALUES.iter().any(|value| line.contains(&format!("<{value}>")));
    assert_eq!(log.lines().filter(leaks).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn values_that_a_webhook_or_a_handler_quotes_are_not_logged() {
    let payloads = VALUES.map(|value| json!({ "v": value.parse().unwrap_or_else(|_| Value::from(value)) }));
    let server = HttpServer::start();
    let body = format!("refused <{}>", VALUES.join("> <"));
    server.answer_next(vec![Reply { body, ..Reply::status(422) }; VALUES.len()]);
    let connection = format!("{{ url = '{}', allow_private_addresses = true }}", server.url("/hook"));
    let all = VALUES.map(|_| json!({ "all": payloads }));
    let webhook = format!("[app.shop.sink.out]\ntype = 'http'\nconnection = {connection}");
    assert_values_are_not_logged(&Project::new(), &webhook, all, "answered 422");

    let project = Project::new();
    project.write("mails.py", "def refuse(event):\n    raise ValueError('refused <%s>' % event.payload['v'])");
    let handler = "[app.shop.sink.out]\ntype = 'handler'\nconnection.python = 'mails:refuse'";
    assert_values_are_not_logged(&project, handler, payloads, "refused");
}

#[test]
fn the_summary_of_a_run_has_no_payload() {
    let server = HttpServer::start();
    server.answer_next(vec![Reply { body: "no user private-0@example.com".into(), ..Reply::status(500) }; 100]);
    let connection = format!("{{ url = '{}', allow_private_addresses = true }}", server.url("/hook"));
    let said =
        project_with_mails(&format!("type = 'http'\nconnection = {connection}"), 1).bad(1, &["run", "--until-idle"]);
    assert!(said.contains("0 dead; unavailable") && said.contains("no user") && !said.contains("example"), "{said}");
}

mod system {
    use super::*;

    #[test]
    fn values_that_postgres_mariadb_or_sqlite_quote_are_not_logged() {
        let (postgres, maria, project) = (Postgres::start(), MariaDb::start(), Project::new());
        postgres.psql("CREATE TABLE t (n integer)");
        maria.sql("CREATE TABLE t (n integer)");
        project.execute("copy.db", "CREATE TABLE t (n)");
        let sqlite = format!("path = '{}'", project.path("copy.db").display());
        for (kind, connection, value, message) in [
            (
                "postgres",
                format!("url = '{}'", postgres.url()),
                "CAST(CAST(? AS text) AS integer)",
                "invalid input syntax",
            ),
            ("mysql", format!("url = '{}'", maria.url()), "?", "Incorrect integer value"),
            ("sqlite", sqlite, "json_extract('{}', ?)", "JSON path"),
        ] {
            let destination = format!("[app.shop.db.out]\ntype = '{kind}'\ntables = ['t']\nconnection.{connection}");
            let sql = format!("INSERT INTO t VALUES ({value})");
            let payloads = VALUES.map(|value| json!({ "sql": sql, "args": [format!("<{value}>")] }));
            assert_values_are_not_logged(&Project::new(), &destination, payloads, message);
        }
    }

    #[test]
    fn each_failure_is_logged_or_counted_once() {
        const EVENTS: usize = 50;
        let project =
            project_with_mails("type = 'handler'\nmax_attempts = 2\nconnection.python = 'mails:refuse'", EVENTS);
        project.write("mails.py", PROGRAM);
        let client = concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/src");
        let mut relay = project.relay_with(&[("PYTHONPATH", client)]);
        let dead = || project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_dead");
        relay.until("all are dead letters", |_| dead() == [i64::try_from(EVENTS).unwrap()]);
        relay.terminate();

        let log = relay.log();
        for (level, each, rest) in [
            ("WARN", "event rejected", "more events were rejected"),
            ("ERROR", "became a dead letter", "more events became dead letters"),
        ] {
            let (each, rest) = (lines(&relay, each), lines(&relay, rest));
            for line in &each {
                assert_eq!([&line["level"], &line["destination"]], [level, "shop.out"], "{line}");
                assert_eq!(line["event_id"], format!("id-{}", line["seq"].as_i64().unwrap() - 1), "{line}");
                assert!(line["error"].as_str().unwrap().contains("cannot mail"), "{line}");
                assert!(line["traceback"].as_str().unwrap().contains("in refuse"), "{line}");
            }
            let counted: u64 = rest.iter().map(|line| line["count"].as_u64().unwrap()).sum();
            assert!(!each.is_empty() && each.len() + usize::try_from(counted).unwrap() <= EVENTS, "{log}");
            assert!(level == "WARN" || each.len() + usize::try_from(counted).unwrap() == EVENTS, "{log}");
        }
        assert!(!log.contains("private-"), "{log}");
    }
}
