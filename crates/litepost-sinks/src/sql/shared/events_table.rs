//! `events_table`: turns each event into an INSERT, which the SQL destinations apply like any statement.
//!
//! Invariant: `payload` receives the exact bytes. `payload_json` is a copy for queries, so its content never rejects an event.

mod json;
mod schema;

use litepost_core::statement::BindArgs;
use litepost_core::{BindValue, Event, Rejection, Statement};
use litepost_sql::dialect::{Dialect, DialectError};

use self::schema::COLUMNS;
use crate::sink::SinkContext;

/// The table that stores the events of one outbox file.
#[derive(Clone, Debug)]
pub(crate) struct EventsTable {
    dialect: Dialect,
    name: String,
    quoted_name: String,
    insert_sql: String,
    origin: String,
    epoch: i64,
    auto_schema: bool,
}

impl EventsTable {
    /// `name` may be `schema.table`, except in SQLite.
    pub(super) fn new(
        name: &str,
        auto_schema: bool,
        dialect: Dialect,
        context: &SinkContext,
    ) -> Result<Self, DialectError> {
        let quoted_name = if dialect == Dialect::Sqlite { dialect.quote(name)? } else { dialect.quote_path(name)? };
        let columns = COLUMNS.map(|column| column.quoted_name(dialect)).join(", ");
        let insert_sql = format!("INSERT INTO {quoted_name} ({columns}) VALUES ({})", ["?"; COLUMNS.len()].join(", "));

        let name = name.to_owned();
        let origin = context.origin.to_string();
        Ok(Self { dialect, name, quoted_name, insert_sql, origin, epoch: context.epoch, auto_schema })
    }

    /// The INSERT of an event, or why it cannot be stored.
    pub(crate) fn insert_statement(&self, event: &Event) -> Result<Statement, Rejection> {
        let undecodable = |message: String| Rejection::never("undecodable", message);
        if let Some(defect) = &event.defect {
            return Err(undecodable(defect.to_string()));
        }
        let created_at = jiff::Timestamp::from_millisecond(event.created_at.0).map_err(|_| {
            undecodable(format!("created_at {} is not a time in milliseconds since 1970", event.created_at.0))
        })?;

        let text = |text: &str| BindValue::Text(text.to_owned());
        let payload = event.payload.bytes();
        let payload_json = std::str::from_utf8(payload).ok().filter(|text| json::is_readable(text, self.dialect));

        // In the order of `COLUMNS`.
        let values: [BindValue; COLUMNS.len()] = [
            text(&self.origin),
            BindValue::Integer(self.epoch),
            BindValue::Integer(event.seq.0),
            text(&event.id),
            text(&event.topic),
            event.key.as_deref().map_or(BindValue::Null, text),
            text(&event.kind),
            BindValue::Blob(payload.to_vec()),
            payload_json.map_or(BindValue::Null, text),
            event.headers.as_deref().map_or(BindValue::Null, text),
            event.version.map_or(BindValue::Null, BindValue::Integer),
            event.source.as_deref().map_or(BindValue::Null, text),
            // A fixed number of digits keeps SQLite's text sortable.
            BindValue::Timestamp(format!("{created_at:.3}")),
        ];
        Ok(Statement { sql: self.insert_sql.clone(), args: BindArgs::Positional(values.into()) })
    }
}
