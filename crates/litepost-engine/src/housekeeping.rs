//! Writes receipts for delivered events, and prunes the events that are no longer needed.
//!
//! The writer does this between settlements, in rounds. Invariant: while other programs write, the write lock is free for them
//! most of the time, unless pruning has had a backlog for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use litepost_core::{HintScope, Millis, hint};
use litepost_store::LaneWrite;
use litepost_store::StoreError;
use litepost_store::lanes::RetentionPolicy;
use litepost_store::receipts::{PruneBudget, PrunedBatches, ReceiptWriteReport};
use litepost_store::routing::RemovedSinkReport;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::coverage::TopicCoverage;
use crate::outbox::LaneConnection;
use crate::withdrawn::WithdrawnSinks;

/// The most pruning transactions in one round.
const PRUNE_BATCHES: u32 = 20;
/// The most events that are added to a lane's receipts at a time: as many as a round may prune.
const RECEIPT_ROWS: u32 = 500 * PRUNE_BATCHES;
/// Receipts are written and events pruned at least this often, however few were settled.
const EVERY_MS: i64 = 2_000;
/// The interval while nothing is settled and the last round had no work. Retention periods still expire then.
const IDLE_EVERY_MS: i64 = 10_000;
/// The interval after a round that leaves no backlog, on a connection that writes rarely.
const RARELY_EVERY_MS: i64 = 10_000;
/// The time allowed for the last rounds when the relay stops.
const LAST_ROUNDS_MS: i64 = 300;
/// The usual pause between rounds.
const REST: Duration = Duration::from_millis(100);
/// The pause while pruning has a lasting backlog.
const REST_BEHIND: Duration = Duration::from_millis(20);
/// The pause while pruning has a backlog and no other program writes. It only lets the lanes' requests through.
const REST_ALONE: Duration = Duration::from_millis(2);
/// How long another program counts as writing after its last commit was seen.
const SHARED_FOR_MS: i64 = 10_000;
/// Pruning counts as behind if a round uses all its transactions and deletes at least this many events.
const ROWS_BEHIND: u32 = RECEIPT_ROWS / 4;
/// After this many such rounds in a row, about two seconds, the backlog is more than a burst.
const PATIENCE: u32 = 12;

/// A file that takes turns is pruned at most this often, unless it stays open or reaches `cleanup_every`.
const TURNS_EVERY_MS: i64 = 60_000;
/// Settlements wait while the events of blocked keys are inspected. Inspections that find nothing take at most a tenth of the time.
const ASIDE_TIME_FACTOR: i64 = 10;

/// The housekeeping state that a turn passes on to the next one.
#[derive(Clone, Copy, Debug, Default)]
pub struct HousekeepingCarryover {
    /// The events that were settled since the last round.
    pub events: i64,
    /// No round is needed before this time.
    pub until: Millis,
}

/// No index orders the statuses of jobs by age, so they are examined in passes, this many per `retain_jobs`.
const JOB_PASSES_PER_PERIOD: i64 = 10;
const JOB_PASS_EVERY_MS_MAX: i64 = 3_600_000;

enum JobsPass {
    DueAt(Millis),
    ContinuesAfter(String),
}

/// The housekeeping of one file.
pub struct Housekeeping {
    keep: RetentionPolicy,
    /// Names the outbox in messages.
    database: String,
    /// The outbox's own, which the writer sets.
    pub(crate) hint_scope: HintScope,
    /// Without it, no destination counts as removed.
    coverage: Option<TopicCoverage>,
    withdrawn: WithdrawnSinks,
    /// A round is due early once this many events are settled.
    cleanup_every: i64,
    /// Events settled since the last round.
    settled: i64,
    due_at: Millis,
    /// See [`LaneConnection::idle_rounds_to_skip`].
    to_skip: u32,
    /// The earliest start of the next round.
    rests_until: Millis,
    /// No round is due before then, however many events are settled.
    postponed_until: Millis,
    /// Rounds in a row after which pruning was behind.
    behind: u32,
    /// Until when other programs count as writing.
    shared_until: Millis,
    /// Whether the last rounds continue until everything is pruned.
    until_idle: bool,
    /// The last error that was logged as a warning.
    trouble: String,
    /// The last rounds are skipped before this time, unless another round has run.
    deferred_until: Option<Millis>,
    /// The earliest time of the next check for a full outbox.
    check_limits_at: Millis,
    /// Until then, a round inspects only one batch of set-aside events.
    aside_rests_until: Millis,
    /// The pruning of the statuses of jobs.
    jobs_pass: JobsPass,
}

impl Housekeeping {
    /// A round is due early once `cleanup_every` events are settled. With `until_idle`, the relay prunes all it can before it ends.
    #[must_use]
    pub fn new(database: String, keep: RetentionPolicy, cleanup_every: i64, until_idle: bool) -> Self {
        Self {
            keep,
            database,
            hint_scope: HintScope::default(),
            coverage: None,
            withdrawn: WithdrawnSinks::default(),
            cleanup_every,
            settled: 0,
            due_at: Millis(0),
            to_skip: 0,
            rests_until: Millis(0),
            postponed_until: Millis(0),
            behind: 0,
            shared_until: Millis(0),
            until_idle,
            trouble: String::new(),
            deferred_until: None,
            check_limits_at: Millis(0),
            aside_rests_until: clock::mono(),
            jobs_pass: JobsPass::DueAt(clock::mono()),
        }
    }

    /// Also maintains removed destinations: those that the outbox has and `coverage` lacks.
    #[must_use]
    pub fn covering(self, coverage: TopicCoverage, withdrawn: WithdrawnSinks) -> Self {
        Self { coverage: Some(coverage), withdrawn, ..self }
    }

    /// Continues from an earlier turn, so that a short turn soon after it does not prune.
    #[must_use]
    pub fn after(self, earlier: HousekeepingCarryover) -> Self {
        let now = clock::mono();
        if now >= earlier.until {
            return self;
        }
        Self { settled: earlier.events, due_at: now.plus(EVERY_MS), deferred_until: Some(earlier.until), ..self }
    }

    /// Stores the retention, and turns on the records that `retain` needs, before the first settlement.
    pub(crate) fn start(&mut self, connection: &mut dyn LaneConnection) {
        if connection.leaves_housekeeping() {
            return;
        }

        if let Err(error) = litepost_store::retention::save_policy(connection.lanes().stored(), self.keep) {
            self.log_error(&error, "cannot store the retention");
        }
        if self.keep.retain_ms > Some(0)
            && let Err(error) = connection.lanes().track_retention(self.keep, clock::wall())
        {
            self.log_error(&error, "cannot record when events are settled");
        }
    }

    /// Counts the events that a lane has settled.
    pub(crate) fn settled(&mut self, events: i64) {
        (self.settled, self.to_skip) = (self.settled + events, 0);
        self.due_at = self.due_at.min(clock::mono().plus(EVERY_MS));
    }

    /// Whether a round is due, and the pause after the last one is over.
    pub(crate) fn may_begin(&self) -> bool {
        self.is_due() && clock::mono() >= self.rests_until
    }

    fn is_due(&self) -> bool {
        let now = clock::mono();
        now >= self.postponed_until && (self.settled >= self.cleanup_every || now >= self.due_at)
    }

    /// The pause after a round, in which other writers can use the outbox.
    pub(crate) fn rest(&self) -> Duration {
        match self.behind {
            1.. if self.is_alone() => REST_ALONE,
            PATIENCE.. => REST_BEHIND,
            _ => REST,
        }
    }

    fn is_alone(&self) -> bool {
        clock::mono() >= self.shared_until
    }

    /// Runs a round if one is due. True if another should follow.
    pub(crate) fn keep_if_due(&mut self, connection: &mut dyn LaneConnection) -> bool {
        if !self.is_due() {
            return false;
        }
        if let Err(error) = connection.before_housekeeping() {
            self.log_error(&error, "cannot maintain the outbox");
        }
        let now = clock::mono();
        if self.to_skip > 0 {
            (self.to_skip, self.due_at) = (self.to_skip - 1, now.plus(IDLE_EVERY_MS));
            return false;
        }
        if now >= self.check_limits_at {
            self.check_limits_at = now.plus(EVERY_MS);
            crate::warn_if_full(&self.database, connection.lanes().stored(), &self.hint_scope);
        }

        let settled = std::mem::take(&mut self.settled);
        let more = self.round(connection);
        if !more && settled == 0 && !self.withdrawn.is_watching() {
            self.to_skip = connection.idle_rounds_to_skip();
        }
        if !more && connection.writes_rarely() {
            self.postponed_until = now.plus(RARELY_EVERY_MS);
        }
        self.rests_until = clock::mono().plus(in_ms(self.rest()));
        self.due_at = match (more, settled) {
            (true, _) => now,
            (false, 0) => now.plus(IDLE_EVERY_MS),
            (false, _) => now.plus(EVERY_MS),
        };
        more
    }

    /// Runs the final rounds, so that a relay that only drains now and then still prunes. They are cut short after a stop
    /// request, because the caller is waiting for the relay to exit.
    pub(crate) fn last_rounds(
        &mut self,
        connection: &mut dyn LaneConnection,
        stop: &CancellationToken,
    ) -> HousekeepingCarryover {
        let begun = clock::mono();
        self.aside_rests_until = begun;
        let may_defer = self.settled < self.cleanup_every && !stop.is_cancelled();
        if let Some(until) = self.deferred_until.filter(|until| may_defer && begun < *until) {
            return HousekeepingCarryover { events: self.settled, until };
        }
        while self.round(connection) {
            if clock::mono().since(begun) < LAST_ROUNDS_MS {
                continue;
            }
            if stop.is_cancelled() || !self.until_idle {
                return HousekeepingCarryover::default();
            }
            connection.maintain(true);
            if !self.is_alone() {
                std::thread::sleep(REST_BEHIND);
            }
        }
        HousekeepingCarryover { events: 0, until: begun.plus(TURNS_EVERY_MS) }
    }

    /// Writes receipts and then prunes, because only events with a receipt are pruned. True if another round should follow.
    fn round(&mut self, connection: &mut dyn LaneConnection) -> bool {
        self.deferred_until = None;
        if connection.leaves_housekeeping() {
            return false;
        }
        let writes_rarely = connection.writes_rarely();
        let store = connection.lanes();
        let more_removed = self.pass_removed(store);
        let more_aside = self.tend_aside(store);
        let before = store.data_version().ok();
        let ReceiptWriteReport { more: unwritten, pruned } = self.write_receipts(store);
        let PrunedBatches { rows, batches } = pruned.unwrap_or_else(|| self.prune(store));
        if store.data_version().ok() != before {
            self.shared_until = clock::mono().plus(SHARED_FOR_MS);
        }
        self.deleted(rows, batches);
        let more_pruning = if writes_rarely { batches == PRUNE_BATCHES } else { rows > 0 };
        let more_jobs = self.prune_jobs(store);
        more_pruning || unwritten > 0 || more_aside || more_removed || more_jobs
    }

    /// Deletes some of the expired statuses of jobs. True when there may be more to do.
    fn prune_jobs(&mut self, store: &mut dyn LaneWrite) -> bool {
        let Some(retain_ms) = self.keep.retain_jobs_ms else { return false };
        let after = match &self.jobs_pass {
            JobsPass::DueAt(due_at) if clock::mono() < *due_at => return false,
            JobsPass::DueAt(_) => "",
            JobsPass::ContinuesAfter(id) => id,
        };

        let next = litepost_store::jobs::prune_some(store.stored(), after, clock::wall().plus(-retain_ms));
        let next = next.unwrap_or_else(|error| {
            self.log_error(&error, "cannot prune the statuses of jobs");
            None
        });
        let next_pass_at = clock::mono().plus((retain_ms / JOB_PASSES_PER_PERIOD).min(JOB_PASS_EVERY_MS_MAX));
        self.jobs_pass = next.map_or(JobsPass::DueAt(next_pass_at), JobsPass::ContinuesAfter);
        matches!(self.jobs_pass, JobsPass::ContinuesAfter(_))
    }

    /// True when there may be more to do.
    fn pass_removed(&mut self, store: &mut dyn LaneWrite) -> bool {
        let Some(coverage) = &self.coverage else { return false };
        let removed = store.pass_removed(&coverage.names()).unwrap_or_else(|error| {
            self.log_error(&error, "cannot move the cursor of a removed sink");
            RemovedSinkReport::default()
        });
        removed.blocking.iter().for_each(|destination| warn_of_removed(&self.database, destination, &self.hint_scope));
        let has_released = self.withdrawn.release_unused(store, &removed.unreleased).unwrap_or_else(|error| {
            self.log_error(&error, "cannot release the lanes of a removed sink");
            false
        });
        removed.more || has_released
    }

    /// True when there may be more to do.
    fn tend_aside(&mut self, store: &mut dyn LaneWrite) -> bool {
        let began_at = clock::mono();
        let is_resting = began_at < self.aside_rests_until;

        match store.tend_aside(if is_resting { 1 } else { PRUNE_BATCHES }, clock::wall()) {
            Ok(tended) => {
                if tended.more {
                    self.aside_rests_until = began_at;
                } else if !is_resting {
                    self.aside_rests_until = began_at.plus(ASIDE_TIME_FACTOR * clock::mono().since(began_at));
                }

                if tended.dropped > 0 {
                    let (database, events) = (&self.database, tended.dropped);
                    tracing::warn!(%database, events, "deleting unrouted events: `retain_unrouted` has passed");
                }
                tended.more
            }
            Err(error) => {
                self.log_error(&error, "cannot maintain set-aside events");
                false
            }
        }
    }

    /// Notes that a round has deleted `rows` events in `batches` transactions.
    fn deleted(&mut self, rows: u32, batches: u32) {
        // With slow commits, each transaction deletes few rows, and shorter pauses would starve producers.
        self.behind = if batches == PRUNE_BATCHES && rows >= ROWS_BEHIND { self.behind.saturating_add(1) } else { 0 };
    }

    fn write_receipts(&mut self, store: &mut dyn LaneWrite) -> ReceiptWriteReport {
        let Some(keep_ms) = self.keep.retain_receipts_ms else { return ReceiptWriteReport::default() };
        let budget = PruneBudget { keep: self.keep, batches: PRUNE_BATCHES };
        store.write_receipts_ahead(keep_ms, clock::wall(), RECEIPT_ROWS, budget).unwrap_or_else(|error| {
            self.log_error(&error, "cannot write receipts; pruning is suspended");
            ReceiptWriteReport::default()
        })
    }

    /// Prunes settled events, in at most `PRUNE_BATCHES` transactions.
    fn prune(&mut self, store: &mut dyn LaneWrite) -> PrunedBatches {
        // All transactions use one cutoff time, or they would keep finding events whose retention has just expired.
        let (mut done, now) = (PrunedBatches::default(), clock::wall());
        while done.batches < PRUNE_BATCHES {
            match store.prune_some(self.keep, now) {
                Ok(pruned) if pruned.rows == 0 => break,
                Ok(pruned) => {
                    done.add(pruned.rows);
                    // Producers are waiting for the lock: let one in.
                    std::thread::yield_now();
                }
                Err(error) => {
                    self.log_error(&error, "cannot prune delivered events; the database will grow");
                    break;
                }
            }
        }
        done
    }

    /// Warns once about a permanent error, which needs an operator. Transient and repeated errors are logged at debug level.
    fn log_error(&mut self, error: &StoreError, what: &str) {
        let text = error.explain().render(&self.hint_scope);
        if error.is_transient() || self.trouble == text {
            tracing::debug!(error = text, "{what}");
        } else {
            tracing::warn!(error = text, "{what}");
            self.trouble = text;
        }
    }
}

/// Warns at most hourly about a destination, however many files have it and however often they are opened.
fn warn_of_removed(database: &str, destination: &str, scope: &HintScope) {
    const EVERY_MS: i64 = 3_600_000;
    static WARNED: Mutex<BTreeMap<String, Millis>> = Mutex::new(BTreeMap::new());
    let (mut warned, now) = (WARNED.lock(), clock::mono());
    if warned.get(destination).is_none_or(|at| now.since(*at) >= EVERY_MS) {
        warned.insert(destination.to_owned(), now);
        tracing::warn!(
            database,
            destination,
            "{}",
            hint!(
                "{destination} is not in the configuration, and keeps delivered events from being pruned; run \
                 `litepost rename {destination} NEW` if it was renamed, or `litepost forget {destination}` to remove it"
            )
            .render(scope)
        );
    }
}

fn in_ms(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rests_become_short_only_when_pruning_is_behind_for_long_and_long_again_when_it_has_caught_up() {
        let mut housekeeping = Housekeeping::new(String::new(), RetentionPolicy::default(), 500, false);
        housekeeping.shared_until = Millis(i64::MAX);
        let mut rests = |rounds: u32, rows, batches| {
            (0..rounds).for_each(|_| housekeeping.deleted(rows, batches));
            housekeeping.rest()
        };
        assert_eq!(rests(PATIENCE - 1, RECEIPT_ROWS, PRUNE_BATCHES), REST);
        assert_eq!(rests(1, ROWS_BEHIND, PRUNE_BATCHES), REST_BEHIND);
        assert_eq!(rests(1, RECEIPT_ROWS - 500, PRUNE_BATCHES - 1), REST, "nothing was left");
        assert_eq!(rests(PATIENCE, ROWS_BEHIND - 1, PRUNE_BATCHES), REST, "the disk is slow");
    }

    #[test]
    fn pruning_that_is_behind_does_not_rest_for_programs_that_do_not_write() {
        let mut housekeeping = Housekeeping::new(String::new(), RetentionPolicy::default(), 500, false);
        assert_eq!(housekeeping.rest(), REST);
        housekeeping.deleted(RECEIPT_ROWS, PRUNE_BATCHES);
        assert_eq!(housekeeping.rest(), REST_ALONE);
    }
}
