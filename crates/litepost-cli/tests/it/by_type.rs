//! What an operator sees of each job by its name, which is its event's type. The scenarios run on both stores.

mod beside_relay;
mod counts;
mod lists;
mod metrics;
mod skip;

use litepost_testkit::cli::{Project, Relay};
use serde_json::{Value, json};

use crate::receiver::Receiver;

/// A time at which no test runs, in seconds.
const FAR_FUTURE: &str = "4102444800";

/// An outbox with the webhook `shop.jobs`, which rejects the types that start with `bad`, and fails for good on `fatal`.
struct JobQueue {
    project: Project,
    receiver: Receiver,
    database: String,
    #[cfg(feature = "postgres")]
    server: Option<litepost_testkit::servers::Postgres>,
}

impl JobQueue {
    fn in_sqlite() -> Self {
        Self::at("shop.db")
    }

    #[cfg(feature = "postgres")]
    fn in_postgres() -> Self {
        let server = litepost_testkit::servers::Postgres::start_with(&["fsync=off"]);
        let mut queue = Self::at(&server.url());
        queue.server = Some(server);
        queue
    }

    fn at(database: &str) -> Self {
        let receiver = Receiver::start(|request| {
            let kind = request.lines().find_map(|line| line.strip_prefix("x-type: ")).unwrap_or_default();
            match kind {
                _ if kind.starts_with("bad") => (422, format!("{kind} has failed")),
                _ if kind.starts_with("fatal") => (413, String::new()),
                _ => (204, String::new()),
            }
        });
        let queue = Self {
            project: Project::new(),
            receiver,
            database: database.to_owned(),
            #[cfg(feature = "postgres")]
            server: None,
        };

        queue.configure("ordering = 'keyed'");
        queue.project.good(&["migrate"]);
        queue
    }

    /// Writes the configuration. `keys` are those of the sink.
    fn configure(&self, keys: &str) {
        self.project.configure(&format!(
            "[app.shop]\ndatabase = '{}'\nretain = '1h'\n[app.shop.sink.jobs]\ntype = 'webhook'\ntopics = ['jobs']\n\
             retry = {{ first = '1000h', cap = '1000h' }}\n{keys}\n\
             connection = {{ url = 'http://{}/', allow_private_addresses = true, headers.x-type = '{{type}}' }}\n",
            self.database, self.receiver.address
        ));
    }

    fn execute(&self, sql: &str) {
        #[cfg(feature = "postgres")]
        if let Some(server) = &self.server {
            server.psql(sql);
            return;
        }
        self.project.execute(&self.database, sql);
    }

    /// Enqueues `count` events. `key` and `deliver_after` are SQL, and they and `kind` may use the number `n`.
    fn insert(&self, count: u32, topic: &str, kind: &str, key: &str, deliver_after: &str) {
        self.execute(&format!(
            "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count}) \
             INSERT INTO litepost_outbox (topic, type, key, deliver_after, payload) \
             SELECT '{topic}', '{kind}', {key}, {deliver_after}, '{{}}' FROM numbers"
        ));
    }

    fn enqueue(&self, count: u32, kind: &str) {
        self.insert(count, "jobs", kind, "NULL", "NULL");
    }

    fn enqueue_with_key(&self, count: u32, kind: &str, key: &str) {
        self.insert(count, "jobs", kind, &format!("'{key}'"), "NULL");
    }

    fn schedule(&self, count: u32, kind: &str) {
        self.insert(count, "jobs", kind, "NULL", FAR_FUTURE);
    }

    /// Waits until the destination's status has these numbers.
    #[track_caller]
    fn until_status(&self, relay: &mut Relay, expected: &Value) {
        relay.until(&format!("the status has {expected}"), |_| {
            let status = self.project.json(&["status"]);
            expected.as_object().unwrap().iter().all(|(name, value)| status["destinations"][0][name] == *value)
        });
    }

    /// The counts of `status --by-type`.
    fn counts(&self) -> Value {
        counts_by_type(&self.project.json(&["status", "--by-type"]))
    }
}

/// The waiting, scheduled, failing and dead events of each type that has any.
fn counts_by_type(document: &Value) -> Value {
    let counts_of = |row: &Value| json!([row["waiting"], row["scheduled"], row["failing"], row["dead"]]);
    let rows = document["types"].as_array().unwrap().iter();
    rows.map(|row| (row["type"].as_str().unwrap(), counts_of(row)))
        .filter(|(_, counts)| *counts != json!([0, 0, 0, 0]))
        .collect()
}

#[track_caller]
fn get_json(relay: &mut Relay, path: &str) -> Value {
    let (status, text) = relay.get(path);
    assert_eq!(status, 200, "{text}");
    serde_json::from_str(&text).unwrap()
}

/// The page that previews a form of the dashboard.
fn preview(relay: &mut Relay, operation: &str, fields: &str) -> String {
    let page = relay.get("/destinations/0/shop.jobs").1;
    let token = page.split_once("name=\"csrf\" value=\"").unwrap().1.split_once('"').unwrap().0;
    relay.request("POST", &format!("/act/{operation}"), &format!("csrf={token}&{fields}")).1
}

/// `text` with one space between the words of each line.
fn squeeze(text: &str) -> String {
    text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n").collect()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
}

/// Defines a test on each store for each scenario.
macro_rules! on_both_stores {
    ($($scenario:ident),* $(,)?) => {
        mod sqlite {
            $(#[test]
            fn $scenario() {
                super::$scenario(&super::JobQueue::in_sqlite());
            })*
        }

        #[cfg(feature = "postgres")]
        mod system {
            $(#[test]
            fn $scenario() {
                super::$scenario(&super::JobQueue::in_postgres());
            })*
        }
    };
}
use on_both_stores;
