//! Why a write to the target stopped, and which columns caused it.

use super::layout::{ColumnLayout, TableLayout};
use super::session::StepFault;
use super::value::{Affinity, TypeKind};
use super::writer::{TOO_BIG, WriteFailure};
use crate::Error;

/// Why an operation stopped. A failure of the target still has to be explained.
pub(super) enum OperationFailure {
    Error(Error),
    Failed(WriteFailure),
}

impl OperationFailure {
    /// Names `table` in the server's refusal.
    pub(super) fn about(mut self, table: &str) -> Self {
        if let Self::Failed(WriteFailure { fault: StepFault::Rejected { message, .. }, .. }) = &mut self {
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
    fn from(failed: WriteFailure) -> Self {
        Self::Failed(failed)
    }
}

impl From<StepFault> for OperationFailure {
    fn from(fault: StepFault) -> Self {
        Self::Failed(fault.into())
    }
}

/// The columns that the server's `context` names; otherwise those that can cause `code`, or the key.
pub(super) fn blamed_columns(layout: &TableLayout, code: &str, context: &str) -> String {
    let is_named = |name: &str| {
        let forms = [
            format!("\"{name}\""),
            format!("'{name}'"),
            format!("`{name}` at"),
            format!(".{name} "),
            format!(".{name},"),
        ];
        forms.iter().any(|form| context.contains(form)) || context.ends_with(&format!(".{name}"))
    };
    let columns = |wanted: &dyn Fn(&ColumnLayout) -> bool| {
        let found = layout.source.columns.iter().zip(&layout.fields).filter(|(_, field)| wanted(field));
        Some(found.map(|(column, _)| column.name.as_str()).collect::<Vec<_>>().join(", "))
            .filter(|names| !names.is_empty())
    };
    let is_long = |field: &ColumnLayout| matches!(field.codec.kind, TypeKind::Native(Affinity::Text | Affinity::None));
    columns(&|field| if code == TOO_BIG { is_long(field) } else { is_named(&field.name) })
        .or_else(|| layout.kept.iter().find(|column| is_named(&column.name)).map(|column| column.name.clone()))
        .or_else(|| columns(&|field| field.codec.kind == TypeKind::Other || field.needs_round_trip()))
        .or_else(|| columns(&|field| field.is_key))
        .unwrap_or_default()
}

pub(super) fn misuse(message: &str) -> Error {
    super::refused(message, "start replication again")
}
