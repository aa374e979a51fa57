//! A litepost outbox with a backlog that stays: each drain works on a copy.
//!
//! Invariant: every drain delivers the whole backlog, or the bench ends there.

use std::future;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use litepost::connection::{self, AccessMode, ConnectionOptions};
use litepost::schema;
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::Relay;
use litepost_testkit::measure::{seed, written_bytes};
use rusqlite::{Connection, params};

use crate::{PAYLOAD_BYTES, per, watched};

/// Keys are drawn from so many.
const KEYS: i64 = 10_000;

/// An outbox, and the folder it lies in.
pub(crate) struct Outbox {
    folder: tempfile::TempDir,
    backlog: i64,
}

impl Outbox {
    /// An empty one in an application's file.
    pub(crate) fn empty() -> Self {
        Self::made(|_| {})
    }

    /// An empty one in a file of its own, as `litepost migrate` makes it: such a file can shrink.
    pub(crate) fn alone() -> Self {
        Self::made(|connection| connection::found_file(connection).unwrap())
    }

    fn made(prepare: impl FnOnce(&Connection)) -> Self {
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let outbox = Self { folder, backlog: 0 };
        let mut connection =
            ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(outbox.database()).unwrap();
        prepare(&connection);
        connection::enable_wal(&connection).unwrap();
        schema::migrate(&mut connection).unwrap();
        outbox
    }

    /// One with so many events.
    pub(crate) fn with_backlog(backlog: i64) -> Self {
        let mut outbox = Self::empty();
        outbox.fill(backlog);
        outbox
    }

    pub(crate) fn database(&self) -> PathBuf {
        self.folder.path().join("shop.db")
    }

    /// Adds events, their keys drawn by the seed; a million to a transaction.
    pub(crate) fn fill(&mut self, events: i64) {
        let connection = connection::open(self.database(), AccessMode::ReadWrite).unwrap();
        connection.pragma_update(None, "synchronous", "OFF").unwrap();
        connection.pragma_update(None, "cache_size", -100_000).unwrap();
        let mut from = 0;
        while from < events {
            let upto = events.min(from + 1_000_000);
            write(&connection, from + 1, upto);
            truncate(&connection);
            from = upto;
        }
        self.backlog += events;
    }

    /// The configuration of its destination. `keep`: nothing is pruned.
    pub(crate) fn configure(&self, durable: bool, keep: bool) -> PathBuf {
        let retain = if keep { "retain = \"never\"\n" } else { "" };
        let config = format!(
            "[app.shop]\ndatabase = \"shop.db\"\ndurable_reads = {durable}\n{retain}\
             [app.shop.sink.none]\ntype = \"blackhole\"\nconnection = {{}}\n"
        );
        let path = self.folder.path().join("litepost.toml");
        std::fs::write(&path, config).unwrap();
        path
    }

    /// Delivers everything to a destination that has had nothing.
    pub(crate) fn drain(&self, durable: bool) -> Drained {
        let copy = Self { folder: copy_of(self.folder.path()), backlog: self.backlog };
        drain(&copy.configure(durable, true), self.backlog)
    }
}

/// Copies a directory of closed databases, and syncs them so that the measured relay does not pay for it.
pub(crate) fn copy_of(directory: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for entry in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let path = copy.path().join(entry.file_name());
        std::fs::copy(entry.path(), &path).unwrap();
        std::fs::File::open(path).unwrap().sync_all().unwrap();
    }
    copy
}

/// Writes the events of these numbers in one transaction.
fn write(connection: &Connection, from: i64, upto: i64) {
    let sql = "WITH RECURSIVE n(i) AS (SELECT ?1 UNION ALL SELECT i + 1 FROM n WHERE i < ?2) \
         INSERT INTO litepost_outbox (topic, key, type, payload) \
         SELECT 'orders', ((i * 2654435761 + ?4) / 65536) % ?5, 'OrderCreated', printf('%.*c', ?3, 'x') FROM n";
    let draw = i64::try_from(seed() % (1 << 40)).unwrap();
    connection.execute(sql, params![from, upto, PAYLOAD_BYTES, draw, KEYS]).unwrap();
}

/// What a relay took to deliver everything.
pub(crate) struct Drained {
    /// Events per second, from before the start until the last was confirmed.
    pub(crate) rate: f64,
    /// Milliseconds from before the start until the first events were confirmed.
    pub(crate) start_ms: f64,
    /// Bytes written per event, until the relay had stopped.
    pub(crate) bytes: f64,
    /// Milliseconds from the last confirmation until the relay had stopped.
    pub(crate) stop_ms: f64,
}

/// Runs a relay until everything is delivered, which must be `events`.
pub(crate) fn drain(config: &Path, events: i64) -> Drained {
    let mut config = Config::load(config, LoadPurpose::Deliver).unwrap().relay();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let (before, start) = (written_bytes(), Instant::now());
    let told = Arc::new(Mutex::new((None, start)));
    let confirmed = Arc::clone(&told);
    watched::watch(&mut config, move |_| {
        let (mut told, now) = (confirmed.lock().unwrap(), Instant::now());
        told.0.get_or_insert(now);
        told.1 = now;
    });
    let report = runtime.block_on(Relay::new(config).run_until_idle(future::pending()));
    let (stopped, (first, last)) = (start.elapsed(), *told.lock().unwrap());
    let last = last.duration_since(start);
    assert_eq!(report.delivered(), events, "{report:?}");
    #[allow(clippy::cast_precision_loss, reason = "far below 2^53")]
    let bytes = (written_bytes() - before) as f64;
    Drained {
        rate: 1.0 / per(events, last.as_secs_f64()),
        start_ms: first.unwrap_or(start).duration_since(start).as_secs_f64() * 1e3,
        bytes: per(events, bytes),
        stop_ms: stopped.saturating_sub(last).as_secs_f64() * 1e3,
    }
}

pub(crate) fn truncate(connection: &Connection) {
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
}
