//! Finds out whether sqloutbox has already applied a statement that was taken over from its queue.
//!
//! Called by the SQL sinks before they execute an event. sqloutbox writes its queue number into the row's `outbox_seq`. The
//! number alone proves nothing, because another host or an earlier file may have used it too. Invariant: a statement is
//! skipped only if sqloutbox has worked on this queue, and a row has its number and its values or a later statement has
//! superseded it. If the row shows only that it may have been applied, it becomes a dead letter.

use std::collections::HashMap;

use litepost::sqloutbox::{SEQ_HEADER, UNCONFIRMED_HEADER, column_key};
use litepost_core::{BindValue, EventRef, Rejection};
use litepost_sql::SqlFault;
use litepost_sql::dialect::{ArgumentShape, Dialect, ORIGIN_COLUMN, SEQ_COLUMN, translate, written_row};
use serde::Deserialize;

use super::ledger::{integer, text};
use super::outbox_seq::SchemaConnection;
use super::plan::PlannedStatement;

/// The columns of each unique key of a SQLite table. An expression has no name.
const UNIQUE_KEYS_QUERY: &str = "SELECT group_concat(name) FROM pragma_table_info(?1) WHERE pk > 0 UNION ALL \
    SELECT (SELECT group_concat(coalesce(name, '')) FROM pragma_index_info(l.name)) FROM pragma_index_list(?1) AS l \
    WHERE l.\"unique\" AND NOT l.partial";

/// The bridge's headers; [`UNCONFIRMED_HEADER`] describes the fields.
#[derive(Debug, Deserialize)]
pub(crate) struct UnconfirmedHeader {
    #[serde(skip)]
    number: i64,
    last: i64,
    active: bool,
    later: Option<(i64, i64)>,
    #[serde(default)]
    unverifiable: bool,
    #[serde(default)]
    changed: Vec<String>,
    #[serde(default)]
    replaced: HashMap<String, i64>,
}

impl UnconfirmedHeader {
    /// `None` for an event that sqloutbox cannot have applied, and for a replayed dead letter.
    pub(crate) fn of(event: &EventRef) -> Option<Self> {
        let headers = event.headers.as_deref().filter(|text| text.contains(UNCONFIRMED_HEADER))?;
        let is_replay = event.only_for.is_some();
        let headers: serde_json::Value = serde_json::from_str(headers).ok().filter(|_| !is_replay)?;

        let fields = Self::deserialize(headers.get(UNCONFIRMED_HEADER)?).ok()?;
        Some(Self { number: headers.get(SEQ_HEADER)?.as_i64()?, ..fields })
    }

    /// The `written_columns` that still have their values if the statement was applied: no later one assigns them.
    fn comparable_columns(&self, written_columns: &[(String, BindValue)], is_update: bool) -> Vec<(String, BindValue)> {
        let mut columns = written_columns.to_vec();
        columns.retain(|(name, _)| !self.changed.contains(&column_key(name)));
        // An inserted NULL may have become a generated key.
        columns.retain(|(_, value)| is_update || !matches!(value, BindValue::Null));
        columns
    }
}

/// Whether the destination has already applied a statement.
#[derive(Debug)]
pub(crate) enum TakeoverVerdict {
    /// It still has to be executed.
    Pending,
    /// sqloutbox has applied it.
    Applied,
    /// Executing it may duplicate a row, and skipping it may lose one: an operator has to decide.
    Ambiguous(Rejection),
}

/// The rows that sqloutbox has written, by table.
#[derive(Clone, Debug, Default)]
pub(crate) struct SqloutboxTakeover {
    tables: HashMap<String, SqloutboxRows>,
}

#[derive(Clone, Debug, Default)]
struct SqloutboxRows {
    /// `FROM … WHERE …`, selecting them.
    from_where: String,
    /// Their highest number; 0 if there are none.
    max_number: i64,
}

impl SqloutboxTakeover {
    /// Decides whether sqloutbox has applied `planned`, by looking for the row that it writes. sqloutbox stores a
    /// statement's queue number in that row. In `header`, `active` means that sqloutbox has worked on this queue, and
    /// `later` has the numbers of later UPDATEs of the same row, which overwrite the stored number.
    pub(crate) async fn check(
        &mut self,
        connection: &mut impl SchemaConnection,
        header: &UnconfirmedHeader,
        planned: &PlannedStatement,
    ) -> Result<TakeoverVerdict, SqlFault> {
        let Some(row) = written_row(&planned.text.sql, connection.dialect()) else {
            return Ok(TakeoverVerdict::Pending);
        };
        self.load_table_once(connection, &row.table).await?;
        let number = header.number;
        let Some(old_rows) = self.tables.get(&row.table).filter(|old_rows| number <= old_rows.max_number) else {
            return Ok(TakeoverVerdict::Pending);
        };

        let with_bound_value =
            |(name, index): &(String, usize)| Some((name.clone(), planned.values.get(*index)?.clone()));
        let written_columns: Vec<(String, BindValue)> = row.columns.iter().filter_map(with_bound_value).collect();
        let columns = header.comparable_columns(&written_columns, row.is_update);

        // Numbers above the queue's last one come from another host or an earlier file. A number then counts only
        // together with matching values, and only for an active queue.
        let has_foreign_numbers = old_rows.max_number > header.last;
        if has_foreign_numbers && (!header.active || columns.is_empty()) {
            return Ok(TakeoverVerdict::Pending);
        }
        // An UPDATE is harmless to repeat unless it is unverifiable: like `n = n + ?`, its effect shows in no value.
        if !header.active && row.is_update && !header.unverifiable {
            return Ok(TakeoverVerdict::Pending);
        }

        let table = &row.table;
        let verdict_on_match = || {
            if header.active {
                return TakeoverVerdict::Applied;
            }
            ambiguous_verdict(&format!(
                "{table} has a matching row for {SEQ_COLUMN} = {number}: either sqloutbox applied this statement in its \
                 first batch, or an earlier file used the number"
            ))
        };
        let own_rows = old_rows.numbered_between(number, number);
        if has_matching_row(connection, &own_rows, &columns).await?
            || (!has_foreign_numbers && old_rows.was_replaced(connection, header, table, &written_columns).await?)
        {
            return Ok(verdict_on_match());
        }

        // The row may have a later statement's number. That proves nothing for an unverifiable UPDATE.
        if header.unverifiable {
            let later_numbers = if has_foreign_numbers { header.later } else { Some((number + 1, header.last)) };
            if let Some((first, last)) = later_numbers
                && has_matching_row(connection, &old_rows.numbered_between(first, last), &columns).await?
            {
                return Ok(ambiguous_verdict(&format!(
                    "the row in {table} has the {SEQ_COLUMN} of a statement after this UPDATE ({number}), and sqloutbox \
                     did not record whether the UPDATE succeeded"
                )));
            }
        } else if let Some((first, last)) =
            header.later.filter(|_| !has_foreign_numbers && (row.is_update || !columns.is_empty()))
            && has_matching_row(connection, &old_rows.numbered_between(first, last), &columns).await?
        {
            return Ok(verdict_on_match());
        }

        // No row has the values. If one has the number alone, repeating an INSERT may duplicate it.
        let is_plain_insert = !row.is_update && !row.replaces;
        if header.active
            && !has_foreign_numbers
            && is_plain_insert
            && has_matching_row(connection, &own_rows, &[]).await?
        {
            return Ok(ambiguous_verdict(&format!(
                "{table} has a row with {SEQ_COLUMN} = {number} but other values: either sqloutbox inserted it for this \
                 statement, or another host used the number"
            )));
        }
        Ok(TakeoverVerdict::Pending)
    }

    /// Finds sqloutbox's rows in `table`, unless they are cached.
    async fn load_table_once(&mut self, connection: &mut impl SchemaConnection, table: &str) -> Result<(), SqlFault> {
        if !self.tables.contains_key(table) {
            let old_rows = SqloutboxRows::read(connection, table).await?;
            self.tables.insert(table.to_owned(), old_rows);
        }
        Ok(())
    }
}

fn ambiguous_verdict(finding: &str) -> TakeoverVerdict {
    let message = format!(
        "{finding}; check the row, and replay this dead letter if the statement was not applied, otherwise discard it"
    );
    TakeoverVerdict::Ambiguous(Rejection::never("outbox_seq", message))
}

impl SqloutboxRows {
    /// `FROM … WHERE …`, selecting those with a number in the range.
    fn numbered_between(&self, first: i64, last: i64) -> String {
        format!("{} AND {SEQ_COLUMN} BETWEEN {first} AND {}", self.from_where, last.min(self.max_number))
    }

    /// Whether a later INSERT OR REPLACE of sqloutbox has overwritten the statement's row through a unique key. A
    /// number is a statement's position in sqloutbox's queue. Rows store it, and `max_number` is the table's highest.
    async fn was_replaced(
        &self,
        connection: &mut impl SchemaConnection,
        header: &UnconfirmedHeader,
        table: &str,
        written_columns: &[(String, BindValue)],
    ) -> Result<bool, SqlFault> {
        // For each column, `replaced` has the number of the next INSERT OR REPLACE that stores this statement's value.
        if connection.dialect() != Dialect::Sqlite || header.replaced.values().all(|&number| number > self.max_number) {
            return Ok(false);
        }

        let unique_keys = match connection.ask(UNIQUE_KEYS_QUERY, &[BindValue::Text(column_key(table))]).await {
            Err(SqlFault::Rejected(_)) => return Ok(false),
            unique_keys => unique_keys?,
        };

        for unique_key in unique_keys {
            let replacement_of = |name: &str| {
                let name = column_key(name);
                let column = written_columns
                    .iter()
                    .find(|(written_name, value)| column_key(written_name) == name && *value != BindValue::Null)?;
                Some((*header.replaced.get(&name)?, column.clone()))
            };

            // A key is a list of column names. Each of them needs such a replacement.
            let replacements: Option<(Vec<i64>, Vec<_>)> =
                text(unique_key.first()).split(',').map(replacement_of).collect();
            let Some((numbers, columns)) = replacements else { continue };
            // A statement that stores the whole key cannot come before any of these.
            let first_number = numbers.into_iter().max().unwrap_or(i64::MAX);
            if has_matching_row(connection, &self.numbered_between(first_number, self.max_number), &columns).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds the rows of `table` that sqloutbox has numbered. Those that litepost numbered have an origin. The table
    /// may lack that column, or both.
    async fn read(connection: &mut impl SchemaConnection, table: &str) -> Result<Self, SqlFault> {
        let numbered_rows = format!("FROM {table} WHERE {SEQ_COLUMN} != 0");
        for from_where in [format!("{numbered_rows} AND {ORIGIN_COLUMN} = ''"), numbered_rows] {
            // Adding a large literal makes PostgreSQL return a bigint whatever the column's width.
            let sql = format!("SELECT max({SEQ_COLUMN}) + 0 * 4294967296 {from_where}");
            match connection.ask(&sql, &[]).await {
                Ok(rows) => {
                    return Ok(Self { from_where, max_number: integer(rows.first().and_then(|row| row.first())) });
                }
                Err(SqlFault::Rejected(_)) => {}
                Err(fault) => return Err(fault),
            }
        }
        Ok(Self::default())
    }
}

/// Whether one of the rows that `from_where` selects has these values.
async fn has_matching_row(
    connection: &mut impl SchemaConnection,
    from_where: &str,
    columns: &[(String, BindValue)],
) -> Result<bool, SqlFault> {
    if let Some(has_match) = query_matching_row(connection, from_where, columns).await? {
        return Ok(has_match);
    }

    // The comparison was refused. A type without `=`, such as PostgreSQL's json, is compared as text. A missing column
    // matches nothing.
    let mut columns = columns.to_vec();
    for column in &mut columns {
        if query_matching_row(connection, from_where, std::slice::from_ref(column)).await?.is_none() {
            let (name, _) = column;
            *name = format!("CAST({name} AS TEXT)");
        }
    }
    Ok(query_matching_row(connection, from_where, &columns).await? == Some(true))
}

/// Whether one of the rows that `from_where` selects has these values.
/// `None` if the destination refuses the comparison.
async fn query_matching_row(
    connection: &mut impl SchemaConnection,
    from_where: &str,
    columns: &[(String, BindValue)],
) -> Result<Option<bool>, SqlFault> {
    let mut sql = format!("SELECT {SEQ_COLUMN} {from_where}");
    let mut values = Vec::new();
    for (name, value) in columns {
        if matches!(value, BindValue::Null) {
            sql.extend([" AND ", name.as_str(), " IS NULL"]);
        } else {
            sql.extend([" AND ", name.as_str(), " = ?"]);
            values.push(value.clone());
        }
    }
    sql.push_str(" LIMIT 1");

    let Ok(query) = translate(&sql, &ArgumentShape::Positional(values.len()), connection.dialect()) else {
        return Ok(None);
    };
    match connection.ask(&query.sql, &values).await {
        Ok(rows) => Ok(Some(!rows.is_empty())),
        Err(SqlFault::Rejected(_)) => Ok(None),
        Err(fault) => Err(fault),
    }
}
