//! Reads the catalog from a database.

use std::collections::BTreeMap;

use rusqlite::{Connection, Params, Row};

use super::{Catalog, SHADOW, SkippedTable, ddl, quote};
use crate::Error;
use crate::table::{Column, ForeignKey, Index, IndexPart, RowIdentity, Table};

/// The `CREATE` statements of tables and indexes, by name.
type CreateStatements = BTreeMap<String, String>;

struct TableListRow {
    name: String,
    kind: String,
    without_rowid: bool,
    strict: bool,
}

/// Describes the tables of the `main` database, in the connection's transaction or in one of its own.
///
/// A column of type `ANY` in a STRICT table is reported without a type, which means the same in any table.
pub fn read(connection: &Connection) -> Result<Catalog, Error> {
    let _snapshot = connection.is_autocommit().then(|| connection.unchecked_transaction()).transpose()?;
    let sql = "SELECT name, sql FROM main.sqlite_master WHERE type IN ('table', 'index') AND sql IS NOT NULL";
    let statements: CreateStatements =
        rows(connection, sql, (), |row| Ok((text(row, 0)?, text(row, 1)?)))?.into_iter().collect();
    let sql =
        "SELECT name, type, wr, strict FROM pragma_table_list WHERE schema = 'main' AND type <> 'view' ORDER BY name";
    let listed = rows(connection, sql, (), |row| {
        Ok(TableListRow { name: text(row, 0)?, kind: text(row, 1)?, without_rowid: row.get(2)?, strict: row.get(3)? })
    })?;
    let loaded = rows(connection, "SELECT lower(name) FROM pragma_module_list", (), |row| text(row, 0))?;
    let foreign: Vec<(String, String)> = (listed.iter().filter(|entry| entry.kind == "virtual"))
        .map(|entry| (entry.name.to_ascii_lowercase(), ddl::module(statement(&statements, &entry.name))))
        .filter(|(_, module)| !loaded.contains(module))
        .collect();

    let mut catalog = Catalog::default();
    for entry in &listed {
        let lower = entry.name.to_ascii_lowercase();
        if lower.starts_with("sqlite_") || lower.starts_with("litepost_") {
            continue;
        }
        let reason = if entry.kind == "virtual" {
            "it is a virtual table"
        } else if entry.kind == "shadow" || foreign.iter().any(|(owner, module)| is_shadow(&lower, owner, module)) {
            SHADOW
        } else {
            let table = table(connection, entry, &statements)?;
            if table.indexes.iter().flat_map(|index| &index.parts).any(|part| part.expression.is_empty()) {
                "the definition of one of its indexes cannot be read"
            } else if table.key.is_empty() {
                catalog.tables.push(table);
                "it has no primary key"
            } else {
                catalog.tables.push(table);
                continue;
            }
        };
        catalog.skipped.push(SkippedTable { name: entry.name.clone(), reason: reason.to_owned() });
    }
    resolve_parents(&mut catalog.tables);
    catalog.keyless = catalog.tables.extract_if(.., |table| table.key.is_empty()).collect();
    Ok(catalog)
}

/// Whether `name` belongs to the virtual table `owner`. SQLite cannot tell, because the module is not loaded.
fn is_shadow(name: &str, owner: &str, module: &str) -> bool {
    let Some(suffix) = name.strip_prefix(owner).and_then(|rest| rest.strip_prefix('_')) else { return false };
    let known: &[&str] = match module {
        "vec0" => &["info", "chunks", "rowids", "auxiliary", "vector_chunks", "metadatachunks", "metadatatext"],
        "vss0" => &["index", "data"],
        "spellfix1" => &["vocab"],
        "geopoly" => &["node", "parent", "rowid"],
        _ => return true,
    };
    known.contains(&suffix.trim_end_matches(|c: char| c.is_ascii_digit()))
}

fn table(connection: &Connection, entry: &TableListRow, statements: &CreateStatements) -> rusqlite::Result<Table> {
    let written = ddl::table(statement(statements, &entry.name));
    let mut texts = written.columns.into_iter();
    let sql = r#"SELECT name, type, "notnull", dflt_value, pk FROM pragma_table_xinfo(?1, 'main') ORDER BY cid"#;
    let (columns, in_key): (Vec<Column>, Vec<bool>) = rows(connection, sql, [&entry.name], |row| {
        let ddl::ColumnText { collation, generated } = texts.next().unwrap_or_default();
        let declared =
            Some(text(row, 1)?).filter(|name| !(entry.strict && name.eq_ignore_ascii_case("ANY"))).unwrap_or_default();
        let default = Some(ddl::trimmed(&text(row, 3)?)).filter(|default| !default.is_empty());
        let column = Column {
            name: text(row, 0)?,
            declared,
            target_type: None,
            not_null: row.get(2)?,
            default,
            collation,
            generated,
        };
        Ok((column, row.get::<_, bool>(4)?))
    })?
    .into_iter()
    .unzip();
    let mut table = Table {
        name: entry.name.clone(),
        columns,
        key: Vec::new(),
        identity: RowIdentity::PrimaryKey,
        key_collations: Vec::new(),
        key_is_rowid: false,
        without_rowid: entry.without_rowid,
        indexes: Vec::new(),
        foreign_keys: foreign_keys(connection, &entry.name, &written.deferred)?,
        checks: written.checks,
    };
    let sql = r#"SELECT name, "unique", origin = 'pk' FROM pragma_index_list(?1, 'main') ORDER BY name"#;
    for (name, unique, is_key) in
        rows(connection, sql, [&entry.name], |row| Ok((text(row, 0)?, row.get(1)?, row.get::<_, bool>(2)?)))?
    {
        let index = index(connection, name, unique, statements)?;
        if is_key {
            set_key(&mut table, index);
        } else {
            table.indexes.push(index);
        }
    }
    // Only an alias of the rowid is a primary key without an index.
    if let (true, Some(column)) = (table.key.is_empty(), in_key.iter().position(|in_key| *in_key)) {
        table.key = vec![column];
        table.key_collations = vec!["BINARY".to_owned()];
        table.key_is_rowid = true;
    }
    Ok(table)
}

fn set_key(table: &mut Table, index: Index) {
    for part in index.parts {
        let column = table.columns.iter().position(|column| Some(&column.name) == part.column.as_ref());
        // SQLite accepts `PRIMARY KEY (a, a)`.
        if let Some(column) = column.filter(|column| !table.key.contains(column)) {
            table.key.push(column);
            table.key_collations.push(part.collation);
        }
    }
}

fn index(
    connection: &Connection,
    name: String,
    unique: bool,
    statements: &CreateStatements,
) -> rusqlite::Result<Index> {
    let written = ddl::index(statement(statements, &name));
    let mut texts = written.parts.into_iter();
    let sql = r#"SELECT cid >= 0, name, coll, "desc" FROM pragma_index_xinfo(?1, 'main') WHERE "key" ORDER BY seqno"#;
    let parts = rows(connection, sql, [&name], |row| {
        let expression = texts.next().unwrap_or_default();
        let column = row.get::<_, bool>(0)?.then(|| text(row, 1)).transpose()?;
        let expression = column.as_deref().map_or(expression, quote);
        Ok(IndexPart { column, expression, collation: ddl::collation(&text(row, 2)?), descending: row.get(3)? })
    })?;
    Ok(Index { name, unique, parts, predicate: written.predicate })
}

fn foreign_keys(connection: &Connection, table: &str, deferred: &[bool]) -> rusqlite::Result<Vec<ForeignKey>> {
    // SQLite numbers foreign keys from the last one declared.
    let sql = r#"SELECT seq = 0, "table", "from", "to", on_update, on_delete FROM pragma_foreign_key_list(?1, 'main') ORDER BY id DESC, seq"#;
    let mut keys: Vec<ForeignKey> = Vec::new();
    rows(connection, sql, [table], |row| {
        if row.get::<_, bool>(0)? {
            keys.push(ForeignKey {
                columns: Vec::new(),
                parent: text(row, 1)?,
                parent_columns: Vec::new(),
                on_update: text(row, 4)?,
                on_delete: text(row, 5)?,
                deferred: deferred.get(keys.len()) == Some(&true),
            });
        }
        if let Some(key) = keys.last_mut() {
            key.columns.push(text(row, 2)?);
            key.parent_columns.extend(Some(text(row, 3)?).filter(|name| !name.is_empty()));
        }
        Ok(())
    })?;
    Ok(keys)
}

/// Spells referenced names as their tables do, and fills in references to a primary key.
fn resolve_parents(tables: &mut [Table]) {
    for child in 0..tables.len() {
        let mut keys = std::mem::take(&mut tables[child].foreign_keys);
        for key in &mut keys {
            let Some(parent) = tables.iter().find(|table| table.name.eq_ignore_ascii_case(&key.parent)) else {
                continue;
            };
            key.parent.clone_from(&parent.name);
            if key.parent_columns.is_empty() {
                key.parent_columns = parent.key.iter().map(|column| parent.columns[*column].name.clone()).collect();
            }
            for name in &mut key.parent_columns {
                if let Some(column) = parent.columns.iter().find(|column| column.name.eq_ignore_ascii_case(name)) {
                    name.clone_from(&column.name);
                }
            }
        }
        tables[child].foreign_keys = keys;
    }
}

fn statement<'a>(statements: &'a CreateStatements, name: &str) -> &'a str {
    statements.get(name).map_or("", String::as_str)
}

pub(crate) fn rows<T>(
    connection: &Connection,
    sql: &str,
    params: impl Params,
    map: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> rusqlite::Result<Vec<T>> {
    let mut statement = connection.prepare(sql)?;
    statement.query_map(params, map)?.collect()
}

/// A column as text: empty for NULL, and tolerant of a schema with comments in another encoding.
pub(crate) fn text(row: &Row<'_>, column: usize) -> rusqlite::Result<String> {
    Ok(String::from_utf8_lossy(row.get_ref(column)?.as_bytes().unwrap_or_default()).into_owned())
}
