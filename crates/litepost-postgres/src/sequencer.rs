//! Runs the sequencer, which moves committed rows from the intake to the log.
//!
//! Every relay polls, and the one with the lease moves. Invariant: a batch is one call that the server commits by itself, so a
//! killed or frozen relay holds no lock, and delays the others only until its lease ends.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use litepost_core::Seq;
use litepost_store::lanes::HolderInfo;
use litepost_store::quote::postgres_literal;
use litepost_store::{Store as _, StoreError, clock};

use crate::db::Db;
use crate::{PostgresStore, identity, log, upkeep};

const DOING: &str = "sequencing events";

/// A batch ends at either limit. Its rows never leave the server.
const BATCH_EVENTS: i64 = 4_000;
const BATCH_BYTES: i64 = 16 << 20;

/// A takeover is safe at any time, so the lease can be short.
const LEASE_MS: i64 = 500;

/// The pause after the head moved. Events that commit meanwhile share one batch, one read and one settlement.
const PAUSE_BUSY: Duration = Duration::from_millis(25);
/// The pause after a poll that found nothing, and the longer one once that has lasted for [`IDLE_AFTER`].
const PAUSE_QUIET: Duration = Duration::from_millis(10);
const PAUSE_IDLE: Duration = Duration::from_millis(40);
const IDLE_AFTER: Duration = Duration::from_secs(5);
const PAUSE_FAILED: Duration = Duration::from_millis(250);

const UPKEEP_EVERY: Duration = Duration::from_secs(5);

/// How long dropping a [`Sequencer`] waits for a server that does not answer.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A running sequencer. It stops when it is dropped.
#[derive(Debug)]
pub struct Sequencer {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl Drop for Sequencer {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let deadline = clock::instant() + STOP_TIMEOUT;
        while !self.thread.is_finished() && clock::instant() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl PostgresStore {
    /// Starts a thread that sequences events, drops pruned partitions and expires deduplication keys.
    ///
    /// `on_change` receives the head whenever it has moved, also if another relay moved it, and every error. The thread retries
    /// after errors. On a copy of the outbox it moves nothing and reports [`StoreError::CopiedFile`].
    #[doc(hidden)]
    pub fn start_sequencer(
        &self,
        mut on_change: impl FnMut(Result<Seq, &StoreError>) + Send + 'static,
    ) -> Result<Sequencer, StoreError> {
        let mut worker = Worker {
            db: self.migrated_db()?,
            name: self.id(),
            holder: postgres_literal(&HolderInfo::current().to_json()),
            token: None,
            seen: None,
            moved_at: clock::instant(),
            upkeep_at: clock::instant(),
        };
        let (stop, stopped) = mpsc::channel();
        let run = move || while stopped.recv_timeout(worker.step(&mut on_change)) == Err(RecvTimeoutError::Timeout) {};
        let thread = std::thread::Builder::new().name("litepost-sequence".into()).spawn(run);
        let thread = thread.map_err(|error| StoreError::Unavailable { doing: DOING, reason: error.to_string() })?;
        Ok(Sequencer { stop, thread })
    }

    /// Sequences all committed events, regardless of which relay holds the lease. Returns the newest position.
    pub fn sequence_all(&self) -> Result<Seq, StoreError> {
        sequence_all(&self.migrated_db()?)
    }

    /// The committed events that have no position yet; `None` if there are none.
    #[doc(hidden)]
    pub fn backlog(&self) -> Result<Option<Backlog>, StoreError> {
        let db = self.migrated_db()?;
        Ok(last_arrival(&db)?.map(|last| Backlog { db, last }))
    }
}

/// The events that were in the intake at one moment.
#[derive(Debug)]
pub struct Backlog {
    db: Db,
    last: i64,
}

impl Backlog {
    /// Sequences one batch, regardless of the lease, unless the log already ends after `read` or nothing is left.
    pub fn sequence_after(&self, read: Seq) -> Result<(), StoreError> {
        let sql = format!("{} AND (SELECT seq FROM litepost_head) <= {}", move_batch(self.last), read.0);
        self.db.call(DOING, &sql).map(drop)
    }
}

fn last_arrival(db: &Db) -> Result<Option<i64>, StoreError> {
    db.value(DOING, "SELECT max(arrival) FROM litepost_outbox", &[])
}

/// SQL that moves a batch if the intake has an event up to the arrival `last`, and returns whether the batch was full.
fn move_batch(last: i64) -> String {
    format!(
        "SELECT (litepost_move({BATCH_EVENTS}, {BATCH_BYTES})).more \
         WHERE (SELECT min(arrival) FROM litepost_outbox) <= {last}"
    )
}

/// Inside a transaction, this keeps the head locked until the transaction ends.
pub(crate) fn sequence_all(db: &Db) -> Result<Seq, StoreError> {
    // Bounded by what is there now, so that it ends beside fast producers.
    if let Some(sql) = last_arrival(db)?.map(move_batch) {
        while db.call(DOING, &sql)?.first().is_some_and(|more| more.as_deref() == Some("t")) {}
    }
    log::head(db)
}

struct Worker {
    db: Db,
    name: String,
    /// An SQL literal.
    holder: String,
    token: Option<i64>,
    /// The head at the last poll, and its history.
    seen: Option<(Seq, String)>,
    moved_at: Instant,
    upkeep_at: Instant,
}

impl Worker {
    /// Polls once, and returns the pause before the next poll.
    fn step(&mut self, on_change: &mut impl FnMut(Result<Seq, &StoreError>)) -> Duration {
        let before = self.seen.clone();
        let more = match self.poll() {
            Ok(more) => more,
            Err(error) => {
                on_change(Err(&error));
                return PAUSE_FAILED;
            }
        };
        let moved = self.seen.as_ref().filter(|seen| before.as_ref() != Some(seen)).map(|(head, _)| *head);
        if let Some(head) = moved {
            self.moved_at = clock::instant();
            on_change(Ok(head));
        }
        self.keep_up();
        match moved {
            _ if more => Duration::ZERO,
            Some(_) if self.token.is_some() => PAUSE_BUSY,
            _ if clock::instant() < self.moved_at + IDLE_AFTER => PAUSE_QUIET,
            _ => PAUSE_IDLE,
        }
    }

    /// True if the batch was full.
    fn poll(&mut self) -> Result<bool, StoreError> {
        let token = self.token.map_or_else(|| "NULL".to_owned(), |token| token.to_string());
        let seen = self
            .seen
            .as_ref()
            .map_or_else(String::new, |(head, history)| format!(", {}, {}", head.0, postgres_literal(history)));
        let sql = format!(
            "SELECT * FROM litepost_sequence({token}, {}, {LEASE_MS}, {BATCH_EVENTS}, {BATCH_BYTES}{seen})",
            self.holder
        );
        let Ok([Some(head), token, Some(more), Some(history), Some(is_copy)]) =
            <[_; 5]>::try_from(self.db.call(DOING, &sql)?)
        else {
            return Err(log::no_head());
        };
        if is_copy == "t" {
            self.token = None;
            return Err(identity::refusal(&self.db, &self.name));
        }
        self.token = token.and_then(|token| token.parse().ok());
        self.seen = Some((Seq(head.parse().map_err(|_| log::no_head())?), history));
        Ok(more == "t")
    }

    fn keep_up(&mut self) {
        if clock::instant() < self.upkeep_at {
            return;
        }
        let more = upkeep::run(&self.db).unwrap_or_else(|error| {
            tracing::warn!(outbox = %self.name, %error, hint = error.hint(), "cannot free the space of pruned events");
            false
        });
        self.upkeep_at = clock::instant() + if more { PAUSE_IDLE } else { UPKEEP_EVERY };
    }
}
