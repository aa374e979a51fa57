//! Asks PostgreSQL what becomes of the values of a type that litepost does not know.
//!
//! Invariant: such a value is exact only if the server writes it back as the same text. Without rounding, a transaction
//! that contains any other fails.

use std::borrow::Cow;
use std::sync::Arc;

use super::batch::{RowListSyntax, StatementTemplate, key_text};
use super::dialect::ServerProfile;
use super::layout::{ColumnLayout, TableLayout};
use super::session::{StepFault, TargetSession, flag, text};
use super::value::{TargetValue, TypeKind};
use super::writer::{TargetWriter, WriteFailure};
use crate::table::{SourceRow, SourceValue};

/// The text in the error that an inexact value causes. The column's quoted name follows it.
pub(super) const ALTERED: &str = "litepost: the value is altered in ";

/// Why such a value does not fit.
pub(super) const INEXACT: &str = "the target would store other text, and litepost does not know whether the type keeps the value; --round permits this";

/// A value as the server would store it.
pub(super) struct RoundTripValue {
    text: String,
    pub(super) is_exact: bool,
}

/// SQL for the stored text of `column1`, and for whether that is exact. A cast to `text` need not give what a query returns.
fn expressions(field: &ColumnLayout) -> (String, String) {
    let stored = format!("format('%s', column1::{})", field.sql_type);
    // The server quotes the elements of both arrays alike.
    let sent = if field.codec.kind == TypeKind::Array { "column1::text[]::text" } else { "column1" };
    let is_exact = format!("{stored} = {sent}");
    (stored, is_exact)
}

/// The rows that have a value to send for the column `at`, by index, with its literal.
fn literals(engine: &ServerProfile, layout: &TableLayout, at: usize, rows: &[SourceRow]) -> Vec<(usize, String)> {
    let literal = |(index, row): (usize, &SourceRow)| {
        let cell = layout.fields[at].codec.encode(&row[at]).ok().filter(|cell| *cell != TargetValue::Null)?;
        Some((index, engine.literal(&cell)))
    };
    rows.iter().enumerate().filter_map(literal).collect()
}

/// Adds the statements that fail the transaction if the server has altered a value of `rows`.
pub(super) fn require_exact(
    writer: &mut TargetWriter,
    engine: &ServerProfile,
    layout: &TableLayout,
    rows: &[SourceRow],
) -> Result<(), WriteFailure> {
    for (at, field) in layout.fields.iter().enumerate() {
        if !field.needs_round_trip() || field.codec.rounds {
            continue;
        }
        let (is_exact, error) = (expressions(field).1, engine.text(&format!("{ALTERED}\"{}\"", field.name)));
        let template = Arc::new(StatementTemplate {
            table: layout.source.name.clone(),
            head: format!("SELECT (CASE WHEN bool_and({is_exact}) THEN '1' ELSE {error} END)::integer FROM ("),
            tail: ") AS sent".to_owned(),
            form: RowListSyntax::Values,
            width: 1,
        });
        for (index, literal) in literals(engine, layout, at, rows) {
            writer.push_row(&template, &format!("({literal})"), key_text(layout, &rows[index]))?;
        }
    }
    Ok(())
}

/// What the server makes of each of `literals`; `None` for one that it cannot read, which is found by bisection.
pub(super) fn ask(
    session: &mut dyn TargetSession,
    field: &ColumnLayout,
    literals: &[String],
) -> Result<Vec<Option<RoundTripValue>>, StepFault> {
    if literals.is_empty() {
        return Ok(Vec::new());
    }
    let (stored, is_exact) = expressions(field);
    let values: Vec<String> = literals.iter().enumerate().map(|(at, literal)| format!("({literal}, {at})")).collect();
    let sql = format!("SELECT {stored}, {is_exact} FROM (VALUES {}) AS sent ORDER BY column2", values.join(", "));
    match session.query(&sql) {
        Err(StepFault::Rejected { .. }) if literals.len() == 1 => Ok(vec![None]),
        Err(StepFault::Rejected { .. }) => {
            let (first, second) = literals.split_at(literals.len() / 2);
            let mut answers = ask(session, field, first)?;
            answers.extend(ask(session, field, second)?);
            Ok(answers)
        }
        rows => {
            Ok(rows?.iter().map(|row| Some(RoundTripValue { text: text(row, 0), is_exact: flag(row, 1) })).collect())
        }
    }
}

/// `rows`, with the values that the server may alter replaced by what it stores.
pub(super) fn rounded<'a>(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    rows: &'a [SourceRow],
) -> Result<Cow<'a, [SourceRow]>, StepFault> {
    const VALUES_PER_QUERY: usize = 2_000;
    let mut rounded = Cow::Borrowed(rows);
    for (at, field) in layout.fields.iter().enumerate() {
        if !field.needs_round_trip() || !field.codec.rounds {
            continue;
        }
        let (indexes, sent): (Vec<_>, Vec<_>) = literals(session.engine(), layout, at, rows).into_iter().unzip();
        for (indexes, sent) in indexes.chunks(VALUES_PER_QUERY).zip(sent.chunks(VALUES_PER_QUERY)) {
            for (index, stored) in indexes.iter().zip(ask(session, field, sent)?) {
                if let Some(stored) = stored.filter(|stored| !stored.is_exact) {
                    rounded.to_mut()[*index][at] = SourceValue::Text(stored.text.into());
                }
            }
        }
    }
    Ok(rounded)
}
