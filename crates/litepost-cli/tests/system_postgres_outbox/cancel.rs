//! Cancelling scheduled events. Each scenario runs on SQLite and on PostgreSQL, with the same SQL.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use litepost_testkit::servers::Postgres;
use litepost_testkit::until;
use serde_json::{Value, json};

use crate::support::{FILE, Shop, each};

/// The year 2100, in seconds.
const LATER: i64 = 4_102_444_800;
const CANCEL: &str = "INSERT INTO litepost_relay_cancel";

/// An application and its outbox.
struct App {
    shop: Shop,
    /// The schema on the server, which is the outbox unless the URL of `shop` names a file.
    postgres_url: String,
}

impl App {
    fn new(is_sqlite: bool, config: &str) -> Self {
        let mut shop = Shop::on(Postgres::start_with(&["fsync=off"]), config);
        let postgres_url = shop.url().to_owned();
        if is_sqlite {
            shop.set_url("shop.db");
        }
        shop.good(&["migrate"]);
        Self { shop, postgres_url }
    }

    /// Runs `sql` in a transaction, and `meanwhile` before its commit. Returns the rows.
    fn transaction(&self, sql: &str, meanwhile: impl FnOnce()) -> String {
        let (program, options, begin) = if self.shop.url() == self.postgres_url {
            ("psql", ["-XAtq", "--set=ON_ERROR_STOP=1", "--dbname"], "BEGIN")
        } else {
            ("sqlite3", ["-bail", "-cmd", ".timeout 60000"], "BEGIN IMMEDIATE")
        };
        let mut shell = Command::new(program);
        shell.args(options).arg(self.shop.url()).current_dir(self.shop.folder());
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = shell.stdin.take().unwrap();
        writeln!(input, "{begin}; {sql}; SELECT 'end';").unwrap();
        let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
        let rows: Vec<String> = lines.by_ref().take_while(|line| line != "end").collect();
        meanwhile();
        writeln!(input, "COMMIT;").unwrap();
        drop(input);
        assert!(shell.wait().unwrap().success(), "{sql}");
        rows.join(" ")
    }

    fn sql(&self, sql: &str) -> String {
        self.transaction(sql, || ())
    }

    fn cancel(&self, id: &str) -> bool {
        self.sql(&by_id(id)) == "1"
    }

    /// The sorted payloads in the file destination.
    fn payloads(&self) -> Value {
        let mut events = self.shop.delivered();
        events.sort_by_key(|event| event["payload"].to_string());
        each(&events, "payload")
    }

    fn states(&self, id: &str) -> Value {
        each(self.shop.json(&["where", id])["events"][0]["destinations"].as_array().unwrap(), "state")
    }

    fn cancelled(&self) -> Value {
        self.shop.json(&["status"])["set_aside"][0]["cancelled"].clone()
    }

    /// Lets a relay read the log, and prunes it. Scheduled events make the relay's exit status 1.
    fn set_aside(&self) {
        self.sql("INSERT INTO litepost_outbox (topic, payload) VALUES ('mail', '0')");
        self.shop.litepost(&["run", "--until-idle"]);
        self.shop.good(&["prune", "--now"]);
    }
}

fn now() -> i64 {
    litepost_store::clock::wall().0
}

/// An event of the topic `mail`, whose `dedup_key` is its id.
fn schedule(id: &str, payload: u32, due: i64) -> String {
    format!(
        "INSERT INTO litepost_outbox (id, topic, dedup_key, payload, deliver_after) \
         VALUES ('{id}', 'mail', '{id}', '{payload}', {due})"
    )
}

fn by_id(id: &str) -> String {
    format!("{CANCEL} (id) VALUES ('{id}') RETURNING 1")
}

fn by_key(key: &str) -> String {
    format!("{CANCEL} (topic, dedup_key) VALUES ('mail', '{key}') RETURNING 1")
}

macro_rules! on_both_stores {
    ($($scenario:ident,)*) => {$(
        mod $scenario {
            #[test]
            fn on_sqlite() {
                super::$scenario(true);
            }

            #[test]
            fn on_postgres() {
                super::$scenario(false);
            }
        }
    )*};
}

on_both_stores! {
    rescheduling_cancels_only_the_old_event,
    a_cancellation_that_commits_after_the_due_time_keeps_its_promise,
    an_event_that_is_set_aside_is_cancelled_counted_and_pruned,
    neither_a_rewind_nor_a_new_destination_delivers_it,
    a_cancelled_unrouted_event_is_not_delivered_later,
    a_skip_leaves_it_cancellable_and_a_replay_does_not,
    operators_cancel_by_command_and_over_http,
    a_cancellation_and_an_older_relay_exclude_each_other,
}

fn a_cancellation_and_an_older_relay_exclude_each_other(is_sqlite: bool) {
    const ACQUIRE: &str = r#"UPDATE litepost_cursor SET owner = 'old', lease_ms = 1, holder = '{"version":"0.1.0"}'"#;
    let app = App::new(is_sqlite, FILE);
    app.shop.good(&["run", "--until-idle"]);
    app.sql(&schedule("a", 1, LATER));
    let (program, option) = if is_sqlite { ("sqlite3", "-cmd") } else { ("psql", "--command") };
    let mut shell = Command::new(program);
    let refused = shell.args([option, ACQUIRE, app.shop.url()]).current_dir(app.shop.folder()).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("this relay is older than the database"));

    // It took the lane before the migration.
    app.sql(r#"UPDATE litepost_cursor SET holder = '{"version":"0.1.0"}'; UPDATE litepost_cursor SET owner = 'old', lease_ms = 1"#);
    assert!(app.shop.bad(2, &["cancel", "a"]).contains("an older relay holds a lane"));
    app.shop.litepost(&["run", "--until-idle"]);
    assert!(app.cancel("a"));
}

fn rescheduling_cancels_only_the_old_event(is_sqlite: bool) {
    let app = App::new(is_sqlite, FILE);
    app.sql(&schedule("a", 1, LATER));
    let (a, b) = ([by_id("a"), schedule("a", 2, 1_000_000_000)], [schedule("b", 3, LATER), by_key("b")]);
    assert_eq!(app.sql(&[a.join(";"), b.join(";"), by_key("b"), schedule("b", 4, 1_000_000_000)].join(";")), "1 1");
    app.sql(&schedule("b", 5, 1_000_000_000));
    assert!(!app.cancel("a"), "it is due");
    assert!(!app.cancel("unknown"));
    app.shop.good(&["run", "--until-idle"]);
    assert_eq!(app.payloads(), json!([2, 4]));
    assert_eq!((app.states("a"), app.cancelled()), (json!(["delivered"]), json!(2)));
    let status = app.shop.status("file");
    assert_eq!([&status["pending"], &status["dead"], &status["delivered"]], [0, 0, 2]);
    app.shop.good(&["verify"]);
}

fn a_cancellation_that_commits_after_the_due_time_keeps_its_promise(is_sqlite: bool) {
    let app = App::new(is_sqlite, FILE);
    let mut relay = app.shop.relay();
    let due = now() + 4_000;
    app.sql(&[schedule("a", 1, due), schedule("b", 2, due)].join(";"));
    relay.until("both are scheduled", |_| app.sql("SELECT count(*) FROM litepost_blocked") == "2" || now() > due);
    let cancelled = app.transaction(&by_id("a"), || until("both are overdue", || now() > due + 1_000));
    relay.until("nothing is pending", |_| app.sql("SELECT count(*) FROM litepost_blocked") == "0");
    // On a slow machine the cancellation may come too late, and must then say so.
    assert_eq!(app.payloads(), if cancelled == "1" { json!([2]) } else { json!([1, 2]) });
    assert!(!app.cancel("b"));
    app.shop.good(&["verify"]);
}

fn an_event_that_is_set_aside_is_cancelled_counted_and_pruned(is_sqlite: bool) {
    let app = App::new(is_sqlite, FILE);
    app.sql("UPDATE litepost_meta SET value = '0' WHERE name = 'dedup_window_ms'");
    app.sql(&[schedule("a", 1, LATER), schedule("b", 2, LATER), schedule("c", 3, LATER)].join(";"));
    app.set_aside();
    assert_eq!(app.sql("SELECT count(*) FROM litepost_aside"), "3");
    assert_eq!(app.sql(&[by_id("a"), by_key("b")].join(";")), "1 1");
    assert_eq!(app.shop.status("file")["pending"], 1, "before any relay has noticed");
    assert_eq!([app.states("a"), app.states("c")], [json!(["cancelled"]), json!(["blocked"])]);
    app.shop.good(&["verify"]);
    let mut relay = app.shop.relay();
    relay.until("the relay has settled them", |_| app.sql("SELECT count(*) FROM litepost_blocked") == "1");
    drop(relay);
    app.shop.good(&["prune", "--now"]);
    assert_eq!(app.sql("SELECT count(*) FROM litepost_relay_cancelled; SELECT id FROM litepost_aside"), "0 c");
    assert!(app.shop.good(&["status"]).contains("2 scheduled events cancelled so far"));
    app.shop.good(&["verify"]);
}

fn neither_a_rewind_nor_a_new_destination_delivers_it(is_sqlite: bool) {
    let app = App::new(is_sqlite, FILE);
    let due = now() + 2_000;
    let cancelled = app.sql(&[schedule("a", 1, due), by_id("a"), schedule("b", 2, due)].join(";"));
    until("both are due", || now() > due);
    app.shop.good(&["run", "--until-idle"]);
    app.shop.good(&["rewind", "shop.file", "--to", "1"]);
    app.shop.configure_app(&format!("{FILE}{}", FILE.replace("sink.file", "sink.new").replace("events.", "new.")));
    app.shop.good(&["run", "--until-idle"]);
    assert_eq!(app.shop.status("new")["delivered"], if cancelled == "1" { 1 } else { 2 });
    if cancelled == "1" {
        assert!(app.shop.delivered().iter().all(|event| event["id"] == "b"));
        assert_eq!(app.states("a"), json!(["cancelled", "cancelled"]));
    }
    app.shop.good(&["verify"]);
}

fn a_cancelled_unrouted_event_is_not_delivered_later(is_sqlite: bool) {
    let app = App::new(is_sqlite, &format!("{FILE}topics = ['orders']\n"));
    app.sql(&schedule("a", 1, LATER));
    app.set_aside();
    let unrouted = || app.shop.json(&["status"])["set_aside"][0]["unrouted"][0]["events"].clone();
    assert_eq!(unrouted(), 2);
    assert!(app.cancel("a"));
    assert_eq!(unrouted(), 1);
    app.shop.configure_app(FILE);
    app.shop.good(&["run", "--until-idle"]);
    assert_eq!((app.payloads(), app.sql("SELECT count(*) FROM litepost_blocked")), (json!([0]), "0".into()));
    app.shop.good(&["verify"]);
}

fn a_skip_leaves_it_cancellable_and_a_replay_does_not(is_sqlite: bool) {
    let app = App::new(is_sqlite, FILE);
    app.sql(&[schedule("a", 1, LATER), schedule("b", 2, LATER), schedule("c", 3, LATER)].join(";"));
    app.shop.good(&["run", "--until-idle"]);
    assert!(app.cancel("c"));
    app.shop.good(&["skip", "shop.file", "1", "2", "3"]);
    let mut relay = app.shop.relay();
    relay.until("nothing is pending", |_| app.sql("SELECT count(*) FROM litepost_blocked") == "0");
    assert_eq!(app.sql("SELECT id FROM litepost_dead ORDER BY dead_id"), "a b");
    app.shop.good(&["dead", "replay", "1"]);
    assert_eq!([app.cancel("a"), app.cancel("b")], [false, true]);
}

fn operators_cancel_by_command_and_over_http(is_sqlite: bool) {
    let app = App::new(is_sqlite, FILE);
    app.sql(&["a", "b", "c"].map(|id| schedule(id, 1, LATER)).join(";"));
    let shop = &app.shop;
    assert!(shop.good(&["cancel", "a", "--dry-run"]).contains("would cancel"));
    assert_eq!(shop.json(&["cancel", "a", "--reason", "withdrawn"])["cancelled"], true);
    assert!(shop.bad(1, &["cancel", "a"]).contains("nothing was cancelled"));
    assert!(shop.bad(1, &["cancel", ""]).contains("either an id, or a topic and a dedup_key"));
    shop.good(&["cancel", "--topic", "mail", "--dedup-key", "b"]);
    assert_eq!(shop.good(&["audit"]).matches("cancel").count(), 2);

    let mut relay = shop.relay();
    relay.until("c is listed", |relay| relay.get("/api/scheduled").1.contains(r#""id":"c""#));
    assert!(relay.get("/scheduled").1.contains("/act/outbox/cancel"));
    let mut cancel = |body| relay.request("POST", "/api/outbox/cancel", body);
    assert!(cancel(r#"{"topic": "mail"}"#).1.contains("either an id"));
    for expected in [true, false] {
        assert_eq!(serde_json::from_str::<Value>(&cancel(r#"{"id": "c"}"#).1).unwrap()["cancelled"], expected);
    }
    assert!(relay.get("/api/scheduled").1.contains(r#""total":0"#));
    assert!(relay.get("/api/timeline/0/3").1.contains(r#""standing":"cancelled""#));
}

#[test]
fn cancellations_move_to_postgres() {
    let mut app = App::new(true, FILE);
    app.sql("CREATE TABLE orders (id INTEGER PRIMARY KEY)");
    app.sql(&[schedule("a", 1, LATER), by_id("a"), schedule("b", 2, LATER)].join(";"));
    app.shop.good(&["replicate", "shop.db", &app.postgres_url, "--until-idle"]);
    app.shop.good(&["replicate", "shop.db", &app.postgres_url, "--cutover"]);
    let old = app.shop.database("shop.db");
    assert!(old.execute_batch(&by_id("b")).unwrap_err().to_string().contains("has moved to PostgreSQL"));
    app.shop.set_url(&app.postgres_url);
    assert_eq!([app.cancel("a"), app.cancel("b")], [false, true]);
    app.sql(&schedule("a", 3, 1_000_000_000));
    app.shop.good(&["run", "--until-idle"]);
    assert_eq!((app.payloads(), app.cancelled()), (json!([3]), json!(2)));
    assert_eq!(app.sql("SELECT name FROM litepost_meta WHERE name LIKE 'min%'"), "min_producer_version_2");
}
