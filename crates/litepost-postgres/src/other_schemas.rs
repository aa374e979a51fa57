//! Names the outboxes in other schemas when the selected schema has none.
//!
//! Invariant: each parameter that is shown selects its schema when it is added to the URL.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use litepost_store::{StoreError, quote};

use crate::PostgresStore;
use crate::db::{Db, RowColumns as _};

/// A database with one schema per tenant may have thousands of outboxes.
const SHOWN_MAX: usize = 3;

/// The other schemas with an outbox, whether the role may use each, and whether it has only litepost's tables. Those
/// that the role may use come first. There are none if the selected schema has an outbox.
const OTHER_OUTBOXES_SQL: &str = "SELECT nspname::text, has_schema_privilege(n.oid, 'USAGE'), \
      NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relkind IN ('r', 'p') AND relname !~ '^litepost_') \
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE relname = 'litepost_schema' AND NOT EXISTS (SELECT FROM pg_class JOIN pg_namespace own ON own.oid = relnamespace \
      WHERE relname = 'litepost_schema' AND own.nspname = current_schema()) ORDER BY 2 DESC, 1";

/// Whether the search path does more than fall back to `public`.
const IS_SCHEMA_CHOSEN_SQL: &str =
    "SELECT coalesce(current_schema() <> 'public', true) OR current_setting('search_path') !~ ','";

/// The outboxes in other schemas than a selected one that has none. It is displayed as their URL parameters.
#[doc(hidden)]
#[derive(Debug)]
pub struct NeighbouringOutboxes {
    pub outboxes: Vec<NeighbouringOutbox>,
    /// Whether the role or the connection's settings have selected the schema.
    pub is_schema_chosen: bool,
}

#[doc(hidden)]
#[derive(Debug)]
pub struct NeighbouringOutbox {
    pub schema: String,
    /// Whether the role has USAGE on the schema.
    pub is_usable: bool,
    /// Whether the schema has no other tables.
    pub has_own_schema: bool,
}

static NAMES_OTHER_OUTBOXES: AtomicBool = AtomicBool::new(false);

/// Makes this process report [`StoreError::OutboxInOtherSchema`]. Only the CLI asks for that, because a program with a schema
/// per tenant may match [`StoreError::NotMigrated`] to create a new tenant's outbox.
pub fn name_other_outboxes() {
    NAMES_OTHER_OUTBOXES.store(true, Ordering::Relaxed);
}

/// The error for a schema without litepost's tables.
pub(crate) fn absent_outbox_error(db: &Db) -> StoreError {
    if !NAMES_OTHER_OUTBOXES.load(Ordering::Relaxed) {
        return StoreError::NotMigrated;
    }

    match NeighbouringOutboxes::read(db) {
        Ok(neighbours) if neighbours.outboxes.is_empty() => StoreError::NotMigrated,
        Ok(neighbours) => StoreError::OutboxInOtherSchema { selectors: neighbours.to_string() },
        Err(error) => error,
    }
}

impl PostgresStore {
    #[doc(hidden)]
    pub fn neighbouring_outboxes(&self) -> Result<NeighbouringOutboxes, StoreError> {
        NeighbouringOutboxes::read(&self.open_db()?)
    }
}

impl NeighbouringOutboxes {
    fn read(db: &Db) -> Result<Self, StoreError> {
        const DOING: &str = "looking for outboxes in other schemas";

        let mut outboxes = Vec::new();
        for row in db.query(DOING, OTHER_OUTBOXES_SQL, &[])? {
            outboxes.push(NeighbouringOutbox {
                schema: row.column(0)?,
                is_usable: row.column(1)?,
                has_own_schema: row.column(2)?,
            });
        }
        let is_schema_chosen = !outboxes.is_empty() && db.query_value(DOING, IS_SCHEMA_CHOSEN_SQL, &[])? == Some(true);
        Ok(Self { outboxes, is_schema_chosen })
    }
}

impl fmt::Display for NeighbouringOutboxes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |outbox: &NeighbouringOutbox| {
            let note = if outbox.is_usable { "" } else { " (this role lacks USAGE on it)" };
            outbox.url_parameter() + note
        };
        let mut descriptions: Vec<String> = self.outboxes.iter().take(SHOWN_MAX).map(describe).collect();
        if self.outboxes.len() > SHOWN_MAX {
            descriptions.push(format!("and {} more", self.outboxes.len() - SHOWN_MAX));
        }
        formatter.write_str(&descriptions.join(", "))
    }
}

impl NeighbouringOutbox {
    #[must_use]
    pub fn url_parameter(&self) -> String {
        // Prisma puts `?schema=public` into every URL, so that value leaves the search path as it is.
        if self.schema == "public" {
            return "?options=-csearch_path%3Dpublic".to_owned();
        }
        format!("?schema={}", quote::url_value(&self.schema))
    }
}
