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
const MAX_INDEXED_ROWS: u32 = 20_000;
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
    last_seq: i64,
    was_daemon_active: bool,
    /// Rows whose failure sqloutbox recorded.
    failed_seqs: Vec<i64>,
    /// UPDATEs by all values of their WHERE clause.
    updates_by_where_values: HashMap<String, SameRowUpdates>,
    /// UPDATEs by the first value of their WHERE clause; those without one are under the empty string.
    updates_by_first_value: HashMap<String, SameRowUpdates>,
    /// The last relative UPDATE, by column and text of the WHERE clause.
    last_relative_by_column_and_clause: HashMap<String, HashMap<String, i64>>,
    /// Columns assigned by `ON CONFLICT DO UPDATE`.
    upserted_columns: BTreeSet<String>,
    /// The numbers of `INSERT OR REPLACE` statements, ascending, by value and column.
    replacements: HashMap<String, HashMap<String, Vec<i64>>>,
}

/// UPDATEs that appear to address the same row.
#[derive(Default)]
struct SameRowUpdates {
    /// In ascending order.
    seqs: Vec<i64>,
    /// Each assigned column, with the last UPDATE that assigns it.
    last_assignment: HashMap<String, i64>,
    /// The last UPDATE that derives a column from its old value.
    last_relative: HashMap<String, i64>,
    /// The last UPDATE that overwrites a column, with the text of its WHERE clause.
    last_overwrite: HashMap<String, (i64, String)>,
}

impl UnconfirmedRows {
    /// Indexes the pending statements in sqloutbox's queue, and finds out whether its daemon has worked on that queue.
    pub(super) fn read(connection: &Connection, layout: SqloutboxTables, namespace: &str) -> Result<Self, StoreError> {
        // The daemon's traces are receipts imported from it, a queue that starts beyond the log's end, and entries of
        // its sync log that litepost has not marked as its own (`sqloutbox_kept:`). Only the daemon removes rows or
        // seeds the sequence, so without it the queue is numbered like the log.
        let (last_seq, has_daemon_traces): (i64, bool) = connection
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
        let mut unconfirmed = Self { last_seq, ..Self::default() };

        let has_attempts_column = layout.attempts;
        let has_failed_sql = if has_attempts_column { "coalesce(attempts > 0, 0)" } else { "0" };
        let mut statement = connection
            .prepare(&format!(
                "SELECT seq, tag, payload, {has_failed_sql} FROM main.outbox_queue WHERE namespace = ?1 AND synced = 0 \
                 ORDER BY seq LIMIT ?2"
            ))
            .doing(DOING)?;
        let mut rows = statement.query(params![namespace, MAX_INDEXED_ROWS]).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            let text_column =
                |index: usize| row.get_ref(index).ok().and_then(|value| value.as_str().ok()).unwrap_or_default();
            let seq = row.get(0).doing(DOING)?;
            let has_failed: bool = row.get(3).doing(DOING)?;
            if has_failed {
                unconfirmed.failed_seqs.push(seq);
            }

            // sqloutbox stores the SQL in `tag`, and its bind values in `payload`.
            let sql = text_column(1);
            let args = text_column(2);
            unconfirmed.index_statement(seq, sql, args);
        }

        let has_daemon_run = connection.path().is_some_and(|path| lock::daemon_has_run(Path::new(path)));
        unconfirmed.was_daemon_active = has_daemon_traces || has_daemon_run || !unconfirmed.failed_seqs.is_empty();
        Ok(unconfirmed)
    }

    /// Records which rows and columns the statement `seq` writes. `args` is the JSON array of its bind values.
    fn index_statement(&mut self, seq: i64, sql: &str, args: &str) {
        let Some((set_clause, where_values)) = split_update(sql, args) else {
            // Not an UPDATE, but an upsert or an `INSERT OR REPLACE` can also change an existing row.
            let sql = sql.to_lowercase();
            if let Some((_, set_clause)) = sql.split_once("do update") {
                self.upserted_columns.extend(assigned_columns(set_clause));
            }
            for (column, value) in parse_replacement(&sql, args).unwrap_or_default() {
                let seqs_by_column = self.replacements.entry(value.to_owned()).or_default();
                seqs_by_column.entry(column).or_default().push(seq);
            }
            return;
        };

        let where_clause = &sql[set_clause.len()..];
        let assignments = parse_assignments(set_clause);

        // UPDATEs with the same values in their WHERE clauses are taken to address the same row. The index by first
        // value serves other statements, such as the INSERT that has this value as its key.
        let first_value = where_values.first().copied().unwrap_or_default().to_owned();
        for updates in
            [self.updates_by_where_values.entry(where_values.join(",")), self.updates_by_first_value.entry(first_value)]
        {
            let updates = updates.or_default();
            updates.seqs.push(seq);
            updates.last_assignment.extend(assigned_columns(set_clause).map(|column| (column, seq)));
        }

        // A relative assignment, such as `n = n + ?`, depends on the old value.
        let updates = self.updates_by_where_values.entry(where_values.join(",")).or_default();
        for (column, is_relative) in assignments {
            if is_relative {
                self.last_relative_by_column_and_clause
                    .entry(column.clone())
                    .or_default()
                    .insert(where_clause.to_owned(), seq);
                updates.last_relative.insert(column, seq);
            } else {
                updates.last_overwrite.insert(column, (seq, where_clause.to_owned()));
            }
        }
    }

    /// Whether the row's final values depend on this UPDATE, but cannot show whether it was applied. That is so if it
    /// or a later UPDATE assigns one of its columns relatively (`n = n + ?`), and no later one overwrites that column.
    /// Only finding this `seq` in the destination's `outbox_seq` column then shows that the UPDATE succeeded.
    fn is_unverifiable(&self, seq: i64, sql: &str, args: &str) -> bool {
        let Some((set_clause, where_values)) = split_update(sql, args).filter(|_| !self.failed_seqs.contains(&seq))
        else {
            return false;
        };
        let where_clause = &sql[set_clause.len()..];
        let same_row_updates = self.updates_by_where_values.get(&where_values.join(","));

        parse_assignments(set_clause).iter().any(|(column, is_relative)| {
            let last_overwrite = same_row_updates.and_then(|updates| updates.last_overwrite.get(column));
            let is_overwritten =
                last_overwrite.is_some_and(|(overwrite_seq, clause)| *overwrite_seq > seq && clause == where_clause);

            // A WHERE clause with another text may select the same row.
            let relative_by_clause = self.last_relative_by_column_and_clause.get(column).into_iter().flatten();
            let other_clause_seqs =
                relative_by_clause.filter(|(clause, _)| *clause != where_clause).map(|(_, relative_seq)| relative_seq);
            let same_row_seq = same_row_updates.and_then(|updates| updates.last_relative.get(column));
            let mut relative_seqs = other_clause_seqs.chain(same_row_seq);
            !is_overwritten && (*is_relative || relative_seqs.any(|relative_seq| *relative_seq > seq))
        })
    }

    /// The value of [`UNCONFIRMED_HEADER`] for a statement in sqloutbox's queue; `None` if it was enqueued after
    /// litepost first read that queue. sqloutbox may have applied the statement without recording that. The header
    /// tells a destination which later statements may have overwritten the evidence.
    pub(super) fn header(&self, seq: i64, sql: &str, args: &str) -> Option<Value> {
        if seq > self.last_seq {
            return None;
        }
        let mut header = json!({ "last": self.last_seq, "active": self.was_daemon_active });

        // Collect the first and last later UPDATE of the same row, and the columns that may have changed since.
        let mut changed_columns: BTreeSet<&str> = self.upserted_columns.iter().map(String::as_str).collect();
        let mut later_update_range: Option<(i64, i64)> = None;
        for updates in self.updates_of_the_same_row(seq, sql, args) {
            let first_later_index = updates.seqs.partition_point(|&update_seq| update_seq <= seq);
            let later_seqs = &updates.seqs[first_later_index..];
            if let (Some(&first), Some(&last)) = (later_seqs.first(), later_seqs.last()) {
                later_update_range =
                    Some(later_update_range.map_or((first, last), |(from, to)| (from.min(first), to.max(last))));
            }
            let later_assignments = updates.last_assignment.iter().filter(|(_, update_seq)| **update_seq > seq);
            changed_columns.extend(later_assignments.map(|(column, _)| column.as_str()));
        }

        if let Some(later_update_range) = later_update_range {
            header["later"] = json!(later_update_range);
        }
        if self.is_unverifiable(seq, sql, args) {
            header["unverifiable"] = json!(true);
        }
        if !changed_columns.is_empty() {
            header["changed"] = json!(changed_columns);
        }
        let replacement_by_column = self.next_replacements(seq, sql, args);
        if !replacement_by_column.is_empty() {
            header["replaced"] = json!(replacement_by_column);
        }
        Some(header)
    }

    /// By column, the first `INSERT OR REPLACE` after `seq` that stores one of this statement's values in it. Of an
    /// UPDATE, only the values of the WHERE clause count.
    fn next_replacements(&self, seq: i64, sql: &str, args: &str) -> BTreeMap<&str, i64> {
        let mut next_by_column = BTreeMap::new();
        if self.replacements.is_empty() {
            return next_by_column;
        }

        let values = split_update(sql, args).map_or_else(|| payload::values(args), |(_, where_values)| where_values);
        for (column, seqs) in values.into_iter().filter_map(|value| self.replacements.get(value)).flatten() {
            let first_later_index = seqs.partition_point(|&replacement_seq| replacement_seq <= seq);
            if let Some(&next_seq) = seqs.get(first_later_index) {
                next_by_column
                    .entry(column.as_str())
                    .and_modify(|earliest_seq: &mut i64| *earliest_seq = next_seq.min(*earliest_seq))
                    .or_insert(next_seq);
            }
        }
        next_by_column
    }

    /// The queued UPDATEs that appear to address this statement's row. If a later one was applied, sqloutbox has sent
    /// this statement too. Empty for a statement that is known to have failed.
    fn updates_of_the_same_row(&self, seq: i64, sql: &str, args: &str) -> Vec<&SameRowUpdates> {
        if self.updates_by_where_values.is_empty() || self.failed_seqs.contains(&seq) {
            return Vec::new();
        }
        if let Some((_, where_values)) = split_update(sql, args) {
            return self.updates_by_where_values.get(&where_values.join(",")).into_iter().collect();
        }

        // Any value of another statement may be its row's key. UPDATEs without a WHERE value are under "".
        let values = payload::values(args).into_iter().chain([""]);
        values.filter_map(|value| self.updates_by_first_value.get(value)).collect()
    }
}

/// An UPDATE's text up to its WHERE clause, and that clause's values. sqloutbox splits it at the same word.
fn split_update<'a>(sql: &'a str, args: &'a str) -> Option<(&'a str, Vec<&'a str>)> {
    if !sql.trim_start().get(..6)?.eq_ignore_ascii_case("update") {
        return None;
    }

    let where_offset = sql.to_ascii_lowercase().find(" where ").unwrap_or(sql.len());
    let (set_clause, where_clause) = sql.split_at(where_offset);

    // The WHERE clause has the statement's last parameters.
    let mut values = payload::values(args);
    let where_parameter_count = where_clause.matches('?').count();
    let where_values = values.split_off(values.len().saturating_sub(where_parameter_count));
    Some((set_clause, where_values))
}

/// The columns and bind values of an `INSERT OR REPLACE`, given in lower case.
fn parse_replacement<'a>(sql: &str, args: &'a str) -> Option<Vec<(String, &'a str)>> {
    let (before_columns, rest) = sql.split_once('(')?;
    if !before_columns.split_whitespace().take(3).eq(["insert", "or", "replace"]) {
        return None;
    }

    let (columns, after_columns) = rest.split_once(')')?;
    let (_, values_list) = after_columns.split_once('(')?;
    let expressions = values_list.split([',', ')']);
    let mut values = payload::values(args).into_iter();

    // Columns and values stay aligned only up to the first expression that is not a parameter.
    let parameter_columns = columns.split(',').zip(expressions).take_while(|(_, expression)| expression.trim() == "?");
    let pairs = parameter_columns.filter_map(|(column, _)| Some((column_key(column), values.next()?)));
    // The values are used to recognise rows, so keep only those short enough to be a key.
    Some(pairs.filter(|(_, value)| value.len() <= KEY_BYTES_MAX).collect())
}

/// The columns that an UPDATE assigns, each with whether its new value reads one of them.
fn parse_assignments(update_sql: &str) -> Vec<(String, bool)> {
    // Without string literals, which may contain anything.
    let text = update_sql.split('\'').step_by(2).collect::<String>().to_lowercase();

    let mut parenthesis_depth = 0_i32;
    let items = text.split(|c| {
        parenthesis_depth += i32::from(c == '(') - i32::from(c == ')');
        c == ',' && parenthesis_depth == 0
    });
    // `column_key` takes the last word, which drops `UPDATE t SET`, qualifiers and quotes.
    let assignments: Vec<_> = items
        .filter_map(|item| item.split_once('='))
        .map(|(target, expression)| (column_key(target), expression))
        .collect();

    // The name of a function is not a column.
    let reads_assigned_column = |expression: &str| {
        let words = expression.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_');
        words
            .filter(|word| !word.ends_with('('))
            .map(column_key)
            .any(|word| assignments.iter().any(|(column, _)| *column == word))
    };
    assignments.iter().map(|(column, expression)| (column.clone(), reads_assigned_column(expression))).collect()
}

/// The columns before each `=`.
fn assigned_columns(set_clause: &str) -> impl Iterator<Item = String> {
    set_clause.rsplit('=').skip(1).map(column_key)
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
            let found: Vec<bool> =
                parse_assignments(&format!("UPDATE t SET {set}")).iter().map(|item| item.1).collect();
            assert_eq!(found, expected, "{set}");
        }
    }
}
