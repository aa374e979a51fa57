//! Converts payloads between rusqlite's value type and that of `litepost-store`.

use litepost_store::Value;
use rusqlite::types::Value as Sqlite;

pub(crate) fn to_sqlite(value: Value) -> Sqlite {
    match value {
        Value::Null => Sqlite::Null,
        Value::Integer(number) => Sqlite::Integer(number),
        Value::Real(number) => Sqlite::Real(number),
        Value::Text(text) => Sqlite::Text(text),
        Value::Blob(bytes) => Sqlite::Blob(bytes),
    }
}

pub(crate) fn from_sqlite(value: Sqlite) -> Value {
    match value {
        Sqlite::Null => Value::Null,
        Sqlite::Integer(number) => Value::Integer(number),
        Sqlite::Real(number) => Value::Real(number),
        Sqlite::Text(text) => Value::Text(text),
        Sqlite::Blob(bytes) => Value::Blob(bytes),
    }
}
