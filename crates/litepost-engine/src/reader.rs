//! Reads the log of one outbox once for all its lanes, and caches recent chunks.
//!
//! One thread per outbox owns the [`LogRead`], and lanes send requests through a [`ReaderHandle`]. Invariant: unless
//! `durable_reads` is off, events are synced before a lane gets them, so no event is sent that a power failure could undo.

mod ahead;
mod handle;
mod schedule;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use litepost_core::{EventRef, LogChunk, Seq};
use litepost_store::lanes::HandoverRequest;
use litepost_store::{LogRead, StoreError};
use tokio::sync::{oneshot, watch};

use self::ahead::ReadAhead;
use self::handle::ReaderRequest;
pub(crate) use self::handle::{EpochIdentity, ReaderHandle};
use self::schedule::ReadSchedule;
pub use self::schedule::{IDLE_POLL, RecheckBackoff};
use crate::log_scope::in_current_span;
use crate::outbox::{HintSubscription, Outbox};
use crate::share::BudgetShare;
use crate::{OutboxError, clock, meter};

/// A chunk starts at the minimum and doubles while reads fill it, so that a quiet log is delivered in small steps. Chunks above
/// the maximum drain a backlog more slowly.
const CHUNK_EVENTS_MIN: usize = 256;
const CHUNK_EVENTS_MAX: usize = 2_048;
/// The most chunks in the cache. Single-event chunks could otherwise be very many, and small, long-lived allocations fragment the
/// heap. A lane that lags further reads their events from the outbox, in one query.
const CACHE_CHUNKS_MAX: usize = 32;
/// While no lane waits at the end of the log, handover requests are polled at this interval, and not at each commit.
const WISHES_EVERY: Duration = Duration::from_millis(250);

/// Reads the log. Dropping this stops the thread.
pub struct ReaderThread {
    handle: ReaderHandle,
    thread: Option<JoinHandle<()>>,
}

impl ReaderThread {
    /// Starts the thread. With `durable_reads`, events are synced before they are handed out.
    pub fn start(
        log: Box<dyn LogRead>,
        outbox: Arc<dyn Outbox>,
        durable_reads: bool,
        share: BudgetShare,
    ) -> std::io::Result<Self> {
        let (handle, worker) = Self::prepare(log, outbox, durable_reads, share);
        let thread =
            std::thread::Builder::new().name("litepost-read".into()).spawn(in_current_span(move || worker.run()))?;
        Ok(Self { handle, thread: Some(thread) })
    }

    fn prepare(
        log: Box<dyn LogRead>,
        outbox: Arc<dyn Outbox>,
        durable_reads: bool,
        share: BudgetShare,
    ) -> (ReaderHandle, ReaderWorker) {
        let (messages, inbox) = mpsc::channel();
        let (wishes, seen) = watch::channel(Vec::new());
        let handle = ReaderHandle { messages: messages.clone(), wishes: seen, era: 0 };
        let worker = ReaderWorker {
            log,
            inbox,
            outbox,
            hints: messages,
            hinted: Arc::default(),
            subscription: None,
            durable_reads,
            share,
            parked: Vec::new(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            shared: false,
            foremost: Seq::ZERO,
            chunk_events: CHUNK_EVENTS_MIN,
            full: Seq::ZERO,
            ahead: ReadAhead::default(),
            version: None,
            wishes,
            wishes_version: None,
            wishes_at: clock::instant() + WISHES_EVERY,
            schedule: ReadSchedule::new(clock::instant()),
            end: None,
            era: 0,
        };
        (handle, worker)
    }

    pub(crate) fn handle(&self) -> ReaderHandle {
        self.handle.clone()
    }
}

impl Drop for ReaderThread {
    fn drop(&mut self) {
        let _ = self.handle.messages.send(ReaderRequest::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct ParkedRead {
    after: Seq,
    reply: oneshot::Sender<Result<Arc<LogChunk>, OutboxError>>,
}

struct ReaderWorker {
    log: Box<dyn LogRead>,
    inbox: Receiver<ReaderRequest>,
    outbox: Arc<dyn Outbox>,
    /// Carries [`ReaderRequest::Written`] to `inbox`; `hinted` is set while one is queued.
    hints: mpsc::Sender<ReaderRequest>,
    hinted: Arc<AtomicBool>,
    subscription: Option<HintSubscription>,
    durable_reads: bool,
    share: BudgetShare,
    parked: Vec<ParkedRead>,
    /// Recent chunks, for destinations that are a little behind the first one.
    cache: VecDeque<(Arc<LogChunk>, usize)>,
    cache_bytes: usize,
    /// Whether a lane has requested events that another lane already got. Until then, only the newest chunk is cached, so the
    /// memory of earlier ones is reused.
    shared: bool,
    /// The highest position that any lane has been given.
    foremost: Seq,
    chunk_events: usize,
    /// The end of the last chunk that reached its event limit. More events probably follow it.
    full: Seq,
    ahead: ReadAhead,
    /// [`LogRead::data_version`] at the last check. No parked lane has unread events that were committed before it.
    version: Option<i64>,
    wishes: watch::Sender<Vec<HandoverRequest>>,
    /// [`LogRead::data_version`] when the handover requests were last read.
    wishes_version: Option<i64>,
    /// When the handover requests are next read, if no lane is parked.
    wishes_at: Instant,
    schedule: ReadSchedule,
    /// Where the log ended at the last read, unless that read stopped at a limit.
    end: Option<Seq>,
    /// See [`EpochIdentity::era`].
    era: u64,
}

impl ReaderWorker {
    fn run(mut self) {
        while self.step() {}
    }

    /// Answers one request, or does what is due when none comes. False when the thread is to end.
    fn step(&mut self) -> bool {
        let message = self.next_message();
        if self.outbox.is_replaced() {
            return false;
        }
        match message {
            Ok(ReaderRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return false,
            Ok(ReaderRequest::Read { era, reply, .. }) if era != self.era => {
                drop(reply.send(Err(OutboxError::LogReplaced)));
            }
            Ok(ReaderRequest::Read { after, fresh, reply, .. }) => self.read(after, fresh, reply),
            Ok(ReaderRequest::Fetch { seqs, era, reply }) => {
                let fetched = self.fetch(&seqs);
                let _ = reply.send(if era == self.era { fetched } else { Err(OutboxError::LogReplaced) });
            }
            Ok(ReaderRequest::Query(query)) => query(&*self.log),
            Ok(ReaderRequest::Head { reply }) => drop(reply.send(self.log.head().map_err(OutboxError::from))),
            Ok(ReaderRequest::Sync { reply }) => {
                drop(reply.send(self.log.make_durable().map_err(OutboxError::from)));
            }
            Ok(ReaderRequest::TakeUp { remembered, reply }) => {
                // Requests seen before are out of date for a lane that was just taken.
                self.publish_handover_requests(self.log.data_version().ok());
                let _ = reply.send(self.take_up(remembered).map_err(OutboxError::from));
            }
            Ok(ReaderRequest::Written) => {
                self.hinted.store(false, Ordering::SeqCst);
                self.schedule.record_hint(clock::instant());
            }
            Err(RecvTimeoutError::Timeout) => {
                if let Some(after) = self.ahead.take() {
                    self.read_ahead(after);
                }
            }
        }
        let now = clock::instant();
        if !self.parked.is_empty() && now >= self.schedule.next_check() {
            self.check();
        } else if self.parked.is_empty() && now >= self.wishes_at {
            self.publish_handover_requests(self.log.data_version().ok());
        }
        true
    }

    fn next_message(&mut self) -> Result<ReaderRequest, RecvTimeoutError> {
        let now = clock::instant();
        let until = if self.parked.is_empty() { self.wishes_at } else { self.schedule.next_check() };
        let wait = if self.ahead.is_wanted() { Duration::ZERO } else { until.saturating_duration_since(now) };
        self.inbox.recv_timeout(wait)
    }

    /// Checks for a commit, and answers the lanes that wait for one.
    fn check(&mut self) {
        // Before the check, so that a commit in between is not missed.
        self.subscribe(!self.schedule.is_polling(clock::instant()));
        let (began, version) = (clock::instant(), self.log.data_version().ok());
        if version.is_some() && version == self.version {
            if self.schedule.record_empty_check(began) {
                self.forget();
            }
        } else {
            (self.version, self.end) = (version, None);
            let era = self.era;
            // If several lanes wait at the same position, the first one's read serves all.
            for ParkedRead { after, reply } in std::mem::take(&mut self.parked) {
                if era != self.era {
                    let _ = reply.send(Err(OutboxError::LogReplaced));
                } else if !reply.is_closed() {
                    self.answer(after, false, reply);
                }
            }
            self.schedule.record_commit(began, clock::instant());
        }
        if self.outbox.hints_are_exact() {
            self.schedule = ReadSchedule::idle(clock::instant());
        }
        self.publish_handover_requests(version);
    }

    /// A subscription makes every write slower, so it is dropped while the reader has no use for hints.
    fn subscribe(&mut self, wanted: bool) {
        if !wanted {
            self.subscription = None;
        } else if self.subscription.is_none() {
            let (hints, hinted) = (self.hints.clone(), Arc::clone(&self.hinted));
            self.subscription = Some(self.outbox.watch(Arc::new(move || {
                if !hinted.swap(true, Ordering::SeqCst) {
                    let _ = hints.send(ReaderRequest::Written);
                }
            })));
            // A commit may be in progress whose writes came before the subscription.
            self.schedule.record_hint(clock::instant());
        }
    }

    /// Publishes the handover requests for lanes. `version` was read first, so a later commit is noticed next time.
    fn publish_handover_requests(&mut self, version: Option<i64>) {
        self.wishes_at = clock::instant() + WISHES_EVERY;
        if version.is_some() && version == self.wishes_version {
            return;
        }
        match self.log.wishes() {
            Ok(wishes) => {
                self.wishes_version = version;
                self.wishes.send_if_modified(|known| std::mem::replace(known, wishes) != *known);
            }
            Err(error) => tracing::debug!(%error, "cannot check for operator requests"),
        }
    }

    fn read(&mut self, after: Seq, fresh: bool, reply: oneshot::Sender<Result<Arc<LogChunk>, OutboxError>>) {
        self.shared |= after < self.foremost;
        if !fresh && self.end == Some(after) {
            // The lane has caught up: it waits for the next check, which reads for all such lanes at once.
            self.park(ParkedRead { after, reply });
        } else {
            self.answer(after, fresh, reply);
        }
    }

    fn park(&mut self, request: ParkedRead) {
        if self.subscription.is_none() {
            self.schedule.record_hint(clock::instant());
        }
        self.parked.push(request);
    }

    /// Hands out the events after `after`, or parks the request if there are none.
    fn answer(&mut self, after: Seq, fresh: bool, reply: oneshot::Sender<Result<Arc<LogChunk>, OutboxError>>) {
        if !fresh && let Some(chunk) = self.cached(after) {
            self.ahead.asked(after);
            match self.log.recognise().map_err(|error| self.handle_read_error(error)) {
                Ok(()) => self.hand_out(chunk, reply),
                Err(error) => drop(reply.send(Err(error))),
            }
            return;
        }
        match self.read_log(after) {
            Ok(Some(chunk)) => self.hand_out(chunk, reply),
            Ok(None) => self.park(ParkedRead { after, reply }),
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    fn take_up(&mut self, remembered: bool) -> Result<(EpochIdentity, Seq), StoreError> {
        if remembered || self.durable_reads {
            self.log.make_durable()?;
        }
        // The lane may now have blocked keys that start before pruned events, and would mistake cached copies of those for pending.
        if self.foremost > Seq::ZERO {
            self.forget();
        }
        // The log may have been restored in place.
        self.end = None;
        let identity = EpochIdentity { origin: self.log.origin()?.into(), epoch: self.log.epoch()?, era: self.era };
        Ok((identity, self.log.head()?))
    }

    /// Empties the cache. Lagging lanes then read from the outbox.
    fn forget(&mut self) {
        self.cache = VecDeque::new();
        self.cache_bytes = 0;
        self.shared = false;
    }

    fn hand_out(&mut self, chunk: Arc<LogChunk>, reply: oneshot::Sender<Result<Arc<LogChunk>, OutboxError>>) {
        let last = chunk.events().last().map_or(Seq::ZERO, |event| event.seq);
        let _ = reply.send(Ok(chunk));
        self.foremost = self.foremost.max(last);
        if last == self.full {
            self.ahead.handed_out(last);
        }
    }

    /// Reads and syncs the next chunk while the previous one is being delivered and no request is waiting.
    fn read_ahead(&mut self, after: Seq) {
        if self.cached(after).is_some() {
            return;
        }
        if !self.shared {
            // Drop the previous chunk while a lane still holds it. The last owner frees its events, and that would delay this thread.
            (self.cache, self.cache_bytes) = (VecDeque::new(), 0);
        }
        match self.read_log(after) {
            Ok(Some(_)) => self.ahead.has_read(after),
            Ok(None) => {}
            // The next request gets the same error, and reports it.
            Err(error) => tracing::debug!(?error, "cannot read ahead"),
        }
    }

    /// A cached chunk that contains the position after `after`. It may begin earlier.
    fn cached(&self, after: Seq) -> Option<Arc<LogChunk>> {
        let wanted = after.next();
        let holds = |chunk: &LogChunk| match (chunk.events().first(), chunk.events().last()) {
            (Some(first), Some(last)) => first.seq <= wanted && wanted <= last.seq,
            _ => false,
        };
        self.cache.iter().rev().find(|(chunk, _)| holds(chunk)).map(|(chunk, _)| Arc::clone(chunk))
    }

    fn read_log(&mut self, after: Seq) -> Result<Option<Arc<LogChunk>>, OutboxError> {
        self.end = None;
        let read = self.log.read_stored_after(after, self.chunk_events, self.share.chunk_bytes());
        let chunk = read.map_err(|error| self.handle_read_error(error))?;
        let count = chunk.events().len();
        if count == 0 {
            return Ok(None);
        }
        if self.durable_reads
            && let Some(last) = chunk.events().last()
        {
            self.sync(last.seq)?;
        }
        // Not cached: an operator may put an event back into one of its gaps.
        if chunk.pruned_upto() > after {
            return Ok(Some(chunk));
        }
        let full = count >= self.chunk_events;
        let last = chunk.events().last().map_or(Seq::ZERO, |event| event.seq);
        if full {
            self.full = last;
            if self.parked.is_empty() {
                self.subscription = None;
            }
        } else if weight(&chunk) < self.share.chunk_bytes() / 2 || self.log.head().is_ok_and(|head| head == last) {
            // The log ends here: the chunk was not cut off by its byte limit.
            self.end = Some(last);
        }
        self.chunk_events =
            if full { (self.chunk_events * 2).min(CHUNK_EVENTS_MAX) } else { CHUNK_EVENTS_MIN.max(count) };
        self.remember(&chunk);
        Ok(Some(chunk))
    }

    fn remember(&mut self, chunk: &Arc<LogChunk>) {
        let bytes = weight(chunk);
        self.cache.push_back((Arc::clone(chunk), bytes));
        self.cache_bytes += bytes;
        // The newest stays, however large: other destinations are about to ask for it.
        let most = if self.shared { (self.share.cache_bytes(), CACHE_CHUNKS_MAX) } else { (0, 1) };
        while (self.cache_bytes > most.0 || self.cache.len() > most.1) && self.cache.len() > 1 {
            if let Some((_, bytes)) = self.cache.pop_front() {
                self.cache_bytes -= bytes;
            }
        }
    }

    fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, OutboxError> {
        let mut found = self.log.fetch(seqs)?;
        // The events before a missing one are delivered first.
        found.truncate(found.iter().zip(seqs).take_while(|(event, seq)| event.seq == **seq).count());

        self.log.recognise().map_err(|error| self.handle_read_error(error))?;
        if self.durable_reads
            && let Some(last) = found.iter().map(|event| event.seq).max()
        {
            self.sync(last)?;
        }
        Ok(found)
    }

    /// The error for a lane. If the log was replaced, this also discards all state from the old log and fails the parked
    /// requests, so that each lane restarts from its stored state.
    fn handle_read_error(&mut self, error: StoreError) -> OutboxError {
        if matches!(error, StoreError::Restored { .. } | StoreError::ServerChanged) {
            self.era += 1;
            self.forget();
            (self.full, self.foremost) = (Seq::ZERO, Seq::ZERO);
            self.ahead = ReadAhead::default();
            (self.version, self.end) = (None, None);
            for parked in std::mem::take(&mut self.parked) {
                let _ = parked.reply.send(Err(OutboxError::LogReplaced));
            }
        }
        error.into()
    }

    /// Makes what was read up to `last` durable.
    fn sync(&mut self, last: Seq) -> Result<(), OutboxError> {
        let began = clock::instant();
        if self.log.make_durable_upto(last)? {
            meter::synced(clock::instant().duration_since(began));
        }
        Ok(())
    }
}

fn weight(chunk: &LogChunk) -> usize {
    chunk.events().iter().map(litepost_core::Event::weight).sum()
}

#[cfg(test)]
mod tests;
