//! Finds the cascading foreign keys that make `connection.foreign_keys` necessary.
//!
//! Neither value is safe to guess. Without foreign keys, a deleted parent leaves its children. With them, `INSERT OR REPLACE` of a
//! parent deletes its children. Invariant: while it is unset, no statement of such a parent is executed, nor of its children,
//! which would overtake it.

use litepost_core::pipeline::OperatorDecisions;
use litepost_core::{Event, Rejection};
use rusqlite::Connection;

use crate::inspect::InspectionFinding;
use crate::sql::shared::SqlSinkOptions;

/// The parent and the child of each foreign key that changes the child.
const CASCADES_QUERY: &str = "SELECT DISTINCT parent.\"table\", child.name \
    FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) AS parent \
    WHERE child.type = 'table' AND (parent.on_delete NOT IN ('NO ACTION', 'RESTRICT') OR parent.on_update NOT IN ('NO ACTION', 'RESTRICT'))";

const HINT: &str = "set connection.foreign_keys = true to run the cascade, which INSERT OR REPLACE of a parent also does, or \
    connection.foreign_keys = false to leave the children as they are";

/// The cascades whose parents are among the destination's `tables`.
#[derive(Default)]
pub(super) struct UndecidedCascades {
    /// The version of the schema that was read.
    schema_version: Option<i64>,
    /// The parent and the child of each.
    cascades: Vec<(String, String)>,
}

impl UndecidedCascades {
    /// Reads the foreign keys again if the schema has changed.
    pub(super) fn refresh(&mut self, db: &Connection, options: &SqlSinkOptions) -> rusqlite::Result<()> {
        let schema_version = db.prepare_cached("PRAGMA schema_version")?.query_one([], |row| row.get(0))?;
        if self.schema_version == Some(schema_version) {
            return Ok(());
        }

        let mut statement = db.prepare(CASCADES_QUERY)?;
        self.cascades = statement.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()?;
        self.cascades.retain(|(parent, _)| options.tables().any(|table| is_name_of(table, parent)));
        self.schema_version = Some(schema_version);
        Ok(())
    }

    /// The rejection that makes the statement of `event` wait for the setting.
    pub(super) fn rejection_of(&self, event: &Event) -> Option<Rejection> {
        let is_affected =
            |(parent, child): &&(String, String)| is_name_of(&event.topic, parent) || is_name_of(&event.topic, child);
        let (parent, child) = self.cascades.iter().find(is_affected)?;
        Some(Rejection::hold(OperatorDecisions::UNDECIDED_CASCADE, format!("{}; {HINT}", describe(parent, child))))
    }

    pub(super) fn findings(&self) -> impl Iterator<Item = InspectionFinding> {
        self.cascades.iter().map(|(parent, child)| InspectionFinding::broken(describe(parent, child), HINT))
    }
}

fn is_name_of(configured_name: &str, table: &str) -> bool {
    configured_name.strip_prefix("main.").unwrap_or(configured_name).eq_ignore_ascii_case(table)
}

fn describe(parent: &str, child: &str) -> String {
    format!("changes of {parent} cascade to {child}, and connection.foreign_keys is not set")
}
