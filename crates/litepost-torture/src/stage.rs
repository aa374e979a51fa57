//! The folder of a run: the outbox, the destinations, the configuration; and what the destinations hold.
//!
//! Made for each run. Invariant: what a destination holds is read from the destination itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use serde_json::Value as Json;

use crate::TortureError;
use crate::check::{self, AcceptedEvents, EventName, PermittedDeviations, ProducerJournal, Violation};
use crate::plan::{LEASE_MS, PATIENCE_MS};
use crate::postgres_outbox::PostgresOutbox;
use crate::session::PostgresSession;

const TABLE: &str = "CREATE TABLE litepost_torture (at INTEGER PRIMARY KEY AUTOINCREMENT, p INTEGER NOT NULL, \
    n INTEGER NOT NULL, good INTEGER NOT NULL CHECK (good > 0)) STRICT";
const TABLE_POSTGRES: &str = "DROP TABLE IF EXISTS litepost_torture; CREATE TABLE litepost_torture (at BIGSERIAL, \
    p BIGINT NOT NULL, n BIGINT NOT NULL, good BIGINT NOT NULL CHECK (good > 0))";
/// The application's own rows, one for each event, written in its transaction. Not in a soak: they stay.
const ROWS: &str =
    "CREATE TABLE torture_rows (p INTEGER NOT NULL, n INTEGER NOT NULL, PRIMARY KEY (p, n)) STRICT, WITHOUT ROWID";
const READ: &str = "SELECT p, n FROM litepost_torture ORDER BY at";
const READ_ROWS: &str = "SELECT p, n FROM torture_rows";

/// A destination's name, the events that it accepts, and those that it has received, in order.
pub(crate) type DestinationContents = (&'static str, AcceptedEvents, Vec<EventName>);

pub(crate) struct TortureInstallation {
    pub(crate) folder: PathBuf,
    /// The database that is checked, and as the relays reach it.
    postgres: Option<(String, String)>,
    /// The port of a receiver of webhooks.
    webhook: Option<u16>,
    /// The outbox, if it is in PostgreSQL.
    pub(crate) server: Option<PostgresOutbox>,
}

impl TortureInstallation {
    /// Prepares an empty folder.
    pub(crate) fn set(
        folder: &Path,
        postgres: Option<(&str, &str)>,
        webhook: Option<u16>,
    ) -> Result<Self, TortureError> {
        let owned = |(checked, relays): (&str, &str)| (checked.to_owned(), relays.to_owned());
        let stage = Self { folder: folder.to_owned(), postgres: postgres.map(owned), webhook, server: None };
        let options =
            litepost::connection::ConnectionOptions::new(litepost::connection::AccessMode::ReadWrite).create(true);
        let mut outbox = options.open(stage.outbox())?;
        litepost::connection::enable_wal(&outbox)?;
        litepost::schema::migrate(&mut outbox)?;
        if webhook.is_some() {
            outbox.execute_batch(ROWS)?;
        }
        stage.with_destinations()
    }

    /// Prepares an empty folder for an outbox in PostgreSQL.
    pub(crate) fn around(
        outbox: PostgresOutbox,
        folder: &Path,
        (checked, relays): (&str, &str),
        webhook: u16,
    ) -> Result<Self, TortureError> {
        let postgres = Some((checked.to_owned(), relays.to_owned()));
        Self { folder: folder.to_owned(), postgres, webhook: Some(webhook), server: Some(outbox) }.with_destinations()
    }

    fn with_destinations(self) -> Result<Self, TortureError> {
        let target = Connection::open(self.target())?;
        target.execute_batch(&format!("PRAGMA journal_mode = WAL; {TABLE}"))?;
        if let Some((url, _)) = &self.postgres {
            PostgresSession::open(url)?.execute(TABLE_POSTGRES)?;
        }
        std::fs::write(self.config_file(), self.config()).map_err(TortureError::io("writing the configuration"))?;
        Ok(self)
    }

    fn config_file(&self) -> PathBuf {
        self.folder.join("litepost.toml")
    }

    /// What a producer opens. A URL may hold a password, so it is not put on a command line.
    pub(crate) fn for_producers(&self) -> PathBuf {
        if self.server.is_some() { self.config_file() } else { self.outbox() }
    }

    pub(crate) fn outbox(&self) -> PathBuf {
        self.folder.join("outbox.db")
    }

    pub(crate) fn target(&self) -> PathBuf {
        self.folder.join("target.db")
    }

    /// How far the wall clock is set, milliseconds.
    pub(crate) fn clock(&self) -> PathBuf {
        self.folder.join("clock")
    }

    pub(crate) fn journal(&self, producer: usize) -> PathBuf {
        self.folder.join(format!("producer-{producer}.journal"))
    }

    pub(crate) fn config(&self) -> String {
        let url = self.server.as_ref().map(|outbox| Json::from(outbox.url()).to_string());
        let database = url.as_deref().unwrap_or("'outbox.db'");
        let mut text = format!(
            "[app.torture]\ndatabase = {database}\nlease = '{LEASE_MS}ms'\non_dead = 'continue'\n\
             retry = {{ first = '1ms', cap = '50ms', max_attempts = 1 }}\n\
             [app.torture.sink.file]\ntype = 'file'\nconnection = {{ path = 'events.jsonl' }}\n\
             [app.torture.db.sqlite]\ntype = 'sqlite'\ntables = ['posted']\nlanes = 2\nconnection = {{ path = 'target.db' }}\n"
        );
        // Writing into a String cannot fail.
        if let Some((_, url)) = &self.postgres {
            let _ = write!(
                text,
                "[app.torture.db.postgres]\ntype = 'postgres'\ntables = ['posted']\ntimeout = '{}ms'\n\
                 connection = {{ url = {}, connect_timeout_ms = {PATIENCE_MS}, batch_timeout_ms = {} }}\n",
                PATIENCE_MS * 4,
                Json::String(url.clone()),
                // A dozen statements go to and fro before the first batch, on a machine that may be busy.
                PATIENCE_MS * 2
            );
        }
        if let Some(port) = self.webhook {
            let _ = write!(
                text,
                "[app.torture.sink.webhook]\ntype = 'http'\ntopics = ['*']\nlanes = 2\nconcurrency = 2\ntimeout = '{}ms'\n\
                 connection = {{ url = 'http://127.0.0.1:{port}/', allow_private_addresses = true, timeout_ms = {PATIENCE_MS} }}\n",
                PATIENCE_MS * 3
            );
        }
        text
    }

    /// The fencing tokens of a destination's lanes: they grow whenever a lane changes hands.
    pub(crate) fn tokens(&self, destination: &str) -> rusqlite::Result<Vec<i64>> {
        let outbox = Connection::open(self.outbox())?;
        let mut statement = outbox.prepare("SELECT token FROM litepost_cursor WHERE destination = ?1 ORDER BY lane")?;
        let tokens = statement.query_map([destination], |row| row.get(0))?;
        tokens.collect()
    }

    /// For each lane, a number that grows by one when a free lane is taken and released, and by more if a lease expires.
    pub(crate) fn lease_steps(&self, destination: &str) -> rusqlite::Result<Vec<i64>> {
        let outbox = Connection::open(self.outbox())?;
        let sql = "SELECT token + (owner IS NULL) FROM litepost_cursor WHERE destination = ?1 ORDER BY lane";
        outbox.prepare(sql)?.query_map([destination], |row| row.get(0))?.collect()
    }

    /// What the application has in its own table: each row's event was committed with it.
    pub(crate) fn rows(&self) -> Result<BTreeSet<EventName>, TortureError> {
        if let Some(outbox) = &self.server {
            return Ok(outbox.connect()?.names(READ_ROWS)?.into_iter().collect());
        }
        let outbox = Connection::open(self.outbox())?;
        outbox.busy_timeout(std::time::Duration::from_secs(5))?;
        Ok(names(&outbox, READ_ROWS)?.into_iter().collect())
    }

    /// Everything that is not as it was promised.
    pub(crate) fn violations(
        &self,
        journals: &BTreeMap<u64, ProducerJournal>,
        deliveries: &[DestinationContents],
        permitted: &PermittedDeviations,
    ) -> Result<Vec<Violation>, TortureError> {
        let file = || litepost::connection::open(self.outbox(), litepost::connection::AccessMode::ReadOnly);
        let problems: Vec<String> = match &self.server {
            Some(outbox) => outbox.verify()?.into_iter().collect(),
            None => litepost::verify(&file()?)?.problems.iter().map(ToString::to_string).collect(),
        };
        let mut found: Vec<_> = problems.into_iter().map(|problem| Violation::Books { problem }).collect();
        for (name, takes, got) in deliveries {
            let destination = format!("torture.{name}");
            let (dead, uncertain) = match &self.server {
                Some(outbox) => (outbox.dead(&destination)?, BTreeSet::new()),
                None => (dead(&file()?, &destination, false)?, dead(&file()?, &destination, true)?),
            };
            let mut violations = check::destination(name, *takes, journals, got, &dead, permitted);
            violations.retain(|found| !matches!(found, Violation::Lost { event, .. } if uncertain.contains(event)));
            found.append(&mut violations);
        }
        Ok(found)
    }

    /// What each destination has, in its order.
    pub(crate) fn deliveries(&self) -> Result<Vec<DestinationContents>, TortureError> {
        let mut all = vec![
            ("file", AcceptedEvents::Everything, lines(&self.folder.join("events.jsonl"))?),
            ("sqlite", AcceptedEvents::WhatIsGood, names(&Connection::open(self.target())?, READ)?),
        ];
        if let Some((url, _)) = &self.postgres {
            all.push(("postgres", AcceptedEvents::WhatIsGood, PostgresSession::open(url)?.names(READ)?));
        }
        Ok(all)
    }
}

fn names(connection: &Connection, sql: &str) -> Result<Vec<EventName>, TortureError> {
    let mut statement = connection.prepare(sql)?;
    let rows = statement.query_map([], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?)))?;
    Ok(rows.map(|row| row.map(|(p, n)| (p.unsigned_abs(), n.unsigned_abs()))).collect::<Result<_, _>>()?)
}

fn lines(path: &Path) -> Result<Vec<EventName>, TortureError> {
    let file = match File::open(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened.map_err(TortureError::io("reading the event file"))?,
    };
    let damaged = |line: &str| {
        TortureError::io("reading the event file")(std::io::Error::other(format!("invalid event line: {line:?}")))
    };
    // A soak leaves more than should be in memory at once.
    let lines = BufReader::new(file).lines();
    lines
        .map(|line| {
            let line = line.map_err(TortureError::io("reading the event file"))?;
            let event: Json = serde_json::from_str(&line).map_err(|_| damaged(&line))?;
            event.get("payload").and_then(name_in).ok_or_else(|| damaged(&line))
        })
        .collect()
}

/// The event that the text of a payload names.
pub(crate) fn event_of(payload: &str) -> Option<EventName> {
    serde_json::from_str::<Json>(payload).ok().as_ref().and_then(name_in)
}

/// The event that a statement's payload names.
pub(crate) fn name_in(payload: &Json) -> Option<EventName> {
    let args = payload.get("args")?;
    Some((args.get(0)?.as_u64()?, args.get(1)?.as_u64()?))
}

/// The dead letters that the destination may have applied before a restore, or all others.
fn dead(outbox: &Connection, destination: &str, uncertain: bool) -> Result<BTreeSet<EventName>, TortureError> {
    let sql = "SELECT payload FROM litepost_dead WHERE destination = ?1 AND (error_code IS 'may_be_applied') = ?2";
    let mut statement = outbox.prepare(sql)?;
    let payloads = statement.query_map((destination, uncertain), |row| row.get::<_, String>(0))?;
    let mut dead = BTreeSet::new();
    for payload in payloads {
        dead.extend(event_of(&payload?));
    }
    Ok(dead)
}
