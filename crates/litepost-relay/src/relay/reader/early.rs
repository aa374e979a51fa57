//! Opens a log, and reads what its lanes are about to ask for while they are still being taken.
//!
//! Called when a file is opened, beside the connection that registers the destinations. Invariant: what was read so early is
//! handed out only after the sync that a lane's taking up brings; it is forgotten when no lane is taken soon.

use std::collections::VecDeque;
use std::sync::Arc;

use litepost::StoreError;
use litepost::lanes::Start;
use litepost::log::LogReader;
use litepost_core::{Chunk, Event, Seq};

use super::{CHUNK_EVENTS_MAX, Worker};
use crate::relay::SourceConfig;
use crate::relay::share::Share;

/// A piece takes less than half a millisecond, after which a lane that asks is answered.
const EVENTS: usize = 512;
/// So many pieces at most, and none behind those that have as many bytes as a file's recent chunks may have.
const PIECES: usize = 8;
/// A log is read from one end to the other: its connection needs the page that it is at, and those above it. (More of them would be
/// memory that is new to the process again and again.)
const PAGES_KIB: usize = 256;

/// An open log.
pub(in crate::relay) struct OpenLog {
    pub(super) log: LogReader,
    pub(super) early: Early,
}

/// What follows where the last of the destinations was, in pieces.
#[derive(Default)]
pub(super) struct Early {
    pieces: VecDeque<Arc<Chunk>>,
    /// What the pieces weigh.
    bytes: usize,
    /// Where to read on while no lane was taken.
    next: Option<Seq>,
}

impl OpenLog {
    pub(in crate::relay) fn open(config: &SourceConfig, share: &Share) -> Result<Self, StoreError> {
        let mut log = LogReader::open(&config.path)?;
        log.keep_pages(PAGES_KIB)?;
        log.set_default_source(config.tenant());
        let mut early = behind(&log, config).map(Early::behind).unwrap_or_default();
        early.read(&mut log, share);
        Ok(Self { log, early })
    }
}

/// Where the last destination is, or is about to begin.
fn behind(log: &LogReader, config: &SourceConfig) -> Option<Seq> {
    let begins = |start| (start == Start::Earliest).then_some(Seq::ZERO);
    let position = |name: &str, start| log.acked(name).ok()?.or_else(|| begins(start));
    config.destinations.iter().filter_map(|destination| position(&destination.name, destination.start)).min()
}

impl Early {
    /// Begins with the event behind `after`.
    pub(super) fn behind(after: Seq) -> Self {
        Self { next: Some(after), ..Self::default() }
    }

    /// Reads the next piece; false when there is none, or enough.
    pub(super) fn read(&mut self, log: &mut LogReader, share: &Share) -> bool {
        if self.pieces.len() >= PIECES || self.bytes >= share.cache_bytes() {
            return false;
        }
        let Some(after) = self.next.take() else { return false };
        let Ok(piece) = log.read_after(after, EVENTS, share.chunk_bytes()) else {
            // It is met again, and told, when a lane asks; but that this is another log by now is told once, and the pieces are of the former.
            *self = Self::default();
            return false;
        };
        let Some(last) = piece.events().last().map(|event| event.seq) else { return false };
        self.next = (piece.events().len() >= EVENTS).then_some(last);
        self.bytes += piece.events().iter().map(Event::weight).sum::<usize>();
        self.pieces.push_back(piece);
        true
    }

    /// The piece that goes on behind `after`. What stands before it is let go.
    fn take(&mut self, after: Seq) -> Option<Arc<Chunk>> {
        while let Some(piece) = self.pieces.pop_front() {
            if let (Some(first), Some(last)) = (piece.events().first(), piece.events().last())
                && after < last.seq
            {
                return (first.seq <= after.next()).then_some(piece);
            }
        }
        None
    }
}

impl Worker {
    /// A lane was taken, and the log made durable if it is to be: what was read before is as good as what is read now.
    pub(super) fn admit_early(&mut self) {
        if let Some(next) = self.early.next.take() {
            (self.full, self.chunk_events) = (next, CHUNK_EVENTS_MAX);
        }
        self.admitted = true;
    }

    /// Nobody has taken a lane for a while: another relay has them.
    pub(super) fn drop_early(&mut self) {
        if !self.admitted {
            self.early = Early::default();
            self.log.start_over();
        }
    }

    /// What a lane asks for, if it was read early.
    pub(super) fn early(&mut self, after: Seq) -> Option<Arc<Chunk>> {
        if self.admitted { self.early.take(after) } else { None }
    }
}
