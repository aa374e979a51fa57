//! The JSON format, with the field `database` of a pattern's file beside the event's own fields.

use std::fmt;

use litepost_relay::relay::OUTBOX_SPAN;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::{Format, Json, JsonFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

pub(super) struct DatabaseFieldFormat(pub(super) Format<Json>);

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, JsonFields> for DatabaseFieldFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, JsonFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Some(span) =
            context.event_scope().into_iter().flatten().find(|span| span.metadata().target() == OUTBOX_SPAN)
        else {
            return self.0.format_event(context, writer, event);
        };
        let (flat, mut line) = (self.0.clone().with_current_span(false).with_span_list(false), String::new());
        flat.format_event(context, Writer::new(&mut line), event)?;
        let line = super::commands::restrict_json(line);
        let extensions = span.extensions();
        let fields = extensions.get::<FormattedFields<JsonFields>>().and_then(|object| object.strip_prefix('{'));
        match line.strip_suffix("}\n").zip(fields).filter(|_| event.metadata().fields().field("database").is_none()) {
            Some((own, fields)) => writeln!(writer, "{own},{fields}"),
            None => writer.write_str(&line),
        }
    }
}
