//! Reads the log: once per process, in chunks that every destination shares.
//!
//! Called by the relay's reader thread. Invariants: each call reads one snapshot, ascending and complete from the first requested
//! position. A malformed row is returned as an event with a `defect`, never as an error, since one bad row must not stop the others.

mod decode;
pub(crate) mod scan;

use std::path::Path;
use std::sync::Arc;

use decode::{ChunkDecoder, columns};
use litepost_core::{EventRef, LogChunk, Seq};
use litepost_store::FETCH_BYTES_MAX;
use litepost_store::meta;
use rusqlite::{Connection, OptionalExtension as _};
use scan::LogScanner;

use crate::aside::{self, ALL_EVENTS};
use crate::cached::CachedStatements as _;
use crate::connection::{self, AccessMode};
#[doc(hidden)]
pub use crate::durable::WalSyncer;
use crate::error::{ErrorContext as _, StoreError};
use crate::schema;

/// SQL for the destination that a row of the log is addressed to, after any rename of that destination.
macro_rules! only_for {
    () => {
        "CASE WHEN only_for <> '' THEN \
         coalesce((SELECT value FROM main.litepost_meta WHERE name = 'only_for:' || seq), only_for) END"
    };
}
pub(crate) use only_for;

const DOING: &str = "reading the log";

const READ_ASIDE: &str = concat!("SELECT ", columns!(), " FROM main.litepost_aside WHERE seq > ?1 ORDER BY seq");

/// Reads events. One thread, one connection.
#[derive(Debug)]
pub struct LogReader {
    connection: Connection,
    durable: WalSyncer,
    scanner: LogScanner,
    /// The newest event that was read: its position and its id.
    newest: Option<(Seq, Box<str>)>,
    /// The newest event that there was before the last sync: it is durable, and so is all before it.
    synced: Option<(Seq, Vec<u8>)>,
    default_source: Option<Box<str>>,
}

impl LogReader {
    /// Opens the log of `path`, which must be migrated.
    ///
    /// The connection is opened for writing, because only such a connection may recover a WAL after a crash. The reader
    /// itself never writes.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        let connection = connection::open(path, AccessMode::ReadWrite)?;
        connection::plan_once(&connection)?;
        schema::require_known(&connection)?;
        // From now on SQLite itself refuses a write through this connection.
        connection.pragma_update(None, "query_only", true).doing(DOING)?;
        Self::of(connection)
    }

    fn of(connection: Connection) -> Result<Self, StoreError> {
        let scanner = LogScanner::on(&connection)?;
        Ok(Self {
            connection,
            durable: WalSyncer::default(),
            scanner,
            newest: None,
            synced: None,
            default_source: None,
        })
    }

    /// Sets this connection's page cache size, in KiB. SQLite's default is 2,000.
    pub fn keep_pages(&self, kib: usize) -> Result<(), StoreError> {
        connection::keep_pages(&self.connection, kib)
    }

    /// Sets the `source` that is given to events that have none.
    pub fn set_default_source(&mut self, source: Option<&str>) {
        self.default_source = source.map(Box::from);
    }

    fn with_source(&self, chunk: Arc<LogChunk>) -> Arc<LogChunk> {
        let Some(source) = &self.default_source else { return chunk };
        let mut events = chunk.events().to_vec();
        for event in events.iter_mut().filter(|event| event.source.as_deref().is_none_or(str::is_empty)) {
            event.source = Some(source.clone());
        }
        LogChunk::with_gaps(events, chunk.pruned_upto())
    }

    /// Opens the log read-only: SQLite itself refuses every write.
    pub fn look(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        let connection = connection::open(path, AccessMode::ReadOnly)?;
        connection::plan_once(&connection)?;
        schema::require_known(&connection)?;
        Self::of(connection)
    }

    /// The events after `after`: at most `max_events`, stopping once their weight reaches `max_bytes`. The first event
    /// is returned whatever its size. Empty if there are none.
    pub fn read_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<LogChunk>, StoreError> {
        let chunk = self.scanner.read(&self.connection, after, max_events, max_bytes)?;
        // Afterwards: whatever was done to the file before this was read is seen.
        self.recognise()?;
        // The id of one that is no UTF-8 is not as it stands there.
        if let Some(last) = chunk.events().iter().rev().find(|event| event.defect.is_none())
            && self.newest.as_ref().is_none_or(|(seq, _)| *seq < last.seq)
        {
            self.newest = Some((last.seq, Box::from(&*last.id)));
        }
        Ok(self.with_source(chunk))
    }

    /// As [`LogReader::read_after`], but where pruning has passed `after`, the events that were set aside come first. The
    /// chunk then has gaps, see [`LogChunk::pruned_upto`], and is valid only for a lane that was loaded before it was read.
    pub fn read_stored_after(
        &mut self,
        after: Seq,
        max_events: usize,
        max_bytes: usize,
    ) -> Result<Arc<LogChunk>, StoreError> {
        let chunk = self.read_after(after, max_events, max_bytes)?;
        let Some(oldest) = chunk.events().first().map(|event| event.seq).filter(|seq| *seq > after.next()) else {
            return Ok(chunk);
        };
        let snapshot = self.connection.unchecked_transaction().doing(DOING)?;
        let upto = aside::pruned_upto(&snapshot)?;
        if upto <= after {
            return Ok(chunk);
        }
        let (mut decoder, mut read) = (ChunkDecoder::default(), 0);
        let mut statement = snapshot.prepare_cached(READ_ASIDE).doing(DOING)?;
        let mut rows = statement.query([after.0]).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            decoder.push(Seq(row.get(0).doing(DOING)?), |column| row.get_ref_unwrap(column));
            read += 1;
            if read >= max_events || decoder.weight() >= max_bytes {
                break;
            }
        }
        let (events, upto) = if read > 0 { (decoder.finish(), upto) } else { (chunk, upto.min(oldest.prev())) };
        Ok(self.with_source(LogChunk::with_gaps(events.events().to_vec(), upto)))
    }

    /// Checks that this is still the log that was read before. Fails, once, if the file was overwritten with an older
    /// copy, in which later positions hold other events. Rows are never changed and the newest is never deleted, so the
    /// newest event read must still be there unless later events are.
    pub fn recognise(&mut self) -> Result<(), StoreError> {
        let Some((seq, id)) = &self.newest else { return Ok(()) };
        let same = match self.stands(*seq, id.as_bytes())? {
            Some(same) => same,
            None => self.head()? > *seq,
        };
        if same {
            return Ok(());
        }
        let seq = *seq;
        (self.newest, self.synced) = (None, None);
        Err(StoreError::Restored { seq })
    }

    /// Whether the event at this position has this id; `None` when there is none.
    fn stands(&self, seq: Seq, id: &[u8]) -> Result<Option<bool>, StoreError> {
        // Compared here: within SQLite a text has the bytes of the database's encoding, which may be UTF-16.
        self.connection
            .row(DOING, crate::statements::READ_EVENT_ID, [seq.0], |row| Ok(row.get_ref(0)?.as_bytes()? == id))
    }

    /// These rows, ascending, in one snapshot. A row that is gone is left out.
    pub fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, StoreError> {
        let snapshot = self.connection.unchecked_transaction().doing(DOING)?;
        let mut wanted = seqs.to_vec();
        wanted.sort_unstable();
        wanted.dedup();
        let chunk = self.with_source(read_each(&snapshot, &wanted)?);
        snapshot.commit().doing(DOING)?;
        Ok((0..chunk.events().len()).filter_map(|at| EventRef::new(&chunk, at)).collect())
    }

    /// For reads of the delivery state, which must not wait for the writing connection.
    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// One event through any connection; `None` when it is not there.
    pub(crate) fn peek(connection: &Connection, seq: Seq) -> Result<Option<EventRef>, StoreError> {
        Ok(EventRef::new(&read_each(connection, &[seq])?, 0))
    }

    /// The `dedup_key` of the event at `seq`, which delivery does not read.
    pub fn dedup_key(&self, seq: Seq) -> Result<Option<String>, StoreError> {
        let text = |row: &rusqlite::Row<'_>| Ok(String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?).into_owned());
        let sql = "SELECT dedup_key FROM main.litepost_outbox WHERE seq = ?1 AND dedup_key <> ''";
        self.connection.row(DOING, sql, [seq.0], text)
    }

    /// The newest position; [`Seq::ZERO`] when the log is empty.
    pub fn head(&self) -> Result<Seq, StoreError> {
        Ok(self.position("SELECT max(seq) FROM main.litepost_outbox")?.unwrap_or(Seq::ZERO))
    }

    /// The oldest position that has not been pruned.
    pub fn tail(&self) -> Result<Option<Seq>, StoreError> {
        self.position("SELECT min(seq) FROM main.litepost_outbox")
    }

    fn position(&self, sql: &str) -> Result<Option<Seq>, StoreError> {
        Ok(self.connection.value::<Option<i64>>(DOING, sql, [])?.map(Seq))
    }

    /// A value that changes whenever another connection commits to the file. It is cheap to read.
    pub fn data_version(&self) -> Result<i64, StoreError> {
        self.connection.value(DOING, "PRAGMA main.data_version", [])
    }

    /// The pending handover requests; usually none.
    pub fn wishes(&self) -> Result<Vec<litepost_store::lanes::HandoverRequest>, StoreError> {
        crate::lanes::wishes(&self.connection, None)
    }

    /// Makes the log survive a power cut up to `seq`, which was read. Call it before those events are sent. One sync
    /// covers every earlier commit, so this returns `false` if no sync was needed.
    pub fn make_durable_upto(&mut self, seq: Seq) -> Result<bool, StoreError> {
        // In a file over which an older copy was written, another event may stand there, or none.
        if let Some((upto, id)) = &self.synced
            && seq <= *upto
            && self.stands(*upto, id)? == Some(true)
        {
            return Ok(false);
        }
        self.make_durable()?;
        Ok(true)
    }

    /// Makes everything read so far survive a power cut, whatever table it is in.
    pub fn make_durable(&mut self) -> Result<(), StoreError> {
        // Looked up before: what is committed while the file is being synced may not be in it.
        let sql = "SELECT seq, id FROM main.litepost_outbox ORDER BY seq DESC LIMIT 1";
        let newest =
            self.connection.row(DOING, sql, [], |row| Ok((Seq(row.get(0)?), row.get_ref(1)?.as_bytes()?.to_vec())))?;
        self.durable.sync_read(&self.connection)?;
        self.synced = newest;
        Ok(())
    }

    /// Random id of the outbox file.
    pub fn origin(&self) -> Result<String, StoreError> {
        self.meta(meta::ORIGIN)
    }

    /// The outbox's epoch, which increases when a restored or copied file is adopted.
    pub fn epoch(&self) -> Result<i64, StoreError> {
        self.meta(meta::EPOCH)?.parse().map_err(|_| StoreError::BadState { table: "litepost_meta", column: "epoch" })
    }

    fn meta(&self, name: &str) -> Result<String, StoreError> {
        meta(&self.connection, name)
    }
}

/// Those of these rows that are there, up to [`FETCH_BYTES_MAX`].
fn read_each(connection: &Connection, seqs: &[Seq]) -> Result<Arc<LogChunk>, StoreError> {
    let mut decoder = ChunkDecoder::default();
    let sql = format!("SELECT {} FROM {ALL_EVENTS} WHERE seq = ?1", columns!());
    let mut statement = connection.prepare_cached(&sql).doing(DOING)?;
    let (column_count, mut bytes) = (statement.column_count(), 0);
    for seq in seqs {
        if bytes >= FETCH_BYTES_MAX {
            break;
        }
        if let Some(row) = statement.query([seq.0]).doing(DOING)?.next().doing(DOING)? {
            // It has all of the decoder's columns, so none is out of range.
            decoder.push(*seq, |column| row.get_ref_unwrap(column));
            bytes += (0..column_count)
                .map(|column| row.get_ref_unwrap(column).as_bytes().map_or(0, <[u8]>::len))
                .sum::<usize>();
        }
    }
    Ok(decoder.finish())
}

/// The newest position; [`Seq::ZERO`] when the log is empty.
pub fn newest(connection: &Connection) -> Result<Seq, StoreError> {
    connection
        .query_row("SELECT coalesce(max(seq), 0) FROM main.litepost_outbox", [], |row| row.get(0).map(Seq))
        .doing("reading the newest position")
}

/// The newest and the oldest position that are in the log.
pub(crate) fn bounds(connection: &Connection) -> Result<(Option<i64>, Option<i64>), StoreError> {
    connection
        .query_row(
            "SELECT (SELECT max(seq) FROM main.litepost_outbox), (SELECT min(seq) FROM main.litepost_outbox)",
            [],
            |row| Ok((row.get(0)?, row.get(1)?)),
        )
        .doing(DOING)
}

/// One setting of the file.
pub(crate) fn meta(connection: &Connection, name: &str) -> Result<String, StoreError> {
    let found: Option<String> = connection
        .query_row(crate::statements::READ_SETTING, [name], |row| row.get(0))
        .optional()
        .doing("reading the file's identity")?;
    found.ok_or_else(|| StoreError::SchemaDamaged { missing: format!("litepost_meta.{name}") })
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    /// Whoever follows a log reads after each commit.
    #[test]
    fn no_reader_compiles_its_statement_anew_for_each_read() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("shop.db");
        let options = connection::ConnectionOptions::new(AccessMode::ReadWrite).create(true);
        schema::migrate(&mut options.open(&path).expect("a file")).expect("a log");
        for open in [|path| LogReader::open(path), |path| LogReader::look(path)] {
            let mut log: LogReader = open(&path).expect("a reader");
            for events in 1..4 {
                log.read_after(Seq::ZERO, events, 1_000).expect("a read");
            }
            let read = log.connection.prepare_cached(scan::SCAN).expect("a statement");
            assert_eq!((read.get_status(StatementStatus::Run), read.get_status(StatementStatus::RePrepare)), (3, 0));
        }
    }
}
