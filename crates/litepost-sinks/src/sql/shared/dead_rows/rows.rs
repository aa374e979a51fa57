//! Reduces the rows that a statement names to hashes, which are equal for equal values of one column or one unique key.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;

use litepost_core::BindValue;
use litepost_sql::SqlFault;
use litepost_sql::dialect::{ColumnValue, NamedRows, RowChange, RowConditions, lexer, named_rows};

use super::table_keys::TableKeys;
use crate::sql::shared::{PlannedStatement, SchemaConnection};

const CACHED_TEXTS_MAX: usize = 1_024;

/// The rows of one statement.
#[derive(Default)]
pub(super) struct StatementRows {
    pub(super) is_insert: bool,
    /// Whether it is an INSERT that changes no existing row.
    pub(super) is_plain_insert: bool,
    pub(super) is_delete: bool,
    /// For each row, the hashes of its known columns with their values.
    pub(super) values: Vec<Vec<u64>>,
    /// The hash of each unique key that it names. One that an UPDATE or DELETE selects by has the query for its row.
    pub(super) keys: Vec<(u64, Option<RowLookup>)>,
    /// The query for the rows of an UPDATE or DELETE that selects by equalities alone, and by no unique key. Those are the first
    /// of `values`.
    pub(super) unkeyed_selection: Option<RowLookup>,
}

/// A query that finds whether a row exists.
pub(super) struct RowLookup {
    /// Identifies the query with its values.
    pub(super) hash: u64,
    pub(super) sql: String,
    pub(super) values: Vec<BindValue>,
}

/// A column with a known value.
#[derive(Clone)]
struct Cell<'a> {
    /// As a statement spells it.
    column: &'a str,
    /// Without quotes, in lower case.
    name: String,
    value: &'a BindValue,
    hash: u64,
}

/// Reads statements, and remembers their texts and tables.
#[derive(Default)]
pub(super) struct RowReader {
    texts: HashMap<String, Option<Arc<NamedRows>>>,
    tables: HashMap<String, TableKeys>,
}

impl RowReader {
    /// `None` if the statement names no rows by their values.
    pub(super) async fn read(
        &mut self,
        connection: &mut impl SchemaConnection,
        statement: &PlannedStatement,
    ) -> Result<Option<StatementRows>, SqlFault> {
        let sql = &statement.text.sql;
        if !self.texts.contains_key(sql) {
            if self.texts.len() >= CACHED_TEXTS_MAX {
                self.texts.clear();
            }
            self.texts.insert(sql.clone(), named_rows(sql, connection.dialect()).map(Arc::new));
        }
        let Some(named_rows) = self.texts[sql].clone() else { return Ok(None) };

        if !self.tables.contains_key(&named_rows.table) {
            self.tables.insert(named_rows.table.clone(), TableKeys::read(connection, &named_rows).await?);
        }
        let hasher =
            RowHasher { statement: &named_rows, values: &statement.values, table: &self.tables[&named_rows.table] };
        Ok(Some(hasher.hash_rows()))
    }

    pub(super) fn forget_tables(&mut self) {
        self.tables.clear();
    }
}

struct RowHasher<'a> {
    statement: &'a NamedRows,
    values: &'a [BindValue],
    table: &'a TableKeys,
}

impl<'a> RowHasher<'a> {
    fn hash_rows(&self) -> StatementRows {
        let mut rows = StatementRows::default();
        match &self.statement.change {
            RowChange::Insert { columns, rows: inserted_rows, is_upsert } => {
                rows.is_insert = true;
                rows.is_plain_insert = !is_upsert;
                let columns = columns.as_ref().unwrap_or(&self.table.columns);
                for row in inserted_rows {
                    let cells = columns
                        .iter()
                        .zip(row)
                        .filter_map(|(column, value)| self.cell(column, value.as_ref()?.resolve(self.values)?));
                    self.add_written_row(&mut rows, &cells.collect::<Vec<_>>());
                }
            }
            RowChange::Update(conditions, assignments) => {
                let selected_cells = self.add_selected_row(&mut rows, conditions);

                // The row may get another key.
                let mut cells = self.cells(assignments);
                let is_assigned = |selected: &Cell<'_>| cells.iter().any(|cell| cell.name == selected.name);
                let kept_cells: Vec<_> = selected_cells.into_iter().filter(|cell| !is_assigned(cell)).collect();
                cells.extend(kept_cells);
                self.add_written_row(&mut rows, &cells);
            }
            RowChange::Delete(conditions) => {
                rows.is_delete = true;
                self.add_selected_row(&mut rows, conditions);
            }
        }
        rows
    }

    fn add_written_row(&self, rows: &mut StatementRows, cells: &[Cell<'a>]) {
        rows.values.push(cells.iter().map(|cell| cell.hash).collect());
        rows.keys.extend(self.unique_keys_in(cells).map(|key_cells| (combined_hash(&key_cells), None)));
    }

    fn add_selected_row(&self, rows: &mut StatementRows, conditions: &'a RowConditions) -> Vec<Cell<'a>> {
        let cells = self.cells(&conditions.equalities);
        rows.values.push(cells.iter().map(|cell| cell.hash).collect());
        rows.keys.extend(
            self.unique_keys_in(&cells).map(|key_cells| (combined_hash(&key_cells), Some(self.lookup(&key_cells)))),
        );

        // A comparison with NULL matches no row.
        let is_complete = conditions.is_complete && cells.len() == conditions.equalities.len();
        if is_complete && rows.keys.is_empty() {
            rows.unkeyed_selection = Some(self.lookup(&cells.iter().collect::<Vec<_>>()));
        }
        cells
    }

    /// The cells of each unique key whose columns are all among `cells`.
    fn unique_keys_in<'c>(&self, cells: &'c [Cell<'a>]) -> impl Iterator<Item = Vec<&'c Cell<'a>>> {
        let find_cell = |column: &String| cells.iter().find(|cell| cell.name == *column);
        self.table.unique_keys.iter().filter_map(move |key| key.iter().map(find_cell).collect())
    }

    fn lookup(&self, cells: &[&Cell<'_>]) -> RowLookup {
        let conditions: Vec<String> = cells.iter().map(|cell| format!("{} = ?", cell.column)).collect();
        RowLookup {
            hash: combined_hash(cells),
            sql: format!("SELECT 1 FROM {} WHERE {} LIMIT 1", self.statement.table, conditions.join(" AND ")),
            values: cells.iter().map(|cell| cell.value.clone()).collect(),
        }
    }

    fn cells(&self, pairs: &'a [ColumnValue]) -> Vec<Cell<'a>> {
        pairs.iter().filter_map(|pair| self.cell(&pair.column, pair.value.resolve(self.values)?)).collect()
    }

    /// `None` for NULL. Databases convert between numbers and text, so 7, 7.0 and '7' get one hash.
    fn cell(&self, column: &'a str, value: &'a BindValue) -> Option<Cell<'a>> {
        let bytes = match value {
            BindValue::Null => return None,
            BindValue::Bool(flag) => u8::from(*flag).to_string().into_bytes(),
            BindValue::Integer(number) => number.to_string().into_bytes(),
            BindValue::Real(number) => number.to_string().into_bytes(),
            BindValue::Blob(bytes) => bytes.clone(),
            BindValue::Text(text)
            | BindValue::Decimal(text)
            | BindValue::Timestamp(text)
            | BindValue::Uuid(text)
            | BindValue::Json(text) => text.clone().into_bytes(),
        };

        let name = lexer::unquoted(column).to_lowercase();
        let mut hasher = DefaultHasher::new();
        (self.statement.table_name.to_lowercase(), &name, bytes).hash(&mut hasher);
        Some(Cell { column, name, value, hash: hasher.finish() })
    }
}

/// The same for the cells in any order.
fn combined_hash(cells: &[&Cell<'_>]) -> u64 {
    cells.iter().fold(0, |sum, cell| sum.wrapping_add(cell.hash))
}
