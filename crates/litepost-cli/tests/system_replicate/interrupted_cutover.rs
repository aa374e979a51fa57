//! A cutover is killed after each of its steps, and an operator then follows the hints.
//!
//! Invariants: `status` and `doctor` tell the truth, no hint destroys a write without saying so, and in the end the
//! application works on the target and each event has one outcome.

use std::os::unix::process::ExitStatusExt as _;

use litepost::failpoint::Failpoint;
use litepost_testkit::cli::{Answer, Project};
use litepost_testkit::servers::Postgres;

use crate::site::{has, postgres};

const SIGABRT: i32 = 6;

/// What the application writes to the target before the cutover is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetWrites {
    Nothing,
    Rows,
    RowsAndEvents,
}

/// An application that is about to move from `app.db` to a schema of its own.
struct MovingShop<'a> {
    project: Project,
    server: &'a Postgres,
    schema: String,
    url: String,
}

impl<'a> MovingShop<'a> {
    /// The application has created `orders` in the target, and litepost `notes`, which has no key. One event is delivered,
    /// one is scheduled and one is pending.
    fn replicated(server: &'a Postgres, schema: &str) -> Self {
        let separator = if server.url().contains('?') { '&' } else { '?' };
        let url = format!("{}{separator}schema={schema}", server.url());
        let shop = Self { project: Project::new(), server, schema: schema.to_owned(), url };
        server
            .psql(&format!("CREATE SCHEMA {schema}; CREATE TABLE {schema}.orders (id serial PRIMARY KEY, total int)"));

        shop.use_outbox("app.db");
        shop.project.execute(
            "app.db",
            "PRAGMA journal_mode = WAL;
             CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER); INSERT INTO orders VALUES (1, 10), (2, 20), (3, 30);
             CREATE TABLE notes (line TEXT); INSERT INTO notes VALUES ('kept');
             CREATE TABLE litepost_inbox (scope TEXT, message_id TEXT, processed_at INTEGER, PRIMARY KEY (scope, message_id));
             INSERT INTO litepost_inbox VALUES ('orders', 'seen', 1700000000000)",
        );
        shop.project.good(&["migrate"]);
        shop.project.execute(
            "app.db",
            "INSERT INTO litepost_outbox (topic, key, payload, deliver_after)
             VALUES ('orders', 'a', 'delivered', NULL), ('orders', 'b', 'scheduled', 4102444800)",
        );
        shop.project.good(&["run", "--until-idle"]);
        shop.project
            .execute("app.db", "INSERT INTO litepost_outbox (topic, key, payload) VALUES ('orders', 'a', 'pending')");

        assert_eq!(shop.replicate(&["--until-idle"]).code, 0);
        shop
    }

    fn use_outbox(&self, database: &str) {
        self.project.configure(&format!(
            "[app.shop]\ndatabase = '{database}'\n[app.shop.sink.audit]\ntype = 'file'\nconnection.path = 'events.jsonl'"
        ));
    }

    fn replicate(&self, flags: &[&str]) -> Answer {
        let answer = self.project.litepost(&[&["replicate", "app.db", &self.url], flags].concat());
        assert!(!answer.says("--repair") || answer.says("deletes or undoes everything"), "{answer:#?}");
        answer
    }

    fn target_sql(&self, sql: &str) -> String {
        self.server.psql(&format!("SET search_path = {}; {sql}", self.schema))
    }

    fn kill_cutover_at(&self, step: Failpoint) {
        let mut cutover = self.project.command(&["replicate", "app.db", &self.url, "--cutover"]);
        let output = cutover.env("LITEPOST_FAILPOINT", format!("{}=abort", step.name())).output().unwrap();
        assert_eq!(output.status.signal(), Some(SIGABRT), "{output:?}");
    }

    fn write_to_target(&self, writes: TargetWrites) {
        if writes == TargetWrites::Nothing {
            return;
        }
        self.target_sql(
            "UPDATE orders SET total = 11 WHERE id = 1; DELETE FROM orders WHERE id = 2; INSERT INTO orders VALUES (7, 70)",
        );
        if writes == TargetWrites::RowsAndEvents {
            self.project.good(&["migrate", "--database", &self.url]);
            self.target_sql("INSERT INTO litepost_outbox (topic, key, payload) VALUES ('orders', 'a', 'new')");
        }
    }

    /// Checks what `status` says, and returns whether it calls the cutover finished.
    fn is_shown_as_finished(&self) -> bool {
        let status = self.project.litepost(&["status"]);
        let is_finished = status.says("was cut over");
        assert_ne!(is_finished, status.says("the target is not ready"), "{}: {status:#?}", self.schema);
        assert!(is_finished || !status.says("has moved"), "{status:#?}");
        is_finished
    }

    /// Repeats the cutover, and does what its hints say, until `status` calls it finished. Returns whether the outbox moved.
    fn follow_hints(&self) -> bool {
        let mut flags = vec!["--cutover"];
        for _ in 0..3 {
            let answer = self.replicate(&flags);
            if flags.contains(&"--keep-target") {
                has(&answer.stdout, &["orders: 1 missing, 1 changed, 1 extra"]);
            }
            if self.is_shown_as_finished() {
                assert!(answer.code == 0 || answer.says("they keep their rows"), "{answer:#?}");
                return answer.says("moved the outbox");
            }

            assert_eq!(answer.code, 1, "{answer:#?}");
            if flags.contains(&"--keep-target") {
                has(&answer.stdout, &["versions, deduplication keys", "dead letters"]);
                has(&answer.stderr, &["2 events", "`litepost run --until-idle`", "`litepost skip "]);
                let commands = answer.stderr.split('`').filter(|span| span.starts_with("litepost "));
                for command in commands {
                    assert_eq!(self.project.script(command).code, 0, "{command}");
                }
            } else {
                has(&answer.stderr, &["--cutover --keep-target"]);
                flags.push("--keep-target");
            }
        }
        panic!("the hints did not finish the cutover");
    }
}

fn kill_after_each_step(writes: TargetWrites) {
    let server = postgres();
    let steps = Failpoint::ALL.iter().filter(|point| point.name().starts_with("cutover."));

    for step in steps {
        let shop = MovingShop::replicated(&server, &step.name().replace(['.', '-'], "_"));
        shop.kill_cutover_at(*step);

        assert!(!shop.is_shown_as_finished());
        let doctor = shop.project.litepost(&["doctor", "--database", "app.db"]);
        assert!(doctor.code == 1 && doctor.says("the target is not ready"), "{step:?}: {doctor:#?}");
        assert!(!doctor.says("has moved"), "{step:?}: {doctor:#?}");

        shop.write_to_target(writes);
        let has_moved_outbox = shop.follow_hints();
        let was_outbox_occupied = writes == TargetWrites::RowsAndEvents && *step != Failpoint::CutoverAfterMove;
        assert_eq!(has_moved_outbox, !was_outbox_occupied, "{step:?}");

        let late_event = "INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', 'late')";
        assert!(shop.project.database("app.db").execute_batch(late_event).is_err());

        shop.target_sql("INSERT INTO orders (total) VALUES (0); INSERT INTO notes VALUES ('new')");
        let expected_orders = if writes == TargetWrites::Nothing { "1|10 2|20 3|30 4|0" } else { "1|11 3|30 7|70 8|0" };
        assert_eq!(shop.target_sql("SELECT * FROM orders ORDER BY id").replace('\n', " "), expected_orders, "{step:?}");
        assert_eq!(
            shop.target_sql("SELECT * FROM notes UNION ALL SELECT message_id FROM litepost_inbox"),
            "kept\nnew\nseen"
        );

        shop.use_outbox(&shop.url);
        shop.project.good(&["run", "--until-idle"]);
        let payloads: Vec<_> =
            shop.project.json_lines("events.jsonl").iter().map(|event| event["payload"].clone()).collect();
        let event_count = if writes == TargetWrites::RowsAndEvents { 3 } else { 2 };
        assert_eq!(payloads, ["delivered", "pending", "new"][..event_count], "{step:?}");

        // The scheduled event has either moved, or was skipped as the hint advised.
        let scheduled_in_target = shop.target_sql("SELECT count(*) FROM litepost_blocked WHERE state = 'scheduled'");
        let skipped_in_source: Vec<i64> = shop.project.column("app.db", "SELECT count(*) FROM litepost_skip");
        assert_eq!((&*scheduled_in_target, skipped_in_source[0]), if has_moved_outbox { ("1", 0) } else { ("0", 1) });
    }
}

#[test]
fn a_killed_cutover_is_finished_by_the_same_command() {
    kill_after_each_step(TargetWrites::Nothing);
}

#[test]
fn a_killed_cutover_keeps_the_rows_that_were_written_to_the_target() {
    kill_after_each_step(TargetWrites::Rows);
}

#[test]
fn a_killed_cutover_loses_no_event_if_the_target_has_its_own() {
    kill_after_each_step(TargetWrites::RowsAndEvents);
}

#[test]
fn events_that_no_relay_has_seen_keep_the_cutover_unfinished() {
    let server = postgres();
    let shop = MovingShop::replicated(&server, "shop");
    shop.project.execute("app.db", "DELETE FROM litepost_cursor WHERE destination = 'shop.audit'");
    shop.kill_cutover_at(Failpoint::CutoverAfterFence);
    shop.write_to_target(TargetWrites::RowsAndEvents);

    let answer = shop.replicate(&["--cutover", "--keep-target"]);
    has(&answer.stderr, &["2 events for destinations that no relay has started"]);
    assert!(answer.code == 1 && !shop.is_shown_as_finished(), "{answer:#?}");
}

#[test]
fn a_cutover_that_is_repeated_with_another_url_fills_that_target() {
    let server = postgres();
    let shop = MovingShop::replicated(&server, "wrong");
    assert_eq!(shop.replicate(&["--cutover"]).code, 0);

    server.psql("CREATE SCHEMA intended");
    let name = shop
        .project
        .column::<String>("app.db", "SELECT destination FROM litepost_cursor WHERE destination GLOB 'replica.*'");
    let url = shop.url.replace("=wrong", "=intended");
    let output = shop.project.good(&["replicate", "app.db", &url, "--name", &name[0], "--cutover"]);
    has(&output, &["a relay there would deliver them too"]);
    assert_eq!(server.psql("INSERT INTO intended.orders (total) VALUES (0) RETURNING id"), "4");
}
