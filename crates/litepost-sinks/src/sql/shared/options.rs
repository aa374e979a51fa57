//! The keys beside `connection` that every SQL destination understands, for the target and for each of its tables.

use std::collections::BTreeMap;

use litepost_connect::{defaults, settings};
use litepost_core::{Unavailable, UnavailableKind};
use litepost_sql::dialect::Dialect;
use serde::Deserialize;

use super::EventsTable;
use crate::sink::{SinkConfigError, SinkContext, SinkSettings};

/// Keys beside `connection`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SqlSinkOptions {
    /// How a statement that is sent twice is recognised.
    #[serde(default)]
    pub(crate) dedupe: Dedupe,
    /// Whether what is missing in the target (the ledger, the column `outbox_seq`) is created.
    #[serde(default = "defaults::yes")]
    pub(crate) auto_schema: bool,
    /// The table that stores events as rows. If set, no statement event is executed.
    #[serde(default)]
    pub(crate) events_table: Option<String>,
    /// How long the hashes of applied events are kept; 0 keeps none.
    #[serde(default = "two_days")]
    pub(crate) retain_ledger_ms: i64,
    /// Whether SQLite may convert values as it did under sqloutbox, whose `db_dir` the outbox is.
    #[serde(default)]
    pub(crate) allows_affinity: bool,
    /// What holds for single tables.
    #[serde(skip)]
    tables: BTreeMap<String, TableOptions>,
}

const fn two_days() -> i64 {
    2 * 86_400_000
}

/// What holds for one table.
#[derive(Clone, Copy, Debug)]
struct TableOptions {
    dedupe: Dedupe,
    auto_schema: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TableOverrides {
    dedupe: Option<Dedupe>,
    auto_schema: Option<bool>,
}

/// How a statement that is sent twice is recognised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Dedupe {
    /// By a ledger in the target.
    #[default]
    Ledger,
    /// By the ledger, and each row of an INSERT carries the number of its event (sqloutbox's column).
    OutboxSeq,
    /// Not at all.
    None,
}

impl SqlSinkOptions {
    /// Reads and checks them, for a type of destination that has no `outbox_seq`.
    #[allow(dead_code, reason = "which types are built is a matter of features")]
    pub(crate) fn read(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let options = Self::read_with_outbox_seq(settings)?;
        if options.dedupe == Dedupe::OutboxSeq || options.tables.values().any(|t| t.dedupe == Dedupe::OutboxSeq) {
            return Err(SinkConfigError::new(
                "dedupe",
                "\"outbox_seq\" requires ON CONFLICT on a specific index, which this destination type does not \
                 support; use \"ledger\", which needs no extra column and accepts any SQL, or \"none\"",
            ));
        }
        Ok(options)
    }

    /// Reads and checks them.
    pub(crate) fn read_with_outbox_seq(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let mut options: Self = settings::options(settings)?;
        for (name, table) in &settings.tables {
            let said: TableOverrides = toml::Value::Table(table.clone())
                .try_into()
                .map_err(|e: toml::de::Error| SinkConfigError::new("tables", format!("{name}: {}", e.message())))?;
            let table = TableOptions {
                dedupe: said.dedupe.unwrap_or(options.dedupe),
                auto_schema: said.auto_schema.unwrap_or(options.auto_schema),
            };
            options.tables.insert(name.clone(), table);
        }
        Ok(options)
    }

    /// Whether the target keeps a ledger: one table that needs it is enough, since all share the lane's transactions.
    pub(crate) fn keeps_ledger(&self) -> bool {
        if self.tables.is_empty() {
            return self.dedupe != Dedupe::None;
        }
        self.tables.values().any(|table| table.dedupe != Dedupe::None)
    }

    /// The tables that the target names.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &str> {
        self.tables.keys().map(String::as_str)
    }

    /// The table that stores the events of `context`, if there is one.
    pub(crate) fn rows(&self, dialect: Dialect, context: &SinkContext) -> Result<Option<EventsTable>, Unavailable> {
        let table = self.events_table.as_ref().map(|name| EventsTable::new(name, self.auto_schema, dialect, context));
        table.transpose().map_err(|error| Unavailable::new(UnavailableKind::Denied, format!("events_table: {error}")))
    }

    /// Whether the ledger may be created.
    pub(crate) fn may_create_ledger(&self) -> bool {
        self.auto_schema
    }

    /// Whether rows of `table` carry numbers, and if so whether the column may be added.
    pub(crate) fn outbox_seq(&self, table: &str) -> Option<bool> {
        let own = self.tables.get(table).copied();
        let own = own.unwrap_or(TableOptions { dedupe: self.dedupe, auto_schema: self.auto_schema });
        (own.dedupe == Dedupe::OutboxSeq).then_some(own.auto_schema)
    }
}
