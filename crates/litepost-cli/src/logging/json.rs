//! The JSON format, with the field `database` of a pattern's file beside the event's own fields.

use std::fmt;

use litepost_relay::relay::OUTBOX_SPAN;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::{Format, Json, JsonFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

pub(super) struct DatabaseFieldFormat(pub(super) Format<Json>);

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, JsonFields> for DatabaseFieldFormat {
    /// Writes the event as a line of JSON. Inside an outbox's span, the span's fields are added to the event's own.
    fn format_event(
        &self,
        context: &FmtContext<'_, S, JsonFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Self(json_format) = self;
        let Some(outbox_span) =
            context.event_scope().into_iter().flatten().find(|span| span.metadata().target() == OUTBOX_SPAN)
        else {
            return json_format.format_event(context, writer, event);
        };

        let format_without_spans = json_format.clone().with_current_span(false).with_span_list(false);
        let mut line = String::new();
        format_without_spans.format_event(context, Writer::new(&mut line), event)?;

        // Join the two objects as text, without the braces between them.
        let extensions = outbox_span.extensions();
        let span_fields = extensions.get::<FormattedFields<JsonFields>>().and_then(|object| object.strip_prefix('{'));
        let event_fields = line.strip_suffix("}\n");
        let lacks_database_field = || event.metadata().fields().field("database").is_none();
        match event_fields.zip(span_fields).filter(|_| lacks_database_field()) {
            Some((event_fields, span_fields)) => writeln!(writer, "{event_fields},{span_fields}"),
            None => writer.write_str(&line),
        }
    }
}
