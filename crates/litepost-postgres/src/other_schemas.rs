//! Names the outboxes in other schemas when the selected schema has none.
//!
//! Invariant: each parameter that is shown selects its schema when it is added to the URL.

use std::sync::atomic::{AtomicBool, Ordering};

use litepost_store::{StoreError, quote};

use crate::db::{Db, RowColumns as _};

/// A database with one schema per tenant may have thousands of outboxes.
const SHOWN_MAX: usize = 3;

/// The other schemas with an outbox, and whether the role may use each. Those that it may use come first.
const OTHER_OUTBOXES_SQL: &str = "SELECT nspname::text, has_schema_privilege(n.oid, 'USAGE') \
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE relname = 'litepost_schema' AND nspname IS DISTINCT FROM current_schema() ORDER BY 2 DESC, 1";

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

    match describe_other_outboxes(db) {
        Ok(selectors) if selectors.is_empty() => StoreError::NotMigrated,
        Ok(selectors) => StoreError::OutboxInOtherSchema { selectors },
        Err(error) => error,
    }
}

fn describe_other_outboxes(db: &Db) -> Result<String, StoreError> {
    let rows = db.query("looking for outboxes in other schemas", OTHER_OUTBOXES_SQL, &[])?;

    let mut descriptions = Vec::new();
    for row in rows.iter().take(SHOWN_MAX) {
        let is_usable: bool = row.column(1)?;
        let note = if is_usable { "" } else { " (this role lacks USAGE on it)" };
        descriptions.push(format!("{}{note}", url_parameter(row.column(0)?)));
    }
    if rows.len() > SHOWN_MAX {
        descriptions.push(format!("and {} more", rows.len() - SHOWN_MAX));
    }
    Ok(descriptions.join(", "))
}

fn url_parameter(schema: &str) -> String {
    // Prisma puts `?schema=public` into every URL, so that value leaves the search path as it is.
    if schema == "public" {
        return "?options=-csearch_path%3Dpublic".to_owned();
    }
    format!("?schema={}", quote::url_value(schema))
}
