//! Reads a range of the log in one step of SQLite: each row is handed to a SQL function, which decodes it.
//!
//! Used by the log reader. To return a row and ask for its columns one by one costs a third more than to pass them as arguments
//! (<https://sqlite.org/appfunc.html>). Invariant: rows are taken in ascending order or the read fails, and nothing of a read
//! that failed is left for the next one.

use std::sync::Arc;

use litepost_core::{LogChunk, Seq};
use parking_lot::Mutex;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::{Connection, ffi};

use super::DOING;
use super::decode::{COLUMNS, ChunkDecoder, columns};
use crate::error::{ErrorContext as _, StoreError};

/// `litepost_take` is true for the row at which the read ends. `NOT INDEXED` leaves SQLite the rowid alone: with statistics of a
/// short log it would walk an index of the application's, and sort the rows only after the function has seen them.
pub(super) const SCAN: &str = concat!(
    "SELECT 1 FROM main.litepost_outbox NOT INDEXED WHERE seq > ?1 AND litepost_take(",
    columns!(),
    ") ORDER BY seq"
);

/// State shared by the reader and the SQL function on its connection. Both run on one thread, so the lock is never
/// contended.
#[derive(Debug)]
pub(crate) struct LogScanner(Arc<Mutex<LogScanState>>);

#[derive(Debug, Default)]
struct LogScanState {
    decoder: ChunkDecoder,
    after: i64,
    events_left: usize,
    bytes_max: usize,
    out_of_order: bool,
}

impl LogScanner {
    /// Registers the function with `connection`.
    pub(crate) fn on(connection: &Connection) -> Result<Self, StoreError> {
        let scan = Arc::<Mutex<LogScanState>>::default();
        let shared = Self(Arc::clone(&scan));
        // Not DETERMINISTIC, so it is called for every row; DIRECTONLY, so nothing in the file's schema can call it.
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DIRECTONLY;
        connection
            .create_scalar_function("litepost_take", COLUMNS, flags, move |row| shared.0.lock().take(row))
            .doing(DOING)?;
        Ok(Self(scan))
    }

    /// See [`super::LogReader::read_after`]. `connection` is the one that this was made on.
    pub(super) fn read(
        &self,
        connection: &Connection,
        after: Seq,
        events_max: usize,
        bytes_max: usize,
    ) -> Result<Arc<LogChunk>, StoreError> {
        if events_max == 0 {
            return Ok(LogChunk::new(Vec::new()));
        }
        let mut scan = self.0.lock();
        scan.decoder.begin(events_max, bytes_max);
        (scan.after, scan.events_left, scan.bytes_max, scan.out_of_order) = (after.0, events_max, bytes_max, false);
        drop(scan);
        let read = connection.prepare_cached(SCAN).and_then(|mut statement| statement.exists([after.0]));
        let mut scan = self.0.lock();
        let chunk = scan.decoder.finish();
        read.doing(DOING)?;
        if scan.out_of_order {
            return Err(StoreError::Corrupt { doing: DOING, code: ffi::SQLITE_CORRUPT });
        }
        Ok(chunk)
    }
}

impl LogScanState {
    /// Whether the read ends here.
    fn take(&mut self, row: &Context<'_>) -> rusqlite::Result<bool> {
        let seq = row.get_raw(0).as_i64()?;
        // A damaged page can answer with rows that were not asked for. Following them would read in circles.
        if seq <= self.after {
            self.out_of_order = true;
            return Ok(true);
        }
        self.after = seq;
        self.events_left = self.events_left.saturating_sub(1);
        self.decoder.push(Seq(seq), |column| row.get_raw(column));
        Ok(self.events_left == 0 || self.decoder.weight() >= self.bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A table with the log's columns and none of its guards, with rows at these positions.
    fn log(seqs: &str) -> (Connection, LogScanner) {
        let connection = Connection::open_in_memory().unwrap();
        let table = concat!(
            "CREATE TABLE litepost_outbox (",
            columns!("only_for"),
            "); CREATE TABLE litepost_meta (name, value); CREATE TABLE litepost_cursor (acked, acked_above); \
             CREATE TABLE litepost_blocked (first_seq)"
        );
        connection.execute_batch(&format!("{table}; INSERT INTO litepost_outbox (seq) VALUES {seqs}")).unwrap();
        let scanner = LogScanner::on(&connection).unwrap();
        (connection, scanner)
    }

    #[test]
    fn a_row_out_of_order_fails_its_read_and_no_other() {
        let (connection, scanner) = log("(1), (2), (2), (3)");
        let read = |after| scanner.read(&connection, Seq(after), 10, usize::MAX);
        assert!(matches!(read(0), Err(StoreError::Corrupt { .. })));
        assert_eq!(read(2).unwrap().events().iter().map(|event| event.seq).collect::<Vec<_>>(), [Seq(3)]);
    }

    #[test]
    fn nothing_in_a_file_can_slip_an_event_into_a_read() {
        let (connection, _scanner) = log("(1)");
        let view = concat!("CREATE VIEW v AS SELECT litepost_take(", columns!("only_for"), ") FROM litepost_outbox");
        connection.execute_batch(view).unwrap();
        let refused = connection.prepare("SELECT * FROM v").unwrap_err().to_string();
        assert!(refused.contains("unsafe use of litepost_take"), "{refused}");
    }
}
