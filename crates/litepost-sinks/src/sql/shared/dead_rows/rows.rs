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
    /// The rows that it writes or selects.
    pub(super) rows: Vec<Row>,
    /// The hash of each unique key that it names. The query for its row is there if the statement also succeeds where that exists.
    pub(super) keys: Vec<(u64, Option<Arc<RowLookup>>)>,
    /// What an UPDATE or DELETE selects by equalities alone, and by no unique key.
    pub(super) unkeyed_selections: Vec<Row>,
}

#[derive(Clone)]
pub(super) struct Row {
    /// The hashes of its known columns with their values.
    pub(super) values: Vec<u64>,
    /// For an inserted row, the query by a unique key. For a selection, the query for its rows.
    pub(super) lookup: Option<Arc<RowLookup>>,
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
            RowChange::Insert { columns, rows: inserted_rows, is_upsert, accepts_conflict } => {
                rows.is_insert = true;
                rows.is_plain_insert = !is_upsert;
                let columns = columns.as_ref().unwrap_or(&self.table.columns);
                for row in inserted_rows {
                    let cells = columns
                        .iter()
                        .zip(row)
                        .filter_map(|(column, value)| self.cell(column, value.as_ref()?.resolve(self.values)?));
                    self.add_row(&mut rows, &cells.collect::<Vec<_>>(), *accepts_conflict);
                }
            }
            RowChange::Update(conditions, assignments) => {
                for selected_cells in self.add_selected_rows(&mut rows, conditions) {
                    // The row may get another key.
                    let mut cells = self.cells(assignments);
                    let is_assigned = |selected: &Cell<'_>| cells.iter().any(|cell| cell.name == selected.name);
                    let kept_cells: Vec<_> = selected_cells.into_iter().filter(|cell| !is_assigned(cell)).collect();
                    cells.extend(kept_cells);
                    self.add_row(&mut rows, &cells, /* accepts_existing */ false);
                }
            }
            RowChange::Delete(conditions) => {
                rows.is_delete = true;
                self.add_selected_rows(&mut rows, conditions);
            }
        }
        rows
    }

    /// Returns whether `cells` have a unique key.
    fn add_row(&self, rows: &mut StatementRows, cells: &[Cell<'a>], accepts_existing: bool) -> bool {
        let lookups: Vec<_> = self.unique_keys_in(cells).map(|key_cells| self.lookup(&key_cells)).collect();
        rows.keys.extend(lookups.iter().map(|lookup| (lookup.hash, accepts_existing.then(|| Arc::clone(lookup)))));
        rows.rows.push(Row { values: cells.iter().map(|cell| cell.hash).collect(), lookup: lookups.first().cloned() });
        !lookups.is_empty()
    }

    /// Returns the cells of each alternative.
    fn add_selected_rows(&self, rows: &mut StatementRows, conditions: &'a RowConditions) -> Vec<Vec<Cell<'a>>> {
        let shared_cells = self.cells(&conditions.equalities);
        // A comparison with NULL matches no row.
        if shared_cells.len() < conditions.equalities.len() {
            return Vec::new();
        }

        let with_shared_cells = |cell| [&shared_cells[..], &[cell]].concat();
        let selections: Vec<_> = if conditions.alternatives.is_empty() {
            vec![shared_cells.clone()]
        } else {
            self.cells(&conditions.alternatives).into_iter().map(with_shared_cells).collect()
        };

        for cells in &selections {
            if !self.add_row(rows, cells, /* accepts_existing */ true) && conditions.is_complete {
                let lookup = Some(self.lookup(&cells.iter().collect::<Vec<_>>()));
                rows.unkeyed_selections.push(Row { values: cells.iter().map(|cell| cell.hash).collect(), lookup });
            }
        }
        selections
    }

    /// The cells of each unique key whose columns are all among `cells`.
    fn unique_keys_in<'c>(&self, cells: &'c [Cell<'a>]) -> impl Iterator<Item = Vec<&'c Cell<'a>>> {
        let find_cell = |column: &String| cells.iter().find(|cell| cell.name == *column);
        self.table.unique_keys.iter().filter_map(move |key| key.iter().map(find_cell).collect())
    }

    fn lookup(&self, cells: &[&Cell<'_>]) -> Arc<RowLookup> {
        let conditions: Vec<String> = cells.iter().map(|cell| format!("{} = ?", cell.column)).collect();
        Arc::new(RowLookup {
            // The same for the cells in any order.
            hash: cells.iter().fold(0, |sum, cell| sum.wrapping_add(cell.hash)),
            sql: format!("SELECT 1 FROM {} WHERE {} LIMIT 1", self.statement.table, conditions.join(" AND ")),
            values: cells.iter().map(|cell| cell.value.clone()).collect(),
        })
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
