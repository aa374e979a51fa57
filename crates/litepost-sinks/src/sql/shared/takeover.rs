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
const UNIQUE_KEYS: &str = "SELECT group_concat(name) FROM pragma_table_info(?1) WHERE pk > 0 UNION ALL \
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
        let headers: serde_json::Value = serde_json::from_str(headers).ok().filter(|_| event.only_for.is_none())?;
        let fields = Self::deserialize(headers.get(UNCONFIRMED_HEADER)?).ok()?;
        Some(Self { number: headers.get(SEQ_HEADER)?.as_i64()?, ..fields })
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
    tables: HashMap<String, OldRows>,
}

#[derive(Clone, Debug, Default)]
struct OldRows {
    /// `FROM … WHERE …`, selecting them.
    from: String,
    /// Their highest number; 0 if there are none.
    highest: i64,
}

impl SqloutboxTakeover {
    /// Looks for the row that `planned` writes.
    pub(crate) async fn check(
        &mut self,
        target: &mut impl SchemaConnection,
        event: &UnconfirmedHeader,
        planned: &PlannedStatement,
    ) -> Result<TakeoverVerdict, SqlFault> {
        let Some(row) = written_row(&planned.text.sql, target.dialect()) else { return Ok(TakeoverVerdict::Pending) };
        if !self.tables.contains_key(&row.table) {
            let old = OldRows::read(target, &row.table).await?;
            self.tables.insert(row.table.clone(), old);
        }
        let number = event.number;
        let Some(old) = self.tables.get(&row.table).filter(|old| number <= old.highest) else {
            return Ok(TakeoverVerdict::Pending);
        };
        let value = |(name, at): &(String, usize)| Some((name.clone(), planned.values.get(*at)?.clone()));
        let written: Vec<(String, BindValue)> = row.columns.iter().filter_map(value).collect();
        let mut columns = written.clone();
        columns.retain(|(name, _)| !event.changed.contains(&column_key(name)));
        // An inserted NULL may have become a generated key.
        columns.retain(|(_, value)| row.is_update || !matches!(value, BindValue::Null));
        // Numbers above the queue's last one come from another host or an earlier file.
        let shared = old.highest > event.last;
        if shared && (!event.active || columns.is_empty()) {
            return Ok(TakeoverVerdict::Pending);
        }
        // Such an UPDATE is harmless to repeat.
        if !event.active && row.is_update && !event.unverifiable {
            return Ok(TakeoverVerdict::Pending);
        }
        let table = &row.table;
        let applied = || {
            if event.active {
                return TakeoverVerdict::Applied;
            }
            ambiguous(&format!(
                "{table} has a matching row for {SEQ_COLUMN} = {number}: either sqloutbox applied this statement in its \
                 first batch, or an earlier file used the number"
            ))
        };
        let own = old.between(number, number);
        if holds(target, &own, &columns).await? || (!shared && old.was_replaced(target, event, table, &written).await?)
        {
            return Ok(applied());
        }
        if event.unverifiable {
            let later = if shared { event.later } else { Some((number + 1, event.last)) };
            if let Some((first, last)) = later
                && holds(target, &old.between(first, last), &columns).await?
            {
                return Ok(ambiguous(&format!(
                    "the row in {table} has the {SEQ_COLUMN} of a statement after this UPDATE ({number}), and sqloutbox \
                     did not record whether the UPDATE succeeded"
                )));
            }
        } else if let Some((first, last)) = event.later.filter(|_| !shared && (row.is_update || !columns.is_empty()))
            && holds(target, &old.between(first, last), &columns).await?
        {
            return Ok(applied());
        }
        if event.active && !shared && !row.is_update && !row.replaces && holds(target, &own, &[]).await? {
            return Ok(ambiguous(&format!(
                "{table} has a row with {SEQ_COLUMN} = {number} but other values: either sqloutbox inserted it for this \
                 statement, or another host used the number"
            )));
        }
        Ok(TakeoverVerdict::Pending)
    }
}

fn ambiguous(finding: &str) -> TakeoverVerdict {
    let message = format!(
        "{finding}; check the row, and replay this dead letter if the statement was not applied, otherwise discard it"
    );
    TakeoverVerdict::Ambiguous(Rejection::never("outbox_seq", message))
}

impl OldRows {
    /// `FROM … WHERE …`, selecting those with a number in the range.
    fn between(&self, first: i64, last: i64) -> String {
        format!("{} AND {SEQ_COLUMN} BETWEEN {first} AND {}", self.from, last.min(self.highest))
    }

    /// Whether sqloutbox has since replaced the row that has one of the statement's unique keys.
    async fn was_replaced(
        &self,
        target: &mut impl SchemaConnection,
        event: &UnconfirmedHeader,
        table: &str,
        written: &[(String, BindValue)],
    ) -> Result<bool, SqlFault> {
        if target.dialect() != Dialect::Sqlite || event.replaced.values().all(|&number| number > self.highest) {
            return Ok(false);
        }
        let keys = match target.ask(UNIQUE_KEYS, &[BindValue::Text(column_key(table))]).await {
            Err(SqlFault::Rejected(_)) => return Ok(false),
            keys => keys?,
        };
        for key in keys {
            let part = |name: &str| {
                let name = column_key(name);
                let column =
                    written.iter().find(|(own, value)| column_key(own) == name && *value != BindValue::Null)?;
                Some((*event.replaced.get(&name)?, column.clone()))
            };
            let parts: Option<(Vec<i64>, Vec<_>)> = text(key.first()).split(',').map(part).collect();
            let Some((numbers, columns)) = parts else { continue };
            let first = numbers.into_iter().max().unwrap_or(i64::MAX);
            if holds(target, &self.between(first, self.highest), &columns).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Rows that litepost numbered have an origin. The table may lack that column, or both.
    async fn read(target: &mut impl SchemaConnection, table: &str) -> Result<Self, SqlFault> {
        let numbered = format!("FROM {table} WHERE {SEQ_COLUMN} != 0");
        for from in [format!("{numbered} AND {ORIGIN_COLUMN} = ''"), numbered] {
            // Adding a large literal makes PostgreSQL return a bigint whatever the column's width.
            let sql = format!("SELECT max({SEQ_COLUMN}) + 0 * 4294967296 {from}");
            match target.ask(&sql, &[]).await {
                Ok(rows) => {
                    return Ok(Self { from, highest: integer(rows.first().and_then(|row| row.first())) });
                }
                Err(SqlFault::Rejected(_)) => {}
                Err(fault) => return Err(fault),
            }
        }
        Ok(Self::default())
    }
}

/// Whether one of the rows has these values.
async fn holds(
    target: &mut impl SchemaConnection,
    from: &str,
    columns: &[(String, BindValue)],
) -> Result<bool, SqlFault> {
    if let Some(found) = exists(target, from, columns).await? {
        return Ok(found);
    }
    // A type without `=`, such as PostgreSQL's json, is compared as text. A missing column holds nothing.
    let mut columns = columns.to_vec();
    for column in &mut columns {
        if exists(target, from, std::slice::from_ref(column)).await?.is_none() {
            column.0 = format!("CAST({} AS TEXT)", column.0);
        }
    }
    Ok(exists(target, from, &columns).await? == Some(true))
}

/// `None` if the destination refuses the comparison.
async fn exists(
    target: &mut impl SchemaConnection,
    from: &str,
    columns: &[(String, BindValue)],
) -> Result<Option<bool>, SqlFault> {
    let (mut sql, mut values) = (format!("SELECT {SEQ_COLUMN} {from}"), Vec::new());
    for (name, value) in columns {
        if matches!(value, BindValue::Null) {
            sql.extend([" AND ", name.as_str(), " IS NULL"]);
        } else {
            sql.extend([" AND ", name.as_str(), " = ?"]);
            values.push(value.clone());
        }
    }
    sql.push_str(" LIMIT 1");
    let Ok(query) = translate(&sql, &ArgumentShape::Positional(values.len()), target.dialect()) else {
        return Ok(None);
    };
    match target.ask(&query.sql, &values).await {
        Ok(rows) => Ok(Some(!rows.is_empty())),
        Err(SqlFault::Rejected(_)) => Ok(None),
        Err(fault) => Err(fault),
    }
}
