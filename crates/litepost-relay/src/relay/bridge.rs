//! Takes over what sqloutbox left in a file, and what its producers go on pushing: the bridge, driven by the relay.
//!
//! The writer thread owns the [`OldQueue`] and does the moving; a task per file ([`Bridging`]) says when. Invariant:
//! nothing is moved without sqloutbox's lock on the folder, and nothing for which no destination has a use.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use litepost::connection::{self, Access};
use litepost::lanes::LaneStore;
use litepost::sqloutbox::{Bridge, DrainLock, FindingKind, Route, Step, is_present};
use litepost::{StoreError, schema};
use litepost_core::TopicFilter;
use litepost_core::pipeline::LeftToOthers;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::DestinationConfig;
use super::wake::{SAFETY_POLL, Wakes};
use super::writer::WriterHandle;
use crate::clock;

/// Rows per transaction: a few milliseconds of the write lock, and then a producer gets its turn.
const ROWS: u32 = 250;
/// The log is full, or a lock was not free: not at once again.
const REST: Duration = Duration::from_millis(200);
/// How long it may take until an old producer that comes to a file of ours is noticed. Until then a file without a queue
/// costs a look now and then, and nothing at a commit.
const LOOK_FOR_QUEUE: Duration = Duration::from_secs(2);
/// Old producers commit row by row: a moment later there are several, at no cost to anybody's latency.
const GATHER: Duration = Duration::from_millis(2);

/// The destinations of a file and what they take; changes when the configuration is read again.
#[derive(Clone, Default)]
pub(super) struct Takers(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    takers: Vec<Taker>,
    /// What no destination takes, as far as somebody was told.
    told: Vec<LeftToOthers>,
}

struct Taker {
    name: String,
    topics: TopicFilter,
    /// Whether it executes statements.
    statements: bool,
    /// Whether it asks for headers.
    asks: bool,
}

impl Takers {
    pub(super) fn set(&self, destinations: &[DestinationConfig]) {
        let takers = destinations.iter().map(|d| Taker {
            name: d.name.to_string(),
            topics: d.pipeline.topics.clone(),
            statements: d.pipeline.statements_only,
            asks: !d.pipeline.headers.matches(None),
        });
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Known { takers: takers.collect(), told: Vec::new() };
    }

    /// Says which of the events that a destination has left to others nobody takes: each kind once.
    pub(super) fn tell_of_the_unwanted(&self, left: Vec<LeftToOthers>) {
        const TOLD_MAX: usize = 100;
        if left.is_empty() {
            return;
        }
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for left in left {
            let takes = |taker: &Taker| (left.statement || !taker.statements) && taker.topics.matches(&left.topic);
            if known.takers.iter().any(takes) || known.told.len() >= TOLD_MAX || known.told.contains(&left) {
                continue;
            }
            let events = if left.statement { "statements" } else { "events" };
            let advice = match known.takers.iter().find(|taker| taker.topics.matches(&left.topic)) {
                Some(taker) => format!(
                    "{} takes only statements (type \"sql\"); to store other events as rows, add a SQL destination \
                     with `events_table`",
                    taker.name
                ),
                None => "add the topic to a destination to deliver them".to_owned(),
            };
            tracing::warn!(
                topic = %left.topic,
                "no destination matches {events} of this topic; they are kept for `retain_unrouted`, then deleted; \
                 {advice}"
            );
            known.told.push(left);
        }
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).takers.iter().map(|taker| taker.name.clone()).collect()
    }

    /// Who takes the events of a namespace.
    pub(super) fn of(&self, namespace: &str) -> Vec<String> {
        self.route(namespace).map(|route| route.dead_to).unwrap_or_default()
    }

    /// Where the rows of a namespace go, when anybody takes them.
    fn route(&self, namespace: &str) -> Option<Route> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Rows of sqloutbox have no headers that anybody could ask for.
        let takers: Vec<&Taker> =
            known.takers.iter().filter(|taker| !taker.asks && taker.topics.matches(namespace)).collect();
        let statements = takers.iter().any(|taker| taker.statements);
        let dead_to: Vec<String> = takers.into_iter().map(|taker| taker.name.clone()).collect();
        (!dead_to.is_empty()).then_some(Route { dead_to, statements })
    }
}

/// sqloutbox's queue in one file, as far as the writer is concerned.
pub(super) struct OldQueue {
    bridge: Bridge,
    path: PathBuf,
    lock: Option<DrainLock>,
    in_db_dir: bool,
    /// Tables with the base of their `outbox_seq`, until the file has recorded them.
    pub(super) bases: Vec<(String, i64)>,
}

impl OldQueue {
    /// Opens the store of a file, and looks for a queue. A file that holds one gets litepost's tables; an error while
    /// sqloutbox's own daemon drains the folder.
    pub(super) fn open(path: &Path, in_db_dir: bool, takers: Takers) -> Result<(Self, LaneStore), StoreError> {
        let (store, lock) = match LaneStore::open(path) {
            Ok(store) => {
                let lock = if store.has_sqloutbox()? { Some(DrainLock::shared(folder(path))?) } else { None };
                (store, lock)
            }
            Err(error @ StoreError::NotMigrated) => {
                if !is_present(&connection::open(path, Access::ReadOnly)?)? {
                    return Err(error);
                }
                let lock = DrainLock::shared(folder(path))?;
                schema::install(&mut connection::open(path, Access::ReadWrite)?)?;
                (LaneStore::open(path)?, Some(lock))
            }
            Err(error) => return Err(error),
        };
        let bridge = Bridge::new(move |namespace| takers.route(namespace));
        Ok((Self { bridge, path: path.to_owned(), lock, in_db_dir, bases: Vec::new() }, store))
    }

    /// Keeps sqloutbox's sequence above the numbers that destinations have written, so that it can take the file back.
    pub(super) fn reserve_numbers(&mut self, store: &mut LaneStore) -> Result<(), StoreError> {
        if self.in_db_dir || self.lock.is_some() {
            store.reserve_outbox_seq(&self.bases, self.in_db_dir)?;
        }
        self.bases.clear();
        Ok(())
    }

    /// Moves the next rows; `None` when there is no queue of sqloutbox in the file.
    pub(super) fn step(&mut self, store: &mut LaneStore) -> Result<Option<Step>, StoreError> {
        if self.lock.is_none() {
            // An old producer may come to a file of ours at any time.
            if !store.has_sqloutbox()? {
                return Ok(None);
            }
            self.lock = Some(DrainLock::shared(folder(&self.path))?);
        }
        store.bridge(&mut self.bridge, ROWS).map(Some)
    }
}

fn folder(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// What a round came to.
enum Round {
    /// The file has no queue.
    NoQueue,
    /// Nothing is left in it.
    Empty,
    /// The log is full.
    Full,
}

/// Asks the writer to take over, whenever a file with a queue has been written to.
pub(super) struct Bridging {
    writer: WriterHandle,
    path: PathBuf,
    wakes: Arc<Wakes>,
    written: Arc<Notify>,
    watching: Arc<()>,
}

impl Bridging {
    /// Watches nothing yet.
    pub(super) fn new(writer: WriterHandle, path: &Path, wakes: Arc<Wakes>) -> Self {
        Self { writer, path: path.to_owned(), wakes, written: Arc::default(), watching: Arc::default() }
    }

    /// Begins to watch the file: most have no queue of sqloutbox, and cost nothing here.
    fn watch(&self) {
        let hint = Arc::clone(&self.written);
        self.wakes.watch_while(&self.path, &self.watching, move || hint.notify_one());
    }

    /// Takes over until told to stop.
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut told = String::new();
        let mut watched = false;
        while !stop.is_cancelled() {
            let mut queue = true;
            match self.round().await {
                Ok((round, _)) => {
                    told.clear();
                    match round {
                        Round::NoQueue => queue = false,
                        Round::Empty => {}
                        Round::Full => tokio::time::sleep(REST).await,
                    }
                }
                Err(error) => {
                    if told != error {
                        let file = self.path.display();
                        tracing::warn!(%file, %error, "cannot import sqloutbox rows; retrying");
                        told = error;
                    }
                    tokio::time::sleep(REST).await;
                }
            }
            if queue && !std::mem::replace(&mut watched, queue) {
                self.watch();
                // What was written before is not told.
                continue;
            }
            let pause = if queue { SAFETY_POLL } else { LOOK_FOR_QUEUE };
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.written.notified(), if queue => tokio::time::sleep(GATHER).await,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Takes over what is there and has room; true when that was anything to deliver.
    pub(super) async fn once(&self) -> bool {
        match self.round().await {
            Ok((_, moved)) => moved > 0,
            Err(error) => {
                let file = self.path.display();
                tracing::error!(%file, %error, "cannot import sqloutbox rows");
                false
            }
        }
    }

    /// Until nothing is left, or the log is full; with the rows that are in the log now.
    async fn round(&self) -> Result<(Round, u64), String> {
        let mut all = Step::default();
        loop {
            let began = clock::instant();
            let Some(step) = self.writer.bridge().await? else { return Ok((Round::NoQueue, all.moved)) };
            let held = began.elapsed();
            self.tell(&step);
            all.moved += step.moved;
            all.leftovers += step.leftovers;
            all.dead += step.dead;
            all.receipts += step.receipts;
            if step.full || !step.more {
                let Step { moved, leftovers, dead, receipts, .. } = all;
                let file = self.path.display();
                if moved >= u64::from(ROWS) || leftovers + dead + receipts > 0 {
                    tracing::info!(%file, moved, leftovers, dead, receipts, "imported rows from sqloutbox");
                } else if moved > 0 {
                    tracing::debug!(%file, moved, "imported rows from sqloutbox");
                }
                return Ok((if step.full { Round::Full } else { Round::Empty }, moved));
            }
            // Producers write meanwhile: the file is theirs for as long as it was ours.
            tokio::time::sleep(held.min(REST)).await;
        }
    }

    fn tell(&self, step: &Step) {
        let file = self.path.display();
        for finding in &step.findings {
            if finding.kind == FindingKind::Missing {
                tracing::error!(
                    %file,
                    "{finding}. The namespace is blocked; run `litepost import --from DIR --accept-missing` to resume \
                     after the gap"
                );
            } else {
                tracing::warn!(%file, "{finding}");
            }
        }
    }
}
