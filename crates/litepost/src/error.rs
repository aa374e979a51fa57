//! Converts SQLite's errors to [`StoreError`].

use std::path::Path;

pub(crate) use litepost_store::StoreError;

use crate::fault::SqliteErrorKind;

/// Makes the error from SQLite's extended result code and message.
pub(crate) fn from_code(doing: &'static str, code: i32, message: &str) -> StoreError {
    match SqliteErrorKind::of(code, message) {
        SqliteErrorKind::Busy | SqliteErrorKind::StaleSnapshot => StoreError::Busy { doing },
        SqliteErrorKind::DiskFull => StoreError::DiskFull { doing },
        SqliteErrorKind::Io | SqliteErrorKind::NotSynced => StoreError::Io { doing, code },
        SqliteErrorKind::ReadOnly => StoreError::ReadOnly { doing },
        SqliteErrorKind::Corrupt | SqliteErrorKind::NotADatabase => StoreError::Corrupt { doing, code },
        SqliteErrorKind::NoTable => StoreError::NotMigrated,
        SqliteErrorKind::CannotOpen | SqliteErrorKind::TooBig | SqliteErrorKind::Other => {
            StoreError::Sqlite { doing, code, message: message.to_owned() }
        }
    }
}

/// As `from_code`, for errors on opening, which name the path.
pub(crate) fn from_open(path: &Path, code: i32, message: &str) -> StoreError {
    if code == crate::wal_sharing::REFUSED {
        return crate::wal_sharing::refusal_error(path, message);
    }
    match SqliteErrorKind::of(code, message) {
        SqliteErrorKind::NotADatabase => StoreError::NotADatabase { path: path.to_owned() },
        SqliteErrorKind::CannotOpen => StoreError::CannotOpen { path: path.to_owned(), reason: message.to_owned() },
        _ => from_code("opening the database", code, message),
    }
}

/// Adds the failed operation to a SQLite error.
pub(crate) trait ErrorContext<T> {
    fn doing(self, doing: &'static str) -> Result<T, StoreError>;
}

impl<T> ErrorContext<T> for rusqlite::Result<T> {
    fn doing(self, doing: &'static str) -> Result<T, StoreError> {
        self.map_err(|error| {
            let (code, message) = code_and_message(&error);
            from_code(doing, code, &message)
        })
    }
}

/// SQLite's extended code and bare message. rusqlite's own text may repeat the SQL, and its `sqlite_error` knows nothing
/// of an error that has a place in the SQL.
pub(crate) fn code_and_message(error: &rusqlite::Error) -> (i32, String) {
    match error {
        rusqlite::Error::SqlInputError { error, msg, .. } => (error.extended_code, msg.clone()),
        rusqlite::Error::SqliteFailure(error, Some(message)) => (error.extended_code, message.clone()),
        other => (other.sqlite_error().map_or(0, |e| e.extended_code), other.to_string()),
    }
}
