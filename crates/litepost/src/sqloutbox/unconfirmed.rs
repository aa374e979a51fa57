//! Marks the rows that sqloutbox may have applied without confirming them.
//!
//! sqloutbox executes a whole batch, but confirms nothing after a failed row, and nothing at all when it is killed. Every
//! row in the queue when the bridge starts gets a header with what the queue knows about it; SQL destinations use it to
//! look the row up by its `outbox_seq`. Invariant: reads only, and rows enqueued later get no header.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use rusqlite::{Connection, params};
use serde_json::{Value, json};

use super::layout::SqloutboxTables;
use super::{DOING, lock, payload};
use crate::error::{ErrorContext as _, StoreError};

/// The header of a row that sqloutbox may have applied. Its value is an object:
///
/// - `last`: the highest number in the queue;
/// - `active`: sqloutbox's daemon is known to have worked on this queue;
/// - `later`: the first and last number of later UPDATEs of the same row, which overwrite its `outbox_seq`;
/// - `unverifiable`: an UPDATE whose effect lasts but shows in no value, because it or a later one is relative (`n = n + ?`);
/// - `replaced`: by column, the next `INSERT OR REPLACE` that stores one of this statement's values in it;
/// - `changed`: the columns that later statements assign, as [`column_key`] spells them.
pub const UNCONFIRMED_HEADER: &str = "sqloutbox-unconfirmed";

/// Rows searched for later UPDATEs. Only one batch can be unconfirmed, and its default size is 500.
const WINDOW: u32 = 20_000;
/// Longer values are not indexed as possible keys.
const KEY_BYTES_MAX: usize = 512;

/// A column's name without quotes, qualifier or case: the last word of `text`.
#[must_use]
pub fn column_key(text: &str) -> String {
    let mut words = text.rsplit(|c: char| !c.is_alphanumeric() && c != '_');
    words.find(|word| !word.is_empty()).unwrap_or_default().to_lowercase()
}

/// One namespace's queue as the bridge first found it.
#[derive(Default)]
pub(super) struct UnconfirmedRows {
    last: i64,
    active: bool,
    /// Rows whose failure sqloutbox recorded.
    failed: Vec<i64>,
    /// UPDATEs by all values of their WHERE clause.
    by_filter: HashMap<String, SameRowUpdates>,
    /// UPDATEs by the first value of their WHERE clause; those without one are under the empty string.
    by_first_value: HashMap<String, SameRowUpdates>,
    /// The last relative UPDATE, by column and text of the WHERE clause.
    relative: HashMap<String, HashMap<String, i64>>,
    /// Columns assigned by `ON CONFLICT DO UPDATE`.
    upserted: BTreeSet<String>,
    /// The numbers of `INSERT OR REPLACE` statements, ascending, by value and column.
    replacements: HashMap<String, HashMap<String, Vec<i64>>>,
}

/// UPDATEs that appear to address the same row.
#[derive(Default)]
struct SameRowUpdates {
    /// In ascending order.
    numbers: Vec<i64>,
    /// Each assigned column, with the last UPDATE that assigns it.
    columns: HashMap<String, i64>,
    /// The last UPDATE that derives a column from its old value.
    relative: HashMap<String, i64>,
    /// The last UPDATE that overwrites a column, with the text of its WHERE clause.
    absolute: HashMap<String, (i64, String)>,
}

impl UnconfirmedRows {
    pub(super) fn read(connection: &Connection, layout: SqloutboxTables, namespace: &str) -> Result<Self, StoreError> {
        // Only the daemon removes rows or seeds the sequence, so without it the queue is numbered like the log.
        let (last, advanced): (i64, bool) = connection
            .query_row(
                "SELECT coalesce((SELECT max(seq) FROM main.outbox_queue WHERE namespace = ?1), 0), \
                 EXISTS (SELECT 1 FROM main.litepost_receipt_imported WHERE namespace = ?1) \
                 OR coalesce((SELECT min(seq) FROM main.outbox_queue), 0) \
                 > coalesce((SELECT max(seq) FROM main.litepost_outbox), 0) + 1 \
                 OR EXISTS (SELECT 1 FROM main.outbox_sync_log AS l WHERE namespace = ?1 AND NOT EXISTS \
                 (SELECT 1 FROM main.litepost_meta WHERE name = 'sqloutbox_kept:' || l.seq))",
                [namespace],
                |row| Ok((row.get(0)?, row.get(1)?)),
            )
            .doing(DOING)?;
        let mut found = Self { last, ..Self::default() };
        let failed = if layout.attempts { "coalesce(attempts > 0, 0)" } else { "0" };
        let mut statement = connection
            .prepare(&format!(
                "SELECT seq, tag, payload, {failed} FROM main.outbox_queue WHERE namespace = ?1 AND synced = 0 \
                 ORDER BY seq LIMIT ?2"
            ))
            .doing(DOING)?;
        let mut rows = statement.query(params![namespace, WINDOW]).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            let text = |at: usize| row.get_ref(at).ok().and_then(|value| value.as_str().ok()).unwrap_or_default();
            let seq = row.get(0).doing(DOING)?;
            if row.get::<_, bool>(3).doing(DOING)? {
                found.failed.push(seq);
            }
            found.index(seq, text(1), text(2));
        }
        let has_run = connection.path().is_some_and(|path| lock::daemon_has_run(Path::new(path)));
        found.active = advanced || has_run || !found.failed.is_empty();
        Ok(found)
    }

    fn index(&mut self, seq: i64, sql: &str, args: &str) {
        let Some((set, filter)) = update(sql, args) else {
            let sql = sql.to_lowercase();
            if let Some((_, set)) = sql.split_once("do update") {
                self.upserted.extend(assigned(set));
            }
            for (column, value) in replacement(&sql, args).unwrap_or_default() {
                self.replacements.entry(value.to_owned()).or_default().entry(column).or_default().push(seq);
            }
            return;
        };
        let (condition, assignments) = (&sql[set.len()..], assignments(set));
        let first = filter.first().copied().unwrap_or_default().to_owned();
        for updates in [self.by_filter.entry(filter.join(",")), self.by_first_value.entry(first)] {
            let updates = updates.or_default();
            updates.numbers.push(seq);
            updates.columns.extend(assigned(set).map(|column| (column, seq)));
        }
        let updates = self.by_filter.entry(filter.join(",")).or_default();
        for (column, is_relative) in assignments {
            if is_relative {
                self.relative.entry(column.clone()).or_default().insert(condition.to_owned(), seq);
                updates.relative.insert(column, seq);
            } else {
                updates.absolute.insert(column, (seq, condition.to_owned()));
            }
        }
    }

    /// Whether only its own number can show that an UPDATE succeeded, and the row's final values depend on it.
    fn is_unverifiable(&self, seq: i64, sql: &str, args: &str) -> bool {
        let Some((set, filter)) = update(sql, args).filter(|_| !self.failed.contains(&seq)) else { return false };
        let (condition, same_row) = (&sql[set.len()..], self.by_filter.get(&filter.join(",")));
        assignments(set).iter().any(|(column, is_relative)| {
            let absolute = same_row.and_then(|updates| updates.absolute.get(column));
            let is_overwritten = absolute.is_some_and(|(last, text)| *last > seq && text == condition);
            // A WHERE clause with another text may select the same row.
            let others = self.relative.get(column).into_iter().flatten().filter(|(text, _)| *text != condition);
            let mut relative = others.map(|(_, last)| last).chain(same_row.and_then(|own| own.relative.get(column)));
            !is_overwritten && (*is_relative || relative.any(|last| *last > seq))
        })
    }

    /// The value of [`UNCONFIRMED_HEADER`] for a row; `None` if it was enqueued after the bridge started.
    pub(super) fn header(&self, seq: i64, sql: &str, args: &str) -> Option<Value> {
        if seq > self.last {
            return None;
        }
        let mut header = json!({ "last": self.last, "active": self.active });
        let mut changed: BTreeSet<&str> = self.upserted.iter().map(String::as_str).collect();
        let mut later: Option<(i64, i64)> = None;
        for updates in self.updates_of_the_same_row(seq, sql, args) {
            let after = &updates.numbers[updates.numbers.partition_point(|&number| number <= seq)..];
            if let (Some(&first), Some(&last)) = (after.first(), after.last()) {
                later = Some(later.map_or((first, last), |(from, to)| (from.min(first), to.max(last))));
            }
            changed.extend(updates.columns.iter().filter(|(_, last)| **last > seq).map(|(column, _)| column.as_str()));
        }
        if let Some(later) = later {
            header["later"] = json!(later);
        }
        if self.is_unverifiable(seq, sql, args) {
            header["unverifiable"] = json!(true);
        }
        if !changed.is_empty() {
            header["changed"] = json!(changed);
        }
        let replaced = self.next_replacements(seq, sql, args);
        if !replaced.is_empty() {
            header["replaced"] = json!(replaced);
        }
        Some(header)
    }

    fn next_replacements(&self, seq: i64, sql: &str, args: &str) -> BTreeMap<&str, i64> {
        let mut next = BTreeMap::new();
        if self.replacements.is_empty() {
            return next;
        }
        let values = update(sql, args).map_or_else(|| payload::values(args), |(_, filter)| filter);
        for (column, numbers) in values.into_iter().filter_map(|value| self.replacements.get(value)).flatten() {
            if let Some(&number) = numbers.get(numbers.partition_point(|&number| number <= seq)) {
                next.entry(column.as_str()).and_modify(|first: &mut i64| *first = number.min(*first)).or_insert(number);
            }
        }
        next
    }

    /// The UPDATEs whose success shows that sqloutbox sent this statement before them.
    fn updates_of_the_same_row(&self, seq: i64, sql: &str, args: &str) -> Vec<&SameRowUpdates> {
        if self.by_filter.is_empty() || self.failed.contains(&seq) {
            return Vec::new();
        }
        if let Some((_, filter)) = update(sql, args) {
            return self.by_filter.get(&filter.join(",")).into_iter().collect();
        }
        let values = payload::values(args).into_iter().chain([""]);
        values.filter_map(|value| self.by_first_value.get(value)).collect()
    }
}

/// An UPDATE's text up to its WHERE clause, and that clause's values. sqloutbox splits it at the same word.
fn update<'a>(sql: &'a str, args: &'a str) -> Option<(&'a str, Vec<&'a str>)> {
    if !sql.trim_start().get(..6)?.eq_ignore_ascii_case("update") {
        return None;
    }
    let (set, filter) = sql.split_at(sql.to_ascii_lowercase().find(" where ").unwrap_or(sql.len()));
    let mut values = payload::values(args);
    let filter = values.split_off(values.len().saturating_sub(filter.matches('?').count()));
    Some((set, filter))
}

/// The columns and bind values of an `INSERT OR REPLACE`, given in lower case.
fn replacement<'a>(sql: &str, args: &'a str) -> Option<Vec<(String, &'a str)>> {
    let (head, rest) = sql.split_once('(')?;
    head.split_whitespace().take(3).eq(["insert", "or", "replace"]).then_some(())?;
    let (columns, rest) = rest.split_once(')')?;
    let expressions = rest.split_once('(')?.1.split([',', ')']);
    let mut values = payload::values(args).into_iter();
    // Columns and values stay aligned only up to the first expression that is not a parameter.
    let bound = columns.split(',').zip(expressions).take_while(|(_, expression)| expression.trim() == "?");
    let pairs = bound.filter_map(|(column, _)| Some((column_key(column), values.next()?)));
    Some(pairs.filter(|(_, value)| value.len() <= KEY_BYTES_MAX).collect())
}

/// The columns that an UPDATE assigns, each with whether its new value reads one of them.
fn assignments(update: &str) -> Vec<(String, bool)> {
    // Without string literals, which may contain anything.
    let text = update.split('\'').step_by(2).collect::<String>().to_lowercase();
    let mut depth = 0_i32;
    let items = text.split(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == ',' && depth == 0
    });
    let items: Vec<_> =
        items.filter_map(|item| item.split_once('=')).map(|(name, value)| (column_key(name), value)).collect();
    // The name of a function is not a column.
    let reads = |value: &str| {
        let words = value.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_');
        words.filter(|word| !word.ends_with('(')).map(column_key).any(|word| items.iter().any(|(own, _)| *own == word))
    };
    items.iter().map(|(column, value)| (column.clone(), reads(value))).collect()
}

/// The columns before each `=`.
fn assigned(set: &str) -> impl Iterator<Item = String> {
    set.rsplit('=').skip(1).map(column_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assignment_is_relative_if_it_reads_an_assigned_column() {
        for (set, expected) in [
            ("n = ?, note = 'n, m = n'", [false, false]),
            ("n = coalesce(\"N\", 0) + ?, date = date(?, 'utc')", [true, false]),
            ("a = b, b = CASE WHEN c = ? THEN a END", [true, true]),
        ] {
            let found: Vec<bool> = assignments(&format!("UPDATE t SET {set}")).iter().map(|item| item.1).collect();
            assert_eq!(found, expected, "{set}");
        }
    }
}
