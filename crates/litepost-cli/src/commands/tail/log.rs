//! The log of either store, as `tail` reads it. Unlike a relay's reader, it also reads a copy of an outbox.

use std::sync::Arc;

use litepost::StoreError;
use litepost::log::LogReader;
use litepost_core::{LogChunk, Seq};
use litepost_relay::stores::OutboxLocation;

use crate::failure::CommandError;

pub(super) trait TailedLog {
    fn head(&self) -> Result<Seq, StoreError>;
    fn oldest_seq(&self) -> Result<Option<Seq>, StoreError>;
    fn read_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<LogChunk>, StoreError>;
    /// The deduplication key of an event in the chunk that was read last.
    fn dedup_key(&self, seq: Seq) -> Result<Option<String>, StoreError>;
}

/// Opens the log for `litepost tail`. In PostgreSQL, first tries to move committed events from the intake into the log.
pub(super) fn open_log(location: &OutboxLocation) -> Result<Box<dyn TailedLog>, CommandError> {
    let to_command_error = |error| CommandError::from(error).about(location);
    Ok(match location {
        // A user who may not write to the file may still read it.
        OutboxLocation::File(path) => {
            let open_read_only = |first_error| LogReader::look(path).map_err(|_| first_error);
            Box::new(LogReader::open(path).or_else(open_read_only).map_err(to_command_error)?)
        }
        #[cfg(feature = "postgres")]
        OutboxLocation::Postgres(outbox) => {
            crate::store::try_sequence_events(location);
            let log_reader = outbox.store().browse().map_err(to_command_error)?;
            Box::new(log_reader)
        }
    })
}

impl TailedLog for LogReader {
    fn head(&self) -> Result<Seq, StoreError> {
        self.head()
    }

    fn oldest_seq(&self) -> Result<Option<Seq>, StoreError> {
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
        // Moves committed events into the log. `open_log` has warned if that is not possible.
        let _ = self.sequence();
        self.head()
    }

    fn oldest_seq(&self) -> Result<Option<Seq>, StoreError> {
        self.oldest()
    }

    fn read_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<LogChunk>, StoreError> {
        self.read_after(after, max_events, max_bytes)
    }

    fn dedup_key(&self, seq: Seq) -> Result<Option<String>, StoreError> {
        Ok(self.dedup_key(seq).map(str::to_owned))
    }
}
