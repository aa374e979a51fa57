//! Holds the changed rows of a long stretch of the log in a temporary database, each key once.

use rusqlite::Connection;

use super::key;
use super::rows::ReadBudget;
use crate::Error;
use crate::table::{SourceRow, SourceValue};

pub(super) struct RowSpool(Box<Connection>);

impl RowSpool {
    pub(super) fn new() -> Result<Self, Error> {
        let db = Connection::open("").map_err(failed)?;
        let create = "PRAGMA journal_mode = OFF; BEGIN; CREATE TABLE spool (at, id, is_row, data, UNIQUE (at, id))";
        db.execute_batch(create).map_err(failed)?;
        Ok(Self(Box::new(db)))
    }

    /// Records the row that has `key` in the table with the index `at`, or that there is none. The newest call counts.
    pub(super) fn put(&self, at: usize, key: &[SourceValue], row: Option<&SourceRow>) -> Result<(), Error> {
        let mut statement = self.0.prepare_cached("REPLACE INTO spool VALUES (?1, ?2, ?3, ?4)").map_err(failed)?;
        let data = encode(row.map_or(key, Vec::as_slice));
        statement.execute((at.to_be_bytes(), key::encode(key), row.is_some(), data)).map(drop).map_err(failed)
    }

    /// Calls `visit` with a table's index, whether the values are rows or absent keys, and up to `rows` of them. All absent
    /// keys come first.
    pub(super) fn each(
        &self,
        rows: usize,
        mut visit: impl FnMut(usize, bool, &[SourceRow]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut statement =
            self.0.prepare("SELECT at, data FROM spool WHERE is_row = ?1 ORDER BY at, id").map_err(failed)?;
        for is_row in [false, true] {
            let (mut table, mut part, mut budget) = (0, Vec::new(), ReadBudget::new(rows));
            for found in statement.query_map([is_row], |row| Ok((row.get(0)?, row.get(1)?))).map_err(failed)? {
                let (at, data): (_, Vec<u8>) = found.map_err(failed)?;
                let at = usize::from_be_bytes(at);
                if !part.is_empty() && (at != table || budget.is_spent()) {
                    visit(table, is_row, &std::mem::take(&mut part))?;
                    budget = ReadBudget::new(rows);
                }
                let values = decode(&data).ok_or_else(|| Error::Spool(std::io::ErrorKind::InvalidData.into()))?;
                budget.spend(&values);
                table = at;
                part.push(values);
            }
            if !part.is_empty() {
                visit(table, is_row, &part)?;
            }
        }
        Ok(())
    }
}

/// Each value is a tag, eight bytes for its number or its length, and any content.
fn encode(values: &[SourceValue]) -> Vec<u8> {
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

fn decode(mut data: &[u8]) -> Option<SourceRow> {
    let mut values = Vec::new();
    while let Some(tag) = data.split_off_first() {
        let number = u64::from_le_bytes(data.split_off(..8)?.try_into().ok()?);
        let mut content = || data.split_off(..usize::try_from(number).ok()?).map(<[u8]>::to_vec);
        values.push(match tag {
            b'i' => SourceValue::Integer(number.cast_signed()),
            b'r' => SourceValue::Real(f64::from_bits(number)),
            b't' => SourceValue::Text(content()?),
            b'b' => SourceValue::Blob(content()?),
            _ => SourceValue::Null,
        });
    }
    Some(values)
}

fn failed(error: rusqlite::Error) -> Error {
    Error::Spool(std::io::Error::other(error))
}
