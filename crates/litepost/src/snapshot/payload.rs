//! Reads a payload, or only its start. A captured row change is read as the JSON that destinations receive.

use litepost_core::change;
use litepost_store::StoredValue;
use rusqlite::types::ValueRef;

use super::SqliteSnapshot;
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "reading a payload";

impl<Tx> SqliteSnapshot<'_, Tx> {
    /// At most the first `max_bytes` bytes of the payload in an existing row, and its full size. `table` is one of ours.
    pub(super) fn read_payload(
        &self,
        table: &str,
        rowid: i64,
        max_bytes: usize,
    ) -> Result<(StoredValue, usize), StoreError> {
        if let Some(prefix_and_size) = self.read_payload_prefix(table, rowid, max_bytes)? {
            return Ok(prefix_and_size);
        }

        let sql = format!("SELECT payload FROM main.{table} WHERE rowid = ?1");
        let payload_and_size = self.connection.row(DOING, &sql, [rowid], |row| {
            let value = row.get_ref(0)?;
            // A captured row change is shown as the JSON that destinations receive.
            let change_json = value.as_blob().ok().and_then(change::render);
            let value = change_json.as_deref().map_or(value, ValueRef::from);
            let (ValueRef::Text(bytes) | ValueRef::Blob(bytes)) = value else {
                return Ok((crate::value::from_sqlite(row.get(0)?), 0));
            };

            let prefix = bytes[..bytes.len().min(max_bytes)].to_vec();
            let is_text = matches!(value, ValueRef::Text(_));
            Ok(decode_prefix(prefix, bytes.len(), is_text))
        })?;
        Ok(payload_and_size.unwrap_or((StoredValue::Null, 0)))
    }

    /// Reads the start of a longer payload by incremental I/O, because any SQL expression would load all of it.
    /// Returns it with the full size; `None` if the caller must read the whole payload.
    fn read_payload_prefix(
        &self,
        table: &str,
        rowid: i64,
        max_bytes: usize,
    ) -> Result<Option<(StoredValue, usize)>, StoreError> {
        let Ok(limit) = i64::try_from(max_bytes) else { return Ok(None) };
        // Incremental I/O returns text in the database's encoding. `octet_length('a') = 1` excludes UTF-16.
        let sql = format!(
            "SELECT typeof(payload) = 'text' FROM main.{table} WHERE rowid = ?1 AND octet_length(payload) > ?2 \
             AND (typeof(payload) = 'blob' OR typeof(payload) = 'text' AND octet_length('a') = 1)"
        );
        let Some(is_text) = self.connection.row(DOING, &sql, [rowid, limit], |row| row.get(0))? else {
            return Ok(None);
        };

        let is_read_only = true;
        // SQLite refuses some tables, such as one to which the application added a generated column.
        let Ok(blob) = self.connection.blob_open("main", table, "payload", rowid, is_read_only) else {
            return Ok(None);
        };

        // A captured row change can only be rendered as a whole.
        let mut magic = [0; change::MAGIC_BYTES_MAX];
        if blob.read_at_exact(&mut magic, 0).is_ok() && change::is_change(&magic) {
            return Ok(None);
        }

        let mut prefix = vec![0; max_bytes];
        blob.read_at_exact(&mut prefix, 0).doing(DOING)?;
        Ok(Some(decode_prefix(prefix, blob.len(), is_text)))
    }
}

/// The first bytes of a payload as a value, paired with the payload's full size.
fn decode_prefix(prefix: Vec<u8>, full_bytes: usize, is_text: bool) -> (StoredValue, usize) {
    let is_truncated = prefix.len() < full_bytes;
    (if is_text { StoredValue::from_text(prefix, is_truncated) } else { StoredValue::Blob(prefix) }, full_bytes)
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;
    use litepost_store::snapshot::DeadRead as _;
    use litepost_store::{StoredValue, search};
    use rusqlite::Connection;
    use rusqlite::limits::Limit;

    use crate::snapshot::SqliteSnapshot;

    /// Event 1 and dead letter 1 are 10,000 times `é`; event 2 is 20,000 zero bytes.
    fn large_payloads(pragmas: &str) -> (tempfile::TempDir, Connection) {
        let folder = tempfile::tempdir().unwrap();
        let mut db = Connection::open(folder.path().join("shop.db")).unwrap();
        db.execute_batch(pragmas).unwrap();
        crate::schema::migrate(&mut db).unwrap();
        db.execute_batch(
            "INSERT INTO litepost_outbox (topic, payload) VALUES ('t', replace(hex(zeroblob(5000)), '0', 'é')), ('t', zeroblob(20000));
             INSERT INTO litepost_dead (destination, lane, reason, attempts, dead_at, seq, id, topic, type, payload, created_at)
               SELECT 'a.x', 0, 'permanent', 1, 1, seq, id, topic, type, payload, 0 FROM litepost_outbox WHERE seq = 1",
        )
        .unwrap();
        (folder, db)
    }

    #[test]
    fn the_start_is_read_without_loading_the_payload() {
        let (_folder, db) = large_payloads("");
        let snapshot = SqliteSnapshot::begin_checked(&db).unwrap();
        db.set_limit(Limit::SQLITE_LIMIT_LENGTH, 10_000).unwrap();
        assert!(search::body(&snapshot, Seq(1), usize::MAX).is_err(), "the limit must prevent loading it");
        let start = |seq| search::body(&snapshot, Seq(seq), 5).unwrap().unwrap().payload;
        assert_eq!([start(1), start(2)], [StoredValue::Text("éé".into()), StoredValue::Blob(vec![0; 5])]);
        let (letter, size) = snapshot.dead_letter(1, 5).unwrap().unwrap();
        assert_eq!((letter.payload, size), (StoredValue::Text("éé".into()), 20_000));
    }

    #[test]
    fn the_start_of_utf16_text_is_returned_as_utf8() {
        let (_folder, db) = large_payloads("PRAGMA encoding = 'UTF-16le'");
        let start = search::body(&SqliteSnapshot::begin(&db).unwrap(), Seq(1), 5).unwrap().unwrap();
        assert_eq!(start.payload, StoredValue::Text("éé".into()));
    }
}
