//! Why a write to the target stopped, and which columns caused it.

use super::layout::{Field, Layout};
use super::session::Fault;
use super::value::{Affinity, Kind};
use super::writer::{Failed, TOO_BIG};
use crate::Error;

/// Why an operation stopped. A failure of the target still has to be explained.
pub(super) enum Stop {
    Error(Error),
    Failed(Failed),
}

impl Stop {
    /// Names `table` in the server's refusal.
    pub(super) fn about(mut self, table: &str) -> Self {
        if let Self::Failed(Failed { fault: Fault::Rejected { message, .. }, .. }) = &mut self {
            *message = format!("table {table}: {message}");
        }
        self
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

impl From<Failed> for Stop {
    fn from(failed: Failed) -> Self {
        Self::Failed(failed)
    }
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Failed(fault.into())
    }
}

/// The columns that the server's `context` names; otherwise those that can cause `code`, or the key.
pub(super) fn blamed_columns(layout: &Layout, code: &str, context: &str) -> String {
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
    let columns = |wanted: &dyn Fn(&Field) -> bool| {
        let found = layout.source.columns.iter().zip(&layout.fields).filter(|(_, field)| wanted(field));
        Some(found.map(|(column, _)| column.name.as_str()).collect::<Vec<_>>().join(", "))
            .filter(|names| !names.is_empty())
    };
    let is_long = |field: &Field| matches!(field.codec.kind, Kind::Native(Affinity::Text | Affinity::None));
    columns(&|field| if code == TOO_BIG { is_long(field) } else { is_named(&field.name) })
        .or_else(|| layout.kept.iter().find(|column| is_named(&column.name)).map(|column| column.name.clone()))
        .or_else(|| columns(&|field| field.codec.kind == Kind::Other || field.needs_round_trip()))
        .or_else(|| columns(&|field| field.is_key))
        .unwrap_or_default()
}
