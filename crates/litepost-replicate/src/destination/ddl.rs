//! The statements that give a table its layout and empty it.
//!
//! Tables are emptied with `DELETE`: after `TRUNCATE`, a PostgreSQL reader with an older snapshot would see no rows, and
//! MySQL would commit. Until the cutover a table has a primary key and no other constraint.

use litepost_sql::dialect::{Dialect, MYSQL};

use super::dialect::{ServerProfile, short_hash};
use super::existing::{ExistingColumn, ExistingTable, MARKER, SQLITE_MARKER};
use super::layout::{ColumnChange, ColumnLayout, TableLayout};
use crate::table::ROWID_COLUMN;

#[derive(Debug, Default)]
pub(super) struct TableResetSql {
    /// Before the transaction, because MySQL commits them at once.
    pub(super) before_transaction: Vec<String>,
    /// In the transaction, before the rows.
    pub(super) before_rows: Vec<String>,
    /// In the transaction, after the rows.
    pub(super) after_rows: Vec<String>,
    /// After the commit, in MySQL.
    pub(super) after_commit: Vec<String>,
    /// The quoted name of the table that takes the rows until `after_commit` has run.
    pub(super) shadow_table: Option<String>,
}

impl TableResetSql {
    pub(super) fn statements(self) -> impl Iterator<Item = String> {
        [self.before_transaction, self.before_rows, self.after_rows, self.after_commit].into_iter().flatten()
    }
}

pub(super) fn mysql_table_options(server: &ServerProfile) -> String {
    format!(" ENGINE = InnoDB ROW_FORMAT = DYNAMIC CHARACTER SET utf8mb4 COLLATE {}", server.collation)
}

pub(super) fn drop_table_sql(server: &ServerProfile, name: &str) -> String {
    format!("DROP TABLE IF EXISTS {}", server.qualified_table(name))
}

/// Whether the key keeps its columns and their types, so that the old rows can be matched with the new ones.
pub(super) fn has_unchanged_key(layout: &TableLayout, server: &ServerProfile) -> bool {
    !layout.needs_new_key(server)
        && layout
            .target_columns
            .iter()
            .all(|target_column| !target_column.is_key || target_column.change == ColumnChange::None)
}

/// The statements that create or alter a table and empty it, so that it can be copied again.
pub(super) fn plan_reset(server: &ServerProfile, layout: &TableLayout) -> TableResetSql {
    let mut reset = TableResetSql::default();
    // In a table that many sources share, only this source's rows are deleted.
    if let Some(tag) = &layout.source_tag {
        reset.before_rows.push(tag.delete_rows_sql(server, &layout.name));
        return reset;
    }
    let Some(existing) = &layout.existing_table else {
        // MySQL commits DDL at once.
        let statements = if server.dialect == MYSQL { &mut reset.before_transaction } else { &mut reset.before_rows };
        statements.extend(create_table_sql(server, layout));
        return reset;
    };

    let table = server.qualified_table(&layout.name);
    let changes_key_or_type = layout.needs_new_key(server)
        || layout.target_columns.iter().any(|target_column| target_column.change == ColumnChange::Retype);
    let clauses = alter_clauses(server, layout, existing);
    let alter_sql = |table: &str| (!clauses.is_empty()).then(|| format!("ALTER TABLE {table} {}", clauses.join(", ")));
    // Nothing may be deleted from a table that is used only because it was empty.
    let delete_sql = layout.may_delete_rows.then(|| format!("DELETE FROM {table}"));

    match server.dialect {
        Dialect::Postgres => reset.before_rows.extend(delete_sql.into_iter().chain(alter_sql(&table))),
        // The old rows cannot take the new type or key, and deleting them first would be visible.
        Dialect::MySql(_) if changes_key_or_type => {
            // So the rows go to a new shadow table, which replaces the old one after the commit.
            let [new_table, old_table] =
                ["new", "old"].map(|age| format!("litepost_{age}_{}", short_hash(&layout.name)));
            reset.before_transaction.extend([
                format!("DROP TABLE IF EXISTS {new_table}, {old_table}"),
                format!("CREATE TABLE {new_table} LIKE {table}"),
            ]);
            reset.before_transaction.extend(alter_sql(&new_table));
            reset.after_commit.extend([
                format!("RENAME TABLE {table} TO {old_table}, {new_table} TO {table}"),
                format!("DROP TABLE {old_table}"),
            ]);
            reset.shadow_table = Some(new_table);
        }
        Dialect::MySql(_) => {
            reset.before_transaction.extend(alter_sql(&table));
            reset.before_rows.extend(delete_sql);
        }
        Dialect::Sqlite if changes_key_or_type || (layout.is_created_by_litepost() && sqlite_cannot_alter(layout)) => {
            reset.before_rows.push(format!("DROP TABLE {table}"));
            reset.before_rows.extend(
                create_table_sql(server, layout).into_iter().chain(existing.index_and_trigger_sql.iter().cloned()),
            );
        }
        Dialect::Sqlite => {
            reset.before_rows.extend(
                delete_sql.into_iter().chain(clauses.iter().map(|clause| format!("ALTER TABLE {table} {clause}"))),
            );
        }
    }

    plan_rowid_index(server, layout, &mut reset);
    preserve_extra_values(server, layout, &mut reset);
    reset
}

/// The name of the index on [`ROWID_COLUMN`] in a table that litepost did not create.
pub(super) fn rowid_index_name(layout: &TableLayout) -> String {
    format!("{ROWID_COLUMN}_{}", short_hash(&layout.name))
}

/// Creates or drops the index on litepost's rowid column, along with that column. A table that litepost created needs
/// none, because the column is its primary key.
fn plan_rowid_index(server: &ServerProfile, layout: &TableLayout, reset: &mut TableResetSql) {
    let is_added = layout
        .target_columns
        .iter()
        .any(|target_column| target_column.name == ROWID_COLUMN && target_column.change == ColumnChange::Add);
    // MySQL commits DDL at once, so there it must precede the transaction.
    if is_added && !layout.is_created_by_litepost() {
        let statements = if server.dialect == MYSQL { &mut reset.before_transaction } else { &mut reset.before_rows };
        statements.push(format!(
            "CREATE INDEX {} ON {} ({ROWID_COLUMN})",
            rowid_index_name(layout),
            server.qualified_table(&layout.name)
        ));
    } else if server.dialect == Dialect::Sqlite && layout.dropped_columns.iter().any(|name| name == ROWID_COLUMN) {
        // This comes first, because SQLite cannot drop an indexed column.
        reset.before_rows.insert(0, format!("DROP INDEX IF EXISTS {}", rowid_index_name(layout)));
    }
}

/// SQLite can neither drop NOT NULL nor add a column that is named like the rowid.
fn sqlite_cannot_alter(layout: &TableLayout) -> bool {
    let is_rowid = |target_column: &ColumnLayout| {
        ["rowid", "_rowid_", "oid"].iter().any(|name| target_column.name.eq_ignore_ascii_case(name))
    };
    layout.extra_columns.iter().any(|column| column.not_null)
        || layout
            .target_columns
            .iter()
            .any(|target_column| target_column.change == ColumnChange::Add && is_rowid(target_column))
}

fn column_definition(server: &ServerProfile, name: &str, sql_type: &str) -> String {
    format!("{} {sql_type}", server.quote(name)).trim_end().to_owned()
}

/// The statements that create a table with only its primary key, and mark it as created by litepost.
pub(super) fn create_table_sql(server: &ServerProfile, layout: &TableLayout) -> Vec<String> {
    // A shared table starts with a column that names each row's source. Extra columns exist only in the target.
    let tag_column = layout.source_tag.iter().map(|tag| column_definition(server, &tag.column, "text"));
    let replicated_columns = layout
        .target_columns
        .iter()
        .map(|target_column| column_definition(server, &target_column.name, &target_column.sql_type));
    let extra_columns =
        layout.extra_columns.iter().map(|column| column_definition(server, &column.name, &column.sql_type));
    let columns = tag_column.chain(replicated_columns).chain(extra_columns).collect::<Vec<_>>().join(", ");
    let table = server.qualified_table(&layout.name);
    let key = server.quote_list(layout.primary_key());

    let head = format!("CREATE TABLE {table} ({columns}, ");
    match server.dialect {
        Dialect::Postgres => {
            vec![format!("{head}PRIMARY KEY ({key}))"), format!("COMMENT ON TABLE {table} IS '{MARKER}'")]
        }
        Dialect::MySql(_) => {
            vec![format!("{head}PRIMARY KEY ({key})){} COMMENT '{MARKER}'", mysql_table_options(server))]
        }
        Dialect::Sqlite => {
            let options = sqlite_table_options(server, layout);
            vec![format!("{head}PRIMARY KEY ({key}), CONSTRAINT {SQLITE_MARKER} CHECK (1)){options}")]
        }
    }
}

/// Not every libSQL server has tables without a rowid.
pub(super) fn sqlite_table_options(server: &ServerProfile, layout: &TableLayout) -> &'static str {
    if layout.source.without_rowid && !server.is_libsql { " WITHOUT ROWID" } else { "" }
}

/// The clauses of `ALTER TABLE`. In SQLite, only those for adding and dropping columns are used.
fn alter_clauses(server: &ServerProfile, layout: &TableLayout, existing: &ExistingTable) -> Vec<String> {
    let is_mysql = server.dialect == MYSQL;
    let needs_new_key = layout.needs_new_key(server);
    let mut clauses = Vec::new();
    if needs_new_key && existing.columns.iter().any(|column| column.is_key) {
        clauses.push(if is_mysql {
            "DROP PRIMARY KEY".into()
        } else {
            format!("DROP CONSTRAINT {}", server.quote(&existing.primary_key_name))
        });
    }

    for ColumnLayout { name, sql_type, change, is_key, .. } in &layout.target_columns {
        let not_null = if *is_key && is_mysql { " NOT NULL" } else { "" };
        // PostgreSQL would try to cast the default that a cutover has set.
        let was_cut_over = layout.current_record.as_ref().is_some_and(|record| record.cut_over);
        let is_plain =
            !is_key && existing.column(server, name).is_some_and(|existing_column| !existing_column.is_generated);
        if *change == ColumnChange::Retype && !is_mysql && was_cut_over && is_plain {
            clauses.push(format!("ALTER COLUMN {} DROP DEFAULT", server.quote(name)));
        }
        clauses.extend(match change {
            ColumnChange::None => None,
            ColumnChange::Add => Some(format!("ADD COLUMN {}{not_null}", column_definition(server, name, sql_type))),
            ColumnChange::Retype if is_mysql => {
                Some(format!("MODIFY COLUMN {}{not_null}", column_definition(server, name, sql_type)))
            }
            // The table is emptied first, so `USING NULL` loses nothing, and it needs no cast between the types.
            ColumnChange::Retype => Some(format!("ALTER COLUMN {} TYPE {sql_type} USING NULL", server.quote(name))),
        });
    }
    clauses.extend(layout.dropped_columns.iter().map(|name| format!("DROP COLUMN {}", server.quote(name))));

    // A column that has left the key or the source must accept NULL.
    let must_allow_null = |column: &&ExistingColumn| {
        let Some(target_column) =
            layout.target_columns.iter().find(|target_column| server.is_same_column(&target_column.name, &column.name))
        else {
            // The record has a type for every column that was ever replicated.
            return column.not_null && layout.planned_record.types.contains_key(&column.name);
        };
        let leaves_key = needs_new_key && column.is_key && !target_column.is_key;
        let is_already_redefined = is_mysql && target_column.change == ColumnChange::Retype;
        leaves_key && !is_already_redefined
    };
    for column in existing.columns.iter().filter(must_allow_null) {
        match server.dialect {
            Dialect::Postgres => clauses.push(format!("ALTER COLUMN {} DROP NOT NULL", server.quote(&column.name))),
            Dialect::MySql(_) => {
                clauses
                    .push(format!("MODIFY COLUMN {} NULL", column_definition(server, &column.name, &column.sql_type)));
            }
            Dialect::Sqlite => {}
        }
    }

    if needs_new_key {
        clauses.push(format!("ADD PRIMARY KEY ({})", server.quote_list(layout.key_names())));
    }
    clauses
}

/// What follows the name in `CREATE TABLE … AS SELECT`, for a copy of the table. Even a temporary one may need a key.
pub(super) fn temporary_key_clause(server: &ServerProfile, layout: &TableLayout) -> String {
    if server.requires_primary_key {
        format!(" (PRIMARY KEY ({}))", server.quote_list(layout.key_names()))
    } else {
        String::new()
    }
}

/// Saves the values of the columns that the source does not have, and restores them to the rows that are copied again.
fn preserve_extra_values(server: &ServerProfile, layout: &TableLayout, reset: &mut TableResetSql) {
    let is_kept = |column: &&ExistingColumn| !column.is_generated && !layout.cleared_columns.contains(&column.name);
    let extra_names: Vec<&str> =
        layout.extra_columns.iter().filter(is_kept).map(|column| column.name.as_str()).collect();
    // A backup is useful only if rows are deleted, and the primary key can match the old rows with the new ones.
    if extra_names.is_empty()
        || !layout.may_delete_rows
        || !has_unchanged_key(layout, server)
        || layout.has_different_primary_key(server)
    {
        return;
    }

    let backup_table = server.qualified_table(&format!("litepost_kept_{}", short_hash(&layout.name)));
    let old_table = server.qualified_table(&layout.name);
    let new_table = reset.shadow_table.as_ref().unwrap_or(&old_table);

    let equate_columns = |names: &[&str], prefix: &str, separator: &str| {
        let equations = names.iter().map(|name| format!("{prefix}{0} = saved.{0}", server.quote(name)));
        equations.collect::<Vec<_>>().join(separator)
    };
    let same_key = equate_columns(&layout.key_names(), "copied.", " AND ");
    let (temporary, restore_sql) = if server.dialect == MYSQL {
        (
            "TEMPORARY ",
            format!(
                "UPDATE {new_table} AS copied JOIN {backup_table} AS saved ON {same_key} SET {}",
                equate_columns(&extra_names, "copied.", ", ")
            ),
        )
    } else {
        (
            "",
            format!(
                "UPDATE {new_table} AS copied SET {} FROM {backup_table} AS saved WHERE {same_key}",
                equate_columns(&extra_names, "", ", ")
            ),
        )
    };

    let columns = server.quote_list(layout.key_names().iter().chain(&extra_names));
    let drop_backup = format!("DROP {temporary}TABLE IF EXISTS {backup_table}");
    let key_clause = temporary_key_clause(server, layout);
    let create_backup =
        format!("CREATE {temporary}TABLE {backup_table}{key_clause} AS SELECT {columns} FROM {old_table}");
    // The backup comes first, before the rows are deleted.
    reset.before_rows.splice(0..0, [drop_backup.clone(), create_backup]);
    reset.after_rows.extend([restore_sql, drop_backup]);
}
