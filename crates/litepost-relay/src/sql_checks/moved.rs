//! Finds the events that another SQL destination applied to the same database before their table moved to this one, and those
//! that are older than its start.
//!
//! The outbox file says which events the other destination took. Its rows in this destination's ledger table say that the
//! database is the same. Invariant: the file is read before the ledger, which is therefore behind only in an older copy.

use std::sync::Arc;
use std::time::Duration;

use litepost::StoreError;
use litepost_core::{Event, Rejection, Seq, Unavailable, UnavailableKind};
use litepost_store::clock;
use litepost_store::lanes::DestinationFilter;
use litepost_store::ledger::LaneHistory;
use litepost_store::routing::{PredecessorDestination, predecessors, undelivered};

use crate::sink::{LedgerRow, LedgerSelector, SinkContext, SinkFactory, ledger_rows};
use crate::stores::OutboxLocation;

/// Both destinations start at the same time, so the other one's new filter is expected in a moment.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The same while no relay holds its lanes.
const UNLEASED_HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const SUPERSEDED: &str = litepost_core::pipeline::OperatorDecisions::SUPERSEDED;

pub(super) fn superseded_rejection() -> Rejection {
    Rejection::never(
        SUPERSEDED,
        "the table's previous destination on this database began after this statement, and may have applied later ones; \
         check the data, then discard this dead letter, or replay it if the change is still needed",
    )
}

/// Indexes of events, ascending.
#[derive(Default)]
pub(super) struct MovedEventMatches {
    /// The database has them.
    pub(super) applied_indexes: Vec<usize>,
    /// The database may have later statements of their tables, so they get a [`superseded_rejection`].
    pub(super) superseded_indexes: Vec<usize>,
}

/// The check for one connection.
pub(super) struct MovedTableCheck {
    factory: Arc<dyn SinkFactory>,
    outbox: OutboxLocation,
    other_filters: Arc<[DestinationFilter]>,
    context: SinkContext,
    /// `None` until the file is read.
    predecessor_ledgers: Option<Vec<PredecessorLedger>>,
}

struct PredecessorLedger {
    predecessor: PredecessorDestination,
    /// Lane, lane assignment and position that its database has confirmed.
    confirmed_positions: Vec<(u32, i64, Seq)>,
    /// Its rows in this database, read when an event needs them.
    rows: Option<Vec<LedgerRow>>,
}

impl MovedTableCheck {
    /// Creates the check for statements that another destination applied before their table moved to this one.
    /// `other_filters` are those of the outbox's other SQL destinations; `None` if this one executes no statements.
    pub(super) fn new(
        factory: Arc<dyn SinkFactory>,
        outbox: OutboxLocation,
        other_filters: Option<Arc<[DestinationFilter]>>,
        context: SinkContext,
    ) -> Self {
        // Without a ledger or statements there is nothing to check. An empty list saves reading the outbox.
        let has_ledger = factory.capabilities().remembers;
        let has_nothing_to_check = !has_ledger || other_filters.is_none();
        let predecessor_ledgers = has_nothing_to_check.then(Vec::new);
        Self { factory, outbox, other_filters: other_filters.unwrap_or_default(), context, predecessor_ledgers }
    }

    /// The pending events that have an `expires_at`, and that a previous destination of their table has applied.
    pub(super) async fn applied_expiring_events(mut self) -> Result<Vec<Seq>, Unavailable> {
        let ledgers = match self.predecessor_ledgers.take() {
            Some(ledgers) => ledgers,
            None => self.read_predecessors().await?,
        };

        let outbox = self.outbox.clone();
        let settled_seq = Seq(self.context.acked);
        // Only events up to the last one that a previous destination may have applied need to be read.
        let last_predecessor_seq = ledgers.iter().map(|ledger| ledger.predecessor.last()).max();
        let Some(last_seq) = last_predecessor_seq.filter(|seq| *seq > settled_seq) else {
            return Ok(Vec::new());
        };
        self.predecessor_ledgers = Some(ledgers);

        let read_expiring_events = access_outbox(move || {
            let mut events = Vec::new();
            let mut collect_if_expiring = |event: Event| events.extend(event.expires_at.is_some().then_some(event));
            outbox.store().read(|snapshot| snapshot.each_envelope(settled_seq, last_seq, &mut collect_if_expiring))?;
            Ok(events)
        });
        let events = read_expiring_events.await?;

        let is_late = || false;
        let matches = self.find_moved_events(&events.iter().collect::<Vec<_>>(), is_late).await?;
        Ok(matches.applied_indexes.into_iter().map(|index| events[index].seq).collect())
    }

    /// The events that a previous destination of their table has applied or superseded. While such a destination may
    /// still take them, this polls, and fails after a timeout or once `is_late`.
    pub(super) async fn find_moved_events(
        &mut self,
        events: &[&Event],
        is_late: impl Fn() -> bool,
    ) -> Result<MovedEventMatches, Unavailable> {
        let started_at = clock::instant();
        let mut last_leased_at = started_at;

        loop {
            let active_predecessor = match self.classify_events(events).await? {
                Ok(matches) => return Ok(matches),
                Err(active_predecessor) => active_predecessor,
            };

            // Taking the cached ledgers makes the next round read them again.
            let now = clock::instant();
            let mut ledgers = self.predecessor_ledgers.take().into_iter().flatten();
            let is_leased = ledgers
                .any(|ledger| ledger.predecessor.destination() == active_predecessor && ledger.predecessor.is_held());
            if is_leased {
                last_leased_at = now;
            }

            let deadline = (started_at + HANDOVER_TIMEOUT).min(last_leased_at + UNLEASED_HANDOVER_TIMEOUT);
            if now >= deadline || is_late() {
                let message = format!(
                    "{active_predecessor} may still apply the same statements to this database; resume it if it is paused, pause \
                     it if it was removed from the configuration, and restart any relay that has not read the current \
                     configuration"
                );
                return Err(Unavailable::new(UnavailableKind::Denied, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Finds the events that a previous destination of their table (a predecessor) has applied to this database. An
    /// event from before its start is superseded, because the database may have later statements. The inner error names
    /// a predecessor that may still apply one of the events.
    async fn classify_events(&mut self, events: &[&Event]) -> Result<Result<MovedEventMatches, String>, Unavailable> {
        if self.predecessor_ledgers.is_none() {
            self.predecessor_ledgers = Some(self.read_predecessors().await?);
        }

        let MovedEventMatches { mut applied_indexes, mut superseded_indexes } = MovedEventMatches::default();
        for ledger in self.predecessor_ledgers.iter_mut().flatten() {
            let earlier_applied_count = applied_indexes.len();
            for (index, event) in events.iter().enumerate() {
                // The outbox shows how the predecessor relates to the event. For one that it left unsettled, it gives
                // the keys of the ledger rows that may show the event as applied.
                let settling_lane = ledger.predecessor.settled_in(event);
                let may_still_take = ledger.predecessor.may_take(event);
                let candidate_rows = ledger.predecessor.unsettled_in(event);
                let precedes_its_start = ledger.predecessor.began_after(event);
                if settling_lane.is_none() && candidate_rows.is_none() && !may_still_take && !precedes_its_start {
                    continue;
                }

                if ledger.rows.is_none() {
                    ledger.rows =
                        Some(read_predecessor_rows(&*self.factory, &self.context, &ledger.predecessor).await?);
                }
                let is_same_database = ledger.rows.as_ref().is_some_and(|rows| !rows.is_empty());
                let is_applied = settling_lane.is_some_and(|lane| ledger.has_settled_event(event, lane))
                    || candidate_rows.is_some_and(|(row_keys, is_sent_in_order)| {
                        ledger.has_unsettled_event(event, &row_keys, is_sent_in_order)
                    });

                if is_applied {
                    applied_indexes.push(index);
                } else if is_same_database {
                    if may_still_take {
                        return Ok(Err(ledger.predecessor.destination().to_owned()));
                    }
                    superseded_indexes.extend(precedes_its_start.then_some(index));
                }
            }

            // This destination skips those events, so it inherits the record of any that were settled undelivered.
            let skipped_seqs: Vec<Seq> =
                applied_indexes[earlier_applied_count..].iter().map(|index| events[*index].seq).collect();
            if !skipped_seqs.is_empty() && !ledger.predecessor.is_forgotten() {
                let outbox = self.outbox.clone();
                let successor = Arc::clone(&self.context.destination);
                let predecessor = ledger.predecessor.destination().to_owned();
                access_outbox(move || undelivered::inherit(&*outbox.store(), &predecessor, &successor, &skipped_seqs))
                    .await?;
            }
        }

        applied_indexes.sort_unstable();
        applied_indexes.dedup();
        superseded_indexes.retain(|index| applied_indexes.binary_search(index).is_err());
        superseded_indexes.sort_unstable();
        Ok(Ok(MovedEventMatches { applied_indexes, superseded_indexes }))
    }

    /// Reads from the outbox which destinations had this one's tables before. Their ledger rows are loaded later.
    fn read_predecessors(&self) -> impl Future<Output = Result<Vec<PredecessorLedger>, Unavailable>> + use<> {
        let outbox = self.outbox.clone();
        let other_filters = Arc::clone(&self.other_filters);
        let destination = Arc::clone(&self.context.destination);

        access_outbox(move || {
            let store = outbox.store();
            let previous_destinations = predecessors(&*store.stored_state()?, &destination, &other_filters)?;
            let to_ledger = |predecessor: PredecessorDestination| {
                let confirmed_positions =
                    store.read(|snapshot| LaneHistory::read(snapshot, predecessor.destination()))?.confirmed();
                Ok(PredecessorLedger { predecessor, confirmed_positions, rows: None })
            };
            previous_destinations.into_iter().map(to_ledger).collect()
        })
    }
}

/// Runs an operation on the outbox, on a thread that may block.
pub(super) async fn access_outbox<T: Send + 'static>(
    operation: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Unavailable> {
    let task_result = tokio::task::spawn_blocking(move || operation().map_err(|error| error.to_string())).await;

    let to_outage = |reason| Unavailable::new(UnavailableKind::Server, format!("the outbox cannot be read: {reason}"));
    task_result.unwrap_or_else(|join_error| Err(join_error.to_string())).map_err(to_outage)
}

impl PredecessorLedger {
    /// Whether this database has an event that the table's previous destination settled in `lane`. It does if that
    /// destination's ledger rows here reach every position that it confirmed to the outbox, or if one covers the event.
    fn has_settled_event(&self, event: &Event, lane: u32) -> bool {
        let rows = self.rows.as_deref().unwrap_or_default();
        let has_reached = |&(lane, generation, seq): &(u32, i64, Seq)| {
            rows.iter().any(|row| (row.lane, row.generation) == (lane, generation) && row.seq >= seq.0)
        };
        // A copy of the database has only the events up to its own watermark.
        let covers_event = |row: &LedgerRow| {
            (row.lane == lane && event.seq.0 <= row.seq) || row.events.iter().any(|(seq, _)| *seq == event.seq.0)
        };

        // For a forgotten predecessor, the outbox no longer knows which positions were confirmed.
        let has_all_confirmed = !self.predecessor.is_forgotten() && self.confirmed_positions.iter().all(has_reached);
        !rows.is_empty() && (has_all_confirmed || rows.iter().any(covers_event))
    }

    /// Whether a ledger row with one of `row_keys` shows an event that the predecessor did not settle: individually, or
    /// by its watermark if that counts for the event.
    fn has_unsettled_event(&self, event: &Event, row_keys: &[(i64, u32)], watermark_counts: bool) -> bool {
        let mut rows = self.rows.iter().flatten().filter(|row| row_keys.contains(&(row.generation, row.lane)));
        rows.any(|row| {
            (watermark_counts && event.seq.0 <= row.seq) || row.events.iter().any(|(seq, _)| *seq == event.seq.0)
        })
    }
}

/// Reads the ledger rows that a table's previous destination left in this database, from the newest epoch that has any.
async fn read_predecessor_rows(
    factory: &dyn SinkFactory,
    context: &SinkContext,
    predecessor: &PredecessorDestination,
) -> Result<Vec<LedgerRow>, Unavailable> {
    for epoch in (1..=context.epoch).rev() {
        let selector = LedgerSelector {
            origin: context.origin.to_string(),
            epoch,
            destination: predecessor.destination().to_owned(),
        };
        let mut rows = ledger_rows(factory, &selector).await?;

        // An earlier or later destination may have had the same name.
        rows.retain(|row| predecessor.wrote((epoch, row.generation)));
        if !rows.is_empty() {
            return Ok(rows);
        }
    }
    Ok(Vec::new())
}
