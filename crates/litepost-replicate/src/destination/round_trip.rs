//! Asks PostgreSQL what becomes of the values of a type that litepost does not know.
//!
//! Invariant: such a value is exact only if the server writes it back as the same text. Without rounding, a transaction
//! that contains any other fails.

use std::borrow::Cow;
use std::sync::Arc;

use super::batch::{RowListSyntax, StatementTemplate, display_row_key};
use super::dialect::ServerProfile;
use super::layout::{ColumnLayout, TableLayout};
use super::session::{StepFault, TargetSession, bool_at, text_at};
use super::value::{TargetValue, TypeKind};
use super::writer::{TargetWriter, WriteFailure};
use crate::table::{SourceRow, SourceValue};

/// The text in the error that an inexact value causes. The column's quoted name follows it.
pub(super) const ALTERED_VALUE_MARKER: &str = "litepost: the value is altered in ";

/// Why such a value does not fit.
pub(super) const INEXACT_REASON: &str = "the target would store other text, and litepost does not know whether the type keeps the value; --round permits this";

/// A value as the server would store it.
pub(super) struct RoundTripValue {
    text: String,
    pub(super) is_exact: bool,
}

/// SQL for the stored text of `column1`, and for whether that is exact. A cast to `text` need not give what a query returns.
fn round_trip_sql(target_column: &ColumnLayout) -> (String, String) {
    let stored_sql = format!("format('%s', column1::{})", target_column.sql_type);
    // The server quotes the elements of both arrays alike.
    let sent_sql = if target_column.codec.kind == TypeKind::Array { "column1::text[]::text" } else { "column1" };
    let is_exact_sql = format!("{stored_sql} = {sent_sql}");
    (stored_sql, is_exact_sql)
}

/// The rows that have a value to send for the column `column_index`, by index, with its literal.
fn column_literals(
    server: &ServerProfile,
    layout: &TableLayout,
    column_index: usize,
    rows: &[SourceRow],
) -> Vec<(usize, String)> {
    let to_literal = |(row_index, row): (usize, &SourceRow)| {
        let target_value = layout.target_columns[column_index]
            .codec
            .encode(&row[column_index])
            .ok()
            .filter(|target_value| *target_value != TargetValue::Null)?;
        Some((row_index, server.literal(&target_value)))
    };
    rows.iter().enumerate().filter_map(to_literal).collect()
}

/// Adds the statements that fail the transaction if the server has altered a value of `rows`.
pub(super) fn require_exact(
    writer: &mut TargetWriter,
    server: &ServerProfile,
    layout: &TableLayout,
    rows: &[SourceRow],
) -> Result<(), WriteFailure> {
    for (column_index, target_column) in layout.target_columns.iter().enumerate() {
        // Check only the types for which litepost cannot predict what PostgreSQL stores, unless the user allows
        // changes.
        if !target_column.needs_round_trip() || target_column.codec.allows_rounding {
            continue;
        }

        // For an altered value, the cast to integer fails with an error that quotes this text.
        let (_, is_exact_sql) = round_trip_sql(target_column);
        let error_literal = server.text_literal(&format!("{ALTERED_VALUE_MARKER}\"{}\"", target_column.name));
        let template = Arc::new(StatementTemplate {
            table: layout.source.name.clone(),
            head: format!(
                "SELECT (CASE WHEN bool_and({is_exact_sql}) THEN '1' ELSE {error_literal} END)::integer FROM ("
            ),
            tail: ") AS sent".to_owned(),
            syntax: RowListSyntax::Values,
            values_per_row: 1,
        });

        for (row_index, literal) in column_literals(server, layout, column_index, rows) {
            writer.push_row(&template, &format!("({literal})"), display_row_key(layout, &rows[row_index]))?;
        }
    }
    Ok(())
}

/// What the server makes of each of `literals`; `None` for one that it cannot read, which is found by bisection.
pub(super) fn query_stored_values(
    session: &mut dyn TargetSession,
    target_column: &ColumnLayout,
    literals: &[String],
) -> Result<Vec<Option<RoundTripValue>>, StepFault> {
    if literals.is_empty() {
        return Ok(Vec::new());
    }

    let (stored_sql, is_exact_sql) = round_trip_sql(target_column);
    let values: Vec<String> =
        literals.iter().enumerate().map(|(position, literal)| format!("({literal}, {position})")).collect();
    let sql =
        format!("SELECT {stored_sql}, {is_exact_sql} FROM (VALUES {}) AS sent ORDER BY column2", values.join(", "));

    match session.query(&sql) {
        Err(StepFault::Rejected { .. }) if literals.len() == 1 => Ok(vec![None]),
        Err(StepFault::Rejected { .. }) => {
            let (first_half, second_half) = literals.split_at(literals.len() / 2);
            let mut stored_values = query_stored_values(session, target_column, first_half)?;
            stored_values.extend(query_stored_values(session, target_column, second_half)?);
            Ok(stored_values)
        }
        rows => Ok(rows?
            .iter()
            .map(|row| Some(RoundTripValue { text: text_at(row, 0), is_exact: bool_at(row, 1) }))
            .collect()),
    }
}

/// `rows`, with the values that the server may alter replaced by what it stores.
pub(super) fn apply_server_rounding<'a>(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    rows: &'a [SourceRow],
) -> Result<Cow<'a, [SourceRow]>, StepFault> {
    const VALUES_PER_QUERY: usize = 2_000;

    let mut rounded_rows = Cow::Borrowed(rows);
    for (column_index, target_column) in layout.target_columns.iter().enumerate() {
        if !target_column.needs_round_trip() || !target_column.codec.allows_rounding {
            continue;
        }

        let (row_indexes, literals): (Vec<_>, Vec<_>) =
            column_literals(session.server(), layout, column_index, rows).into_iter().unzip();
        for (row_indexes, literals) in row_indexes.chunks(VALUES_PER_QUERY).zip(literals.chunks(VALUES_PER_QUERY)) {
            for (row_index, stored_value) in
                row_indexes.iter().zip(query_stored_values(session, target_column, literals)?)
            {
                if let Some(stored_value) = stored_value.filter(|stored_value| !stored_value.is_exact) {
                    rounded_rows.to_mut()[*row_index][column_index] = SourceValue::Text(stored_value.text.into());
                }
            }
        }
    }
    Ok(rounded_rows)
}
