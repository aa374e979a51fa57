//! Tracked jobs and hooks, with plain SQL and a program that speaks the exec protocol. The tests of both stores run these.

pub(crate) mod model;

use litepost_testkit::cli::Project;
use serde_json::{Value, json};

/// The sink `shop.jobs`, whose keys may follow.
pub(crate) const SINK: &str = "[app.shop.sink.jobs]\ntype = 'handler'\ntopics = ['jobs']\nordering = 'keyed'\n\
    connection.command = ['python3', '-S', 'worker.py']\nretry = { first = '50ms', cap = '50ms', max_attempts = 2 }\n";

/// The app `shop`, with a migrated outbox.
pub(crate) struct JobsApp<'a> {
    pub(crate) project: &'a Project,
    /// Runs one statement, and returns its rows as `psql` prints them.
    pub(crate) sql: &'a dyn Fn(&str) -> String,
    /// Writes the configuration; the text follows the app's `database`.
    pub(crate) configure: &'a dyn Fn(&str),
}

impl JobsApp<'_> {
    pub(crate) fn set_up(&self, config: &str) {
        self.project.write("worker.py", include_str!("worker.py"));
        (self.configure)(config);
    }

    /// Enqueues a tracked job. One of the type `late` has expired.
    pub(crate) fn enqueue(&self, id: &str, kind: &str) {
        let expires_at = if kind == "late" { "1500000000000" } else { "NULL" };
        (self.sql)(&format!(
            "INSERT INTO litepost_outbox (id, topic, type, payload, headers, expires_at) \
             VALUES ('{id}', 'jobs', '{kind}', '{{\"n\": 7}}', '{{\"litepost-track\": \"1\", \"user\": \"ann\"}}', {expires_at})"
        ));
    }

    /// Each row's id, state, attempt and reason.
    pub(crate) fn states(&self) -> String {
        (self.sql)("SELECT id, state, attempt, reason FROM litepost_relay_job ORDER BY id")
    }

    pub(crate) fn calls(&self) -> Vec<Value> {
        self.project.json_lines("calls")
    }

    pub(crate) fn called_types(&self) -> Vec<String> {
        self.calls().iter().map(|call| call["type"].as_str().unwrap().to_owned()).collect()
    }

    /// The status in `litepost where`, without its time.
    fn status(&self, id: &str) -> Value {
        let mut status = self.project.json(&["where", id])["events"][0]["job"].clone();
        assert!(status.as_object_mut().unwrap().remove("updated_at").unwrap().as_i64().unwrap() > 1_700_000_000_000);
        status
    }

    pub(crate) fn drain(&self) {
        self.project.good(&["run", "--until-idle"]);
    }
}

pub(crate) fn an_operator_sees_cancels_and_stops_jobs(app: &JobsApp<'_>) {
    app.set_up(SINK);
    for (id, kind) in [("a", "long"), ("b", "good"), ("c", "large"), ("d", "reset")] {
        app.enqueue(id, kind);
    }
    let mut relay = app.project.start(&["run", "--admin", "127.0.0.1:0"]).listening();
    relay.until("a reports", |_| app.status("a")["progress"] == json!({ "percent": 40 }));

    let (_, page) = relay.get("/events/0/a");
    assert!(["running, attempt 1", "percent", "Stop…"].iter().all(|text| page.contains(text)), "{page}");
    assert!(relay.get("/events/0/b").1.contains("Cancel…"));

    assert!(app.project.good(&["cancel", "b", "--dry-run"]).contains("would cancel the job"));
    assert_eq!(app.status("b")["state"], "waiting");
    assert!(app.project.good(&["cancel", "b"]).contains("cancelled the job"));
    assert!(app.project.bad(1, &["cancel", "b"]).contains("the job is cancelled"));
    assert!(app.project.bad(1, &["cancel", "a"]).contains("litepost cancel a --stop"));
    let (_, answer) = relay.request("POST", "/api/outbox/cancel", r#"{"id": "a", "stop": true}"#);
    assert_eq!(serde_json::from_str::<Value>(&answer).unwrap()["cancelled"], true);

    relay.until("all have ended", |_| app.states() == "a|cancelled|1|\nb|cancelled|0|\nc|done|1|\nd|done|1|");
    assert_eq!(app.called_types(), ["long", "large", "reset"]);
    assert_eq!(app.status("d")["progress"], Value::Null);
    assert_eq!((app.sql)("SELECT count(*) FROM litepost_dead"), "0");

    let error = "the result was not stored: it has 65537 bytes, and the limit is 65536";
    let progress = "x".repeat(4_094);
    let expected = json!({
        "state": "done", "attempt": 1, "progress": progress, "result": null, "reason": null, "error": error, "stopping": false,
    });
    assert_eq!(app.status("c"), expected);

    // A status outlasts its event.
    relay.until("a is pruned", |_| {
        app.project.good(&["prune"]);
        app.project.good(&["where", "a"]).contains("whose event was pruned\n  job      cancelled, attempt 1")
    });
    assert!(relay.get("/events/0/a").1.contains("cancelled, attempt 1"));

    app.enqueue("d", "good");
    relay.until("the reused id is refused", |_| (app.sql)("SELECT id, error_code FROM litepost_dead") == "d|id_reused");
    assert_eq!(app.called_types().len(), 3);
}

pub(crate) fn a_dead_job_calls_its_hook_and_waits_again_after_a_replay(app: &JobsApp<'_>) {
    // No process has started when the first job dies, and the hook must bypass `where`.
    app.set_up(&format!("{SINK}where = \"topic = 'jobs'\""));
    app.enqueue("a", "late");
    app.drain();
    let [hook] = &app.calls()[..] else { panic!("{:?}", app.calls()) };
    let details = json!({ "id": "a", "reason": "expired", "error": null, "attempts": 0 });
    assert_eq!((&hook["type"], &hook["payload"]), (&json!("late:dead"), &json!({ "n": 7 })));
    assert_eq!(hook["headers"], json!({ "user": "ann", "litepost-dead": details }));

    // A release that cannot start has the hooks of the last one.
    app.project.write("broken", "");
    app.enqueue("b", "late");
    app.project.bad(1, &["run", "--until-idle"]);
    std::fs::remove_file(app.project.path("broken")).unwrap();

    app.enqueue("c", "crash");
    app.project.good(&["skip", "shop.jobs", "--type", "crash"]);
    app.enqueue("d", "bad");
    app.drain();
    assert_eq!(app.called_types(), ["late:dead", "late:dead", "bad", "bad:dead"]);
    assert_eq!(app.states(), "a|dead|0|expired\nb|dead|0|expired\nc|dead|0|skipped\nd|dead|1|permanent");
    assert_eq!(app.status("d")["error"], "line 3 has no date");

    app.set_up(&SINK.replace("sink.jobs", "sink.work"));
    app.project.good(&["rename", "shop.jobs", "shop.work"]);
    app.project.good(&["dead", "replay", "--all", "--type", "bad"]);
    assert!(app.states().ends_with("c|dead|0|skipped\nd|waiting|1|"), "{}", app.states());

    app.project.write("fixed", "");
    app.drain();
    let status = app.status("d");
    assert_eq!([&status["state"], &status["error"]], [&json!("done"), &Value::Null]);
    assert_eq!(status["result"], app.calls()[4]["token"]);

    app.enqueue("e", "crash");
    litepost_testkit::until("e is dead", || app.project.litepost(&["run", "--until-idle"]).code == 0);
    assert_eq!(app.status("e")["error"], "the job's process ended unexpectedly");
    app.project.good(&["verify"]);
}

pub(crate) fn a_cancellation_is_kept_while_its_job_could_come_back(app: &JobsApp<'_>) {
    app.set_up(&format!("retain_jobs = '0s'\n{SINK}"));
    app.enqueue("a", "late");
    app.project.good(&["cancel", "a"]);
    app.enqueue("b", "good");
    app.enqueue("c", "good");
    app.drain();

    // The newest event is never pruned.
    app.project.good(&["prune"]);
    assert_eq!(app.states(), "a|cancelled|0|expired\nc|done|1|");

    app.project.good(&["dead", "replay", "--all"]);
    app.enqueue("d", "good");
    app.drain();
    app.project.good(&["prune"]);
    assert_eq!(app.states(), "d|done|1|");
    assert_eq!(app.called_types(), ["good"; 3]);
}

/// `drop_objects` leaves the outbox as 0.1.8 creates it.
pub(crate) fn a_job_that_cannot_be_tracked_waits_with_its_reason(app: &JobsApp<'_>, drop_objects: &[&str]) {
    let reasons = || (app.sql)("SELECT destination, attempts, error FROM litepost_blocked");
    app.set_up(SINK);
    for sql in drop_objects {
        (app.sql)(sql);
    }
    app.enqueue("a", "good");
    app.enqueue("b", "late");

    app.project.bad(1, &["run", "--until-idle"]);
    assert_eq!(reasons(), "shop.jobs|0|the outbox has no table for tracked jobs; run `litepost migrate`");
    assert_eq!(app.called_types(), ["late:dead"], "a hook needs no tracking");
    assert!(app.project.bad(1, &["cancel", "a"]).contains("no such scheduled event"));
    app.project.good(&["verify"]);

    app.project.good(&["migrate"]);
    litepost_testkit::until("a has run", || app.project.litepost(&["run", "--until-idle"]).code == 0);
    assert_eq!(app.states(), "a|done|1|");

    app.set_up(&format!("{SINK}{}start = 'now'\nconnection.env.COPY = '1'", SINK.replace("sink.jobs", "sink.more")));
    app.drain();
    app.enqueue("c", "good");
    app.project.bad(1, &["run", "--until-idle"]);
    assert!(
        reasons().ends_with("runs this tracked job too; give each sink for jobs its own `topics`"),
        "{}",
        reasons()
    );
    assert_eq!(app.called_types(), ["late:dead", "good", "good"]);
}
