//! Why a write to the target stopped, and which columns caused it.

use super::layout::{ColumnLayout, TableLayout};
use super::session::StepFault;
use super::value::{Affinity, TypeKind};
use super::writer::{ROW_TOO_BIG_CODE, WriteFailure};
use crate::Error;

/// PostgreSQL's codes for a value that is too long for an index, and for a character that the database's encoding lacks.
/// Neither depends on the column's type.
const ANY_TYPE_CODES: [&str; 2] = ["54000", "22P05"];

/// Why an operation stopped. A failure of the target still has to be explained.
pub(super) enum OperationFailure {
    Error(Error),
    Write(WriteFailure),
}

impl OperationFailure {
    /// Names `table` in the server's refusal.
    pub(super) fn with_table_name(mut self, table: &str) -> Self {
        if let Self::Write(WriteFailure { fault: StepFault::Rejected { message, .. }, .. }) = &mut self {
            *message = format!("table {table}: {message}");
        }
        self
    }
}

impl From<Error> for OperationFailure {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

impl From<WriteFailure> for OperationFailure {
    fn from(failure: WriteFailure) -> Self {
        Self::Write(failure)
    }
}

impl From<StepFault> for OperationFailure {
    fn from(fault: StepFault) -> Self {
        Self::Write(fault.into())
    }
}

/// The columns to blame for a refused row, separated by commas: those that the server's error `context` names;
/// otherwise those that can cause `code`. Empty if nothing points to a column.
pub(super) fn blamed_columns(layout: &TableLayout, code: &str, context: &str) -> String {
    // Each server quotes a column's name in its own way.
    let is_named_in_error = |name: &str| {
        let spellings = [
            format!("\"{name}\""),
            format!("'{name}'"),
            format!("`{name}` at"),
            format!(".{name} "),
            format!(".{name},"),
        ];
        spellings.iter().any(|spelling| context.contains(spelling)) || context.ends_with(&format!(".{name}"))
    };
    let columns_where = |predicate: &dyn Fn(&ColumnLayout) -> bool| {
        let matching_columns = layout
            .source
            .columns
            .iter()
            .zip(&layout.target_columns)
            .filter(|(_, target_column)| predicate(target_column));
        Some(matching_columns.map(|(column, _)| column.name.as_str()).collect::<Vec<_>>().join(", "))
            .filter(|names| !names.is_empty())
    };
    // `Native` is a column of a SQLite target. The affinity `None` is that of BLOBs.
    let can_be_long = |target_column: &ColumnLayout| {
        matches!(target_column.codec.kind, TypeKind::Native(Affinity::Text | Affinity::None))
    };

    columns_where(&|target_column| {
        if code == ROW_TOO_BIG_CODE { can_be_long(target_column) } else { is_named_in_error(&target_column.name) }
    })
    .or_else(|| {
        // The error may name a column that only the target has.
        layout.extra_columns.iter().find(|column| is_named_in_error(&column.name)).map(|column| column.name.clone())
    })
    .or_else(|| {
        // Otherwise suspect the types whose values only the server can check.
        columns_where(&|target_column| target_column.codec.kind == TypeKind::Other || target_column.needs_round_trip())
            .filter(|_| !ANY_TYPE_CODES.contains(&code))
    })
    .or_else(|| {
        // MySQL names the primary key's index, and not its columns.
        let is_key_at_fault = context.contains("PRIMARY'") || layout.target_columns.len() == 1;
        columns_where(&|target_column| target_column.is_key && is_key_at_fault)
    })
    .unwrap_or_default()
}

pub(super) fn misuse_error(message: &str) -> Error {
    super::refused(message, "start replication again")
}
