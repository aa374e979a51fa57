//! Reads the catalog from a database.

use std::collections::BTreeMap;

use rusqlite::{Connection, Params, Row};

use super::{Catalog, SHADOW_TABLE_REASON, SkippedTable, ddl, quote};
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
        query_rows(connection, sql, (), |row| Ok((column_text(row, 0)?, column_text(row, 1)?)))?.into_iter().collect();
    let sql =
        "SELECT name, type, wr, strict FROM pragma_table_list WHERE schema = 'main' AND type <> 'view' ORDER BY name";
    let table_list = query_rows(connection, sql, (), |row| {
        Ok(TableListRow {
            name: column_text(row, 0)?,
            kind: column_text(row, 1)?,
            without_rowid: row.get(2)?,
            strict: row.get(3)?,
        })
    })?;

    // SQLite marks the data tables of a virtual table as `shadow` only if its module is loaded.
    let loaded_modules =
        query_rows(connection, "SELECT lower(name) FROM pragma_module_list", (), |row| column_text(row, 0))?;
    let unloaded_virtual_tables: Vec<(String, String)> = (table_list.iter().filter(|entry| entry.kind == "virtual"))
        .map(|entry| {
            (entry.name.to_ascii_lowercase(), ddl::virtual_table_module(create_statement_of(&statements, &entry.name)))
        })
        .filter(|(_, module)| !loaded_modules.contains(module))
        .collect();

    let mut catalog = Catalog::default();
    for entry in &table_list {
        let lowercase_name = entry.name.to_ascii_lowercase();
        if lowercase_name.starts_with("sqlite_") || lowercase_name.starts_with("litepost_") {
            continue;
        }

        let skip_reason = if entry.kind == "virtual" {
            "it is a virtual table"
        } else if entry.kind == "shadow"
            || unloaded_virtual_tables
                .iter()
                .any(|(virtual_table, module)| is_shadow_table(&lowercase_name, virtual_table, module))
        {
            SHADOW_TABLE_REASON
        } else {
            let table = read_table(connection, entry, &statements)?;
            if table.indexes.iter().flat_map(|index| &index.parts).any(|part| part.expression.is_empty()) {
                "the definition of one of its indexes cannot be read"
            } else if table.key.is_empty() {
                // It moves to `keyless` below, once the foreign keys are resolved.
                catalog.tables.push(table);
                "it has no primary key"
            } else {
                catalog.tables.push(table);
                continue;
            }
        };
        catalog.skipped.push(SkippedTable { name: entry.name.clone(), reason: skip_reason.to_owned() });
    }

    resolve_foreign_key_parents(&mut catalog.tables);
    catalog.keyless = catalog.tables.extract_if(.., |table| table.key.is_empty()).collect();
    Ok(catalog)
}

/// Whether `name` belongs to the virtual table `virtual_table`. SQLite cannot tell, because the module is not loaded.
fn is_shadow_table(name: &str, virtual_table: &str, module: &str) -> bool {
    let Some(suffix) = name.strip_prefix(virtual_table).and_then(|rest| rest.strip_prefix('_')) else { return false };
    let shadow_suffixes: &[&str] = match module {
        "vec0" => &["info", "chunks", "rowids", "auxiliary", "vector_chunks", "metadatachunks", "metadatatext"],
        "vss0" => &["index", "data"],
        "spellfix1" => &["vocab"],
        "geopoly" => &["node", "parent", "rowid"],
        // For an unknown module, the prefix alone decides.
        _ => return true,
    };
    // Some of these tables are numbered, as in `vector_chunks00`.
    shadow_suffixes.contains(&suffix.trim_end_matches(|c: char| c.is_ascii_digit()))
}

/// Describes a table from SQLite's pragmas, and from its `CREATE` statement for what they do not report.
fn read_table(connection: &Connection, entry: &TableListRow, statements: &CreateStatements) -> rusqlite::Result<Table> {
    let parsed_ddl = ddl::parse_create_table(create_statement_of(statements, &entry.name));
    let mut parsed_columns = parsed_ddl.columns.into_iter();

    let sql = r#"SELECT name, type, "notnull", dflt_value, pk FROM pragma_table_xinfo(?1, 'main') ORDER BY cid"#;
    let (columns, is_key_column): (Vec<Column>, Vec<bool>) = query_rows(connection, sql, [&entry.name], |row| {
        let ddl::ColumnText { collation, generated } = parsed_columns.next().unwrap_or_default();
        // `ANY` in a STRICT table means the same as no type.
        let declared_type = Some(column_text(row, 1)?)
            .filter(|name| !(entry.strict && name.eq_ignore_ascii_case("ANY")))
            .unwrap_or_default();
        let default = Some(ddl::trim_comments(&column_text(row, 3)?)).filter(|default| !default.is_empty());
        let column = Column {
            name: column_text(row, 0)?,
            declared: declared_type,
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
        foreign_keys: read_foreign_keys(connection, &entry.name, &parsed_ddl.deferred)?,
        checks: parsed_ddl.checks,
    };

    let sql = r#"SELECT name, "unique", origin = 'pk' FROM pragma_index_list(?1, 'main') ORDER BY name"#;
    let index_list = query_rows(connection, sql, [&entry.name], |row| {
        Ok((column_text(row, 0)?, row.get(1)?, row.get::<_, bool>(2)?))
    })?;
    for (name, unique, is_primary_key) in index_list {
        let index = read_index(connection, name, unique, statements)?;
        if is_primary_key {
            set_primary_key(&mut table, index);
        } else {
            table.indexes.push(index);
        }
    }

    // Only an alias of the rowid is a primary key without an index.
    if table.key.is_empty()
        && let Some(column_index) = is_key_column.iter().position(|is_key| *is_key)
    {
        table.key = vec![column_index];
        table.key_collations = vec!["BINARY".to_owned()];
        table.key_is_rowid = true;
    }
    Ok(table)
}

fn set_primary_key(table: &mut Table, index: Index) {
    for part in index.parts {
        let column = table.columns.iter().position(|column| Some(&column.name) == part.column.as_ref());
        // SQLite accepts `PRIMARY KEY (a, a)`.
        if let Some(column) = column.filter(|column| !table.key.contains(column)) {
            table.key.push(column);
            table.key_collations.push(part.collation);
        }
    }
}

/// Describes an index from SQLite's pragma, and from its `CREATE` statement for expressions and the predicate.
fn read_index(
    connection: &Connection,
    name: String,
    unique: bool,
    statements: &CreateStatements,
) -> rusqlite::Result<Index> {
    let parsed_ddl = ddl::parse_create_index(create_statement_of(statements, &name));
    let mut parsed_expressions = parsed_ddl.parts.into_iter();

    let sql = r#"SELECT cid >= 0, name, coll, "desc" FROM pragma_index_xinfo(?1, 'main') WHERE "key" ORDER BY seqno"#;
    let parts = query_rows(connection, sql, [&name], |row| {
        let expression = parsed_expressions.next().unwrap_or_default();
        let is_plain_column = row.get::<_, bool>(0)?;
        let column = is_plain_column.then(|| column_text(row, 1)).transpose()?;
        let expression = column.as_deref().map_or(expression, quote);
        Ok(IndexPart {
            column,
            expression,
            collation: ddl::normalize_collation(&column_text(row, 2)?),
            descending: row.get(3)?,
        })
    })?;
    Ok(Index { name, unique, parts, predicate: parsed_ddl.predicate })
}

/// A table's foreign keys in the order of declaration, which is also that of `deferred_flags`.
fn read_foreign_keys(
    connection: &Connection,
    table: &str,
    deferred_flags: &[bool],
) -> rusqlite::Result<Vec<ForeignKey>> {
    // SQLite numbers foreign keys from the last one declared.
    let sql = r#"SELECT seq = 0, "table", "from", "to", on_update, on_delete FROM pragma_foreign_key_list(?1, 'main') ORDER BY id DESC, seq"#;

    let mut foreign_keys: Vec<ForeignKey> = Vec::new();
    query_rows(connection, sql, [table], |row| {
        // The pragma has a row for each column of each key.
        let is_first_column = row.get::<_, bool>(0)?;
        if is_first_column {
            foreign_keys.push(ForeignKey {
                columns: Vec::new(),
                parent: column_text(row, 1)?,
                parent_columns: Vec::new(),
                on_update: column_text(row, 4)?,
                on_delete: column_text(row, 5)?,
                deferred: deferred_flags.get(foreign_keys.len()) == Some(&true),
            });
        }

        if let Some(foreign_key) = foreign_keys.last_mut() {
            foreign_key.columns.push(column_text(row, 2)?);
            // There is no name if the key refers to the parent's primary key implicitly.
            foreign_key.parent_columns.extend(Some(column_text(row, 3)?).filter(|name| !name.is_empty()));
        }
        Ok(())
    })?;
    Ok(foreign_keys)
}

/// Spells referenced names as their tables do, and fills in references to a primary key.
fn resolve_foreign_key_parents(tables: &mut [Table]) {
    for child_index in 0..tables.len() {
        let mut foreign_keys = std::mem::take(&mut tables[child_index].foreign_keys);
        for foreign_key in &mut foreign_keys {
            let Some(parent) = tables.iter().find(|table| table.name.eq_ignore_ascii_case(&foreign_key.parent)) else {
                continue;
            };

            foreign_key.parent.clone_from(&parent.name);
            if foreign_key.parent_columns.is_empty() {
                foreign_key.parent_columns =
                    parent.key.iter().map(|column| parent.columns[*column].name.clone()).collect();
            }
            for name in &mut foreign_key.parent_columns {
                if let Some(column) = parent.columns.iter().find(|column| column.name.eq_ignore_ascii_case(name)) {
                    name.clone_from(&column.name);
                }
            }
        }
        tables[child_index].foreign_keys = foreign_keys;
    }
}

fn create_statement_of<'a>(statements: &'a CreateStatements, name: &str) -> &'a str {
    statements.get(name).map_or("", String::as_str)
}

/// Runs a query and collects its mapped rows.
pub(crate) fn query_rows<T>(
    connection: &Connection,
    sql: &str,
    params: impl Params,
    map_row: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> rusqlite::Result<Vec<T>> {
    let mut statement = connection.prepare(sql)?;
    statement.query_map(params, map_row)?.collect()
}

/// A column as text: empty for NULL, and tolerant of a schema with comments in another encoding.
pub(crate) fn column_text(row: &Row<'_>, column: usize) -> rusqlite::Result<String> {
    Ok(String::from_utf8_lossy(row.get_ref(column)?.as_bytes().unwrap_or_default()).into_owned())
}
