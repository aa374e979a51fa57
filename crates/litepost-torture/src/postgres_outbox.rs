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
use crate::run::HANDS_MS as OWNER_POLL_INTERVAL_MS;
use crate::session::PostgresSession;
use crate::stage::event_of;

const SCHEMA: &str = "litepost_torture_outbox";
/// The application's tables: a row for each event, and one for each key.
const CREATE_APPLICATION_TABLES: &str = "CREATE TABLE torture_rows (p bigint, n bigint, PRIMARY KEY (p, n)); \
    CREATE TABLE torture_keys (p bigint, key bigint, n bigint NOT NULL, PRIMARY KEY (p, key))";

pub(crate) struct PostgresOutbox {
    program: PathBuf,
    folder: PathBuf,
    /// The URL for checks.
    direct_url: String,
    /// The URL for producers and relays.
    proxied_url: String,
    /// The thread of [`watch_takeovers`], which ends when the sender is dropped.
    watcher: Option<(mpsc::Sender<()>, JoinHandle<Vec<FaultPeriod>>)>,
}

impl PostgresOutbox {
    /// Replaces the schema with an empty outbox. Times are counted from `started_at`.
    pub(crate) fn create(
        program: &Path,
        folder: &Path,
        (direct_url, proxied_url): (&str, &str),
        started_at: Instant,
    ) -> Result<Self, TortureError> {
        let direct_url = with_search_path(direct_url)?;
        let proxied_url = with_search_path(proxied_url)?;
        let mut outbox =
            Self { program: program.to_owned(), folder: folder.to_owned(), direct_url, proxied_url, watcher: None };

        // The database may hold a real outbox, so nothing starts unless the URL selects this run's schema.
        let session = outbox.connect()?;
        if session.query(&format!("SELECT WHERE current_setting('search_path') = '{SCHEMA}'"))?.is_empty() {
            return Err(TortureError::PostgresOutbox("the server ignores the search_path of the connection"));
        }
        session.execute(&format!(
            "DROP SCHEMA IF EXISTS {SCHEMA} CASCADE; CREATE SCHEMA {SCHEMA}; {}; {CREATE_APPLICATION_TABLES}",
            litepost_postgres::schema::ddl()
        ))?;

        let (stop_sender, stop_receiver) = mpsc::channel();
        let url = outbox.direct_url.clone();
        let watcher = std::thread::spawn(move || watch_takeovers(&url, started_at, &stop_receiver));
        outbox.watcher = Some((stop_sender, watcher));
        Ok(outbox)
    }

    /// The URL for producers and relays.
    pub(crate) fn url(&self) -> &str {
        &self.proxied_url
    }

    /// A connection that bypasses the proxy.
    pub(crate) fn connect(&self) -> Result<PostgresSession, TortureError> {
        PostgresSession::open(&self.direct_url)
    }

    /// Blocks the sequencer and all changes of the delivery state for `duration_ms`, if the server can be reached.
    pub(crate) fn lock(&self, duration_ms: u64) {
        let url = self.direct_url.clone();
        let sql = format!(
            "BEGIN; SET LOCAL lock_timeout = '200ms'; LOCK TABLE litepost_cursor, litepost_head IN EXCLUSIVE MODE; \
             SELECT pg_sleep({duration_ms} / 1000.0); COMMIT"
        );
        std::thread::spawn(move || PostgresSession::open(&url).and_then(|session| session.execute(&sql)));
    }

    /// Waits for the last transactions of the killed producers, and returns when the webhook's lanes were taken over.
    pub(crate) fn finish(&mut self) -> Result<Vec<FaultPeriod>, TortureError> {
        self.connect()?.execute("BEGIN; LOCK TABLE torture_rows; COMMIT")?;

        // Dropping the sender ends the watcher's thread.
        let Some((stop_sender, watcher)) = self.watcher.take() else { return Ok(Vec::new()) };
        drop(stop_sender);
        Ok(watcher.join().unwrap_or_default())
    }

    /// For each of the webhook's lanes, a number that grows by one when a free lane is taken and released, and by more
    /// if a lease expires; see [`crate::stage::TortureInstallation::lease_steps`].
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

    /// The test events that are dead letters of a destination. Each is identified by the name in its payload.
    pub(crate) fn dead(&self, destination: &str) -> Result<BTreeSet<EventName>, TortureError> {
        let mut dead_events = BTreeSet::new();
        for row in self.connect()?.query("SELECT destination, convert_from(payload, 'UTF8') FROM litepost_dead")? {
            if row.try_get::<_, &str>(0)? == destination {
                let payload = row.try_get(1)?;
                dead_events.extend(event_of(payload));
            }
        }
        Ok(dead_events)
    }
}

/// Adds the search path to a URL. Of several `options`, the last one counts.
fn with_search_path(url: &str) -> Result<String, TortureError> {
    let rest = url.strip_prefix("postgres://").or_else(|| url.strip_prefix("postgresql://"));
    let rest = rest.ok_or(TortureError::PostgresOutbox("the connection string is not a URL"))?;
    let after_login = rest.split_once('@').map_or(rest, |(_, after)| after);
    let separator = if after_login.contains('?') { '&' } else { '?' };
    Ok(format!("{}{separator}options=-c%20search_path%3D{SCHEMA}", url.trim_end_matches('&')))
}

/// Returns the periods in which a lane of the webhook changed its owner, who may repeat what was not saved.
fn watch_takeovers(url: &str, started_at: Instant, stop_receiver: &mpsc::Receiver<()>) -> Vec<FaultPeriod> {
    const LANE_TOKENS_SQL: &str =
        "SELECT lane, token FROM litepost_cursor WHERE destination = 'torture.webhook' ORDER BY lane";
    let elapsed_ms = || u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    let poll_interval = Duration::from_millis(OWNER_POLL_INTERVAL_MS);

    let mut periods = Vec::new();
    let mut previous_poll_ms = 0;
    let mut previous_tokens = Vec::new();
    let mut open_session = None;
    let mut is_running = true;
    while is_running {
        // One more poll follows the signal to stop.
        is_running = stop_receiver.recv_timeout(poll_interval) == Err(RecvTimeoutError::Timeout);

        // `names` reads any pairs of numbers. After an error the session is dropped, and the next poll reconnects.
        let poll_started_ms = elapsed_ms();
        let Ok(session) = open_session.take().map_or_else(|| PostgresSession::open(url), Ok) else { continue };
        let Ok(tokens) = session.names(LANE_TOKENS_SQL) else { continue };

        if tokens != previous_tokens {
            periods.push((previous_poll_ms, elapsed_ms()));
        }
        open_session = Some(session);
        previous_poll_ms = poll_started_ms;
        previous_tokens = tokens;
    }
    periods
}
