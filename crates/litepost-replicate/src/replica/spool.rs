//! Holds the changed rows of a long stretch of the log in a temporary database, each key once.

use rusqlite::Connection;

use super::key;
use super::rows::ReadBudget;
use crate::Error;
use crate::table::{SourceRow, SourceValue};

pub(super) struct RowSpool(Box<Connection>);

impl RowSpool {
    pub(super) fn new() -> Result<Self, Error> {
        // With an empty path, SQLite creates a temporary database.
        let connection = Connection::open("").map_err(spool_error)?;
        let setup_sql = "PRAGMA journal_mode = OFF; BEGIN; CREATE TABLE spool (at, id, is_row, data, UNIQUE (at, id))";
        connection.execute_batch(setup_sql).map_err(spool_error)?;
        Ok(Self(Box::new(connection)))
    }

    /// Records the row that has `key` in a table, or that there is none. The newest call counts.
    pub(super) fn put(&self, table_index: usize, key: &[SourceValue], row: Option<&SourceRow>) -> Result<(), Error> {
        let mut statement = self.0.prepare_cached("REPLACE INTO spool VALUES (?1, ?2, ?3, ?4)").map_err(spool_error)?;
        let data = encode_values(row.map_or(key, Vec::as_slice));
        statement
            .execute((table_index.to_be_bytes(), key::encode(key), row.is_some(), data))
            .map(drop)
            .map_err(spool_error)
    }

    /// Calls `visit` with a table's index, whether the values are rows or deleted keys, and up to `max_rows` of them.
    /// All deleted keys come first.
    pub(super) fn for_each_chunk(
        &self,
        max_rows: usize,
        mut visit: impl FnMut(usize, bool, &[SourceRow]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Self(temp_db) = self;
        // `at` is the table's index, big-endian so that it sorts, and `id` is the row's encoded key.
        let mut statement =
            temp_db.prepare("SELECT at, data FROM spool WHERE is_row = ?1 ORDER BY at, id").map_err(spool_error)?;
        for is_row in [false, true] {
            let mut chunk_table_index = 0;
            let mut chunk = Vec::new();
            let mut budget = ReadBudget::new(max_rows);

            for entry in statement.query_map([is_row], |row| Ok((row.get(0)?, row.get(1)?))).map_err(spool_error)? {
                let (table_index, data): (_, Vec<u8>) = entry.map_err(spool_error)?;
                let table_index = usize::from_be_bytes(table_index);
                if !chunk.is_empty() && (table_index != chunk_table_index || budget.is_spent()) {
                    visit(chunk_table_index, is_row, &std::mem::take(&mut chunk))?;
                    budget = ReadBudget::new(max_rows);
                }

                let values =
                    decode_values(&data).ok_or_else(|| Error::Spool(std::io::ErrorKind::InvalidData.into()))?;
                budget.spend(&values);
                chunk_table_index = table_index;
                chunk.push(values);
            }

            if !chunk.is_empty() {
                visit(chunk_table_index, is_row, &chunk)?;
            }
        }
        Ok(())
    }
}

/// Each value is a tag, eight bytes for its number or its length, and any content.
fn encode_values(values: &[SourceValue]) -> Vec<u8> {
    let mut data = Vec::new();
    for value in values {
        let (tag, number, content): (u8, u64, &[u8]) = match value {
            SourceValue::Null => (b'n', 0, &[]),
            SourceValue::Integer(number) => (b'i', number.cast_unsigned(), &[]),
            SourceValue::Real(number) => (b'r', number.to_bits(), &[]),
            SourceValue::Text(bytes) => (b't', bytes.len() as u64, bytes),
            SourceValue::Blob(bytes) => (b'b', bytes.len() as u64, bytes),
        };
        data.push(tag);
        data.extend_from_slice(&number.to_le_bytes());
        data.extend_from_slice(content);
    }
    data
}

/// Reads values that each have a tag, eight bytes for a number or a length, and any content. `None` if `data` is cut
/// short.
fn decode_values(mut data: &[u8]) -> Option<SourceRow> {
    let mut values = Vec::new();
    while let Some(tag) = data.split_off_first() {
        let number = u64::from_le_bytes(data.split_off(..8)?.try_into().ok()?);
        let mut take_content = || data.split_off(..usize::try_from(number).ok()?).map(<[u8]>::to_vec);
        values.push(match tag {
            b'i' => SourceValue::Integer(number.cast_signed()),
            b'r' => SourceValue::Real(f64::from_bits(number)),
            b't' => SourceValue::Text(take_content()?),
            b'b' => SourceValue::Blob(take_content()?),
            _ => SourceValue::Null,
        });
    }
    Some(values)
}

fn spool_error(error: rusqlite::Error) -> Error {
    Error::Spool(std::io::Error::other(error))
}
