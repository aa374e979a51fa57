//! Names a pattern's file in the log lines about it.
//!
//! The file's task runs in a span, which its other tasks and threads inherit. What several files share must not inherit it.

use std::path::Path;

use tracing::Span;

/// The target of that span. A log filter must enable it at the level `error`.
pub const OUTBOX_SPAN: &str = "litepost_file";

/// The span of one file, with the field `database`.
#[must_use]
pub fn outbox_span(database: &Path) -> Span {
    tracing::error_span!(target: OUTBOX_SPAN, "outbox", database = %database.display())
}

/// Makes `work` run in the current span, on whichever thread.
pub fn in_current_span<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let span = Span::current();
    move || span.in_scope(work)
}
