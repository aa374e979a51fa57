//! Parses the payload of a statement event.

use litepost_core::statement::STATEMENT_KIND;
use litepost_core::{Event, Rejection, Statement};

/// The event's statement, or why it can never be one.
pub(crate) fn statement_of(event: &Event) -> Result<Statement, Rejection> {
    let undecodable = |message: String| Rejection::never("undecodable", message);
    if let Some(defect) = &event.defect {
        return Err(undecodable(defect.to_string()));
    }
    if &*event.kind != STATEMENT_KIND {
        return Err(undecodable(format!(
            "a SQL destination accepts only statement events (type \"sql\"), but this event has the type {:?}",
            event.kind
        )));
    }

    let payload = event.payload.as_str().ok_or_else(|| undecodable("the payload is not UTF-8 text".into()))?;
    Statement::parse(payload).map_err(|error| undecodable(error.to_string()))
}
