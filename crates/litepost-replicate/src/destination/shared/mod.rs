//! Tables in PostgreSQL that hold the rows of many sources, each row with its source's name.
//!
//! Invariants: every statement about rows is restricted to one name; every transaction checks that the name is still its
//! file's, and that its columns still have the planned types; no source drops anything or retypes a column that has values.

pub(super) mod copies;
pub(super) mod ddl;
pub(super) mod layout;
pub(super) mod names;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::dialect::ServerProfile;

/// Serialises the creation of tables, which fails in odd ways if two sessions try it at once.
const CREATION_LOCK_SQL: &str = "SELECT pg_advisory_xact_lock(hashtext('litepost'), hashtext(current_schema()))";

/// What marks the rows of one source in shared tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SourceTag {
    /// The column that litepost adds to each table.
    pub column: String,
    /// The source's name, which is the value of that column.
    pub name: String,
}

impl SourceTag {
    /// Says what is wrong with a name for the column.
    pub fn check_column(column: &str) -> Result<(), &'static str> {
        if column.trim().is_empty() || column.len() > 63 || column.contains(char::is_control) {
            return Err("expected a column name of 1 to 63 bytes, such as \"tenant\"");
        }

        // `column_name` renames only those that collide with PostgreSQL's system columns.
        let is_system_column =
            ServerProfile::new(litepost_sql::dialect::Dialect::Postgres).column_name(column) != column;
        if is_system_column || column == crate::table::ROWID_COLUMN {
            Err("this column name is reserved")
        } else {
            Ok(())
        }
    }

    /// Says what is wrong with a name for a source.
    pub fn check_name(name: &str) -> Result<(), &'static str> {
        if name.trim().is_empty() || name.len() > 255 || name.contains(char::is_control) || name == "*" {
            return Err("expected a name of 1 to 255 bytes without control characters, such as \"pump-17\"");
        }
        Ok(())
    }

    /// The condition that selects the source's rows.
    pub(super) fn row_filter(&self, server: &ServerProfile) -> String {
        format!("{} = {}", server.quote(&self.column), server.text_literal(&self.name))
    }

    /// The statement that deletes the source's rows from a table.
    pub(super) fn delete_rows_sql(&self, server: &ServerProfile, table: &str) -> String {
        format!("DELETE FROM {} WHERE {}", server.qualified_table(table), self.row_filter(server))
    }
}

/// What a replica needs in order to write shared tables.
#[derive(Clone)]
pub(super) struct SharedTableAccess {
    pub(super) tag: SourceTag,
    pub(super) ddl_gate: Arc<ddl::DdlGate>,
}
