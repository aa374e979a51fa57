//! The statements that give a table its layout and empty it.
//!
//! Tables are emptied with `DELETE`: after `TRUNCATE`, a PostgreSQL reader with an older snapshot would see no rows, and
//! MySQL would commit. Until the cutover a table has a primary key and no other constraint.

use litepost_sql::dialect::{Dialect, MYSQL};

use super::dialect::{ServerProfile, digest};
use super::existing::{ExistingColumn, ExistingTable, MARKER, SQLITE_MARKER};
use super::layout::{ColumnChange, ColumnLayout, TableLayout};
use crate::table::ROWID_COLUMN;

#[derive(Debug, Default)]
pub(super) struct TableResetSql {
    /// Before the transaction, because MySQL commits them at once.
    pub(super) before: Vec<String>,
    /// In the transaction, before the rows.
    pub(super) setup: Vec<String>,
    /// In the transaction, after the rows.
    pub(super) finish: Vec<String>,
    /// After the commit, in MySQL.
    pub(super) after: Vec<String>,
    /// The quoted name of the table that takes the rows until `after` has run.
    pub(super) shadow: Option<String>,
}

impl TableResetSql {
    pub(super) fn statements(self) -> impl Iterator<Item = String> {
        [self.before, self.setup, self.finish, self.after].into_iter().flatten()
    }
}

pub(super) fn mysql_options(engine: &ServerProfile) -> String {
    format!(" ENGINE = InnoDB ROW_FORMAT = DYNAMIC CHARACTER SET utf8mb4 COLLATE {}", engine.collation)
}

pub(super) fn drop_table(engine: &ServerProfile, name: &str) -> String {
    format!("DROP TABLE IF EXISTS {}", engine.table(name))
}

/// Whether the values of kept columns can be matched with the new rows.
pub(super) fn keeps_values(layout: &TableLayout, engine: &ServerProfile) -> bool {
    !layout.key_differs(engine) && layout.fields.iter().all(|field| !field.is_key || field.change == ColumnChange::None)
}

pub(super) fn reset(engine: &ServerProfile, layout: &TableLayout) -> TableResetSql {
    let mut reset = TableResetSql::default();
    if let Some(tag) = &layout.tag {
        reset.setup.push(tag.clear(engine, &layout.name));
        return reset;
    }
    let Some(existing) = &layout.existing else {
        let statements = if engine.dialect == MYSQL { &mut reset.before } else { &mut reset.setup };
        statements.extend(create(engine, layout));
        return reset;
    };
    let table = engine.table(&layout.name);
    let rebuilds = layout.key_differs(engine) || layout.fields.iter().any(|field| field.change == ColumnChange::Retype);
    let clauses = alterations(engine, layout, existing);
    let alter = |table: &str| (!clauses.is_empty()).then(|| format!("ALTER TABLE {table} {}", clauses.join(", ")));
    let clear = layout.may_clear.then(|| format!("DELETE FROM {table}"));
    match engine.dialect {
        Dialect::Postgres => reset.setup.extend(clear.into_iter().chain(alter(&table))),
        // The old rows cannot take the new type or key, and deleting them first would be visible.
        Dialect::MySql(_) if rebuilds => {
            let [new, old] = ["new", "old"].map(|age| format!("litepost_{age}_{}", digest(&layout.name)));
            reset
                .before
                .extend([format!("DROP TABLE IF EXISTS {new}, {old}"), format!("CREATE TABLE {new} LIKE {table}")]);
            reset.before.extend(alter(&new));
            reset
                .after
                .extend([format!("RENAME TABLE {table} TO {old}, {new} TO {table}"), format!("DROP TABLE {old}")]);
            reset.shadow = Some(new);
        }
        Dialect::MySql(_) => {
            reset.before.extend(alter(&table));
            reset.setup.extend(clear);
        }
        Dialect::Sqlite if rebuilds || (layout.record.created && sqlite_cannot_alter(layout)) => {
            reset.setup.push(format!("DROP TABLE {table}"));
            reset.setup.extend(create(engine, layout).into_iter().chain(existing.dependents.iter().cloned()));
        }
        Dialect::Sqlite => {
            reset
                .setup
                .extend(clear.into_iter().chain(clauses.iter().map(|clause| format!("ALTER TABLE {table} {clause}"))));
        }
    }
    index_rowid(engine, layout, &mut reset);
    keep_values(engine, layout, &mut reset);
    reset
}

/// The name of the index on [`ROWID_COLUMN`] in a table that litepost did not create.
pub(super) fn rowid_index(layout: &TableLayout) -> String {
    format!("{ROWID_COLUMN}_{}", digest(&layout.name))
}

/// In a table that litepost created, the primary key is that index.
fn index_rowid(engine: &ServerProfile, layout: &TableLayout, reset: &mut TableResetSql) {
    let is_added = layout.fields.iter().any(|field| field.name == ROWID_COLUMN && field.change == ColumnChange::Add);
    if is_added && !layout.record.created {
        let statements = if engine.dialect == MYSQL { &mut reset.before } else { &mut reset.setup };
        statements.push(format!(
            "CREATE INDEX {} ON {} ({ROWID_COLUMN})",
            rowid_index(layout),
            engine.table(&layout.name)
        ));
    } else if engine.dialect == Dialect::Sqlite && layout.dropped.iter().any(|name| name == ROWID_COLUMN) {
        reset.setup.insert(0, format!("DROP INDEX IF EXISTS {}", rowid_index(layout)));
    }
}

/// SQLite can neither drop NOT NULL nor add a column that is named like the rowid.
fn sqlite_cannot_alter(layout: &TableLayout) -> bool {
    let is_rowid =
        |field: &ColumnLayout| ["rowid", "_rowid_", "oid"].iter().any(|name| field.name.eq_ignore_ascii_case(name));
    layout.kept.iter().any(|column| column.not_null)
        || layout.fields.iter().any(|field| field.change == ColumnChange::Add && is_rowid(field))
}

fn definition(engine: &ServerProfile, name: &str, sql_type: &str) -> String {
    format!("{} {sql_type}", engine.quote(name)).trim_end().to_owned()
}

pub(super) fn create(engine: &ServerProfile, layout: &TableLayout) -> Vec<String> {
    let tag = layout.tag.iter().map(|tag| definition(engine, &tag.column, "text"));
    let own = layout.fields.iter().map(|field| definition(engine, &field.name, &field.sql_type));
    let kept = layout.kept.iter().map(|column| definition(engine, &column.name, &column.sql_type));
    let columns = tag.chain(own).chain(kept).collect::<Vec<_>>().join(", ");
    let (table, key) = (engine.table(&layout.name), engine.list(layout.primary_key()));
    let start = format!("CREATE TABLE {table} ({columns}, ");
    match engine.dialect {
        Dialect::Postgres => {
            vec![format!("{start}PRIMARY KEY ({key}))"), format!("COMMENT ON TABLE {table} IS '{MARKER}'")]
        }
        Dialect::MySql(_) => vec![format!("{start}PRIMARY KEY ({key})){} COMMENT '{MARKER}'", mysql_options(engine))],
        Dialect::Sqlite => {
            let options = sqlite_options(engine, layout);
            vec![format!("{start}PRIMARY KEY ({key}), CONSTRAINT {SQLITE_MARKER} CHECK (1)){options}")]
        }
    }
}

/// Not every libSQL server has tables without a rowid.
pub(super) fn sqlite_options(engine: &ServerProfile, layout: &TableLayout) -> &'static str {
    if layout.source.without_rowid && !engine.is_libsql { " WITHOUT ROWID" } else { "" }
}

/// The clauses of `ALTER TABLE`. In SQLite, only those for adding and dropping columns are used.
fn alterations(engine: &ServerProfile, layout: &TableLayout, existing: &ExistingTable) -> Vec<String> {
    let is_mysql = engine.dialect == MYSQL;
    let new_key = layout.key_differs(engine);
    let mut clauses = Vec::new();
    if new_key && existing.columns.iter().any(|column| column.is_key) {
        clauses.push(if is_mysql {
            "DROP PRIMARY KEY".into()
        } else {
            format!("DROP CONSTRAINT {}", engine.quote(&existing.key_name))
        });
    }
    for ColumnLayout { name, sql_type, change, is_key, .. } in &layout.fields {
        let required = if *is_key && is_mysql { " NOT NULL" } else { "" };
        // PostgreSQL would try to cast the default that a cutover has set.
        let was_cut_over = layout.recorded.as_ref().is_some_and(|record| record.cut_over);
        let is_plain = !is_key && existing.column(engine, name).is_some_and(|present| !present.generated);
        if *change == ColumnChange::Retype && !is_mysql && was_cut_over && is_plain {
            clauses.push(format!("ALTER COLUMN {} DROP DEFAULT", engine.quote(name)));
        }
        clauses.extend(match change {
            ColumnChange::None => None,
            ColumnChange::Add => Some(format!("ADD COLUMN {}{required}", definition(engine, name, sql_type))),
            ColumnChange::Retype if is_mysql => {
                Some(format!("MODIFY COLUMN {}{required}", definition(engine, name, sql_type)))
            }
            ColumnChange::Retype => Some(format!("ALTER COLUMN {} TYPE {sql_type} USING NULL", engine.quote(name))),
        });
    }
    clauses.extend(layout.dropped.iter().map(|name| format!("DROP COLUMN {}", engine.quote(name))));
    // A column that has left the key or the source must accept NULL.
    let must_allow_null = |column: &&ExistingColumn| match layout
        .fields
        .iter()
        .find(|field| engine.same_column(&field.name, &column.name))
    {
        Some(field) => new_key && column.is_key && !field.is_key && !(is_mysql && field.change == ColumnChange::Retype),
        None => column.not_null && layout.record.types.contains_key(&column.name),
    };
    for column in existing.columns.iter().filter(must_allow_null) {
        match engine.dialect {
            Dialect::Postgres => clauses.push(format!("ALTER COLUMN {} DROP NOT NULL", engine.quote(&column.name))),
            Dialect::MySql(_) => {
                clauses.push(format!("MODIFY COLUMN {} NULL", definition(engine, &column.name, &column.sql_type)));
            }
            Dialect::Sqlite => {}
        }
    }
    if new_key {
        clauses.push(format!("ADD PRIMARY KEY ({})", engine.list(layout.key_names())));
    }
    clauses
}

/// What follows the name in `CREATE TABLE … AS SELECT`, for a copy of the table. Even a temporary one may need a key.
pub(super) fn copy_key(engine: &ServerProfile, layout: &TableLayout) -> String {
    if engine.requires_key { format!(" (PRIMARY KEY ({}))", engine.list(layout.key_names())) } else { String::new() }
}

/// Saves the values of the columns that the source does not have, and restores them to the rows that are copied again.
fn keep_values(engine: &ServerProfile, layout: &TableLayout, reset: &mut TableResetSql) {
    let kept: Vec<&str> =
        layout.kept.iter().filter(|column| !column.generated).map(|column| column.name.as_str()).collect();
    if kept.is_empty() || !layout.may_clear || !keeps_values(layout, engine) || layout.has_other_key(engine) {
        return;
    }
    let (saved, from) = (engine.table(&format!("litepost_kept_{}", digest(&layout.name))), engine.table(&layout.name));
    let to = reset.shadow.as_ref().unwrap_or(&from);
    let pairs = |names: &[&str], prefix: &str, separator: &str| {
        let each = names.iter().map(|name| format!("{prefix}{0} = saved.{0}", engine.quote(name)));
        each.collect::<Vec<_>>().join(separator)
    };
    let same_key = pairs(&layout.key_names(), "copied.", " AND ");
    let (temporary, update) = if engine.dialect == MYSQL {
        (
            "TEMPORARY ",
            format!("UPDATE {to} AS copied JOIN {saved} AS saved ON {same_key} SET {}", pairs(&kept, "copied.", ", ")),
        )
    } else {
        ("", format!("UPDATE {to} AS copied SET {} FROM {saved} AS saved WHERE {same_key}", pairs(&kept, "", ", ")))
    };
    let columns = engine.list(layout.key_names().iter().chain(&kept));
    let drop = format!("DROP {temporary}TABLE IF EXISTS {saved}");
    let key = copy_key(engine, layout);
    let create = format!("CREATE {temporary}TABLE {saved}{key} AS SELECT {columns} FROM {from}");
    reset.setup.splice(0..0, [drop.clone(), create]);
    reset.finish.extend([update, drop]);
}
