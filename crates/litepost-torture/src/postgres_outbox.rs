//! A run's outbox in a PostgreSQL schema of its own.
//!
//! Invariants: nothing starts unless the URL selects that schema, because the database may hold a real outbox. While faults are
//! injected, the run's thread never waits for the server, which only that thread can thaw.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::TortureError;
use crate::check::{EventName, FaultPeriod};
use crate::run::HANDS_MS;
use crate::session::PostgresSession;
use crate::stage::event_of;

const SCHEMA: &str = "litepost_torture_outbox";
/// The application's tables: a row for each event, and one for each key.
const TABLES: &str = "CREATE TABLE torture_rows (p bigint, n bigint, PRIMARY KEY (p, n)); \
    CREATE TABLE torture_keys (p bigint, key bigint, n bigint NOT NULL, PRIMARY KEY (p, key))";

pub(crate) struct PostgresOutbox {
    program: PathBuf,
    folder: PathBuf,
    /// The URL for checks.
    direct: String,
    /// The URL for producers and relays.
    proxied: String,
    /// The thread of [`watch_takeovers`], which ends when the sender is dropped.
    watcher: Option<(mpsc::Sender<()>, JoinHandle<Vec<FaultPeriod>>)>,
}

impl PostgresOutbox {
    /// Replaces the schema with an empty outbox. Times are counted from `began`.
    pub(crate) fn create(
        program: &Path,
        folder: &Path,
        (direct, proxied): (&str, &str),
        began: Instant,
    ) -> Result<Self, TortureError> {
        let (direct, proxied) = (in_schema(direct)?, in_schema(proxied)?);
        let mut outbox =
            Self { program: program.to_owned(), folder: folder.to_owned(), direct, proxied, watcher: None };
        let session = outbox.connect()?;
        if session.query(&format!("SELECT WHERE current_setting('search_path') = '{SCHEMA}'"))?.is_empty() {
            return Err(TortureError::PostgresOutbox("the server ignores the search_path of the connection"));
        }
        session.execute(&format!(
            "DROP SCHEMA IF EXISTS {SCHEMA} CASCADE; CREATE SCHEMA {SCHEMA}; {}; {TABLES}",
            litepost_postgres::schema::ddl()
        ))?;
        let (stop, stopped) = mpsc::channel();
        let url = outbox.direct.clone();
        outbox.watcher = Some((stop, std::thread::spawn(move || watch_takeovers(&url, began, &stopped))));
        Ok(outbox)
    }

    /// The URL for producers and relays.
    pub(crate) fn url(&self) -> &str {
        &self.proxied
    }

    /// A connection that bypasses the proxy.
    pub(crate) fn connect(&self) -> Result<PostgresSession, TortureError> {
        PostgresSession::open(&self.direct)
    }

    /// Blocks the sequencer and all changes of the delivery state for `ms`, if the server can be reached.
    pub(crate) fn lock(&self, ms: u64) {
        let url = self.direct.clone();
        let sql = format!(
            "BEGIN; SET LOCAL lock_timeout = '200ms'; LOCK TABLE litepost_cursor, litepost_head IN EXCLUSIVE MODE; \
             SELECT pg_sleep({ms} / 1000.0); COMMIT"
        );
        std::thread::spawn(move || PostgresSession::open(&url).and_then(|session| session.execute(&sql)));
    }

    /// Waits for the last transactions of the killed producers, and returns when the webhook's lanes were taken over.
    pub(crate) fn finish(&mut self) -> Result<Vec<FaultPeriod>, TortureError> {
        self.connect()?.execute("BEGIN; LOCK TABLE torture_rows; COMMIT")?;
        let Some((stop, watcher)) = self.watcher.take() else { return Ok(Vec::new()) };
        drop(stop);
        Ok(watcher.join().unwrap_or_default())
    }

    /// The webhook's [`crate::stage::TortureInstallation::lease_steps`].
    pub(crate) fn lease_steps(&self) -> Result<Vec<i64>, TortureError> {
        let sql = "SELECT token + (owner IS NULL)::int FROM litepost_cursor WHERE destination = 'torture.webhook' ORDER BY lane";
        self.connect()?.query(sql)?.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    /// The report of `litepost verify`, if it finds a problem.
    pub(crate) fn verify(&self) -> Result<Option<String>, TortureError> {
        let Output { status, stdout, stderr } = Command::new(&self.program)
            .args(["verify", "--config", "litepost.toml", "--remote"])
            .current_dir(&self.folder)
            .stdin(Stdio::null())
            .output()
            .map_err(TortureError::io("running litepost verify"))?;
        Ok((!status.success()).then(|| String::from_utf8_lossy(&[stdout, stderr].concat()).trim().to_owned()))
    }

    /// The dead letters of a destination.
    pub(crate) fn dead(&self, destination: &str) -> Result<BTreeSet<EventName>, TortureError> {
        let mut dead = BTreeSet::new();
        for row in self.connect()?.query("SELECT destination, convert_from(payload, 'UTF8') FROM litepost_dead")? {
            if row.try_get::<_, &str>(0)? == destination {
                dead.extend(event_of(row.try_get(1)?));
            }
        }
        Ok(dead)
    }
}

/// Adds the search path to a URL. Of several `options`, the last one counts.
fn in_schema(url: &str) -> Result<String, TortureError> {
    let rest = url.strip_prefix("postgres://").or_else(|| url.strip_prefix("postgresql://"));
    let rest = rest.ok_or(TortureError::PostgresOutbox("the connection string is not a URL"))?;
    let after_login = rest.split_once('@').map_or(rest, |(_, after)| after);
    let separator = if after_login.contains('?') { '&' } else { '?' };
    Ok(format!("{}{separator}options=-c%20search_path%3D{SCHEMA}", url.trim_end_matches('&')))
}

/// Returns the periods in which a lane of the webhook changed its owner, who may repeat what was not saved.
fn watch_takeovers(url: &str, began: Instant, stopped: &mpsc::Receiver<()>) -> Vec<FaultPeriod> {
    const TOKENS: &str = "SELECT lane, token FROM litepost_cursor WHERE destination = 'torture.webhook' ORDER BY lane";
    let now = || u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    let (mut periods, mut seen_at, mut seen) = (Vec::new(), 0, Vec::new());
    let (mut kept, mut running) = (None, true);
    while running {
        running = stopped.recv_timeout(Duration::from_millis(HANDS_MS)) == Err(RecvTimeoutError::Timeout);
        let asked_at = now();
        let Ok(session) = kept.take().map_or_else(|| PostgresSession::open(url), Ok) else { continue };
        let Ok(tokens) = session.names(TOKENS) else { continue };
        if tokens != seen {
            periods.push((seen_at, now()));
        }
        (kept, seen_at, seen) = (Some(session), asked_at, tokens);
    }
    periods
}
