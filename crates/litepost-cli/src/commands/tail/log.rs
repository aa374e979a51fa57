//! The log of either store, as `tail` reads it. Unlike a relay's reader, it also reads a copy of an outbox.

use std::sync::Arc;

use litepost::StoreError;
use litepost::log::LogReader;
use litepost_core::{LogChunk, Seq};
use litepost_relay::stores::OutboxLocation;

use crate::failure::CommandError;

pub(super) trait TailedLog {
    fn head(&self) -> Result<Seq, StoreError>;
    fn oldest(&self) -> Result<Option<Seq>, StoreError>;
    fn read_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<LogChunk>, StoreError>;
    /// Of an event of the last chunk.
    fn dedup_key(&self, seq: Seq) -> Result<Option<String>, StoreError>;
}

pub(super) fn open(location: &OutboxLocation) -> Result<Box<dyn TailedLog>, CommandError> {
    let about = |error| CommandError::from(error).about(location);
    Ok(match location {
        // A user who may not write to the file may still read it.
        OutboxLocation::File(path) => {
            Box::new(LogReader::open(path).or_else(|error| LogReader::look(path).map_err(|_| error)).map_err(about)?)
        }
        #[cfg(feature = "postgres")]
        OutboxLocation::Postgres(outbox) => {
            crate::store::try_sequence(location);
            Box::new(outbox.store().browse().map_err(about)?)
        }
    })
}

impl TailedLog for LogReader {
    fn head(&self) -> Result<Seq, StoreError> {
        self.head()
    }

    fn oldest(&self) -> Result<Option<Seq>, StoreError> {
        self.tail()
    }

    fn read_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<LogChunk>, StoreError> {
        self.read_after(after, max_events, max_bytes)
    }

    fn dedup_key(&self, seq: Seq) -> Result<Option<String>, StoreError> {
        self.dedup_key(seq)
    }
}

#[cfg(feature = "postgres")]
impl TailedLog for litepost_postgres::LogBrowser {
    fn head(&self) -> Result<Seq, StoreError> {
        // `open` has warned if this is not possible.
        let _ = self.sequence();
        self.head()
    }

    fn oldest(&self) -> Result<Option<Seq>, StoreError> {
        self.oldest()
    }

    fn read_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<LogChunk>, StoreError> {
        self.read_after(after, max_events, max_bytes)
    }

    fn dedup_key(&self, seq: Seq) -> Result<Option<String>, StoreError> {
        Ok(self.dedup_key(seq).map(str::to_owned))
    }
}
