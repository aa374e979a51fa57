//! Converts payloads between rusqlite's value type and that of `litepost-store`.

use litepost_store::StoredValue;
use rusqlite::types::Value as Sqlite;

pub(crate) fn to_sqlite(value: StoredValue) -> Sqlite {
    match value {
        StoredValue::Null => Sqlite::Null,
        StoredValue::Integer(number) => Sqlite::Integer(number),
        StoredValue::Real(number) => Sqlite::Real(number),
        StoredValue::Text(text) => Sqlite::Text(text),
        StoredValue::Blob(bytes) => Sqlite::Blob(bytes),
    }
}

pub(crate) fn from_sqlite(value: Sqlite) -> StoredValue {
    match value {
        Sqlite::Null => StoredValue::Null,
        Sqlite::Integer(number) => StoredValue::Integer(number),
        Sqlite::Real(number) => StoredValue::Real(number),
        Sqlite::Text(text) => StoredValue::Text(text),
        Sqlite::Blob(bytes) => StoredValue::Blob(bytes),
    }
}
