//! Runs the sequencer, which moves committed rows from the intake to the log.
//!
//! Every relay polls, and the one with the lease moves. Invariant: a batch is one call that the server commits by itself, so a
//! killed or frozen relay holds no lock, and delays the others only until its lease ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use litepost_core::Seq;
use litepost_store::lanes::HolderInfo;
use litepost_store::quote::postgres_literal;
use litepost_store::{Store as _, StoreError, clock};

use crate::db::{ConnectionPurpose, Db};
use crate::idle::IdleCache;
use crate::{PostgresStore, identity, lanes, log, schema, upkeep, visibility};

const DOING: &str = "sequencing events";

/// A batch ends at either limit. Its rows never leave the server.
const BATCH_EVENTS: i64 = 4_000;
const BATCH_BYTES: i64 = 16 << 20;

/// A takeover is safe at any time, so the lease can be short.
const LEASE_MS: i64 = 500;

/// The pause after the head moved. Events that commit meanwhile share one batch, one read and one settlement.
const PAUSE_BUSY: Duration = Duration::from_millis(25);
/// After a poll that found nothing, the pause is the time since the last change divided by this, and at least [`PAUSE_QUIET`].
const QUIET_PER_PAUSE: u32 = 16;
const PAUSE_QUIET: Duration = Duration::from_millis(10);
/// It is at most this for each outbox of the process, within the bounds of [`PAUSE_IDLE`].
const PAUSE_PER_OUTBOX: Duration = Duration::from_millis(100);
const PAUSE_IDLE: (Duration, Duration) = (Duration::from_millis(600), Duration::from_secs(2));
/// Idle outboxes of one login poll together, at the multiples of the longest of these that is within their pause.
const TICKS_MS: [u16; 5] = [2_000, 1_000, 500, 250, 125];
/// Their upkeep follows the first poll after each multiple of this.
const UPKEEP_TICK_MS: i64 = 14_000;
/// The pause after an error. It grows with the first few in a row.
const PAUSE_FAILED: Duration = Duration::from_millis(250);
/// After this long without a change, the relay's other threads rely on the sequencer's polls.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// They stop doing so if a poll is this late.
const POLL_GRACE: Duration = Duration::from_secs(1);

/// Between two rounds of upkeep: while more is left, normally, and in an idle outbox.
const UPKEEP_EVERY: (Duration, Duration, Duration) =
    (Duration::from_millis(20), Duration::from_secs(5), Duration::from_secs(15));

/// What a poll reads beside the sequencer's result.
const ALSO: &str = "(SELECT string_agg(w::text, '') FROM litepost_wanted w), (SELECT value FROM litepost_meta WHERE name = 'origin'), \
    current_setting('transaction_read_only')";

/// How long dropping a [`Sequencer`] waits for a server that does not answer.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The sequencers of this process.
static RUNNING: AtomicU32 = AtomicU32::new(0);

/// A running sequencer. It stops when it is dropped.
#[derive(Debug)]
pub struct Sequencer {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl Sequencer {
    /// How many run in this process.
    #[doc(hidden)]
    pub fn running() -> u32 {
        RUNNING.load(Ordering::Relaxed)
    }
}

impl Drop for Sequencer {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::Relaxed);
        let _ = self.stop.send(());
        let deadline = clock::instant() + STOP_TIMEOUT;
        while !self.thread.is_finished() && clock::instant() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl PostgresStore {
    /// Starts a thread that sequences events, and deletes pruned events and expired deduplication keys.
    ///
    /// `on_change` receives every error, and the head after an error and whenever it, the identity or a request for a lane has
    /// changed. The thread retries after errors. On a copy of the outbox it moves nothing and reports [`StoreError::CopiedFile`].
    #[doc(hidden)]
    pub fn start_sequencer(
        &self,
        mut on_change: impl FnMut(Result<Seq, &StoreError>) + Send + 'static,
    ) -> Result<Sequencer, StoreError> {
        // Every version of the head row repeats this, so it has only what `doctor` shows.
        let HolderInfo { host, pid, .. } = HolderInfo::current();
        let mut worker = SequencerWorker {
            db: self.delivery_db(ConnectionPurpose::Sequencing)?,
            idle: Arc::clone(&self.idle),
            name: self.id(),
            holder: postgres_literal(&serde_json::json!({ "host": host, "pid": pid }).to_string()),
            token: None,
            seen: None,
            reported: None,
            changed_at: clock::instant(),
            failures: 0,
            upkeep_at: clock::instant(),
            is_reclaiming: false,
            is_shared: false,
        };
        let (stop, stopped) = mpsc::channel();
        let run = move || while stopped.recv_timeout(worker.step(&mut on_change)) == Err(RecvTimeoutError::Timeout) {};
        let thread = std::thread::Builder::new().name("litepost-sequence".into()).spawn(run);
        let thread = thread.map_err(|error| StoreError::Unavailable { doing: DOING, reason: error.to_string() })?;
        RUNNING.fetch_add(1, Ordering::Relaxed);
        Ok(Sequencer { stop, thread })
    }

    /// Sequences all committed events, regardless of which relay holds the lease. Returns the newest position.
    pub fn sequence_all(&self) -> Result<Seq, StoreError> {
        sequence_all(&self.migrated_db()?)
    }

    /// The committed events that have no position yet; `None` if there are none.
    #[doc(hidden)]
    pub fn backlog(&self) -> Result<Option<IntakeBacklog>, StoreError> {
        let db = self.migrated_db()?;
        Ok(last_arrival(&db)?.map(|last| IntakeBacklog { db, last }))
    }
}

/// The events that were in the intake at one moment.
#[derive(Debug)]
pub struct IntakeBacklog {
    db: Db,
    last: i64,
}

impl IntakeBacklog {
    /// Sequences one batch, regardless of the lease, unless the log already ends after `read` or nothing is left.
    pub fn sequence_after(&self, read: Seq) -> Result<(), StoreError> {
        let sql = format!("{} AND (SELECT seq FROM litepost_head WHERE one) <= {}", move_batch(self.last), read.0);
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

struct SequencerWorker {
    db: Db,
    name: String,
    /// An SQL literal.
    holder: String,
    token: Option<i64>,
    /// The head at the last poll, and its history.
    seen: Option<(Seq, String)>,
    idle: Arc<IdleCache>,
    /// The last poll that `on_change` knows of.
    reported: Option<PolledOutboxState>,
    changed_at: Instant,
    /// Polls that have failed in a row.
    failures: u32,
    upkeep_at: Instant,
    /// Whether the last round of upkeep left work.
    is_reclaiming: bool,
    /// Whether the producers of another schema may be writing to this outbox.
    is_shared: bool,
}

/// What the other threads of a relay wait for.
#[derive(PartialEq, Eq)]
struct PolledOutboxState {
    head: Seq,
    history: String,
    origin: Option<String>,
    wishes: Option<String>,
}

impl SequencerWorker {
    /// Polls once, and returns the pause before the next poll.
    fn step(&mut self, on_change: &mut impl FnMut(Result<Seq, &StoreError>)) -> Duration {
        let (polled, more) = match self.poll() {
            Ok(found) => found,
            Err(error) => {
                self.idle.set(None);
                self.db.batches_calls.set(false);
                // The check names the cause, and notices policies that were added since the last one.
                let cause = matches!(error, StoreError::Server { .. }).then(|| schema::require_known(&self.db).err());
                on_change(Err(&cause.flatten().unwrap_or(error)));
                (self.reported, self.failures) = (None, self.failures.saturating_add(1));
                return PAUSE_FAILED * self.failures.min(4);
            }
        };
        let (now, has_changed) = (clock::instant(), self.reported.as_ref() != Some(&polled));
        if has_changed || polled.wishes.is_some() {
            self.changed_at = now;
        }
        let quiet = now.duration_since(self.changed_at);
        let longest = (PAUSE_PER_OUTBOX * Sequencer::running()).clamp(PAUSE_IDLE.0, PAUSE_IDLE.1);
        let pause = (quiet / QUIET_PER_PAUSE).clamp(PAUSE_QUIET, longest);
        self.idle.set((quiet >= IDLE_AFTER).then(|| (self.changed_at, now + pause + POLL_GRACE)));
        if has_changed {
            on_change(Ok(polled.head));
        }
        (self.reported, self.failures) = (Some(polled), 0);
        let is_batched = quiet >= IDLE_AFTER && !self.is_reclaiming && self.db.has_neighbours();
        self.db.batches_calls.set(is_batched);
        self.keep_up(pause >= PAUSE_IDLE.0);
        let tick_ms = TICKS_MS.into_iter().find(|ms| pause.as_millis() >= u128::from(*ms));
        if more {
            Duration::ZERO
        } else if let Some(tick_ms) = tick_ms.filter(|_| is_batched) {
            next_tick(tick_ms.into()).saturating_duration_since(clock::instant())
        } else if has_changed && self.token.is_some() {
            PAUSE_BUSY
        } else {
            pause.min(self.upkeep_at.saturating_duration_since(clock::instant()))
        }
    }

    /// Also returns whether the batch was full.
    fn poll(&mut self) -> Result<(PolledOutboxState, bool), StoreError> {
        if self.is_shared {
            schema::require_own_producers(&self.db)?;
            self.is_shared = false;
        }
        let token = self.token.map_or_else(|| "NULL".to_owned(), |token| token.to_string());
        let seen = self
            .seen
            .as_ref()
            .map_or_else(String::new, |(head, history)| format!(", {}, {}", head.0, postgres_literal(history)));
        let began = clock::instant();
        let leases = if self.idle.take_request_for_leases() { lanes::leases_sql("true") } else { "NULL".to_owned() };
        let sql = format!(
            "SELECT *, {ALSO}, ({leases}) FROM litepost_sequence({token}, {}, {LEASE_MS}, {BATCH_EVENTS}, {BATCH_BYTES}{seen})",
            self.holder
        );
        let Ok([Some(head), token, Some(more), Some(history), Some(is_copy), wishes, origin, Some(read_only), leases]) =
            <[_; 9]>::try_from(self.db.call(DOING, &sql)?)
        else {
            return Err(log::no_head());
        };
        if is_copy == "t" || read_only == "on" {
            self.token = None;
            let refusal = (is_copy == "t").then(|| identity::refusal(&self.db, &self.name));
            if read_only == "on" {
                self.db.reconnect();
            }
            let reason = "the database is read-only".to_owned();
            return Err(refusal.unwrap_or(StoreError::Unavailable { doing: DOING, reason }));
        }
        let head = Seq(head.parse().map_err(|_| log::no_head())?);
        self.idle.set_leases(leases.and_then(|json| Some((began, lanes::decode_leases(&json).ok()?))));
        self.token = token.and_then(|token| token.parse().ok());
        self.seen = Some((head, history.clone()));
        Ok((PolledOutboxState { head, history, origin, wishes }, more == "t"))
    }

    fn keep_up(&mut self, is_idle: bool) {
        if clock::instant() < self.upkeep_at {
            return;
        }
        // Policies may have changed, which can make the other threads' statements fail or succeed.
        let _ = visibility::require_all_rows(&self.db);
        self.is_shared = schema::require_own_producers(&self.db).is_err();
        self.is_reclaiming = upkeep::run(&self.db).unwrap_or_else(|error| {
            tracing::warn!(outbox = %self.name, %error, hint = error.hint(), "cannot free the space of pruned events");
            false
        });
        self.upkeep_at = match (self.is_reclaiming, is_idle) {
            (true, _) => clock::instant() + UPKEEP_EVERY.0,
            _ if self.db.batches_calls.get() => next_tick(UPKEEP_TICK_MS),
            (false, false) => clock::instant() + UPKEEP_EVERY.1,
            (false, true) => clock::instant() + UPKEEP_EVERY.2,
        };
    }
}

fn next_tick(every_ms: i64) -> Instant {
    clock::instant_of(clock::next_tick(clock::mono(), every_ms))
}
