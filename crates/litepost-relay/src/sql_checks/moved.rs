//! Finds the events that another SQL destination applied to the same database before their table moved to this one, and those
//! that are older than its start.
//!
//! The outbox file says which events the other destination took. Its rows in this destination's ledger table say that the
//! database is the same. Invariant: the file is read before the ledger, which is therefore behind only in an older copy.

use std::sync::Arc;
use std::time::Duration;

use litepost::StoreError;
use litepost::locate::DestinationFilter;
use litepost_core::{Event, Rejection, Seq, Unavailable, UnavailableKind};
use litepost_store::clock;
use litepost_store::ledger::LaneHistory;
use litepost_store::routing::{PredecessorDestination, predecessors, undelivered};

use crate::sink::{LedgerRow, LedgerSelector, SinkContext, SinkFactory};
use crate::stores::OutboxLocation;

/// Both destinations start at the same time, so the other one's new filter is expected in a moment.
const POLL_EVERY: Duration = Duration::from_millis(50);
const PATIENCE: Duration = Duration::from_secs(10);
/// The same while no relay holds its lanes.
const FREE_PATIENCE: Duration = Duration::from_secs(2);

pub(super) const SUPERSEDED: &str = litepost_core::pipeline::OperatorDecisions::SUPERSEDED;

pub(super) fn rejection() -> Rejection {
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
    pub(super) applied: Vec<usize>,
    /// The database may have later statements of their tables, so they get a [`rejection`].
    pub(super) superseded: Vec<usize>,
}

/// The check for one connection.
pub(super) struct MovedTableCheck {
    factory: Arc<dyn SinkFactory>,
    outbox: OutboxLocation,
    others: Arc<[DestinationFilter]>,
    context: SinkContext,
    /// `None` until the file is read.
    known: Option<Vec<PredecessorLedger>>,
}

struct PredecessorLedger {
    predecessor: PredecessorDestination,
    /// Lane, lane assignment and position that its database has confirmed.
    confirmed: Vec<(u32, i64, Seq)>,
    /// Its rows in this database, read when an event needs them.
    rows: Option<Vec<LedgerRow>>,
}

impl MovedTableCheck {
    pub(super) fn new(
        factory: Arc<dyn SinkFactory>,
        outbox: OutboxLocation,
        others: Option<Arc<[DestinationFilter]>>,
        context: SinkContext,
    ) -> Self {
        let known = (!factory.remembers() || others.is_none()).then(Vec::new);
        Self { factory, outbox, others: others.unwrap_or_default(), context, known }
    }

    /// The pending events that have an `expires_at` and must not be applied.
    pub(super) async fn expiring(mut self) -> Result<Vec<Seq>, Unavailable> {
        let known = match self.known.take() {
            Some(known) => known,
            None => self.read().await?,
        };
        let (outbox, after) = (self.outbox.clone(), Seq(self.context.acked));
        let Some(last) = known.iter().map(|other| other.predecessor.last()).max().filter(|last| *last > after) else {
            return Ok(Vec::new());
        };
        self.known = Some(known);
        let events = in_outbox(move || {
            let mut events = Vec::new();
            let mut keep = |event: Event| events.extend(event.expires_at.is_some().then_some(event));
            outbox.store().read(|snapshot| snapshot.each_envelope(after, last, &mut keep))?;
            Ok(events)
        });
        let events = events.await?;
        let found = self.find(&events.iter().collect::<Vec<_>>(), || false).await?;
        Ok(found.applied.into_iter().map(|at| events[at].seq).collect())
    }

    /// The events that must not be applied.
    pub(super) async fn find(
        &mut self,
        events: &[&Event],
        is_late: impl Fn() -> bool,
    ) -> Result<MovedEventMatches, Unavailable> {
        let began = clock::instant();
        let mut held_at = began;
        loop {
            let other = match self.check(events).await? {
                Ok(found) => return Ok(found),
                Err(other) => other,
            };
            let (now, mut known) = (clock::instant(), self.known.take().into_iter().flatten());
            if known.any(|known| known.predecessor.destination() == other && known.predecessor.is_held()) {
                held_at = now;
            }
            if now >= (began + PATIENCE).min(held_at + FREE_PATIENCE) || is_late() {
                let message = format!(
                    "{other} may still apply the same statements to this database; resume it if it is paused, pause \
                     it if it was removed from the configuration, and restart any relay that has not read the current \
                     configuration"
                );
                return Err(Unavailable::new(UnavailableKind::Denied, message));
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// As [`MovedTableCheck::find`], or the name of a destination that has not given up the events yet.
    async fn check(&mut self, events: &[&Event]) -> Result<Result<MovedEventMatches, String>, Unavailable> {
        if self.known.is_none() {
            self.known = Some(self.read().await?);
        }
        let MovedEventMatches { mut applied, mut superseded } = MovedEventMatches::default();
        for other in self.known.iter_mut().flatten() {
            let before = applied.len();
            for (at, event) in events.iter().enumerate() {
                let (lane, undecided) = (other.predecessor.settled_in(event), other.predecessor.may_take(event));
                let (unsettled, is_older) =
                    (other.predecessor.unsettled_in(event), other.predecessor.began_after(event));
                if lane.is_none() && unsettled.is_none() && !undecided && !is_older {
                    continue;
                }
                if other.rows.is_none() {
                    other.rows = Some(rows(&*self.factory, &self.context, &other.predecessor).await?);
                }
                if lane.is_some_and(|lane| other.has_applied(event, lane))
                    || unsettled.is_some_and(|(rows, in_order)| other.shows(event, &rows, in_order))
                {
                    applied.push(at);
                } else if other.rows.as_ref().is_some_and(|rows| !rows.is_empty()) {
                    if undecided {
                        return Ok(Err(other.predecessor.destination().to_owned()));
                    }
                    superseded.extend(is_older.then_some(at));
                }
            }
            let skipped: Vec<Seq> = applied[before..].iter().map(|at| events[*at].seq).collect();
            if !skipped.is_empty() && !other.predecessor.is_forgotten() {
                let (outbox, to) = (self.outbox.clone(), Arc::clone(&self.context.destination));
                let from = other.predecessor.destination().to_owned();
                in_outbox(move || undelivered::inherit(&*outbox.store(), &from, &to, &skipped)).await?;
            }
        }
        applied.sort_unstable();
        applied.dedup();
        superseded.retain(|at| applied.binary_search(at).is_err());
        superseded.sort_unstable();
        Ok(Ok(MovedEventMatches { applied, superseded }))
    }

    fn read(&self) -> impl Future<Output = Result<Vec<PredecessorLedger>, Unavailable>> + use<> {
        let (outbox, others, name) =
            (self.outbox.clone(), Arc::clone(&self.others), Arc::clone(&self.context.destination));
        in_outbox(move || {
            let store = outbox.store();
            let found = predecessors(&*store.stored_state()?, &name, &others)?;
            let other = |predecessor: PredecessorDestination| {
                let confirmed =
                    store.read(|snapshot| LaneHistory::read(snapshot, predecessor.destination()))?.confirmed();
                Ok(PredecessorLedger { predecessor, confirmed, rows: None })
            };
            found.into_iter().map(other).collect()
        })
    }
}

/// Reads the outbox on a thread that may block.
pub(super) async fn in_outbox<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Unavailable> {
    let read = tokio::task::spawn_blocking(move || read().map_err(|error| error.to_string())).await;
    let failed = |why| Unavailable::new(UnavailableKind::Server, format!("the outbox cannot be read: {why}"));
    read.unwrap_or_else(|error| Err(error.to_string())).map_err(failed)
}

impl PredecessorLedger {
    /// Whether this database has an event that the destination settled in `lane`.
    fn has_applied(&self, event: &Event, lane: u32) -> bool {
        let rows = self.rows.as_deref().unwrap_or_default();
        let has = |&(lane, generation, seq): &(u32, i64, Seq)| {
            rows.iter().any(|row| (row.lane, row.generation) == (lane, generation) && row.seq >= seq.0)
        };
        // A copy of the database has only the events up to its own watermark.
        let covers = |row: &LedgerRow| {
            (row.lane == lane && event.seq.0 <= row.seq) || row.events.iter().any(|(seq, _)| *seq == event.seq.0)
        };
        let complete = !self.predecessor.is_forgotten() && self.confirmed.iter().all(has);
        !rows.is_empty() && (complete || rows.iter().any(covers))
    }

    /// Whether one of the ledger rows `of` shows an event that the destination did not settle.
    fn shows(&self, event: &Event, of: &[(i64, u32)], in_order: bool) -> bool {
        let mut rows = self.rows.iter().flatten().filter(|row| of.contains(&(row.generation, row.lane)));
        rows.any(|row| (in_order && event.seq.0 <= row.seq) || row.events.iter().any(|(seq, _)| *seq == event.seq.0))
    }
}

/// The ledger rows of `other` in the newest epoch that has any.
async fn rows(
    factory: &dyn SinkFactory,
    context: &SinkContext,
    other: &PredecessorDestination,
) -> Result<Vec<LedgerRow>, Unavailable> {
    for epoch in (1..=context.epoch).rev() {
        let who =
            LedgerSelector { origin: context.origin.to_string(), epoch, destination: other.destination().to_owned() };
        let mut rows = factory.ledger(&who).await?.unwrap_or_default();
        rows.retain(|row| other.wrote((epoch, row.generation)));
        if !rows.is_empty() {
            return Ok(rows);
        }
    }
    Ok(Vec::new())
}
