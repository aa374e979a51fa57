//! The description of a source table, and its values.

use serde::{Deserialize, Serialize};

/// A value exactly as SQLite stores it.
#[derive(Clone, Debug, PartialEq)]
pub enum SourceValue {
    /// NULL.
    Null,
    /// INTEGER.
    Integer(i64),
    /// REAL.
    Real(f64),
    /// TEXT, which need not be valid UTF-8.
    Text(Vec<u8>),
    /// BLOB.
    Blob(Vec<u8>),
}

/// One value for each of [`Table::columns`].
pub type SourceRow = Vec<SourceValue>;

/// One value for each column of [`Table::key`].
pub type RowKey = Vec<SourceValue>;

/// The column that holds the rowid of a table that has no other key. A target has it until the cutover.
pub const ROWID_COLUMN: &str = "litepost_rowid";

/// The names of the rowid. A column can hide each of them.
pub(crate) const ROWID_NAMES: [&str; 3] = ["rowid", "_rowid_", "oid"];

/// What identifies the rows of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowIdentity {
    /// Its primary key.
    #[default]
    PrimaryKey,
    /// One of [`Table::indexes`], whose columns hold no NULL.
    UniqueIndex,
    /// The rowid, which SQLite knows by this name. It is the last of [`Table::columns`], as [`ROWID_COLUMN`].
    Rowid(String),
}

/// A table and its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// Its name.
    pub name: String,
    /// Its columns in order, including generated ones.
    pub columns: Vec<Column>,
    /// The key, as indexes into `columns`.
    pub key: Vec<usize>,
    /// Where the key comes from.
    #[serde(default)]
    pub identity: RowIdentity,
    /// The collation of each key column in the primary key's index.
    pub key_collations: Vec<String>,
    /// Whether the key is an alias of the rowid, so that SQLite assigns it.
    pub key_is_rowid: bool,
    /// Whether the table is `WITHOUT ROWID`.
    pub without_rowid: bool,
    /// Its indexes and UNIQUE constraints, except the primary key.
    pub indexes: Vec<Index>,
    /// Its foreign keys.
    pub foreign_keys: Vec<ForeignKey>,
    /// The expressions of its CHECK constraints, in SQLite's dialect.
    pub checks: Vec<String>,
}

/// A column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    /// Its name.
    pub name: String,
    /// Its declared type; may be empty.
    pub declared: String,
    /// The target type that the user chose for it.
    pub target_type: Option<String>,
    /// Whether it is `NOT NULL`.
    pub not_null: bool,
    /// Its default expression, in SQLite's dialect.
    pub default: Option<String>,
    /// Its collation, unless that is `BINARY`.
    pub collation: Option<String>,
    /// The expression of a generated column, in SQLite's dialect.
    pub generated: Option<String>,
}

/// An index or UNIQUE constraint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// Its name; `sqlite_autoindex_…` for a constraint.
    pub name: String,
    /// Whether it is unique.
    pub unique: bool,
    /// What it is sorted by.
    pub parts: Vec<IndexPart>,
    /// The condition of a partial index, in SQLite's dialect.
    pub predicate: Option<String>,
}

/// One column or expression of an index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexPart {
    /// The column's name; `None` for an expression.
    pub column: Option<String>,
    /// The quoted column name or the expression, in SQLite's dialect.
    pub expression: String,
    /// The collation in force, such as `BINARY`.
    pub collation: String,
    /// Whether it is sorted in descending order.
    pub descending: bool,
}

/// A foreign key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignKey {
    /// The referring columns.
    pub columns: Vec<String>,
    /// The referenced table.
    pub parent: String,
    /// The referenced columns.
    pub parent_columns: Vec<String>,
    /// The action on update, such as `NO ACTION`.
    pub on_update: String,
    /// The action on delete.
    pub on_delete: String,
    /// Whether it is checked at commit.
    pub deferred: bool,
}

const NOW_IN_MILLIS: &str = "(julianday('now') - 2440587.5) * 86400000.0";

impl Table {
    /// The primary key of `row`.
    #[must_use]
    pub fn key_of(&self, row: &[SourceValue]) -> RowKey {
        self.key.iter().map(|column| row[*column].clone()).collect()
    }

    /// Whether the key is the source's primary key, and so stays in the target after a cutover.
    #[must_use]
    pub fn has_primary_key(&self) -> bool {
        self.identity == RowIdentity::PrimaryKey
    }

    /// The quoted name by which the source knows a column.
    pub(crate) fn column_sql_name(&self, column: usize) -> String {
        match &self.identity {
            RowIdentity::Rowid(name) if self.key == [column] => name.clone(),
            _ => crate::catalog::quote(&self.columns[column].name),
        }
    }

    /// A name for the rowid that no column hides. Needs a table that has all its columns.
    pub(crate) fn visible_rowid_name(&self) -> Option<&'static str> {
        let is_free = |name: &&str| !self.columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
        ROWID_NAMES.into_iter().find(is_free).filter(|_| !self.without_rowid)
    }

    /// If this is an inbox that litepost created, its column that holds milliseconds and is a timestamp in PostgreSQL.
    pub(crate) fn inbox_time_column(&self) -> Option<usize> {
        let has_inbox_key = self.key.iter().map(|index| self.columns[*index].name.as_str()).eq(["scope", "message_id"]);
        let is_processed_at = |column: &Column| {
            column.name == "processed_at" && column.default.as_ref().is_some_and(|sql| sql.contains(NOW_IN_MILLIS))
        };
        has_inbox_key.then(|| self.columns.iter().position(is_processed_at)).flatten()
    }
}
