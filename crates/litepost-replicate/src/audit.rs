//! Notices migrations that may have changed rows unseen, although they left every captured table and trigger as it was.
//!
//! Each schema statement raises `schema_version` by one. Triggers that are dropped and put back, or a column that is dropped
//! and added again, take at least two statements that the schema does not show. Invariant: the statements that it does show
//! are never overestimated, so such a pair is always noticed. Harmless statements can look the same, so a table is suspected
//! only with evidence of its own.

mod evidence;

use std::collections::{BTreeMap, BTreeSet};

use litepost::statements::{DELETE_SETTING, READ_SETTING, SAVE_SETTING};
use litepost_store::meta;
use rusqlite::{Connection, OptionalExtension as _};
use serde::{Deserialize, Serialize};

pub(crate) use self::evidence::{renew_seal, replaceable_last_column};
use crate::Error;
use crate::catalog::{column_text, query_rows};

/// The application's schema, compared with the one that was seen last. Change capture and replicas share it.
pub(crate) struct SchemaAudit {
    /// How often statements were unexplained, including now. A replica that has stored another number may have a gap.
    pub(crate) suspicions: i64,
    /// See [`SchemaAudit::gap_count`].
    gaps: BTreeMap<String, i64>,
    /// Whether [`renew_seal`] and [`SchemaAudit::save`] have nothing to do.
    pub(crate) is_saved: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredAudit {
    suspicions: i64,
    gaps: BTreeMap<String, i64>,
    marks: evidence::AuditMarks,
    /// The highest rowid in `sqlite_schema`.
    newest: i64,
    /// The number of columns of each table; 0 for a virtual one.
    tables: BTreeMap<String, i64>,
    /// The table of each index, trigger and view, by type and name.
    others: BTreeMap<String, String>,
    /// The rowid of each table in `sqlite_schema`.
    #[serde(skip)]
    rowids: BTreeMap<String, i64>,
}

impl SchemaAudit {
    /// Compares the schema with the one that was audited last, and counts a suspicion if more statements ran than the
    /// differences explain. Only reads. Needs a transaction.
    pub(crate) fn read(snapshot: &Connection) -> Result<Self, Error> {
        let read_setting = |name: &str| snapshot.query_row(READ_SETTING, [name], |row| column_text(row, 0)).optional();
        let stored_version = read_setting(meta::SCHEMA_SEEN)?;
        let stored_json = read_setting(meta::SCHEMA_SEEN_OBJECTS)?;
        let Some((stored_version, stored_json)) = stored_version.zip(stored_json) else {
            return Ok(Self { suspicions: 0, gaps: BTreeMap::new(), is_saved: false });
        };
        let previous: StoredAudit = serde_json::from_str(&stored_json).unwrap_or_default();

        // Each schema statement raises the version by one.
        let executed_statements = schema_version(snapshot)?.saturating_sub(stored_version.parse().unwrap_or(0));
        if executed_statements == 0 {
            // Nothing needs saving, unless the seal (a trigger that follows the audited objects) must be renewed.
            let is_saved = evidence::is_sealed(snapshot)?;
            return Ok(Self { suspicions: previous.suspicions, gaps: previous.gaps, is_saved });
        }

        let explained_statements = previous.min_statements_to_reach(&StoredAudit::read(snapshot)?);
        // `None` if it is negative: a restore can lower the version.
        let unexplained_statements = u64::try_from(executed_statements - explained_statements).ok();

        // Count, for each table, how often its change events may have had a gap. `marks` has the seal's rowid and the
        // end of the log at the previous audit.
        let mut gaps = previous.gaps;
        for table_id in evidence::find_suspect_tables(snapshot, &previous.marks, unexplained_statements)? {
            *gaps.entry(table_id).or_default() += 1;
        }

        // VACUUM and a rename take one statement.
        let is_suspicious = !matches!(unexplained_statements, Some(0 | 1));
        let suspicions = previous.suspicions + i64::from(is_suspicious);
        Ok(Self { suspicions, gaps, is_saved: false })
    }

    /// How often the change events of the table `table_id` may have had a gap, including now.
    pub(crate) fn gap_count(&self, table_id: &str) -> i64 {
        self.gaps.get(table_id).copied().unwrap_or(0)
    }

    /// Stores the present schema. The caller's own changes since [`SchemaAudit::read`], in the same transaction, raise no suspicion.
    pub(crate) fn save(self, tx: &Connection) -> Result<(), Error> {
        let Self { suspicions, gaps, .. } = self;
        let audit = StoredAudit { suspicions, gaps, marks: evidence::AuditMarks::read(tx)?, ..StoredAudit::read(tx)? };

        tx.execute(SAVE_SETTING, (meta::SCHEMA_SEEN_OBJECTS, serde_json::json!(audit).to_string()))?;
        tx.execute(SAVE_SETTING, (meta::SCHEMA_SEEN, schema_version(tx)?.to_string()))?;
        // This flag says that the log was pruned after a migration that no audit had seen.
        tx.execute(DELETE_SETTING, [meta::SCHEMA_UNSEEN_PRUNED])?;
        Ok(())
    }
}

impl StoredAudit {
    /// Lists the application's tables and other schema objects as they are now. The counters stay at zero.
    fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let sql = "SELECT rowid, type, lower(name), lower(tbl_name), \
            iif(type = 'table' AND rootpage > 0, (SELECT count(*) FROM pragma_table_xinfo(s.name, 'main')), 0) \
            FROM main.sqlite_master s ORDER BY rowid";
        let decode_object = |row: &rusqlite::Row<'_>| {
            Ok((row.get(0)?, column_text(row, 1)?, column_text(row, 2)?, column_text(row, 3)?, row.get(4)?))
        };

        let mut schema = Self::default();
        for (rowid, kind, name, table, column_count) in query_rows(connection, sql, (), decode_object)? {
            schema.newest = rowid;
            if name.starts_with("sqlite_") || name.starts_with("litepost_") {
                continue;
            }

            if kind == "table" {
                schema.tables.insert(name.clone(), column_count);
                schema.rowids.insert(name, rowid);
            } else {
                schema.others.insert(format!("{kind} {name}"), table);
            }
        }
        Ok(schema)
    }

    /// A lower bound for the number of statements that have turned this schema into `current`.
    fn min_statements_to_reach(&self, current: &Self) -> i64 {
        // `newest` is the highest rowid that this schema had in `sqlite_schema`. VACUUM can only lower a table's rowid.
        let is_created = |table: &String| current.rowids.get(table).is_some_and(|rowid| *rowid > self.newest);
        let is_kept = |table: &String| current.tables.contains_key(table) && !is_created(table);

        // One statement drops or renames a virtual table (stored with 0 columns) together with its data tables, so the
        // counts below would be too high.
        if self.tables.iter().any(|(table, column_count)| *column_count == 0 && !is_kept(table)) {
            return 0;
        }

        let newly_named_tables =
            current.tables.keys().filter(|table| is_created(table) || !self.tables.contains_key(*table)).count();
        let created_tables = current.tables.keys().filter(|table| is_created(table)).count();
        let dropped_tables = (self.tables.len() + created_tables).saturating_sub(current.tables.len());
        // `others` maps each index, trigger and view to its table.
        let added_objects =
            current.others.iter().filter(|(name, table)| is_created(table) || !self.others.contains_key(*name));

        // A rebuild can remove any number of columns and indexes, so each table or view counts once.
        let resized_tables =
            self.tables.iter().filter(|(table, column_count)| current.tables.get(*table) != Some(column_count));
        let removed_objects = self.others.iter().filter(|(name, _)| !current.others.contains_key(*name));
        // Dropped and recreated tables are counted above. A name that was not a table is that of a view.
        let altered_tables: BTreeSet<&String> =
            (resized_tables.map(|(table, _)| table).chain(removed_objects.map(|(_, table)| table)))
                .filter(|table| is_kept(table) || !self.tables.contains_key(*table))
                .collect();

        i64::try_from(newly_named_tables + dropped_tables + added_objects.count() + altered_tables.len()).unwrap_or(0)
    }
}

/// The number that each schema statement raises.
pub(crate) fn schema_version(connection: &Connection) -> rusqlite::Result<i64> {
    connection.prepare_cached("PRAGMA main.schema_version")?.query_row([], |row| row.get(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMA: &str = "CREATE TABLE litepost_meta (name TEXT PRIMARY KEY, value TEXT);
        CREATE TABLE t (id INTEGER PRIMARY KEY, last); CREATE VIRTUAL TABLE search USING fts5 (words);
        CREATE TABLE a (x UNIQUE, y, z); CREATE INDEX a1 ON a (x); CREATE INDEX a2 ON a (y); CREATE INDEX a3 ON a (x, y);
        CREATE TABLE b (x REFERENCES a (x)); CREATE VIEW v AS SELECT 1;
        CREATE TRIGGER on_v INSTEAD OF INSERT ON v BEGIN SELECT 1; END; CREATE TABLE tail (x)";

    /// Each is explained, unless another comes with it.
    const MIGRATIONS: [&str; 16] = [
        "",
        "VACUUM",
        "ANALYZE",
        "DROP TABLE a",
        "DROP TABLE search",
        "DROP VIEW v; DROP INDEX a1",
        "ALTER TABLE search RENAME TO found",
        "ALTER TABLE a RENAME x TO w",
        "ALTER TABLE a RENAME TO c",
        "ALTER TABLE b RENAME TO a",
        "ALTER TABLE a DROP z; ALTER TABLE b ADD y",
        "CREATE VIRTUAL TABLE more USING fts5 (words)",
        "CREATE TABLE c (id INTEGER PRIMARY KEY AUTOINCREMENT, p UNIQUE, q UNIQUE); CREATE INDEX c1 ON c (p, q)",
        "CREATE TABLE n (x UNIQUE, y); DROP TABLE a; ALTER TABLE n RENAME TO a; CREATE INDEX a1 ON a (x)",
        "DROP TABLE b; CREATE TABLE b (x, y, z)",
        "CREATE TRIGGER on_b AFTER INSERT ON b BEGIN SELECT 1; END; CREATE VIEW w AS SELECT 2",
    ];

    /// `None` if `sql` fails.
    fn suspicions(sql: &str) -> Option<i64> {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(SCHEMA).unwrap();
        SchemaAudit::read(&connection).unwrap().save(&connection).unwrap();
        connection.execute_batch(sql).ok()?;
        Some(SchemaAudit::read(&connection).unwrap().suspicions)
    }

    #[test]
    fn a_usual_migration_is_explained() {
        for sql in MIGRATIONS {
            assert_ne!(suspicions(sql), Some(1), "{sql}");
        }
    }

    #[test]
    fn no_two_migrations_hide_a_pair_of_statements() {
        for (first, second) in MIGRATIONS.iter().flat_map(|first| MIGRATIONS.map(|second| (first, second))) {
            let sql = format!("{first}; ALTER TABLE t DROP last; ALTER TABLE t ADD last; {second}");
            assert_ne!(suspicions(&sql), Some(0), "{sql}");
        }
        assert_eq!(suspicions("ALTER TABLE t DROP last; ALTER TABLE t ADD last"), Some(1));
        assert_eq!(suspicions("PRAGMA schema_version = 1"), Some(1));
    }
}
