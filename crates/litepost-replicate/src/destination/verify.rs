//! Reads rows and keys from a target, for comparison with the source.

use std::collections::{HashMap, VecDeque};

use litepost_sql::dialect::MYSQL;

use super::batch::{StatementTemplate, key_batches, key_literals};
use super::dialect::ServerProfile;
use super::layout::{ColumnChange, ColumnLayout, TableLayout};
use super::session::TargetSession;
use super::value::{TypeKind, display_values};
use super::{RowDifference, refused, round_trip};
use crate::Error;
use crate::table::{ROWID_COLUMN, RowKey, SourceRow, SourceValue};

/// The source bytes whose rows are fetched together. libSQL limits the size of an answer.
const FETCH_BYTES: usize = 1 << 20;

/// The SQL that reads a column for comparison; NULL if it is not compared, or has yet to be added or retyped.
fn select_expression(server: &ServerProfile, target_column: &ColumnLayout) -> String {
    let name = server.quote(&target_column.name);
    match target_column.codec.kind {
        _ if target_column.change != ColumnChange::None || !target_column.is_compared() => "NULL".into(),
        TypeKind::Interval => format!("(extract(epoch FROM {name}) * 1000000)::bigint AS litepost_microseconds"),
        _ => name,
    }
}

/// Whether rows can be found by the source's key.
fn target_has_source_key(layout: &TableLayout, server: &ServerProfile) -> bool {
    layout.existing_table.is_some() && super::ddl::has_unchanged_key(layout, server) || layout.was_reset
}

/// The rows that differ in the target, by index into `rows`. They are fetched in parts of a bounded size.
pub(super) fn compare_rows(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    rows: &[SourceRow],
) -> Result<Vec<(usize, RowDifference)>, Error> {
    const NUMBER_OR_NULL_BYTES: usize = 40;
    let estimated_bytes = |value: &SourceValue| {
        if let SourceValue::Text(bytes) | SourceValue::Blob(bytes) = value { bytes.len() } else { NUMBER_OR_NULL_BYTES }
    };

    let mut differences = Vec::new();
    let mut part_start = 0;
    let mut part_bytes = 0;
    for (row_index, row) in rows.iter().enumerate() {
        part_bytes += row.iter().map(estimated_bytes).sum::<usize>();
        if part_bytes >= FETCH_BYTES || row_index + 1 == rows.len() {
            let part_differences = compare_part(session, layout, &rows[part_start..=row_index])?;
            differences
                .extend(part_differences.into_iter().map(|(index, difference)| (part_start + index, difference)));
            part_start = row_index + 1;
            part_bytes = 0;
        }
    }
    Ok(differences)
}

/// Fetches the target's rows with the keys of `rows`, and returns the differences by index into `rows`.
fn compare_part(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    rows: &[SourceRow],
) -> Result<Vec<(usize, RowDifference)>, Error> {
    let server = session.server().clone();
    let table = &layout.source;
    let rows = round_trip::apply_server_rounding(session, layout, rows)?;

    // The rows of both sides are matched by the SQL literals of their keys.
    let mut target_rows: HashMap<Vec<String>, SourceRow> = HashMap::new();
    if target_has_source_key(layout, &server) {
        let columns: Vec<String> =
            layout.target_columns.iter().map(|target_column| select_expression(&server, target_column)).collect();
        let template = StatementTemplate::by_key(&server, layout, &format!("SELECT {}", columns.join(", ")));
        let source_keys = rows.iter().map(|row| table.key.iter().map(move |column_index| &row[*column_index]));
        for batch in key_batches(&server, layout, &template, source_keys) {
            for row in session.query(&batch.sql())? {
                let key: RowKey = table
                    .key
                    .iter()
                    .map(|column_index| layout.target_columns[*column_index].codec.decode(row[*column_index].clone()))
                    .collect();
                target_rows.extend(key_literals(&server, layout, key.iter()).map(|key| (key, row)));
            }
        }
    }

    let mut differences = Vec::new();
    for (row_index, row) in rows.iter().enumerate() {
        let key = key_literals(&server, layout, table.key.iter().map(|column_index| &row[*column_index]));
        let Some(target_row) = key.and_then(|key| target_rows.remove(&key)) else {
            differences.push((row_index, RowDifference::Missing));
            continue;
        };

        let columns = table.columns.iter().zip(&layout.target_columns).zip(row.iter().zip(target_row));
        let differing_columns = columns.filter_map(|((column, target_column), (value, stored_value))| {
            (target_column.is_compared() && !target_column.codec.matches(value, stored_value))
                .then(|| column.name.clone())
        });
        let differing_columns: Vec<String> = differing_columns.collect();
        if !differing_columns.is_empty() {
            differences.push((row_index, RowDifference::Columns(differing_columns)));
        }
    }
    Ok(differences)
}

/// Matches rows by their values, for a table without a key. Returns the number of `rows` that the target lacks, and of
/// rows that only the target has.
pub(super) fn compare_all(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    rows: &[SourceRow],
) -> Result<(u64, u64), Error> {
    let server = session.server().clone();
    let rows = round_trip::apply_server_rounding(session, layout, rows)?;
    // The rowid column comes last, and the cutover has dropped or hidden it.
    let column_count =
        layout.target_columns.iter().take_while(|target_column| target_column.name != ROWID_COLUMN).count();
    let target_columns = &layout.target_columns[..column_count];

    // Rows are put in buckets by the values that have only one spelling, in which matching rows must agree.
    let bucket_key = |value_at: &dyn Fn(usize) -> SourceValue| -> Vec<Option<String>> {
        let exact_columns = target_columns.iter().enumerate().filter(|(_, target_column)| {
            target_column.is_compared()
                && matches!(
                    target_column.codec.kind,
                    TypeKind::Integer { .. } | TypeKind::Text { padded: false, .. } | TypeKind::Native(_)
                )
        });
        exact_columns
            .map(|(column_index, target_column)| {
                target_column
                    .codec
                    .encode(&value_at(column_index))
                    .ok()
                    .map(|target_value| server.literal(&target_value))
            })
            .collect()
    };
    let mut unmatched_rows: HashMap<_, VecDeque<&SourceRow>> = HashMap::new();
    for row in &*rows {
        unmatched_rows.entry(bucket_key(&|column_index| row[column_index].clone())).or_default().push_back(row);
    }

    let columns: Vec<String> =
        target_columns.iter().map(|target_column| select_expression(&server, target_column)).collect();
    let mut missing_count = rows.len() as u64;
    let mut extra_count = 0;
    for target_row in session.query(&format!("SELECT {} FROM {}", columns.join(", "), layout.quoted_table))? {
        let is_equal = |row: &&SourceRow| {
            target_columns.iter().zip(row.iter().zip(&target_row)).all(
                |(target_column, (source_value, stored_value))| {
                    !target_column.is_compared() || target_column.codec.matches(source_value, stored_value.clone())
                },
            )
        };
        let candidates = unmatched_rows.get_mut(&bucket_key(&|column_index| {
            target_columns[column_index].codec.decode(target_row[column_index].clone())
        }));
        match candidates.and_then(|rows| rows.remove(rows.iter().position(is_equal)?)) {
            Some(_) => missing_count -= 1,
            None => extra_count += 1,
        }
    }
    Ok((missing_count, extra_count))
}

/// Up to `limit` keys that follow `after` in the target's order, as the source would store them.
pub(super) fn read_keys(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    after: Option<&RowKey>,
    limit: usize,
) -> Result<Vec<RowKey>, Error> {
    let server = session.server().clone();
    if !target_has_source_key(layout, &server) {
        return Ok(Vec::new());
    }

    let key_columns: Vec<&ColumnLayout> =
        layout.source.key.iter().map(|column_index| &layout.target_columns[*column_index]).collect();
    let key_names = server.quote_list(layout.key_names());
    let filter = match after.map(|key| key_literals(&server, layout, key.iter())) {
        None => None,
        // MySQL uses no index for `(a, b) > (1, 2)`, so the comparison is written out column by column.
        Some(Some(literals)) if server.dialect == MYSQL => {
            let parts = key_columns.iter().zip(&literals).rev();
            let condition = parts.fold("FALSE".to_owned(), |later_columns_condition, (target_column, literal)| {
                format!(
                    "({0} > {literal} OR {0} = {literal} AND {later_columns_condition})",
                    server.quote(&target_column.name)
                )
            });
            Some(condition)
        }
        Some(Some(literals)) => Some(format!("({key_names}) > ({})", literals.join(", "))),
        // `after` cannot be converted to the types of the target's key.
        Some(None) => return Err(impossible_key_error(layout, after.map_or(&[], Vec::as_slice))),
    };

    let columns: Vec<String> =
        key_columns.iter().map(|target_column| select_expression(&server, target_column)).collect();
    let limit = limit.min(100_000_000);
    let rows = session.query(&format!(
        "SELECT {} FROM {} ORDER BY {key_names} LIMIT {limit}",
        columns.join(", "),
        layout.table_and_filter(&server, filter)
    ))?;

    let decode_key = |row: SourceRow| -> RowKey {
        key_columns.iter().zip(row).map(|(target_column, value)| target_column.codec.decode(value)).collect()
    };
    let keys: Vec<RowKey> = rows.into_iter().map(decode_key).collect();
    // A key that cannot be converted back could be neither looked up nor deleted.
    match keys.iter().find(|key| key_literals(&server, layout, key.iter()).is_none()) {
        Some(key) => Err(impossible_key_error(layout, key)),
        None => Ok(keys),
    }
}

fn impossible_key_error(layout: &TableLayout, key: &[SourceValue]) -> Error {
    let message = format!(
        "the target's table {} has the key {}, which cannot come from SQLite",
        layout.name,
        display_values(key.iter())
    );
    refused(message, "delete that row in the target")
}
