//! `events_table`: the real binary stores events in each kind of SQL database.

use std::path::Path;

use litepost_testkit::cli::Project;
use rusqlite::types::Value;
use rusqlite::{Connection, params};

use crate::crash::target::Target;

/// A name that needs quoting everywhere.
const TABLE: &str = "Ev\"en`ts; --?";

struct Site {
    project: Project,
    target: Target,
}

impl Site {
    fn new(start: fn(&Path) -> Target) -> Self {
        let project = Project::new();
        let target = start(project.folder());
        project.good(&["migrate", "--database", "shop.db"]);
        let site = Self { project, target };
        site.configure(TABLE, "");
        site
    }

    fn configure(&self, table: &str, keys: &str) {
        let config = format!(
            "[app.shop]\ndatabase = 'shop.db'\nlease = '1s'\ndedupe = 'none'\n[app.shop.db.rows]\nevents_table = '{table}'\n\
             topics = ['orders.*']\nbatch_size = 20\nretry = {{ first = '5ms', cap = '20ms', max_attempts = 1 }}\n{keys}\n{}",
            self.target.config()
        );
        self.project.configure(&config);
    }

    fn enqueue(&self, payloads: impl IntoIterator<Item = Value>) {
        let mut outbox = self.project.database("shop.db");
        let tx = outbox.transaction().unwrap();
        for payload in payloads {
            let sql = "INSERT INTO litepost_outbox (topic, type, payload) VALUES ('orders.eu', 'Placed', ?1)";
            tx.execute(sql, [payload]).unwrap();
        }
        tx.commit().unwrap();
    }

    /// `sql` with `@` for the table.
    fn sql(&self, sql: &str) -> String {
        let is_mysql = matches!(self.target, Target::MariaDb(_));
        sql.replace('@', if is_mysql { "`Ev\"en``ts; --?`" } else { "\"Ev\"\"en`ts; --?\"" })
    }

    fn query(&self, sql: &str) -> Vec<String> {
        self.target.lines(&self.sql(sql))
    }

    fn count(&self) -> String {
        self.query("SELECT concat(count(*), ' ', count(DISTINCT id)) FROM @").concat()
    }

    /// Delivers everything, and returns the relay's log and summary.
    fn run(&self) -> String {
        self.project.bad(0, &["run", "--until-idle"])
    }

    /// All output of a command that must fail.
    fn refused(&self, arguments: &[&str]) -> String {
        let answer = self.project.litepost(arguments);
        assert_ne!(answer.code, 0, "{answer:?}");
        answer.stdout + &answer.stderr
    }

    fn failed_events(&self) -> i64 {
        let sql = "SELECT (SELECT count(*) FROM litepost_dead) + (SELECT count(*) FROM litepost_blocked)";
        self.project.column::<i64>("shop.db", sql)[0]
    }
}

fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

fn unusable_tables_cost_no_attempt(site: &Site) {
    site.target.execute("CREATE TABLE taken (id BIGINT, payload TEXT, owner BIGINT NOT NULL)");
    for (table, keys, expected) in [
        ("taken", "", &["origin is missing", "id is bigint", "payload is text", "owner needs a default"][..]),
        ("absent", "auto_schema = false", &["absent does not exist", "CREATE TABLE"]),
    ] {
        site.configure(table, keys);
        for command in [["check", "--connect"], ["run", "--until-idle"]] {
            let output = site.refused(&command);
            assert!(expected.iter().all(|part| output.contains(part)), "{output}");
        }
        assert_eq!(site.failed_events(), 0);
    }
    site.configure(TABLE, "");
}

fn keeps_every_column(site: &Site) {
    let outbox = site.project.database("shop.db");
    let insert = "INSERT INTO litepost_outbox (id, topic, key, type, payload, headers, version, source, created_at)
        VALUES (?1, ?2, '007', 'Placed', '{\"total\": 4999}', '{\"a\": \"\\u0000\"}', 1, 'web', 1767225600120)";
    outbox.execute(insert, params!["e1", "orders.eu"]).unwrap();
    outbox.execute(insert, params!["e2", "other"]).unwrap();
    unusable_tables_cost_no_attempt(site);
    let report = site.project.good(&["check", "--connect"]);
    assert!(report.contains(&format!("the events table {TABLE} (origin, epoch, seq,")), "{report}");
    assert!(site.run().contains("1 delivered, 0 dead"));
    let (total, time) = match site.target {
        Target::Postgres(_) => ("payload_json->>'total'", "created_at = '2026-01-01T00:00:00.12Z'"),
        Target::MariaDb(_) => ("json_extract(payload_json, '$.total')", "created_at = '2026-01-01 00:00:00.12'"),
        _ => ("payload_json->>'total'", "created_at = '2026-01-01T00:00:00.120Z'"),
    };
    let origin: String =
        outbox.query_row("SELECT value FROM litepost_meta WHERE name = 'origin'", [], |row| row.get(0)).unwrap();
    let row = site.query(&format!(
        "SELECT concat_ws('|', origin, epoch, seq, id, topic, e.key, type, {total}, length(concat(headers)), version, source)
         FROM @ e WHERE {time}"
    ));
    assert_eq!(row, [format!("{origin}|1|1|e1|orders.eu|007|Placed|4999|15|1|web")]);
}

fn keeps_every_payload(site: &Site) {
    let (is_postgres, is_mysql) =
        (matches!(site.target, Target::Postgres(_)), matches!(site.target, Target::MariaDb(_)));
    let nested = |depth: usize| text(&("[".repeat(depth) + &"]".repeat(depth)));
    let cases = [
        (text(" {\"b\":1.10,\n\"a\":\"\u{1f600}\\ud83d\\ude00\\\\u0000[\"} "), true),
        (Value::Blob(b"{\"as\": \"bytes\"}".to_vec()), true),
        (text("007"), false),
        (text("a\0b'\\"), false),
        (Value::Blob((0..=255).collect()), false),
        (Value::Blob(Vec::new()), false),
        (text("[\"\\u0000\"]"), !is_postgres),
        (text("[\"\\ud800\"]"), false),
        (text("[1e999999, 1]"), false),
        (text("[1e-99999]"), false),
        (nested(31), true),
        (nested(32), !is_mysql),
        (nested(5_000), false),
    ];
    site.enqueue(cases.iter().map(|(payload, _)| payload.clone()));
    assert!(site.run().contains("13 delivered, 0 dead"));
    let hex = if is_postgres { "upper(encode(payload, 'hex'))" } else { "hex(payload)" };
    let stored = site.query(&format!(
        "SELECT concat({hex}, CASE WHEN payload_json IS NULL THEN ' false' ELSE ' true' END) FROM @ WHERE seq > 2 ORDER BY seq"
    ));
    let expected = cases.map(|(payload, is_json)| {
        let hex: String =
            Connection::open_in_memory().unwrap().query_row("SELECT hex(?1)", [payload], |row| row.get(0)).unwrap();
        format!("{hex} {is_json}")
    });
    assert_eq!(stored, expected);
}

fn replays_a_dead_letter_into_an_extended_table(site: &Site) {
    site.target
        .execute(&site.sql("DELETE FROM @; ALTER TABLE @ ADD note BIGINT; CREATE UNIQUE INDEX one ON @ (epoch)"));
    site.enqueue([text("1"), text("2")]);
    site.project.litepost(&["run", "--until-idle"]);
    assert_eq!((site.count().as_str(), site.failed_events()), ("1 1", 1));
    let on = if matches!(site.target, Target::MariaDb(_)) { " ON @" } else { "" };
    site.target.execute(&site.sql(&format!("DROP INDEX one{on}")));
    site.project.good(&["dead", "replay", "1"]);
    site.run();
    assert_eq!(site.count(), "2 2");
}

fn recreates_a_table_that_is_renamed_while_running(site: &Site) {
    let mut relay = site.project.start(&["run"]);
    let undelivered = "SELECT max(seq) - (SELECT acked FROM litepost_cursor) + (SELECT count(*) FROM litepost_blocked) \
        FROM litepost_outbox";
    let mut deliver = || {
        site.enqueue([text("3")]);
        relay.until("the event is delivered", |_| site.project.column::<i64>("shop.db", undelivered) == [0]);
    };

    deliver();
    site.target.execute(&site.sql("ALTER TABLE @ RENAME TO older"));
    deliver();

    drop(relay);
    assert_eq!(site.count(), "1 1");
}

/// The relay aborts after the database has committed a batch that the outbox does not know about.
#[cfg(feature = "failpoints")]
fn repeats_nothing_after_a_crash(site: &Site) {
    site.target.execute(&site.sql("DELETE FROM @"));
    site.enqueue((0..300).map(|n| text(&n.to_string())));
    let point = if matches!(site.target, Target::Sqlite(_)) {
        "ledger.after-commit:2=abort"
    } else {
        "remote.after-apply=abort"
    };
    let crashed = site.project.command(&["run"]).env("LITEPOST_FAILPOINT", point).output().unwrap();
    assert_eq!(crashed.status.code(), None, "{crashed:?}");
    assert!(!["0 0", "300 300"].contains(&site.count().as_str()));
    site.project.good(&["run", "--until-idle"]);
    assert_eq!(site.count(), "300 300");
}

fn stores_events(start: fn(&Path) -> Target) {
    let site = Site::new(start);
    keeps_every_column(&site);
    keeps_every_payload(&site);
    replays_a_dead_letter_into_an_extended_table(&site);
    recreates_a_table_that_is_renamed_while_running(&site);
    #[cfg(feature = "failpoints")]
    repeats_nothing_after_a_crash(&site);
    site.project.good(&["verify", "--remote"]);
}

#[test]
fn a_statement_is_executed_by_one_destination_and_stored_by_the_other() {
    let site = Site::new(Target::sqlite);
    let connection = site.target.config();
    site.project.configure(&format!(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.db.copy]\ntables = ['journal']\n{connection}\
             [app.shop.db.rows]\nevents_table = 'events'\nlanes = 4\n{connection}"
    ));
    let payload = r#"{"sql": "INSERT INTO journal VALUES (1, 2)", "args": []}"#;
    site.project.good(&[
        "enqueue",
        "--database",
        "shop.db",
        "--topic",
        "journal",
        "--type",
        "sql",
        "--payload",
        payload,
    ]);
    site.run();
    assert_eq!(site.target.journal(), ["1|2"]);
    assert_eq!(site.query("SELECT payload_json FROM events"), [payload]);
}

mod system {
    use super::*;

    #[test]
    fn postgres() {
        stores_events(|_| Target::postgres());
    }

    #[test]
    fn postgres_through_a_pooler() {
        stores_events(|_| Target::pooled_postgres());
    }

    #[test]
    fn mariadb() {
        stores_events(|_| Target::mariadb());
    }

    #[test]
    fn a_name_may_include_the_schema() {
        let starts: [fn(&Path) -> Target; 2] = [|_| Target::postgres(), |_| Target::mariadb()];
        for site in starts.into_iter().map(Site::new) {
            site.configure("archive.events", "");
            site.enqueue([text("1")]);
            assert!(site.refused(&["run", "--until-idle"]).contains("archive.events cannot be created"));
            site.target.execute("CREATE SCHEMA archive");
            site.run();
            assert_eq!(site.query("SELECT payload_json FROM archive.events"), ["1"]);
        }
    }

    #[test]
    fn check_reports_missing_postgres_privileges() {
        let site = Site::new(|_| Target::postgres());
        site.target.execute("CREATE ROLE guest LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC");
        for (table, expected) in
            [("events", "events cannot be created"), ("journal", "the user lacks INSERT on journal")]
        {
            site.configure(table, "");
            let config = site.project.read("litepost.toml");
            site.project.configure(&config.replace("//postgres", "//guest"));
            let output = site.refused(&["check", "--connect"]);
            assert!(output.contains(expected), "{output}");
        }
    }

    #[test]
    fn sqlite() {
        stores_events(Target::sqlite);
    }

    #[test]
    fn libsql() {
        stores_events(Target::libsql);
    }
}
