//! Reads a payload, or only its start.

use litepost_store::Value;
use rusqlite::types::ValueRef;

use super::SqliteSnapshot;
use crate::error::{Doing as _, StoreError};

const DOING: &str = "reading a payload";

impl<Tx> SqliteSnapshot<'_, Tx> {
    /// At most the first `bytes_max` bytes of the payload in an existing row, and its full size. `table` is one of ours.
    pub(super) fn payload(&self, table: &str, rowid: i64, bytes_max: usize) -> Result<(Value, usize), StoreError> {
        if let Some(start) = self.payload_start(table, rowid, bytes_max)? {
            return Ok(start);
        }
        let sql = format!("SELECT payload FROM main.{table} WHERE rowid = ?1");
        let whole = self.row(DOING, &sql, [rowid], |row| {
            let value = row.get_ref(0)?;
            let (ValueRef::Text(all) | ValueRef::Blob(all)) = value else {
                return Ok((crate::value::from_sqlite(row.get(0)?), 0));
            };
            Ok(cut(all[..all.len().min(bytes_max)].to_vec(), all.len(), matches!(value, ValueRef::Text(_))))
        })?;
        Ok(whole.unwrap_or((Value::Null, 0)))
    }

    /// Reads the start of a longer payload by incremental I/O, because any SQL expression would load all of it.
    fn payload_start(&self, table: &str, rowid: i64, bytes_max: usize) -> Result<Option<(Value, usize)>, StoreError> {
        let Ok(limit) = i64::try_from(bytes_max) else { return Ok(None) };
        // Incremental I/O returns text in the database's encoding, which may be UTF-16.
        let sql = format!(
            "SELECT typeof(payload) = 'text' FROM main.{table} WHERE rowid = ?1 AND octet_length(payload) > ?2 \
             AND (typeof(payload) = 'blob' OR typeof(payload) = 'text' AND octet_length('a') = 1)"
        );
        let Some(is_text) = self.row(DOING, &sql, [rowid, limit], |row| row.get(0))? else { return Ok(None) };
        // SQLite refuses some tables, such as one to which the application added a generated column.
        let Ok(blob) = self.connection.blob_open("main", table, "payload", rowid, true) else { return Ok(None) };
        let mut start = vec![0; bytes_max];
        blob.read_at_exact(&mut start, 0).doing(DOING)?;
        Ok(Some(cut(start, blob.len(), is_text)))
    }
}

fn cut(start: Vec<u8>, size: usize, is_text: bool) -> (Value, usize) {
    let is_cut = start.len() < size;
    (if is_text { Value::from_text(start, is_cut) } else { Value::Blob(start) }, size)
}
