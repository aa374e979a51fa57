//! What can stop replication.
//!
//! Invariant: no variant carries a secret, or a column value other than a primary key and the day of one misread time.

use litepost_core::{Hint, Unavailable, hint};
use litepost_store::StoreError;

use crate::destination::Obstacle;

/// Why replication cannot continue. See [`Error::hint`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The outbox cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// SQLite failed on the source's tables.
    #[error("cannot use the source database: {0}")]
    Source(#[from] rusqlite::Error),
    /// A temporary file cannot be written or read.
    #[error("cannot use a temporary file: {0}")]
    Spool(#[from] std::io::Error),
    /// The target cannot be reached, or has failed.
    #[error("{}", .0.message)]
    Target(Unavailable),
    /// A value has no exact representation in its target column.
    #[error("table {table}, key {key}{}: {reason}", column_clause(.column))]
    Unfit {
        /// The table.
        table: String,
        /// The primary key, as SQL literals.
        key: String,
        /// The column; empty if the target has refused the row without showing which value is at fault.
        column: String,
        /// Why the value does not fit.
        reason: String,
    },
    /// The source is older than the target.
    #[error("the target has changes that the source does not have: the source was restored from an older copy")]
    Restored,
    /// As [`Error::Refused`], for several reasons.
    #[error("{}", Vec::from_iter(.0.iter().map(Obstacle::to_string)).join(". "))]
    Obstacles(Vec<Obstacle>),
    /// Continuing would be wrong or destructive.
    #[error("{message}")]
    Refused {
        /// What is wrong.
        message: String,
        /// What to do about it.
        hint: Hint,
    },
}

impl Error {
    /// What to do about it; empty if there is nothing to add.
    #[must_use]
    pub fn hint(&self) -> Hint {
        match self {
            Self::Store(error) => error.hint(),
            Self::Restored => hint!(
                "put the newer source back, or run `litepost adopt --in-place` to replace the target's rows with this source's"
            ),
            Self::Source(_) | Self::Target(_) | Self::Obstacles(_) => Hint::default(),
            Self::Spool(_) => hint!("free some space in the temporary directory, or set TMPDIR"),
            Self::Unfit { column, .. } if column.is_empty() => hint!(
                "correct the row, or change what has refused it in the target, such as an index or the database's encoding; \
                 replication then resumes"
            ),
            Self::Unfit { .. } => hint!(
                "correct the row, or change the column's type: in the target if the application created the table, otherwise \
                 with --type or `types`; replication then resumes; --dry-run lists the values that do not fit their types"
            ),
            Self::Refused { hint, .. } => hint.clone(),
        }
    }
}

fn column_clause(column: &str) -> String {
    if column.is_empty() { String::new() } else { format!(", column {column}") }
}
