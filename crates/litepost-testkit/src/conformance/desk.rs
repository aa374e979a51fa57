//! An outbox file, a configuration and relays on it: what every case works with.
//!
//! Called by the cases, and by tests of single sinks that need more. Invariant: what counts as written is what is
//! committed to the file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use litepost::NewEvent;
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::{Relay, RunReport};
use litepost_relay::sink::{SinkFactory, SinkSettings, SinkType};
use rusqlite::Connection;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::outbox::Outbox;
use crate::Patience;

/// How long a relay may be late with its sign of life. With less, one that a busy machine holds up for that long gives its lanes
/// up and sends what was under way again: nothing is wrong then, and a case that wants every event once fails.
const LEASE: &str = "20s";
/// The longest a run may take that ends by itself.
const RUN_MAX: Duration = Duration::from_secs(120);

/// The types that [`register`] has added.
static CUSTOM: Mutex<Vec<&SinkType>> = Mutex::new(Vec::new());

/// Makes the suite accept the name of a type that is not built in. Call it when the harness is made.
pub fn register(kind: &'static SinkType) {
    CUSTOM.lock().expect("no test has panicked here").push(kind);
}

/// The factory of a registered type, or `None` for a built-in one.
fn custom_factory(kind: &str, connection: &str, directory: &Path) -> Option<Arc<dyn SinkFactory>> {
    let kind = *CUSTOM.lock().expect("no test has panicked here").iter().find(|custom| custom.name == kind)?;
    let connection = connection.parse::<toml::Value>().ok().and_then(|table| table.try_into().ok());
    let settings = SinkSettings {
        destination: "shop.out".into(),
        base_dir: directory.to_owned(),
        connection: connection.expect("the connection is an inline table"),
        options: toml::Table::new(),
        tables: BTreeMap::new(),
    };
    Some((kind.build)(&settings).expect("the connection is valid"))
}

/// What was written to the outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sent {
    /// The event's id.
    pub id: String,
    /// Its key.
    pub key: Option<String>,
    /// Its payload.
    pub body: Vec<u8>,
}

/// An outbox in a folder of its own, and an async runtime for relays on it.
#[derive(Debug)]
pub struct Desk {
    runtime: Arc<Runtime>,
    outbox: Outbox,
    folder: TempDir,
    sent: Vec<Sent>,
    /// The type and the connection of the destination.
    configured: Mutex<(String, String)>,
}

/// A relay in the background.
#[derive(Debug)]
pub struct Running {
    runtime: Arc<Runtime>,
    stop: CancellationToken,
    task: JoinHandle<RunReport>,
}

impl Desk {
    /// An empty outbox and one sink `out` of type `kind`; `keys` are lines of its table, `connection` its inline table.
    pub fn new(kind: &str, keys: &str, connection: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = Arc::new(runtime.expect("a runtime"));
        let outbox = Outbox::create(folder.path(), &runtime);
        let desk = Self { runtime, outbox, folder, sent: Vec::new(), configured: Mutex::default() };
        desk.configure(kind, keys, connection);
        desk
    }

    /// Writes the configuration anew.
    pub fn configure(&self, kind: &str, keys: &str, connection: &str) {
        *self.configured.lock().expect("no test has panicked here") = (kind.to_owned(), connection.to_owned());
        let is_custom = custom_factory(kind, connection, self.folder.path()).is_some();
        let (kind, connection) = if is_custom { ("blackhole", "{}") } else { (kind, connection) };
        let database = self.outbox.location();
        let text = format!(
            "[app.shop]\ndatabase = \"{database}\"\nlease = \"{LEASE}\"\nretain_rows = 100000\n[app.shop.sink.out]\ntype = \"{kind}\"\n\
             retry = {{ first = \"10ms\", cap = \"50ms\" }}\n{keys}\nconnection = {connection}\n"
        );
        std::fs::write(self.path("litepost.toml"), text).expect("the configuration is written");
    }

    /// A path in the folder.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The outbox file's connection.
    pub fn outbox(&self) -> &Connection {
        let Outbox::File(file) = &self.outbox else { panic!("this test needs a SQLite outbox") };
        file
    }

    pub(super) fn is_in_postgres(&self) -> bool {
        matches!(self.outbox, Outbox::Server { .. })
    }

    /// Writes one event.
    pub fn write(&mut self, event: NewEvent, key: Option<&str>, body: &[u8]) -> String {
        let id = format!("e-{:06}", self.sent.len());
        let event = event.id(&id);
        let event = if let Some(key) = key { event.key(key) } else { event };
        self.outbox.enqueue(&[event]);
        // An empty key means no key.
        self.sent.push(Sent {
            id: id.clone(),
            key: key.filter(|key| !key.is_empty()).map(str::to_owned),
            body: body.to_vec(),
        });
        id
    }

    /// Writes `count` events over `keys` keys, in one transaction. The body is the event's number.
    pub fn write_many(&mut self, count: usize, keys: usize) {
        let mut events = Vec::new();
        for n in (self.sent.len()..).take(count) {
            let (id, key, body) = (format!("e-{n:06}"), format!("k{}", n * 7 % keys), n.to_string());
            events.push(NewEvent::new("orders", body.as_str()).id(&id).key(&key).kind("Counted"));
            self.sent.push(Sent { id, key: Some(key), body: body.into() });
        }
        self.outbox.enqueue(&events);
    }

    /// Writes `count` events that were created years ago.
    pub fn write_old(&mut self, count: usize) {
        let mut rows = Vec::new();
        for n in (self.sent.len()..).take(count) {
            let (id, key, body) = (format!("e-{n:06}"), format!("k{}", n % 40), n.to_string());
            rows.push(format!("('{id}', 'orders', '{key}', '{body}', 1600000000000)"));
            self.sent.push(Sent { id, key: Some(key), body: body.into() });
        }
        let rows = rows.join(", ");
        self.outbox.query(&format!("INSERT INTO litepost_outbox (id, topic, key, payload, created_at) VALUES {rows}"));
    }

    /// Everything written so far.
    pub fn sent(&self) -> &[Sent] {
        &self.sent
    }

    /// Forgets an event that must not arrive.
    pub fn unsend(&mut self, id: &str) {
        self.sent.retain(|sent| sent.id != id);
    }

    /// Delivers what is there and returns.
    pub fn drain(&self) -> RunReport {
        let relay = self.relay();
        self.runtime
            .block_on(async { tokio::time::timeout(RUN_MAX, relay.run_until_idle(std::future::pending())).await })
            .expect("the relay comes to an end")
    }

    /// Delivers what is there, which must all go through.
    pub fn drain_everything(&self) {
        let report = self.drain();
        assert!(report.drained_everything(), "{report:?}");
    }

    /// Starts a relay that goes on until it is stopped.
    pub fn start(&self) -> Running {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let relay = self.relay();
        let task = self.runtime.spawn(async move { relay.run(async move { stopped.cancelled().await }).await });
        Running { runtime: Arc::clone(&self.runtime), stop, task }
    }

    /// One number from the outbox file.
    pub fn number(&self, sql: &str) -> i64 {
        self.text(sql).parse().unwrap_or_else(|e| panic!("{sql}: {e}"))
    }

    /// One text from the outbox file.
    pub fn text(&self, sql: &str) -> String {
        self.outbox.query(sql).unwrap_or_else(|| panic!("{sql}: no value"))
    }

    /// Events that the sink has confirmed.
    pub fn delivered(&self) -> i64 {
        self.number("SELECT coalesce(sum(delivered), 0) FROM litepost_cursor")
    }

    /// Events that were given up.
    pub fn dead(&self) -> i64 {
        self.number("SELECT count(*) FROM litepost_dead")
    }

    /// Waits until everything written is settled.
    pub fn until_settled(&self) {
        let count = self.number(self.outbox.count_sql());
        self.until("everything is settled", |desk| desk.delivered() + desk.dead() >= count);
    }

    /// Waits until `holds`.
    pub fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        self.poll(&Patience::new(), what, holds);
    }

    /// As [`Desk::until`], for a state that soon passes.
    pub fn until_transient(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        self.poll(&Patience::transient(), what, holds);
    }

    fn poll(&self, patience: &Patience, what: &str, holds: impl Fn(&Self) -> bool) {
        while !holds(self) {
            assert!(patience.is_left(), "never happened: {what} ({})", self.state());
            sleep(patience.pause());
        }
    }

    fn state(&self) -> String {
        let blocked = self.text(
            "SELECT coalesce(string_agg(concat_ws(' ', state, error_code, error), ','), '') \
             FROM litepost_blocked",
        );
        format!("delivered {}, dead {}, blocked: {blocked}", self.delivered(), self.dead())
    }

    /// The file keeps its promises.
    pub fn verify(&self) {
        self.outbox.verify();
    }

    fn relay(&self) -> Relay {
        let config = Config::load(&self.path("litepost.toml"), LoadPurpose::Deliver).unwrap_or_else(|e| panic!("{e}"));
        let mut relay = config.relay();
        let (kind, connection) = self.configured.lock().expect("no test has panicked here").clone();
        if let Some(factory) = custom_factory(&kind, &connection, self.folder.path()) {
            relay.sources[0].destinations[0].set_factory(factory);
        }
        Relay::new(relay)
    }
}

impl Running {
    /// Stops it gracefully.
    pub fn stop(self) -> RunReport {
        self.stop.cancel();
        self.runtime
            .block_on(async { tokio::time::timeout(RUN_MAX, self.task).await })
            .expect("the relay stops")
            .expect("the relay does not panic")
    }

    /// Drops every task where it stands, as a crash would, and gives its lease up.
    pub fn kill(self, desk: &Desk) {
        self.task.abort();
        let _ = self.runtime.block_on(self.task);
        desk.outbox.query("UPDATE litepost_cursor SET owner = NULL");
    }
}
