//! The page of destinations, made from the registry: what "acknowledged" means, where duplicates come from, the keys of
//! each connection.
//!
//! Called by the test that compares `docs/reference/destinations.md` with it, and writes it. Invariant: whatever a sink type says about
//! itself stands there, so nothing on the page can fall behind the code.

use std::fmt::Write as _;

use crate::sink::SinkType;

const HEAD: &str = "\
# Destinations

<!-- Generated from the registry of destinations: cargo xtask docs -->

A destination is configured in `[app.NAME.sink.S]`, which receives events by topic, or in `[app.NAME.db.D]`, which
executes statement events or [stores events as rows](../deliver-events/events-as-rows.md).
This page lists each `type` and the keys of its `connection` table. For shared settings such
as ordering, retries, batches and lanes, see [Configuration](configuration.md). Every `sink` type also accepts the
connection keys `encryption` and `claim_check`; see [Payloads](../deliver-events/payloads.md).
";

const MESSAGES: &str = "
## Messages

Brokers and streams receive each event as a message. `format` selects the body and headers:

| `format` | Body | Headers |
|---|---|---|
| `raw` | The unchanged payload | `litepost-topic`, `litepost-key`, `litepost-type`, `litepost-created-at`, `litepost-version`, `litepost-source` |
| `json` | The event's columns as a JSON object | |
| `cloudevents` | CloudEvents 1.0 structured JSON | |
| `cloudevents_binary` | The unchanged payload | CloudEvents 1.0 attributes, named as in the transport's binding |

Messages also carry `litepost-id`, `litepost-seq`, the event's own headers (including `traceparent`) and the configured
`headers`. MQTT 3.1.1 has no headers. Header values are strings: numbers keep their digits, and objects and arrays
become JSON. Null values, and names reserved by the broker, litepost or CloudEvents, are omitted. A name or value that
the destination cannot carry unchanged dead-letters the event with the code `header`: a line break or NUL, surrounding
spaces in NATS, or a control character in MQTT.

With `raw` and `cloudevents_binary`, the content type is the event's `content-type` header, if that is printable ASCII of
at most 255 bytes. Otherwise it is detected from the payload: JSON, text or binary.

`compression = { algorithm = \"zstd\" }` (or `\"gzip\"`) compresses bodies larger than `above_bytes` (default 1024) and
sets `content-encoding`. A body that does not shrink, or already has a `content-encoding`, is sent unchanged. Kafka uses
its own batch compression instead.

## Templates

Topics, subjects, routing keys, streams, a webhook's path and query, and the values of `headers` are templates. Their
syntax is checked when the configuration is loaded.

| Placeholder | Replaced with |
|---|---|
| `{topic}` `{key}` `{type}` `{id}` `{seq}` `{source}` `{version}` | The event's column of that name |
| `{header.NAME}` | The event's header NAME |
| `{payload.a.b}` | A field of the JSON payload, before `body` and encryption. A number selects an array's element |
| `{key\\|none}` | The value, or `none` if it is absent or empty |
| `{{` `}}` | A literal brace |

If a value is missing, or invalid for the destination, the event is dead-lettered with the code `template`. URLs, NATS and
MQTT escape their special characters in values as `%XX`.

## Order and redelivery

By default, events with the same key are delivered in order; standard SQS queues and SNS topics may reorder them. After
a failure, an event may be sent again. A consumer that discards IDs it has already seen processes each event once. The
[inbox](../consume-events/inbox.md) does this inside the consumer's own transaction.
";

/// Prefix of an alias's summary. The alias's section only links to the type that it names.
const ALIAS: &str = "alias of ";

/// The text of `docs/reference/destinations.md`.
#[must_use]
pub fn reference() -> String {
    let mut page = HEAD.to_owned();
    page.push_str("\n| Type | Table | Description |\n|---|---|---|\n");
    for kind in super::registry() {
        let family = if kind.statements { "db" } else { "sink" };
        push(&mut page, format_args!("| [`{0}`](#{0}) | `{family}` | {1} |\n", kind.name, kind.summary));
    }
    page.push_str(MESSAGES);
    for kind in super::registry() {
        one(&mut page, kind);
    }
    page
}

fn one(page: &mut String, kind: &SinkType) {
    if let Some(other) = kind.summary.strip_prefix(ALIAS) {
        push(page, format_args!("\n## {}\n\nAlias of [{other}](#{}).\n", kind.name, other.trim_matches('`')));
        return;
    }
    push(page, format_args!("\n## {}\n\n{}.\n\n", kind.name, capital(kind.summary)));
    push(page, format_args!("- **Acknowledged** when {}\n", sentence(kind.acknowledged)));
    push(page, format_args!("- **Duplicates**: {}\n", sentence(kind.duplicates)));
    let schema = (kind.connection_schema)().to_value();
    let Some(keys) = schema["properties"].as_object().filter(|keys| !keys.is_empty()) else {
        push(page, format_args!("\n`connection`: {}\n", schema["description"].as_str().unwrap_or("No settings.")));
        return;
    };
    let required: Vec<&str> =
        schema["required"].as_array().map_or_default(|list| list.iter().filter_map(|v| v.as_str()).collect());
    page.push_str("\n| Key | Default | Meaning |\n|---|---|---|\n");
    for (key, schema) in keys {
        let default = match &schema["default"] {
            _ if required.contains(&key.as_str()) => "required".to_owned(),
            serde_json::Value::Null => "unset".to_owned(),
            serde_json::Value::Object(map) if map.is_empty() => "unset".to_owned(),
            value => format!("`{value}`"),
        };
        let text = unwrapped(schema["description"].as_str().unwrap_or_default()).replace('|', "\\|");
        push(page, format_args!("| `{key}` | {default} | {text} |\n"));
    }
}

fn sentence(text: &str) -> String {
    if text.ends_with('.') { text.to_owned() } else { format!("{text}.") }
}

fn capital(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map_or_else(String::new, |first| first.to_uppercase().chain(chars).collect())
}

fn push(page: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing into a String cannot fail.
    let _ = page.write_fmt(text);
}

/// A doc comment as one paragraph.
pub fn unwrapped(doc: &str) -> String {
    doc.split_whitespace().collect::<Vec<_>>().join(" ")
}
