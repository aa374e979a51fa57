//! Tracked jobs in PostgreSQL, where a cancellation locks its job until it commits.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};

use crate::support::Shop;
use crate::tracking::{self, JobsApp, SINK};

fn with_app(shop: &Shop, test: impl FnOnce(&JobsApp<'_>)) {
    test(&JobsApp { project: shop, sql: &|sql| shop.sql(sql), configure: &|config| shop.configure_app(config) });
}

#[test]
fn an_operator_sees_cancels_and_stops_jobs() {
    with_app(&Shop::start(""), tracking::an_operator_sees_cancels_and_stops_jobs);
}

#[test]
fn a_dead_job_calls_its_hook_and_waits_again_after_a_replay() {
    with_app(&Shop::start(""), tracking::a_dead_job_calls_its_hook_and_waits_again_after_a_replay);
}

#[test]
fn a_cancellation_is_kept_while_its_job_could_come_back() {
    with_app(&Shop::start(""), tracking::a_cancellation_is_kept_while_its_job_could_come_back);
}

#[test]
fn a_job_that_cannot_be_tracked_waits_with_its_reason() {
    let drop_objects = [
        "DROP FUNCTION litepost_cancel_job, litepost_cancel_scheduled_job, litepost_update_dead_job CASCADE",
        "DROP VIEW litepost_relay_job_cancel, litepost_relay_job_event",
        "DROP TABLE litepost_relay_job",
        "DROP INDEX litepost_relay_job_outbox, litepost_relay_job_log, litepost_relay_job_aside",
    ];
    with_app(&Shop::start(""), |app| tracking::a_job_that_cannot_be_tracked_waits_with_its_reason(app, &drop_objects));
}

#[test]
fn jobs_keep_their_invariants() {
    with_app(&Shop::start(""), |app| tracking::model::run(app, 100));
}

/// A transaction that has cancelled a job.
struct OpenCancellation(Child);

impl OpenCancellation {
    fn begin(shop: &Shop, id: &str) -> Self {
        let mut psql = Command::new("psql");
        psql.args(["-Xq", shop.url()]).env("PGAPPNAME", id).stdin(Stdio::piped());
        let mut child = psql.spawn().unwrap();
        writeln!(child.stdin.as_mut().unwrap(), "BEGIN; INSERT INTO litepost_relay_job_cancel (id) VALUES ('{id}');")
            .unwrap();

        let sql = format!(
            "SELECT count(backend_xid) FROM pg_stat_activity WHERE application_name = '{id}' AND state = 'idle in transaction'"
        );
        litepost_testkit::until("it has cancelled", || shop.server.psql(&sql) == "1");
        Self(child)
    }

    fn end(mut self, command: &str) {
        writeln!(self.0.stdin.take().unwrap(), "{command};").unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

#[test]
fn an_open_cancellation_delays_only_its_own_job() {
    let shop = Shop::start("");
    with_app(&shop, |app| {
        app.set_up(SINK);
        for id in ["a", "b", "c"] {
            app.enqueue(id, "good");
        }
        let [committed, undone] = ["a", "b"].map(|id| OpenCancellation::begin(&shop, id));

        let mut relay = shop.relay();
        relay.until("the other job is done", |_| app.states() == "c|done|1|");
        committed.end("COMMIT");
        undone.end("ROLLBACK");
        relay.until("both have ended", |_| app.states() == "a|cancelled|0|\nb|done|1|\nc|done|1|");
        relay.terminate();
        assert_eq!(app.called_types(), ["good"; 2]);

        // The transaction decides whether a dead job calls its hook, and operators are not locked out meanwhile.
        for id in ["d", "e"] {
            app.enqueue(id, "late");
        }
        let [committed, undone] = ["d", "e"].map(|id| OpenCancellation::begin(&shop, id));
        let mut relay = shop.relay();
        relay.until_logged("cannot save a dead letter; retrying");
        assert!(shop.bad(1, &["cancel", "c"]).contains("the job is done"));
        committed.end("COMMIT");
        undone.end("ROLLBACK");

        relay.until("a hook is called", |_| app.calls().len() > 2);
        relay.terminate();
        assert!(app.states().ends_with("d|cancelled|0|expired\ne|dead|0|expired"), "{}", app.states());
        let dead_ids: Vec<_> =
            app.calls()[2..].iter().map(|call| call["headers"]["litepost-dead"]["id"].clone()).collect();
        assert_eq!(dead_ids, ["e"]);
    });
}

#[test]
fn a_cutover_moves_statuses_and_cancellations() {
    let mut shop = Shop::on(litepost_testkit::servers::Postgres::start_with(&["fsync=off"]), SINK);
    let target = shop.url().to_owned();
    shop.set_url("shop.db");
    shop.execute("shop.db", "PRAGMA journal_mode = WAL; CREATE TABLE orders (id INTEGER PRIMARY KEY)");
    shop.good(&["migrate"]);

    let sql = |sql: &str| {
        shop.execute("shop.db", sql);
        String::new()
    };
    let app = JobsApp { project: &shop, sql: &sql, configure: &|config| shop.configure_app(config) };
    app.set_up(SINK);
    app.enqueue("a", "good");
    app.enqueue("b", "bad");
    app.drain();
    app.enqueue("c", "good");
    app.enqueue("d", "good");
    shop.good(&["cancel", "c"]);
    shop.good(&["replicate", "shop.db", &target, "--until-idle"]);
    shop.good(&["replicate", "shop.db", &target, "--cutover"]);

    shop.set_url(target);
    with_app(&shop, |app| {
        assert_eq!(app.states(), "a|done|1|\nb|dead|1|permanent\nc|cancelled|0|");
        shop.write("fixed", "");
        shop.good(&["dead", "replay", "--all"]);
        app.drain();

        assert_eq!(app.states(), "a|done|1|\nb|done|1|\nc|cancelled|0|\nd|done|1|");
        assert_eq!(app.called_types(), ["good", "bad", "bad:dead", "good", "bad"]);
        assert_eq!(
            shop.sql("SELECT result FROM litepost_relay_job WHERE id = 'a'"),
            app.calls()[0]["token"].to_string()
        );
    });
}

mod extended {
    #[test]
    fn jobs_keep_their_invariants_in_a_long_run() {
        super::with_app(&crate::support::Shop::start(""), |app| crate::tracking::model::run(app, 1_500));
    }
}
