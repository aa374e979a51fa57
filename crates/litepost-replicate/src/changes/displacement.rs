//! Sends the deletion of a row that REPLACE displaces, for which SQLite fires no trigger.
//!
//! A trigger cannot tell REPLACE from IGNORE or an upsert. So before a write, each conflicting row is noted in a table of
//! its own. After the write, those that are gone get their event. Invariant: a row is noted only until it has a deletion,
//! and gets one from here only if it no longer exists.

use std::collections::BTreeSet;

use rusqlite::Connection;

use super::triggers::CaptureTriggerBuilder;
use crate::catalog::{column_text, query_rows, quote};
use crate::replace_probes::{self, ReplaceProbe, is_other_row_sql, replace_probes, tolerate_dropped_columns};
use crate::table::Table;

/// The triggers are no part of a table's fingerprint, so replacing them is no gap.
const TRIGGER_KINDS: [&str; 6] = ["send", "evict", "displace", "inserted", "updated", "delete"];
const STORED_ROW: &str = "litepost_stored";

/// Alembic's filter hides this prefix.
fn notes_table_name(table_id: &str) -> String {
    format!("litepost_relay_displaced_{table_id}")
}

fn trigger_name(kind: &str, table_id: &str) -> String {
    format!("litepost_replace_{kind}_{table_id}")
}

/// The names and statements of the objects that a database has.
pub(super) struct InstalledObjects(Vec<(String, String)>);

impl InstalledObjects {
    pub(super) fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let sql = "SELECT name, sql FROM main.sqlite_master \
            WHERE name GLOB 'litepost_replace_*' OR name GLOB 'litepost_relay_displaced_*' ORDER BY rowid";
        query_rows(connection, sql, (), |row| Ok((column_text(row, 0)?, column_text(row, 1)?))).map(Self)
    }

    /// The statements of one table's objects, oldest first.
    pub(super) fn sql_of(&self, table_id: &str) -> Vec<&str> {
        let mut names = Vec::from(TRIGGER_KINDS.map(|kind| trigger_name(kind, table_id)));
        names.push(notes_table_name(table_id));
        self.0.iter().filter(|(name, _)| names.contains(name)).map(|(_, sql)| sql.as_str()).collect()
    }
}

pub(super) fn drop_objects(connection: &Connection, table_id: &str) -> rusqlite::Result<()> {
    for kind in TRIGGER_KINDS {
        connection.execute_batch(&format!("DROP TRIGGER IF EXISTS main.{}", quote(&trigger_name(kind, table_id))))?;
    }
    connection.execute_batch(&format!("DROP TABLE IF EXISTS main.{}", quote(&notes_table_name(table_id))))
}

/// The statements as SQLite stores them; none for a table whose only unique rule is an exact key.
///
/// They must follow those of the table's other change triggers. SQLite runs the newest first, so a displaced row's event
/// precedes that of the write.
pub(super) fn create_statements(builder: &CaptureTriggerBuilder<'_>, table_id: &str) -> Vec<String> {
    let table = builder.table;
    let probes = replace_probes(table);
    if !probes.iter().any(|probe| probe.is_declared) {
        return Vec::new();
    }

    let notes = NotesTable::new(table, table_id);
    let NotesTable { name: notes_name, key_columns, .. } = &notes;
    let mut columns: BTreeSet<usize> = table.key.iter().copied().collect();
    columns.extend(probes.iter().flat_map(|probe| &probe.columns));

    let stored_row = format!("FROM {} AS {STORED_ROW} WHERE {}", quote(&table.name), notes.is_row_sql(STORED_ROW));
    let image = builder.stored_row_sql(STORED_ROW, &stored_row);
    let clear_notes = format!("DELETE FROM {notes_name} WHERE EXISTS (SELECT 1 {stored_row})");
    let fill_images = format!("UPDATE {notes_name} SET litepost_image = {image} WHERE litepost_image ISNULL;");
    let before_insert = format!("{clear_notes}; {} {fill_images}", notes.insert_sql(&probes, "", &columns, &["NEW"]));

    // An UPDATE may be a cascade of a REPLACE that is under way. So unless it has conflicts of its own, it clears only the
    // note of a key that it changes.
    let only_other_rows = format!(" AND {}", is_other_row_sql(table));
    let before_update = format!(
        "DELETE FROM {notes_name} WHERE {} AND NOT ({}); {} {clear_notes} AND litepost_image NOTNULL \
         AND EXISTS (SELECT 1 FROM {notes_name} WHERE litepost_image ISNULL); {fill_images}",
        notes.is_row_sql("OLD"),
        notes.is_row_sql("NEW"),
        notes.insert_sql(&probes, &only_other_rows, &columns, replace_probes::update_rows(table))
    );
    let send_deletions =
        format!("UPDATE {notes_name} SET litepost_is_gone = 1 WHERE NOT EXISTS (SELECT 1 {stored_row});");

    let noted_key: Vec<String> = key_columns.iter().map(|column| format!("NEW.{column}")).collect();
    let append_deletion = builder.stream.append_deletion_sql(&builder.key_sql(&noted_key), "NEW.litepost_image");
    let update = replace_probes::update_of(table, &columns);
    let table_name = quote(&table.name);
    let events_and_bodies = [
        (
            format!("AFTER UPDATE OF litepost_is_gone ON {notes_name}"),
            format!("{append_deletion} DELETE FROM {notes_name} WHERE litepost_is_gone;"),
        ),
        (format!("BEFORE INSERT ON {table_name}"), before_insert),
        (format!("BEFORE {update} ON {table_name}"), before_update),
        (format!("AFTER INSERT ON {table_name}"), send_deletions.clone()),
        (format!("AFTER {update} ON {table_name}"), send_deletions),
        // This row gets the usual event, also under `recursive_triggers`. Its cascades precede an AFTER trigger.
        (
            format!("BEFORE DELETE ON {table_name}"),
            format!("DELETE FROM {notes_name} WHERE {};", notes.is_row_sql("OLD")),
        ),
    ];

    let create_table = format!(
        "CREATE TABLE {notes_name} ({}, litepost_image BLOB, litepost_is_gone INTEGER)",
        key_columns.join(" BLOB, ") + " BLOB"
    );
    let create_trigger = |(kind, (event, body))| {
        format!("CREATE TRIGGER {} {event} BEGIN {body} END", quote(&trigger_name(kind, table_id)))
    };
    std::iter::once(create_table).chain(TRIGGER_KINDS.into_iter().zip(events_and_bodies).map(create_trigger)).collect()
}

/// Holds the keys and images of the rows with which the latest write to `table` has conflicted.
struct NotesTable<'a> {
    table: &'a Table,
    /// Quoted.
    name: String,
    key_columns: Vec<String>,
}

impl<'a> NotesTable<'a> {
    fn new(table: &'a Table, table_id: &str) -> Self {
        let key_columns = (0..table.key.len()).map(|index| format!("litepost_key{index}")).collect();
        Self { table, name: quote(&notes_table_name(table_id)), key_columns }
    }

    /// The condition that `row` has exactly the noted key. The comparison under the key's collation uses its index.
    fn is_row_sql(&self, row: &str) -> String {
        let mut conditions = Vec::new();
        for ((column, collation), noted) in self.table.key.iter().zip(&self.table.key_collations).zip(&self.key_columns)
        {
            let value = format!("{row}.{}", self.table.column_sql_name(*column));
            if self.table.key_is_rowid {
                return format!("{value} = {noted}");
            }

            if collation != "BINARY" && row == STORED_ROW {
                conditions.push(format!("{value} IS {noted} COLLATE {}", quote(collation)));
            }
            conditions.push(format!("{value} IS {noted} COLLATE BINARY AND typeof({value}) = typeof({noted})"));
        }
        conditions.join(" AND ")
    }

    /// The statement that notes the key of each row that a probe finds. The probes use `columns` of the trigger's `rows`.
    fn insert_sql(
        &self,
        probes: &[ReplaceProbe],
        extra_condition: &str,
        columns: &BTreeSet<usize>,
        rows: &[&str],
    ) -> String {
        let table = self.table;
        let from_clause = replace_probes::from_clause(table);
        let select_key = |probe: &ReplaceProbe| {
            let key_parts = table.key.iter().zip(&self.key_columns).map(|(column, noted)| {
                let column = table.column_sql_name(*column);
                let query = format!("(SELECT {column} {from_clause} WHERE {}{extra_condition})", probe.condition);
                format!("{} AS {noted}", tolerate_dropped_columns(table, columns, rows, &query))
            });
            format!("SELECT {}", key_parts.collect::<Vec<_>>().join(", "))
        };

        let key_columns = self.key_columns.join(", ");
        let keys = probes.iter().map(select_key).collect::<Vec<_>>().join(" UNION ");
        format!(
            "INSERT INTO {} ({key_columns}) SELECT * FROM ({keys}) WHERE coalesce({key_columns}, NULL) NOTNULL;",
            self.name
        )
    }
}
