//! Restricts the commands in a log line to the file that the line is about.
//!
//! The engine's messages do not know their file; only their span does. A field formatter sees no spans, so the file is passed to it
//! in a thread-local value.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use litepost_relay::relay::OUTBOX_SPAN;
use tracing::field::Field;
use tracing::span::{Attributes, Id};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

#[derive(Clone)]
struct FileName(Arc<str>);

thread_local! {
    /// The file of the event that is being formatted.
    static CURRENT_FILE: RefCell<Option<FileName>> = const { RefCell::new(None) };
}

/// Stores the name of a file in its span.
pub(super) struct FileNameLayer;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for FileNameLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if attributes.metadata().target() == OUTBOX_SPAN
            && let Some(span) = context.span(id)
        {
            // The span's only field is the database's name.
            attributes.record(&mut |_: &Field, database: &dyn fmt::Debug| {
                span.extensions_mut().replace(FileName(format!("{database:?}").into()));
            });
        }
    }
}

/// Wraps a format, which can then call [`restrict_to_current_file`].
pub(super) struct FileScopedFormat<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for FileScopedFormat<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    /// Formats the event with the wrapped format, while `CURRENT_FILE` holds the file of its span.
    fn format_event(&self, context: &FmtContext<'_, S, N>, writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let Self(inner_format) = self;
        let mut spans = context.event_scope().into_iter().flatten();
        CURRENT_FILE.set(spans.find_map(|span| span.extensions().get::<FileName>().cloned()));
        let result = inner_format.format_event(context, writer, event);
        CURRENT_FILE.set(None);
        result
    }
}

/// Returns `text` with its commands restricted to the event's file, or `None` if that changes nothing.
pub(super) fn restrict_to_current_file(text: &str) -> Option<String> {
    // Suggested commands stand in backticks.
    let FileName(file) = CURRENT_FILE.with_borrow(Clone::clone).filter(|_| text.contains('`'))?;
    Some(crate::hints::for_outbox(text, &file)).filter(|restricted_text| restricted_text != text)
}

/// Applies [`restrict_to_current_file`] to the strings of a line in JSON, and keeps the order of its fields.
pub(super) fn restrict_json(mut line: String) -> String {
    if !line.contains('`') {
        return line;
    }

    let fields: serde_json::Map<String, serde_json::Value> = serde_json::from_str(&line).unwrap_or_default();
    for value in fields.values() {
        if let Some(restricted_text) = value.as_str().and_then(restrict_to_current_file) {
            line = line.replace(&value.to_string(), &serde_json::Value::from(restricted_text).to_string());
        }
    }
    line
}
