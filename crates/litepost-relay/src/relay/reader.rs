//! Reads the log of one file for all its lanes: once, in memory from then on.
//!
//! One thread per outbox file owns the [`LogReader`]; lanes ask through a [`ReaderHandle`]. Invariant: what is handed
//! out has been made durable before (unless `durable_reads` is off): nothing leaves this machine that a power cut could
//! undo.

mod early;
mod handle;
mod look;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use litepost::StoreError;
use litepost::lanes::Wish;
use litepost::log::LogReader;
use litepost_core::{Chunk, EventRef, Seq};
use tokio::sync::{oneshot, watch};

use self::early::Early;
pub(super) use self::early::OpenLog;
use self::handle::Message;
pub(super) use self::handle::{Identity, ReaderHandle};
pub(super) use self::look::{LOOK_AGAIN, LOOK_ON, LOOK_ON_AFTER};
use super::ahead::ReadAhead;
use super::bell::{Bell, Heard};
use super::meter;
use super::replaced::OpenFile;
use super::share::Share;
use super::wake::{SAFETY_POLL, Wakes};
use crate::clock;

/// A chunk starts this small and doubles while reads fill it, so that a quiet log is delivered in small steps. Larger ones than
/// the second made a backlog slower.
const CHUNK_EVENTS_MIN: usize = 256;
const CHUNK_EVENTS_MAX: usize = 2_048;
/// Nor more chunks than this: of an outbox with single events there would be very many, and small pieces that live long
/// scatter what an allocator could give back. Whoever is further behind reads them at once from the file.
const CACHE_CHUNKS_MAX: usize = 32;
/// A single fetch returns no more than this; the pipeline asks again for the rest.
const FETCH_BYTES_MAX: usize = 8 << 20;
/// While no lane has come to the end of the log, operators' wishes are looked for this often, and not at each commit.
const WISHES_EVERY: Duration = Duration::from_millis(250);

/// To whoever knows a log that is there no more.
const ANOTHER: &str = "the outbox file was overwritten with an older copy; reading it again";

/// Why a read failed, for people.
pub(super) type ReadError = String;

/// The thread, and the way to end it.
pub(super) struct Reader {
    handle: ReaderHandle,
    thread: Option<JoinHandle<()>>,
}

impl Reader {
    /// Starts the thread that reads `opened`, which is the log of `path`.
    pub(super) fn start(
        opened: OpenLog,
        path: &Path,
        durable_reads: bool,
        wakes: &Wakes,
        share: Share,
        file: Arc<OpenFile>,
    ) -> Result<Self, StoreError> {
        let (handle, mut worker) = Self::prepare(opened.log, path, durable_reads, wakes, share);
        worker.early = opened.early;
        worker.file = Some(file);
        let thread = std::thread::Builder::new().name("litepost-read".into()).spawn(move || worker.run());
        let thread =
            thread.map_err(|error| StoreError::CannotOpen { path: path.to_owned(), reason: error.to_string() })?;
        Ok(Self { handle, thread: Some(thread) })
    }

    fn prepare(
        log: LogReader,
        path: &Path,
        durable_reads: bool,
        wakes: &Wakes,
        share: Share,
    ) -> (ReaderHandle, Worker) {
        let (messages, inbox) = mpsc::channel();
        let (wishes, seen) = watch::channel(Vec::new());
        let (bell, alive) = wakes.bell(path);
        let handle = ReaderHandle { messages, ring: bell.ring(), wishes: seen, era: 0 };
        let worker = Worker {
            log,
            inbox,
            bell,
            _alive: alive,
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
            look: None,
            calm_until: clock::instant(),
            era: 0,
            early: Early::default(),
            admitted: false,
            file: None,
        };
        (handle, worker)
    }

    pub(super) fn handle(&self) -> ReaderHandle {
        self.handle.clone()
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.handle.messages.send(Message::Stop);
        self.handle.ring.ring();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Parked {
    after: Seq,
    reply: oneshot::Sender<Result<Arc<Chunk>, ReadError>>,
}

struct Worker {
    log: LogReader,
    inbox: Receiver<Message>,
    bell: Bell,
    /// Says that this reader's watch is in use.
    _alive: Arc<()>,
    durable_reads: bool,
    share: Share,
    parked: Vec<Parked>,
    /// Recent chunks, for destinations that are a little behind the first one.
    cache: VecDeque<(Arc<Chunk>, usize)>,
    cache_bytes: usize,
    /// Whether somebody has asked for what another one had been given. While nobody does, only the newest chunk is kept, and
    /// the memory of those before it is used again.
    shared: bool,
    /// How far the foremost has been given the log.
    foremost: Seq,
    chunk_events: usize,
    /// Where the last chunk ended that was as large as it might be: behind it there is likely more.
    full: Seq,
    ahead: ReadAhead,
    /// `PRAGMA data_version` when the log was last found to end: until it changes there is nothing new.
    version: Option<i64>,
    wishes: watch::Sender<Vec<Wish>>,
    /// The same when the operators' wishes were last looked at.
    wishes_version: Option<i64>,
    /// When they are looked at next, whatever the lanes are at.
    wishes_at: Instant,
    /// The next look for a commit that was announced: when, and which of [`LOOK_AGAIN`].
    look: Option<(Instant, usize)>,
    /// Until then writes wake nobody: see `look::CALM`.
    calm_until: Instant,
    /// See [`Identity::era`].
    era: u64,
    /// Read before there was a lane.
    early: Early,
    /// Whether that may be handed out.
    admitted: bool,
    file: Option<Arc<OpenFile>>,
}

impl Worker {
    fn run(mut self) {
        crate::platform::wake_on_time();
        while !self.is_replaced() {
            let message = match self.inbox.try_recv() {
                Ok(message) => message,
                Err(TryRecvError::Disconnected) => return,
                Err(TryRecvError::Empty) => {
                    self.look_for_wishes_now_and_then();
                    match self.ahead.take() {
                        Some(after) => self.read_ahead(after),
                        // Whoever registers the destinations may wait for this processor.
                        None if self.early.read(&mut self.log, &self.share) => std::thread::yield_now(),
                        None => self.wait(),
                    }
                    continue;
                }
            };
            match message {
                Message::Read { era, reply, .. } if era != self.era => {
                    let _ = reply.send(Err(ANOTHER.to_owned()));
                }
                Message::Read { after, fresh, reply, .. } => self.read(after, fresh, reply),
                Message::Fetch { seqs, era, reply } => {
                    let fetched = self.fetch(&seqs);
                    let _ = reply.send(if era == self.era { fetched } else { Err(ANOTHER.to_owned()) });
                }
                Message::Head { reply } => {
                    let _ = reply.send(self.log.head().map_err(|error| explain(&error)));
                }
                Message::Sync { reply } => {
                    let _ = reply.send(self.log.make_durable().map_err(|error| explain(&error)));
                }
                Message::TakeUp { remembered, reply } => {
                    // Wishes seen before are out of date for a lane that was just taken.
                    self.look_for_wishes(self.log.data_version().ok());
                    let _ = reply.send(self.take_up(remembered).map_err(|error| explain(&error)));
                }
                Message::Stop => return,
            }
        }
    }

    fn is_replaced(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.is_replaced())
    }

    fn take_up(&mut self, remembered: bool) -> Result<(Identity, Seq), StoreError> {
        if remembered || self.durable_reads {
            self.log.make_durable()?;
        }
        // The lane may now have blocked lines that start before pruned events, and would take those for pending ones.
        if self.foremost > Seq::ZERO {
            self.forget();
        }
        self.admit_early();
        let identity = Identity { origin: self.log.origin()?.into(), epoch: self.log.epoch()?, era: self.era };
        Ok((identity, self.log.head()?))
    }

    /// Nobody asks: waits until somebody does, or until there may be something to look for. While no lane has come to the
    /// end of the log, that can be an operator's wish only.
    ///
    /// Shortly after a commit that was waited for, it is for a question only. Looks that were begun go on when somebody waits again.
    fn wait(&mut self) {
        if self.parked.is_empty() {
            if self.bell.wait_for_ring(WISHES_EVERY) == Heard::Nothing {
                self.drop_early();
            }
            return;
        }
        let calm = self.calm_until.saturating_duration_since(clock::instant());
        if !calm.is_zero() {
            self.bell.wait_for_ring(calm);
            return;
        }
        let pause = self.look.map_or(SAFETY_POLL, |(at, _)| at.saturating_duration_since(clock::instant()));
        let heard = self.bell.wait(pause);
        if !self.is_replaced() {
            self.heard(heard);
        }
    }

    fn heard(&mut self, heard: Heard) {
        match heard {
            Heard::Rung => {}
            Heard::Written => self.wake(),
            Heard::Nothing => {
                if self.look.is_none() {
                    self.forget();
                }
                self.look_again();
            }
        }
    }

    /// Nobody has asked for a while: what was kept for those a little behind is in the file as well.
    fn forget(&mut self) {
        self.cache = VecDeque::new();
        self.cache_bytes = 0;
        self.shared = false;
        self.early = Early::default();
    }

    fn read(&mut self, after: Seq, fresh: bool, reply: oneshot::Sender<Result<Arc<Chunk>, ReadError>>) {
        self.shared |= after < self.foremost;
        if !fresh && let Some(chunk) = self.cached(after).or_else(|| self.early(after)) {
            self.ahead.asked(after);
            match self.log.recognise().map_err(|error| self.explained(&error)) {
                Ok(()) => self.hand_out(chunk, reply),
                Err(error) => drop(reply.send(Err(error))),
            }
            return;
        }
        // Remembered before the log is read: a commit in between is noticed by the next look.
        if self.parked.is_empty() {
            // Whoever waits already has not seen what was committed since.
            self.version = self.log.data_version().ok();
        }
        match self.read_log(after) {
            Ok(Some(chunk)) => self.hand_out(chunk, reply),
            Ok(None) => self.parked.push(Parked { after, reply }),
            Err(error) => {
                let _ = reply.send(Err(error));
            }
        }
    }

    fn hand_out(&mut self, chunk: Arc<Chunk>, reply: oneshot::Sender<Result<Arc<Chunk>, ReadError>>) {
        let last = chunk.events().last().map_or(Seq::ZERO, |event| event.seq);
        let _ = reply.send(Ok(chunk));
        self.foremost = self.foremost.max(last);
        if last == self.full {
            self.ahead.handed_out(last);
        }
    }

    /// Nobody asks, and what was handed out last is being worked on: reads, and makes durable, what will be asked for.
    fn read_ahead(&mut self, after: Seq) {
        if self.cached(after).is_some() {
            return;
        }
        if !self.shared {
            // Now, while it is being delivered: whoever lets go of it last has its events to drop, and here they would wait for that.
            (self.cache, self.cache_bytes) = (VecDeque::new(), 0);
        }
        match self.read_log(after) {
            Ok(Some(_)) => self.ahead.has_read(after),
            Ok(None) => {}
            // Met again, and answered for, when somebody asks.
            Err(error) => tracing::debug!(%error, "cannot read ahead"),
        }
    }

    /// A chunk in memory that goes on behind `after`; it may begin earlier.
    fn cached(&self, after: Seq) -> Option<Arc<Chunk>> {
        let wanted = after.next();
        let holds = |chunk: &Chunk| match (chunk.events().first(), chunk.events().last()) {
            (Some(first), Some(last)) => first.seq <= wanted && wanted <= last.seq,
            _ => false,
        };
        self.cache.iter().rev().find(|(chunk, _)| holds(chunk)).map(|(chunk, _)| Arc::clone(chunk))
    }

    fn read_log(&mut self, after: Seq) -> Result<Option<Arc<Chunk>>, ReadError> {
        let read = self.log.read_stored_after(after, self.chunk_events, self.share.chunk_bytes());
        let chunk = read.map_err(|error| self.explained(&error))?;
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
        if full {
            self.full = chunk.events().last().map_or(Seq::ZERO, |event| event.seq);
        }
        self.chunk_events =
            if full { (self.chunk_events * 2).min(CHUNK_EVENTS_MAX) } else { CHUNK_EVENTS_MIN.max(count) };
        self.remember(&chunk);
        Ok(Some(chunk))
    }

    fn remember(&mut self, chunk: &Arc<Chunk>) {
        let bytes = chunk.events().iter().map(litepost_core::Event::weight).sum();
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

    fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, ReadError> {
        let mut found = Vec::with_capacity(seqs.len());
        let mut bytes = 0;
        for &seq in seqs {
            let mut row = self.log.fetch(&[seq]).map_err(|error| explain(&error))?;
            bytes += row.iter().map(|event| event.weight()).sum::<usize>();
            if row.is_empty() {
                break;
            }
            found.append(&mut row);
            if bytes >= FETCH_BYTES_MAX {
                break;
            }
        }
        self.log.recognise().map_err(|error| self.explained(&error))?;
        if self.durable_reads
            && let Some(last) = found.iter().map(|event| event.seq).max()
        {
            self.sync(last)?;
        }
        Ok(found)
    }

    /// The error for whoever asked. When the log is another one, all that is known of the former is forgotten, and so are
    /// those who wait at a place in it: each lane begins anew with what the file says.
    fn explained(&mut self, error: &StoreError) -> ReadError {
        if matches!(error, StoreError::Restored { .. }) {
            self.era += 1;
            self.forget();
            (self.full, self.foremost) = (Seq::ZERO, Seq::ZERO);
            self.ahead = ReadAhead::default();
            self.version = None;
            for parked in std::mem::take(&mut self.parked) {
                let _ = parked.reply.send(Err(ANOTHER.to_owned()));
            }
        }
        explain(error)
    }

    /// Makes what was read up to `last` durable.
    fn sync(&mut self, last: Seq) -> Result<(), ReadError> {
        let began = clock::instant();
        if self.log.make_durable_upto(last).map_err(|error| explain(&error))? {
            meter::synced(clock::instant().duration_since(began));
        }
        Ok(())
    }
}

/// The error and the way out of it, as one line.
pub(super) fn explain(error: &StoreError) -> String {
    match error.hint() {
        "" => error.to_string(),
        hint => format!("{error} ({hint})"),
    }
}

#[cfg(test)]
mod tests;
