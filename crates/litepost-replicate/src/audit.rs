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

pub(crate) use self::evidence::{renew_seal, replaceable_column};
use crate::Error;
use crate::catalog::{rows, text};

/// The application's schema, compared with the one that was seen last. Change capture and replicas share it.
pub(crate) struct SchemaAudit {
    /// How often statements were unexplained, including now. A replica that has stored another number may have a gap.
    pub(crate) suspicions: i64,
    /// See [`SchemaAudit::gaps`].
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
    /// Only reads. Needs a transaction.
    pub(crate) fn read(snapshot: &Connection) -> Result<Self, Error> {
        let setting = |name: &str| snapshot.query_row(READ_SETTING, [name], |row| text(row, 0)).optional();
        let Some((version, seen)) = setting(meta::SCHEMA_SEEN)?.zip(setting(meta::SCHEMA_SEEN_OBJECTS)?) else {
            return Ok(Self { suspicions: 0, gaps: BTreeMap::new(), is_saved: false });
        };
        let seen: StoredAudit = serde_json::from_str(&seen).unwrap_or_default();
        let statements = schema_version(snapshot)?.saturating_sub(version.parse().unwrap_or(0));
        if statements == 0 {
            return Ok(Self { suspicions: seen.suspicions, gaps: seen.gaps, is_saved: evidence::is_sealed(snapshot)? });
        }
        // A restore can lower the version.
        let unexplained = u64::try_from(statements - seen.fewest_statements_to(&StoredAudit::read(snapshot)?)).ok();
        let mut gaps = seen.gaps;
        for id in evidence::suspects(snapshot, &seen.marks, unexplained)? {
            *gaps.entry(id).or_default() += 1;
        }
        // VACUUM and a rename take one statement.
        let suspicions = seen.suspicions + i64::from(!matches!(unexplained, Some(0 | 1)));
        Ok(Self { suspicions, gaps, is_saved: false })
    }

    /// How often the change events of the table `id` may have had a gap, including now.
    pub(crate) fn gaps(&self, id: &str) -> i64 {
        self.gaps.get(id).copied().unwrap_or(0)
    }

    /// Stores the present schema. The caller's own changes since [`SchemaAudit::read`], in the same transaction, raise no suspicion.
    pub(crate) fn save(self, tx: &Connection) -> Result<(), Error> {
        let Self { suspicions, gaps, .. } = self;
        let seen = StoredAudit { suspicions, gaps, marks: evidence::AuditMarks::read(tx)?, ..StoredAudit::read(tx)? };
        tx.execute(SAVE_SETTING, (meta::SCHEMA_SEEN_OBJECTS, serde_json::json!(seen).to_string()))?;
        tx.execute(SAVE_SETTING, (meta::SCHEMA_SEEN, schema_version(tx)?.to_string()))?;
        tx.execute(DELETE_SETTING, [meta::SCHEMA_UNSEEN_PRUNED])?;
        Ok(())
    }
}

impl StoredAudit {
    fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let sql = "SELECT rowid, type, lower(name), lower(tbl_name), \
            iif(type = 'table' AND rootpage > 0, (SELECT count(*) FROM pragma_table_xinfo(s.name, 'main')), 0) \
            FROM main.sqlite_master s ORDER BY rowid";
        let object =
            |row: &rusqlite::Row<'_>| Ok((row.get(0)?, text(row, 1)?, text(row, 2)?, text(row, 3)?, row.get(4)?));
        let mut seen = Self::default();
        for (rowid, kind, name, table, columns) in rows(connection, sql, (), object)? {
            seen.newest = rowid;
            if name.starts_with("sqlite_") || name.starts_with("litepost_") {
                continue;
            }
            if kind == "table" {
                seen.tables.insert(name.clone(), columns);
                seen.rowids.insert(name, rowid);
            } else {
                seen.others.insert(format!("{kind} {name}"), table);
            }
        }
        Ok(seen)
    }

    /// A lower bound for the number of statements that have turned this schema into `now`.
    fn fewest_statements_to(&self, now: &Self) -> i64 {
        // VACUUM can only lower a table's rowid.
        let is_created = |table: &String| now.rowids.get(table).is_some_and(|rowid| *rowid > self.newest);
        let is_kept = |table: &String| now.tables.contains_key(table) && !is_created(table);
        // One statement drops or renames a virtual table together with its data tables.
        if self.tables.iter().any(|(table, columns)| *columns == 0 && !is_kept(table)) {
            return 0;
        }
        let named = now.tables.keys().filter(|table| is_created(table) || !self.tables.contains_key(*table)).count();
        let created = now.tables.keys().filter(|table| is_created(table)).count();
        let dropped = (self.tables.len() + created).saturating_sub(now.tables.len());
        let added = now.others.iter().filter(|(name, table)| is_created(table) || !self.others.contains_key(*name));
        // A rebuild can remove any number of columns and indexes, so each table or view counts once.
        let resized = self.tables.iter().filter(|(table, columns)| now.tables.get(*table) != Some(columns));
        let reduced = self.others.iter().filter(|(name, _)| !now.others.contains_key(*name));
        let altered: BTreeSet<&String> = (resized.map(|(table, _)| table).chain(reduced.map(|(_, table)| table)))
            .filter(|table| is_kept(table) || !self.tables.contains_key(*table))
            .collect();
        i64::try_from(named + dropped + added.count() + altered.len()).unwrap_or(0)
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
