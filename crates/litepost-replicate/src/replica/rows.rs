//! Reads the rows of one source table, by key or in key order.

use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, params_from_iter};

use super::key;
use crate::Error;
use crate::catalog::quote;
use crate::table::{SourceRow, SourceValue, Table};

/// Bytes that one read holds in memory; a larger row is read alone.
pub(super) const MAX_READ_BYTES: usize = 3 << 20;

/// Rows that [`estimate_rows`] counts before it extrapolates.
const SAMPLED_ROWS: u32 = 100_000;

/// What one read transaction may still read. It bounds memory, and the time for which a rollback journal blocks writers.
pub(super) struct ReadBudget {
    rows: usize,
    bytes: usize,
}

impl ReadBudget {
    pub(super) fn new(rows: usize) -> Self {
        Self { rows: rows.max(1), bytes: MAX_READ_BYTES }
    }

    pub(super) fn with_bytes(self, bytes: usize) -> Self {
        Self { bytes, ..self }
    }

    /// Deducts one row, and the memory that its values take.
    pub(super) fn spend(&mut self, values: &[SourceValue]) {
        const ALLOCATION_OVERHEAD_BYTES: usize = 16;
        let heap_bytes = |value: &SourceValue| match value {
            SourceValue::Text(bytes) | SourceValue::Blob(bytes) => bytes.len() + ALLOCATION_OVERHEAD_BYTES,
            _ => 0,
        };
        self.rows = self.rows.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(size_of_val(values) + values.iter().map(heap_bytes).sum::<usize>());
    }

    pub(super) fn is_spent(&self) -> bool {
        self.rows == 0 || self.bytes == 0
    }
}

/// The statements that read one table.
pub(super) struct TableReader {
    pub(super) table: Table,
    lookup_sql: String,
    first_page_sql: String,
    next_page_sql: String,
}

impl TableReader {
    /// Builds the statements that look up a row by its key, and that page through the table in key order.
    pub(super) fn new(table: Table) -> Self {
        // Qualified, so that a missing column is an error and not a string.
        let qualified_name = |column: usize| format!("t.{}", table.column_sql_name(column));
        let columns: Vec<String> = (0..table.columns.len()).map(qualified_name).collect();
        let key_columns: Vec<String> = table.key.iter().copied().map(qualified_name).collect();
        let join_key_parts = |separator: &str, format_part: &dyn Fn(&str, String) -> String| {
            let parts = key_columns.iter().zip(&table.key_collations);
            parts.map(|(key, collation)| format_part(key, quote(collation))).collect::<Vec<_>>().join(separator)
        };

        let select = format!("SELECT {} FROM main.{} AS t", columns.join(", "), quote(&table.name));
        let key_order = join_key_parts(", ", &|key, collation| format!("{key} COLLATE {collation}"));
        let key_equals = join_key_parts(" AND ", &|key, collation| format!("{key} IS ? COLLATE {collation}"));
        let key_is_greater = format!(
            "({}) > ({})",
            key_columns.join(", "),
            join_key_parts(", ", &|_, collation| format!("? COLLATE {collation}"))
        );

        Self {
            // The second condition is an optional upper bound for the key. With NULL parameters, it always holds.
            lookup_sql: format!("{select} WHERE {key_equals} AND ({key_is_greater}) IS NOT 1"),
            first_page_sql: format!("{select} ORDER BY {key_order}"),
            next_page_sql: format!("{select} WHERE {key_is_greater} ORDER BY {key_order}"),
            table,
        }
    }

    /// The row whose key compares equal to `key`, unless it sorts after `max_key`. Its key may be spelled differently.
    pub(super) fn find_row(
        &self,
        snapshot: &Connection,
        key: &[SourceValue],
        max_key: Option<&[SourceValue]>,
    ) -> Result<Option<SourceRow>, Error> {
        // NULLs turn the statement's upper bound off.
        let max_key =
            (0..key.len()).map(|index| max_key.and_then(|max_key| max_key.get(index)).unwrap_or(&SourceValue::Null));
        let mut statement = snapshot.prepare_cached(&self.lookup_sql)?;
        let mut rows = statement.query(params_from_iter(key.iter().chain(max_key).map(to_parameter)))?;
        rows.next()?.map(|row| self.decode_row(row)).transpose()
    }

    /// The rows after `after_key`, as many as `budget` allows. The table has no more if the budget is not spent.
    pub(super) fn read_rows_after(
        &self,
        snapshot: &Connection,
        after_key: Option<&[SourceValue]>,
        budget: &mut ReadBudget,
    ) -> Result<Vec<SourceRow>, Error> {
        let mut statement =
            snapshot.prepare_cached(if after_key.is_some() { &self.next_page_sql } else { &self.first_page_sql })?;
        let mut rows = statement.query(params_from_iter(after_key.into_iter().flatten().map(to_parameter)))?;

        let mut page = Vec::new();
        while !budget.is_spent()
            && let Some(row) = rows.next()?
        {
            let row = self.decode_row(row)?;
            budget.spend(&row);
            page.push(row);
        }
        Ok(page)
    }

    /// Reads a row's values. Fails if a column of its key is NULL.
    fn decode_row(&self, row: &rusqlite::Row<'_>) -> Result<SourceRow, Error> {
        let mut values = Vec::with_capacity(self.table.columns.len());
        for column in 0..self.table.columns.len() {
            values.push(match row.get_ref(column)? {
                ValueRef::Null => SourceValue::Null,
                ValueRef::Integer(number) => SourceValue::Integer(number),
                ValueRef::Real(number) => SourceValue::Real(number),
                ValueRef::Text(bytes) => SourceValue::Text(bytes.to_vec()),
                ValueRef::Blob(bytes) => SourceValue::Blob(bytes.to_vec()),
            });
        }

        match self.table.key.iter().find(|column| values[**column] == SourceValue::Null) {
            None => Ok(values),
            Some(column) => Err(Error::Unfit {
                table: self.table.name.clone(),
                key: key::describe(&self.table.key_of(&values)),
                column: self.table.columns[*column].name.clone(),
                reason: "a primary key with NULL does not identify a row".to_owned(),
            }),
        }
    }
}

fn to_parameter(value: &SourceValue) -> ToSqlOutput<'_> {
    ToSqlOutput::Borrowed(match value {
        SourceValue::Null => ValueRef::Null,
        SourceValue::Integer(number) => ValueRef::Integer(*number),
        SourceValue::Real(number) => ValueRef::Real(*number),
        SourceValue::Text(bytes) => ValueRef::Text(bytes),
        SourceValue::Blob(bytes) => ValueRef::Blob(bytes),
    })
}

/// The number of rows. For a large table it is extrapolated from the rowids, because counting would read every page.
pub(super) fn estimate_rows(connection: &Connection, table: &Table) -> Result<u64, Error> {
    let table_name = quote(&table.name);
    let sql = match table.visible_rowid_name() {
        None => format!("SELECT count(*) FROM main.{table_name}"),
        // Scale the sample's count by the table's range of rowids, divided by the sample's range.
        Some(rowid) => format!(
            "SELECT iif(count(*) < {SAMPLED_ROWS}, count(*), CAST(round(count(*) * \
             ((SELECT max({rowid}) FROM main.{table_name}) + 1.0 - min(id)) / (max(id) + 1.0 - min(id))) AS INTEGER)) \
             FROM (SELECT {rowid} AS id FROM main.{table_name} ORDER BY 1 LIMIT {SAMPLED_ROWS})"
        ),
    };
    let row_count: Option<i64> = connection.query_row(&sql, [], |row| row.get(0))?;
    // The result is NULL if the rowids are so large that the sample's range rounds to zero.
    Ok(row_count.map_or(u64::from(SAMPLED_ROWS), i64::unsigned_abs))
}
