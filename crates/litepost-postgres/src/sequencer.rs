//! Runs the sequencer, which moves committed rows from the intake to the log.
//!
//! Every relay polls, and the one with the lease moves. Invariant: a batch is one call that the server commits by itself, so a
//! killed or frozen relay holds no lock, and delays the others only until its lease ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use litepost_core::{HintScope, Seq};
use litepost_store::lanes::HolderInfo;
use litepost_store::quote::postgres_literal;
use litepost_store::{Store as _, StoreError, clock};

use crate::db::{ConnectionPurpose, Db, TextRow};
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
/// After a poll that found nothing, the pause is the time since the last change divided by this, and at least [`PAUSE_MIN`].
const QUIET_TIME_DIVISOR: u32 = 16;
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// It is at most this for each outbox of the process, between [`PAUSE_IDLE_MIN`] and [`PAUSE_IDLE_MAX`].
const PAUSE_PER_OUTBOX: Duration = Duration::from_millis(100);
const PAUSE_IDLE_MIN: Duration = Duration::from_millis(600);
const PAUSE_IDLE_MAX: Duration = Duration::from_secs(2);
/// Idle outboxes of one login poll together, at the multiples of the longest of these that is within their pause.
const TICKS_MS: [u16; 5] = [2_000, 1_000, 500, 250, 125];
/// Their upkeep follows the first poll after each multiple of this.
const UPKEEP_TICK_MS: i64 = 14_000;
/// The pause after an error. It grows with the first few in a row.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(250);
/// After this long without a change, the relay's other threads rely on the sequencer's polls.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// They stop doing so if a poll is this late.
const POLL_GRACE: Duration = Duration::from_secs(1);

// The time between two rounds of upkeep: while more is left, normally, and in an idle outbox.
const UPKEEP_INTERVAL_BUSY: Duration = Duration::from_millis(20);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
const UPKEEP_INTERVAL_IDLE: Duration = Duration::from_secs(15);

/// What a poll reads beside the sequencer's result.
const EXTRA_POLL_COLUMNS: &str = "(SELECT string_agg(w::text, '') FROM litepost_wanted w), (SELECT value FROM litepost_meta WHERE name = 'origin'), \
    current_setting('transaction_read_only')";

/// How long dropping a [`Sequencer`] waits for a server that does not answer.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The sequencers of this process.
static RUNNING_SEQUENCERS: AtomicU32 = AtomicU32::new(0);

/// A running sequencer. It stops when it is dropped.
#[derive(Debug)]
pub struct Sequencer {
    stop_sender: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl Sequencer {
    /// How many run in this process.
    #[doc(hidden)]
    pub fn running() -> u32 {
        RUNNING_SEQUENCERS.load(Ordering::Relaxed)
    }
}

impl Drop for Sequencer {
    fn drop(&mut self) {
        RUNNING_SEQUENCERS.fetch_sub(1, Ordering::Relaxed);
        let _ = self.stop_sender.send(());

        // The thread is not joined, because it may be waiting for a server that does not answer.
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
        // The holder is stored in `litepost_head`, which each batch rewrites, so keep only what `doctor` shows.
        let HolderInfo { host, pid, .. } = HolderInfo::current();
        let mut worker = SequencerWorker {
            db: self.open_delivery_db(ConnectionPurpose::Sequencing)?,
            idle_cache: Arc::clone(&self.idle),
            name: self.id(),
            holder_literal: postgres_literal(&serde_json::json!({ "host": host, "pid": pid }).to_string()),
            token: None,
            last_seen: None,
            last_reported: None,
            changed_at: clock::instant(),
            consecutive_failures: 0,
            next_upkeep_at: clock::instant(),
            is_reclaiming: false,
            may_have_foreign_producers: false,
        };

        let (stop_sender, stop_receiver) = mpsc::channel();
        let poll_until_stopped = move || loop {
            let pause = worker.poll_and_report(&mut on_change);
            if stop_receiver.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        };
        let thread = std::thread::Builder::new().name("litepost-sequence".into()).spawn(poll_until_stopped);
        let thread = thread.map_err(|error| StoreError::Unavailable { doing: DOING, reason: error.to_string() })?;

        RUNNING_SEQUENCERS.fetch_add(1, Ordering::Relaxed);
        Ok(Sequencer { stop_sender, thread })
    }

    /// Sequences all committed events, regardless of which relay holds the lease. Returns the newest position.
    pub fn sequence_all(&self) -> Result<Seq, StoreError> {
        sequence_all(&self.open_migrated_db()?)
    }

    /// The committed events that have no position yet; `None` if there are none.
    #[doc(hidden)]
    pub fn backlog(&self) -> Result<Option<IntakeBacklog>, StoreError> {
        let db = self.open_migrated_db()?;
        Ok(read_last_arrival(&db)?.map(|last_arrival| IntakeBacklog { db, last_arrival }))
    }
}

/// The events that were in the intake at one moment.
#[derive(Debug)]
pub struct IntakeBacklog {
    db: Db,
    last_arrival: i64,
}

impl IntakeBacklog {
    /// Sequences one batch, regardless of the lease, unless the log already ends after `read_upto` or nothing is left.
    pub fn sequence_after(&self, read_upto: Seq) -> Result<(), StoreError> {
        let sql = format!(
            "{} AND (SELECT seq FROM litepost_head WHERE one) <= {}",
            move_batch_sql(self.last_arrival),
            read_upto.0
        );
        self.db.query_text_row(DOING, &sql).map(drop)
    }
}

fn read_last_arrival(db: &Db) -> Result<Option<i64>, StoreError> {
    db.query_value(DOING, "SELECT max(arrival) FROM litepost_outbox", &[])
}

/// SQL that moves a batch if the intake has an event up to `last_arrival`, and returns whether the batch was full.
fn move_batch_sql(last_arrival: i64) -> String {
    format!(
        "SELECT (litepost_move({BATCH_EVENTS}, {BATCH_BYTES})).more \
         WHERE (SELECT min(arrival) FROM litepost_outbox) <= {last_arrival}"
    )
}

/// Sequences all committed events, and returns the newest position. Inside a transaction, this keeps the head locked
/// until the transaction ends.
pub(crate) fn sequence_all(db: &Db) -> Result<Seq, StoreError> {
    // Bounded by what is there now, so that it ends beside fast producers.
    if let Some(sql) = read_last_arrival(db)?.map(move_batch_sql) {
        // The row comes as text, in which true is "t".
        let is_batch_full = |row: TextRow| row.first().is_some_and(|value| value.as_deref() == Some("t"));
        while is_batch_full(db.query_text_row(DOING, &sql)?) {}
    }
    log::read_head(db)
}

struct SequencerWorker {
    db: Db,
    name: String,
    /// An SQL literal.
    holder_literal: String,
    token: Option<i64>,
    /// The head at the last poll, and its history.
    last_seen: Option<(Seq, String)>,
    idle_cache: Arc<IdleCache>,
    /// The last poll that `on_change` knows of.
    last_reported: Option<PolledOutboxState>,
    changed_at: Instant,
    /// Polls that have failed in a row.
    consecutive_failures: u32,
    next_upkeep_at: Instant,
    /// Whether the last round of upkeep left work.
    is_reclaiming: bool,
    /// Whether the producers of another schema may be writing to this outbox.
    may_have_foreign_producers: bool,
}

/// What the other threads of a relay wait for.
#[derive(PartialEq, Eq)]
struct PolledOutboxState {
    head: Seq,
    history: String,
    origin: Option<String>,
    handover_requests: Option<String>,
}

impl SequencerWorker {
    /// Polls once, and returns the pause before the next poll.
    fn poll_and_report(&mut self, on_change: &mut impl FnMut(Result<Seq, &StoreError>)) -> Duration {
        let (state, is_batch_full) = match self.poll() {
            Ok(result) => result,
            Err(error) => {
                // The outbox no longer counts as idle, so the relay's other threads stop using cached results.
                self.idle_cache.set_period(None);
                self.db.batches_with_other_outboxes.set(false);
                // A schema check names the cause, and notices new row-level security policies.
                let schema_error =
                    matches!(error, StoreError::Server { .. }).then(|| schema::require_supported(&self.db).err());
                on_change(Err(&schema_error.flatten().unwrap_or(error)));
                self.last_reported = None;
                self.consecutive_failures = self.consecutive_failures.saturating_add(1);
                return PAUSE_AFTER_ERROR * self.consecutive_failures.min(4);
            }
        };

        // The longer nothing changes, the longer the pause.
        let now = clock::instant();
        let has_changed = self.last_reported.as_ref() != Some(&state);
        if has_changed || state.handover_requests.is_some() {
            self.changed_at = now;
        }
        let quiet_time = now.duration_since(self.changed_at);
        let max_pause = (PAUSE_PER_OUTBOX * Sequencer::running()).clamp(PAUSE_IDLE_MIN, PAUSE_IDLE_MAX);
        let pause = (quiet_time / QUIET_TIME_DIVISOR).clamp(PAUSE_MIN, max_pause);

        // While the outbox is idle, the relay's other threads rely on this poll until the next one is overdue.
        let is_idle = quiet_time >= IDLE_AFTER;
        self.idle_cache.set_period(is_idle.then(|| (self.changed_at, now + pause + POLL_GRACE)));
        if has_changed {
            on_change(Ok(state.head));
        }
        self.last_reported = Some(state);
        self.consecutive_failures = 0;

        // Idle outboxes of one login poll in one transaction, so they wake at the same tick of the clock.
        let is_batched = is_idle && !self.is_reclaiming && self.db.shares_login_with_other_outboxes();
        self.db.batches_with_other_outboxes.set(is_batched);
        let is_long_idle = pause >= PAUSE_IDLE_MIN;
        self.run_upkeep_if_due(is_long_idle);

        let tick_ms = TICKS_MS.into_iter().find(|ms| pause.as_millis() >= u128::from(*ms));
        if is_batch_full {
            Duration::ZERO
        } else if let Some(tick_ms) = tick_ms.filter(|_| is_batched) {
            next_tick(tick_ms.into()).saturating_duration_since(clock::instant())
        } else if has_changed && self.token.is_some() {
            // This relay has the sequencer's lease. Events that commit during the pause share one batch.
            PAUSE_BUSY
        } else {
            pause.min(self.next_upkeep_at.saturating_duration_since(clock::instant()))
        }
    }

    /// Moves one batch into the log, unless another relay has the sequencer's lease. Returns the outbox's state, and
    /// whether the batch was full.
    fn poll(&mut self) -> Result<(PolledOutboxState, bool), StoreError> {
        // Move nothing while the producers of a renamed or copied schema would write to this outbox.
        if self.may_have_foreign_producers {
            schema::require_own_producers(&self.db)?;
            self.may_have_foreign_producers = false;
        }

        // With the last head that was seen and its history (the id of the server and epoch), the server notices a log
        // that was rolled back. The lanes' leases are read only if a lane that stands by has asked for them.
        let token = self.token.map_or_else(|| "NULL".to_owned(), |token| token.to_string());
        let last_seen_arguments = self
            .last_seen
            .as_ref()
            .map_or_else(String::new, |(head, history)| format!(", {}, {}", head.0, postgres_literal(history)));
        let started_at = clock::instant();
        let every_lane = "true";
        let leases_sql =
            if self.idle_cache.take_request_for_leases() { lanes::leases_sql(every_lane) } else { "NULL".to_owned() };
        let sql = format!(
            "SELECT *, {EXTRA_POLL_COLUMNS}, ({leases_sql}) FROM litepost_sequence({token}, {}, {LEASE_MS}, {BATCH_EVENTS}, {BATCH_BYTES}{last_seen_arguments})",
            self.holder_literal
        );
        let Ok(
            [
                Some(head),
                token,
                Some(is_batch_full),
                Some(history),
                Some(is_copy),
                handover_requests,
                origin,
                Some(read_only),
                leases,
            ],
        ) = <[_; 9]>::try_from(self.db.query_text_row(DOING, &sql)?)
        else {
            return Err(log::missing_head_error());
        };

        // The columns are text, in which true is "t".
        if is_copy == "t" || read_only == "on" {
            self.token = None;
            let refusal = (is_copy == "t").then(|| identity::refusal_error(&self.db, &self.name));
            if read_only == "on" {
                // A new connection may reach a server that accepts writes.
                self.db.reconnect();
            }
            let reason = "the database is read-only".to_owned();
            return Err(refusal.unwrap_or(StoreError::Unavailable { doing: DOING, reason }));
        }

        let head = Seq(head.parse().map_err(|_| log::missing_head_error())?);
        self.idle_cache.set_leases(leases.and_then(|json| Some((started_at, lanes::decode_leases(&json).ok()?))));
        self.token = token.and_then(|token| token.parse().ok());
        self.last_seen = Some((head, history.clone()));
        Ok((PolledOutboxState { head, history, origin, handover_requests }, is_batch_full == "t"))
    }

    /// Rechecks the schema, frees some space, and schedules the next round.
    fn run_upkeep_if_due(&mut self, is_idle: bool) {
        if clock::instant() < self.next_upkeep_at {
            return;
        }

        // Row-level security policies may have changed. The check also sets whether the other threads' statements fail
        // because of them, so its own result is not needed.
        let _ = visibility::require_all_rows_visible(&self.db);
        // The producers of a renamed or copied schema may be writing here. If so, the next poll reports it.
        self.may_have_foreign_producers = schema::require_own_producers(&self.db).is_err();
        self.is_reclaiming = upkeep::reclaim_some(&self.db).unwrap_or_else(|error| {
            tracing::warn!(outbox = %self.name, %error, hint = error.hint().render(&HintScope::default()), "cannot free the space of pruned events");
            false
        });

        self.next_upkeep_at = match (self.is_reclaiming, is_idle) {
            (true, _) => clock::instant() + UPKEEP_INTERVAL_BUSY,
            // Outboxes that share their transactions must be due at the same time.
            _ if self.db.batches_with_other_outboxes.get() => next_tick(UPKEEP_TICK_MS),
            (false, false) => clock::instant() + UPKEEP_INTERVAL,
            (false, true) => clock::instant() + UPKEEP_INTERVAL_IDLE,
        };
    }
}

fn next_tick(every_ms: i64) -> Instant {
    clock::instant_of(clock::next_tick(clock::mono(), every_ms))
}
