//! Tracked jobs in SQLite, and the limits on a handler's stop and on its process.

use std::collections::BTreeMap;
use std::net::TcpListener;

use litepost_testkit::cli::Project;
use rusqlite::types::Value;

use crate::tracking::{self, JobsApp, SINK};

/// Runs `test` with a new outbox.
fn with_app(test: impl FnOnce(&JobsApp<'_>)) {
    let project = Project::new();
    project.good(&["migrate", "--database", "shop.db"]);
    let connection = project.database("shop.db");

    let to_text = |value| match value {
        Value::Text(text) => text,
        Value::Integer(number) => number.to_string(),
        _ => String::new(),
    };
    let sql = |sql: &str| {
        let mut statement = connection.prepare(sql).unwrap();
        let columns = 0..statement.column_count();
        let rows = statement.query_map([], |row| {
            Ok(columns.clone().map(|index| to_text(row.get_unwrap(index))).collect::<Vec<_>>().join("|"))
        });
        rows.unwrap().map(Result::unwrap).collect::<Vec<_>>().join("\n")
    };
    let configure = |config: &str| project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{config}"));

    test(&JobsApp { project: &project, sql: &sql, configure: &configure });
}

#[test]
fn an_operator_sees_cancels_and_stops_jobs() {
    with_app(tracking::an_operator_sees_cancels_and_stops_jobs);
}

#[test]
fn a_dead_job_calls_its_hook_and_waits_again_after_a_replay() {
    with_app(tracking::a_dead_job_calls_its_hook_and_waits_again_after_a_replay);
}

#[test]
fn a_cancellation_is_kept_while_its_job_could_come_back() {
    with_app(tracking::a_cancellation_is_kept_while_its_job_could_come_back);
}

#[test]
fn a_job_that_cannot_be_tracked_waits_with_its_reason() {
    let drop_objects = [
        "DROP TRIGGER litepost_relay_job_cancelled",
        "DROP TABLE litepost_relay_job_cancel",
        "DROP TABLE litepost_relay_job",
        "DROP INDEX litepost_relay_job_outbox",
        "DROP INDEX litepost_relay_job_aside",
    ];
    with_app(|app| tracking::a_job_that_cannot_be_tracked_waits_with_its_reason(app, &drop_objects));
}

#[test]
fn a_restored_backup_has_the_statuses_and_cancellations() {
    with_app(|app| {
        app.set_up(SINK);
        app.enqueue("a", "good");
        app.drain();
        app.enqueue("b", "good");
        app.enqueue("c", "good");
        app.project.good(&["cancel", "b"]);
        app.project.good(&["backup", "--database", "shop.db", "backup.db"]);

        app.project.configure(&format!("[app.shop]\ndatabase = 'backup.db'\n{SINK}"));
        app.project.good(&["adopt"]);
        app.drain();
        let states = app.project.column::<String>("backup.db", "SELECT state FROM litepost_relay_job ORDER BY id");
        assert_eq!(states, ["done", "cancelled", "done"]);
        assert_eq!(app.called_types(), ["good"; 2]);
    });
}

#[test]
fn a_stop_timeout_interrupts_calls_and_requests_without_using_an_attempt() {
    let silent_server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent_server.local_addr().unwrap();
    let webhook = format!(
        "[app.shop.sink.hook]\ntype = 'webhook'\ntimeout = '1h'\nconnection = {{ url = 'http://{address}', allow_private_addresses = true }}"
    );

    with_app(|app| {
        app.set_up(&format!("{SINK}timeout = '1h'\n{webhook}"));
        app.enqueue("a", "long");
        let mut relay = app.project.start(&["run", "--stop-timeout", "0.2"]);
        let _request = silent_server.accept().unwrap();
        relay.until("the job reports", |_| !(app.sql)("SELECT progress FROM litepost_relay_job").is_empty());

        assert_eq!(relay.terminate(), Some(0));
        assert!(!relay.log().contains("did not finish in time"), "{}", relay.log());
        assert_eq!(app.states(), "a|waiting|1|");
        assert_eq!(
            (app.sql)("SELECT count(owner), sum(acked), (SELECT count(*) FROM litepost_blocked) FROM litepost_cursor"),
            "0|0|0"
        );
    });
}

#[test]
fn a_process_ends_normally_after_max_calls() {
    with_app(|app| {
        app.set_up(&format!("{SINK}connection.max_calls = 2"));
        for id in ["a", "b", "c", "d", "e"] {
            app.enqueue(id, "good");
        }
        app.drain();

        let mut ids_by_process = BTreeMap::<String, String>::new();
        for call in app.calls() {
            assert_eq!(call["attempt"], 1);
            ids_by_process.entry(call["pid"].to_string()).or_default().push_str(call["id"].as_str().unwrap());
        }
        let ids_by_exit: Vec<_> = app.project.read("exits").lines().map(|pid| ids_by_process[pid].clone()).collect();
        assert_eq!(ids_by_exit, ["ab", "cd", "e"]);
    });
}

mod system {
    #[test]
    fn jobs_keep_their_invariants() {
        super::with_app(|app| crate::tracking::model::run(app, 150));
    }
}

mod extended {
    #[test]
    fn jobs_keep_their_invariants_in_a_long_run() {
        super::with_app(|app| crate::tracking::model::run(app, 2_000));
    }
}
