//! Reads the rows of one source table, by key or in key order.

use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, params_from_iter};

use super::key;
use crate::Error;
use crate::catalog::quote;
use crate::table::{SourceRow, SourceValue, Table};

/// Bytes that one read holds in memory; a larger row is read alone.
pub(super) const BYTES_MAX: usize = 3 << 20;

/// Rows that [`estimate_rows`] counts before it extrapolates.
const SAMPLE: u32 = 100_000;

/// What one read transaction may still read. It bounds memory, and the time for which a rollback journal blocks writers.
pub(super) struct ReadBudget {
    rows: usize,
    bytes: usize,
}

impl ReadBudget {
    pub(super) fn new(rows: usize) -> Self {
        Self { rows: rows.max(1), bytes: BYTES_MAX }
    }

    pub(super) fn with_bytes(self, bytes: usize) -> Self {
        Self { bytes, ..self }
    }

    pub(super) fn spend(&mut self, values: &[SourceValue]) {
        let heap = |value: &SourceValue| match value {
            SourceValue::Text(bytes) | SourceValue::Blob(bytes) => bytes.len() + 16,
            _ => 0,
        };
        self.rows = self.rows.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(size_of_val(values) + values.iter().map(heap).sum::<usize>());
    }

    pub(super) fn is_spent(&self) -> bool {
        self.rows == 0 || self.bytes == 0
    }
}

/// The statements that read one table.
pub(super) struct TableReader {
    pub(super) table: Table,
    lookup: String,
    first: String,
    next: String,
}

impl TableReader {
    pub(super) fn new(table: Table) -> Self {
        // Qualified, so that a missing column is an error and not a string.
        let name = |column: usize| format!("t.{}", table.source_name(column));
        let columns: Vec<String> = (0..table.columns.len()).map(name).collect();
        let keys: Vec<String> = table.key.iter().copied().map(name).collect();
        let each = |separator: &str, part: &dyn Fn(&str, String) -> String| {
            let parts = keys.iter().zip(&table.key_collations);
            parts.map(|(key, collation)| part(key, quote(collation))).collect::<Vec<_>>().join(separator)
        };
        let select = format!("SELECT {} FROM main.{} AS t", columns.join(", "), quote(&table.name));
        let order = each(", ", &|key, collation| format!("{key} COLLATE {collation}"));
        let equal = each(" AND ", &|key, collation| format!("{key} IS ? COLLATE {collation}"));
        let after =
            format!("({}) > ({})", keys.join(", "), each(", ", &|_, collation| format!("? COLLATE {collation}")));
        Self {
            lookup: format!("{select} WHERE {equal} AND ({after}) IS NOT 1"),
            first: format!("{select} ORDER BY {order}"),
            next: format!("{select} WHERE {after} ORDER BY {order}"),
            table,
        }
    }

    /// The row whose key compares equal to `key`, unless it sorts after `limit`. Its key may be spelled differently.
    pub(super) fn find(
        &self,
        snapshot: &Connection,
        key: &[SourceValue],
        limit: Option<&[SourceValue]>,
    ) -> Result<Option<SourceRow>, Error> {
        let limit = (0..key.len()).map(|at| limit.and_then(|limit| limit.get(at)).unwrap_or(&SourceValue::Null));
        let mut statement = snapshot.prepare_cached(&self.lookup)?;
        let mut rows = statement.query(params_from_iter(key.iter().chain(limit).map(parameter)))?;
        rows.next()?.map(|row| self.decode(row)).transpose()
    }

    /// The rows after the key `after`, as many as `budget` allows. The table has no more if the budget is not spent.
    pub(super) fn range(
        &self,
        snapshot: &Connection,
        after: Option<&[SourceValue]>,
        budget: &mut ReadBudget,
    ) -> Result<Vec<SourceRow>, Error> {
        let mut statement = snapshot.prepare_cached(if after.is_some() { &self.next } else { &self.first })?;
        let mut rows = statement.query(params_from_iter(after.into_iter().flatten().map(parameter)))?;
        let mut found = Vec::new();
        while !budget.is_spent()
            && let Some(row) = rows.next()?
        {
            let row = self.decode(row)?;
            budget.spend(&row);
            found.push(row);
        }
        Ok(found)
    }

    fn decode(&self, row: &rusqlite::Row<'_>) -> Result<SourceRow, Error> {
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

fn parameter(value: &SourceValue) -> ToSqlOutput<'_> {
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
    let name = quote(&table.name);
    let sql = match table.rowid_name() {
        None => format!("SELECT count(*) FROM main.{name}"),
        Some(rowid) => format!(
            "SELECT iif(count(*) < {SAMPLE}, count(*), CAST(round(count(*) * \
             ((SELECT max({rowid}) FROM main.{name}) + 1.0 - min(id)) / (max(id) + 1.0 - min(id))) AS INTEGER)) \
             FROM (SELECT {rowid} AS id FROM main.{name} ORDER BY 1 LIMIT {SAMPLE})"
        ),
    };
    let rows: Option<i64> = connection.query_row(&sql, [], |row| row.get(0))?;
    Ok(rows.map_or(u64::from(SAMPLE), i64::unsigned_abs))
}
