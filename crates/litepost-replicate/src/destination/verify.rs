//! Reads rows and keys from a target, for comparison with the source.

use std::collections::{HashMap, VecDeque};

use litepost_sql::dialect::MYSQL;

use super::batch::{StatementTemplate, key_batches, key_literals};
use super::dialect::ServerProfile;
use super::layout::{ColumnChange, ColumnLayout, TableLayout};
use super::session::TargetSession;
use super::value::{TypeKind, show_key};
use super::{RowDifference, refused, round_trip};
use crate::Error;
use crate::table::{ROWID_COLUMN, RowKey, SourceRow, SourceValue};

/// The source bytes whose rows are fetched together. libSQL limits the size of an answer.
const FETCH_BYTES: usize = 1 << 20;

fn selected(engine: &ServerProfile, field: &ColumnLayout) -> String {
    let name = engine.quote(&field.name);
    match field.codec.kind {
        _ if field.change != ColumnChange::None || !field.is_compared() => "NULL".into(),
        TypeKind::Interval => format!("(extract(epoch FROM {name}) * 1000000)::bigint AS litepost_microseconds"),
        _ => name,
    }
}

/// Whether rows can be found by the source's key.
fn has_key(layout: &TableLayout, engine: &ServerProfile) -> bool {
    layout.existing.is_some() && super::ddl::keeps_values(layout, engine) || layout.was_reset
}

pub(super) fn compare(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    rows: &[SourceRow],
) -> Result<Vec<(usize, RowDifference)>, Error> {
    let size = |value: &SourceValue| {
        if let SourceValue::Text(bytes) | SourceValue::Blob(bytes) = value { bytes.len() } else { 40 }
    };
    let (mut differences, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (at, row) in rows.iter().enumerate() {
        bytes += row.iter().map(size).sum::<usize>();
        if bytes >= FETCH_BYTES || at + 1 == rows.len() {
            let found = compare_part(session, layout, &rows[start..=at])?;
            differences.extend(found.into_iter().map(|(index, difference)| (start + index, difference)));
            (start, bytes) = (at + 1, 0);
        }
    }
    Ok(differences)
}

fn compare_part(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    rows: &[SourceRow],
) -> Result<Vec<(usize, RowDifference)>, Error> {
    let (engine, table) = (session.engine().clone(), &layout.source);
    let rows = round_trip::rounded(session, layout, rows)?;
    let mut stored: HashMap<Vec<String>, SourceRow> = HashMap::new();
    if has_key(layout, &engine) {
        let columns: Vec<String> = layout.fields.iter().map(|field| selected(&engine, field)).collect();
        let template = StatementTemplate::by_key(&engine, layout, &format!("SELECT {}", columns.join(", ")));
        for batch in
            key_batches(&engine, layout, &template, rows.iter().map(|row| table.key.iter().map(move |at| &row[*at])))
        {
            for row in session.query(&batch.sql())? {
                let key: RowKey =
                    table.key.iter().map(|at| layout.fields[*at].codec.decode(row[*at].clone())).collect();
                stored.extend(key_literals(&engine, layout, key.iter()).map(|key| (key, row)));
            }
        }
    }
    let mut differences = Vec::new();
    for (at, row) in rows.iter().enumerate() {
        let key = key_literals(&engine, layout, table.key.iter().map(|at| &row[*at]));
        let Some(found) = key.and_then(|key| stored.remove(&key)) else {
            differences.push((at, RowDifference::Missing));
            continue;
        };
        let columns = table.columns.iter().zip(&layout.fields).zip(row.iter().zip(found));
        let differing = columns.filter_map(|((column, field), (value, found))| {
            (field.is_compared() && !field.codec.matches(value, found)).then(|| column.name.clone())
        });
        let differing: Vec<String> = differing.collect();
        if !differing.is_empty() {
            differences.push((at, RowDifference::Columns(differing)));
        }
    }
    Ok(differences)
}

/// The number of `rows` that the target lacks, and of rows that only the target has.
pub(super) fn compare_all(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    rows: &[SourceRow],
) -> Result<(u64, u64), Error> {
    let (engine, rows) = (session.engine().clone(), round_trip::rounded(session, layout, rows)?);
    let fields = &layout.fields[..layout.fields.iter().take_while(|field| field.name != ROWID_COLUMN).count()];
    // Rows that match agree in these values, which have one spelling.
    let group = |value: &dyn Fn(usize) -> SourceValue| -> Vec<Option<String>> {
        let plain = fields.iter().enumerate().filter(|(_, field)| {
            field.is_compared()
                && matches!(
                    field.codec.kind,
                    TypeKind::Integer { .. } | TypeKind::Text { padded: false, .. } | TypeKind::Native(_)
                )
        });
        plain.map(|(at, field)| field.codec.encode(&value(at)).ok().map(|cell| engine.literal(&cell))).collect()
    };
    let mut unmatched: HashMap<_, VecDeque<&SourceRow>> = HashMap::new();
    for row in &*rows {
        unmatched.entry(group(&|at| row[at].clone())).or_default().push_back(row);
    }
    let columns: Vec<String> = fields.iter().map(|field| selected(&engine, field)).collect();
    let (mut missing, mut extra) = (rows.len() as u64, 0);
    for found in session.query(&format!("SELECT {} FROM {}", columns.join(", "), layout.written))? {
        let is_equal = |row: &&SourceRow| {
            fields
                .iter()
                .zip(row.iter().zip(&found))
                .all(|(field, (own, other))| !field.is_compared() || field.codec.matches(own, other.clone()))
        };
        let candidates = unmatched.get_mut(&group(&|at| fields[at].codec.decode(found[at].clone())));
        match candidates.and_then(|rows| rows.remove(rows.iter().position(is_equal)?)) {
            Some(_) => missing -= 1,
            None => extra += 1,
        }
    }
    Ok((missing, extra))
}

pub(super) fn keys(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    after: Option<&RowKey>,
    limit: usize,
) -> Result<Vec<RowKey>, Error> {
    let engine = session.engine().clone();
    if !has_key(layout, &engine) {
        return Ok(Vec::new());
    }
    let fields: Vec<&ColumnLayout> = layout.source.key.iter().map(|at| &layout.fields[*at]).collect();
    let names = engine.list(layout.key_names());
    let filter = match after.map(|key| key_literals(&engine, layout, key.iter())) {
        None => None,
        // MySQL uses no index for comparing rows.
        Some(Some(literals)) if engine.dialect == MYSQL => {
            let parts = fields.iter().zip(&literals).rev();
            let nested = parts.fold("FALSE".to_owned(), |rest, (field, literal)| {
                format!("({0} > {literal} OR {0} = {literal} AND {rest})", engine.quote(&field.name))
            });
            Some(nested)
        }
        Some(Some(literals)) => Some(format!("({names}) > ({})", literals.join(", "))),
        Some(None) => return Err(foreign_key(layout, after.map_or(&[], Vec::as_slice))),
    };
    let columns: Vec<String> = fields.iter().map(|field| selected(&engine, field)).collect();
    let limit = limit.min(100_000_000);
    let rows = session.query(&format!(
        "SELECT {} FROM {} ORDER BY {names} LIMIT {limit}",
        columns.join(", "),
        layout.own_rows(&engine, filter)
    ))?;
    let decode =
        |row: SourceRow| -> RowKey { fields.iter().zip(row).map(|(field, value)| field.codec.decode(value)).collect() };
    let keys: Vec<RowKey> = rows.into_iter().map(decode).collect();
    match keys.iter().find(|key| key_literals(&engine, layout, key.iter()).is_none()) {
        Some(key) => Err(foreign_key(layout, key)),
        None => Ok(keys),
    }
}

fn foreign_key(layout: &TableLayout, key: &[SourceValue]) -> Error {
    let message = format!(
        "the target's table {} has the key {}, which cannot come from SQLite",
        layout.name,
        show_key(key.iter())
    );
    refused(message, "delete that row in the target")
}
