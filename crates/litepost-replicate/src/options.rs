//! What a user chooses about one replica.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Which tables and columns are replicated, and how. Names are compared without regard to ASCII case, as in SQLite.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicationOptions {
    /// The tables to replicate; `None` for all, including those created later.
    pub tables: Option<Vec<String>>,
    /// Tables to leave out, and columns as `table.column`.
    pub exclude: BTreeSet<String>,
    /// Target types that replace the type map's, by `table.column`.
    pub types: BTreeMap<String, String>,
    /// Whether rows may be replaced in target tables that litepost did not create.
    pub overwrite: bool,
    /// Whether target tables and columns are dropped when the source drops them.
    pub drop_removed: bool,
}

impl ReplicationOptions {
    /// Whether the table called `name` is selected and not excluded.
    pub(crate) fn selects_table(&self, name: &str) -> bool {
        let is_named = |other: &String| other.eq_ignore_ascii_case(name);
        self.tables.as_ref().is_none_or(|names| names.iter().any(is_named)) && !self.exclude.iter().any(is_named)
    }

    /// These options without the names that `other` has too.
    pub(crate) fn without_names_in(&self, other: &Self) -> Self {
        let mut remaining = self.clone();
        if let Some((tables, other_tables)) = remaining.tables.as_mut().zip(other.tables.as_ref()) {
            tables.retain(|name| !other_tables.contains(name));
        }
        remaining.exclude.retain(|path| !other.exclude.contains(path));
        remaining.types.retain(|path, _| !other.types.contains_key(path));
        remaining
    }

    /// Whether both choose the same tables, columns and types.
    pub(crate) fn has_same_selection(&self, other: &Self) -> bool {
        (&self.tables, &self.exclude, &self.types) == (&other.tables, &other.exclude, &other.types)
    }
}
