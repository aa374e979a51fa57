//! `litepost tail --preview`: what a sink would get for the stored events.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use litepost_core::{Event, Rejection};
use litepost_relay::config::{self, Destination, OutboxFile};
use litepost_relay::sink::DeliveryPreview;
use litepost_relay::stores::OutboxLocation;
use litepost_store::lanes::DestinationFilter;
use serde_json::{Value, json};

use crate::commands::locate::routing;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::places::OutboxSelection;

/// A sink, and its filter in one outbox.
pub(super) struct PreviewRoute {
    pub(super) location: OutboxLocation,
    destination: Destination,
    filter: DestinationFilter,
}

impl PreviewRoute {
    /// The routes of the sink `name`, one for each of its outboxes.
    pub(super) fn for_sink(selection: &OutboxSelection, name: &str) -> Result<Vec<Self>, CommandError> {
        let Some(config) = selection.config() else {
            return Err(CommandError::user(
                "--preview needs a configuration",
                "give --config instead of --database or --db-dir",
            ));
        };

        // SQL destinations and replicas have no preview.
        let sinks = config
            .apps
            .iter()
            .flat_map(|app| &app.destinations)
            .filter(|destination| !destination.kind.statements && !destination.is_replica());
        let Some(destination) = sinks.clone().find(|sink| *sink.name == *name) else {
            let names: Vec<_> = sinks.map(|sink| &*sink.name).collect();
            let hint = format!("name an [app.NAME.sink.S] section as NAME.S; it has: [{}]", names.join(", "));
            return Err(CommandError::user(format!("the configuration has no sink {}", harmless(name)), hint));
        };

        let route_in_file = |file: &OutboxFile| {
            let filter = routing(file).into_iter().find(|filter| filter.destination == name)?;
            Some(Self { location: file.location.clone(), destination: destination.clone(), filter })
        };
        Ok(config.files().iter().filter_map(route_in_file).collect())
    }
}

/// Prints the previews of one outbox.
pub(super) struct PreviewPrinter<'a> {
    route: &'a PreviewRoute,
    origin: Arc<str>,
}

impl<'a> PreviewPrinter<'a> {
    pub(super) fn open(route: &'a PreviewRoute) -> Result<Self, CommandError> {
        let identity = route.location.store().read(|snapshot| snapshot.identity())?;
        Ok(Self { route, origin: identity.origin.into() })
    }

    /// Whether the event passes the sink's `topics` and `headers`.
    pub(super) fn takes(&self, event: &Event) -> bool {
        self.route.filter.takes(event)
    }

    /// Prints the target, headers and body that the sink would get for `event`, or why it would get nothing.
    pub(super) fn print(&self, event: &Event, as_json: bool, out: &mut BufferedStdout) -> Result<(), CommandError> {
        let result = config::preview(&self.route.destination, event.clone().into(), &self.origin);
        if as_json {
            return out.exact_line(&preview_to_json(event, result).to_string());
        }

        let DeliveryPreview { target, headers, body } = match result {
            Ok(Some(preview)) => preview,
            Ok(None) => return out.line(format_args!("event {}: left out by `where`", event.seq)),
            Err(rejection) => {
                return out.line(format_args!("event {}: rejected: {}", event.seq, harmless(&rejection.message)));
            }
        };

        out.line(format!("event {}: {}", event.seq, harmless(&target.unwrap_or_default())).trim_end())?;
        for (name, value) in headers {
            out.line(format_args!("  {}: {}", harmless(&name), harmless(&value)))?;
        }
        match std::str::from_utf8(&body) {
            Ok(text) => text.lines().try_for_each(|line| out.line(format_args!("  {}", harmless(line)))),
            Err(_) => out.line(format_args!("  ({} of binary data)", output::count(body.len(), "byte"))),
        }
    }
}

/// The JSON for one event's preview. `Ok(None)` means that the sink's `where` leaves the event out.
fn preview_to_json(event: &Event, result: Result<Option<DeliveryPreview>, Rejection>) -> Value {
    let mut object = match result {
        Ok(None) => json!({"action": "leave_out"}),
        Err(rejection) => json!({"action": "reject", "error_code": rejection.code, "error": rejection.message}),
        Ok(Some(DeliveryPreview { target, headers, body })) => {
            let (body_field, body) = match String::from_utf8(body) {
                Ok(text) => ("body", text),
                Err(not_utf8) => ("body_base64", BASE64.encode(not_utf8.as_bytes())),
            };
            json!({"action": "send", "target": target, "headers": BTreeMap::from_iter(headers), body_field: body})
        }
    };

    object["id"] = json!(&*event.id);
    object["seq"] = json!(event.seq.0);
    object
}
