//! Rows that are sent in one statement.

use std::ops::Range;
use std::sync::Arc;

use litepost_sql::dialect::{Dialect, MYSQL};
use litepost_store::text::quoted;

use super::dialect::{ServerProfile, write_copy_field};
use super::layout::TableLayout;
use super::value::{ColumnCodec, ConversionError, TargetValue, TypeKind, show_key};
use crate::Error;
use crate::table::SourceValue;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowListSyntax {
    /// Lines for PostgreSQL's `COPY`.
    Copy,
    /// A `VALUES` list.
    Values,
    /// The same without the keyword, for MySQL's `IN`.
    List,
}

/// A statement without its rows.
#[derive(Debug)]
pub(super) struct StatementTemplate {
    /// The source table.
    pub(super) table: String,
    pub(super) head: String,
    pub(super) tail: String,
    pub(super) form: RowListSyntax,
    /// Values per row.
    pub(super) width: usize,
}

impl StatementTemplate {
    /// Inserts rows, and replaces existing ones if `replace` is set.
    pub(super) fn insert(engine: &ServerProfile, layout: &TableLayout, replace: bool) -> Arc<Self> {
        let fields = || layout.fields.iter().filter(|field| !field.generated);
        let columns = engine.list(layout.tagged(fields().map(|field| field.name.as_str())));
        let identity = if engine.dialect == Dialect::Postgres { "OVERRIDING SYSTEM VALUE " } else { "" };
        let others: Vec<&str> = fields().filter(|field| !field.is_key).map(|field| field.name.as_str()).collect();
        Arc::new(Self {
            table: layout.source.name.clone(),
            head: format!("INSERT INTO {} ({columns}) {identity}", layout.written),
            tail: if replace { engine.on_conflict(&layout.primary_key(), &others) } else { String::new() },
            form: RowListSyntax::Values,
            width: fields().count(),
        })
    }

    /// The fastest way to insert many new rows.
    pub(super) fn load(engine: &ServerProfile, layout: &TableLayout) -> Arc<Self> {
        if engine.dialect != Dialect::Postgres {
            return Self::insert(engine, layout, false);
        }
        let fields = || layout.fields.iter().filter(|field| !field.generated);
        let head = format!(
            "COPY {} ({}) FROM STDIN",
            layout.written,
            engine.list(layout.tagged(fields().map(|field| field.name.as_str())))
        );
        Arc::new(Self {
            table: layout.source.name.clone(),
            head,
            tail: String::new(),
            form: RowListSyntax::Copy,
            width: fields().count(),
        })
    }

    /// `action`, such as `DELETE`, on the rows with the given keys.
    pub(super) fn by_key(engine: &ServerProfile, layout: &TableLayout, action: &str) -> Arc<Self> {
        let (table, key) = (&layout.written, layout.key_names());
        let mut head =
            format!("{action} FROM {}", layout.own_rows(engine, Some(format!("({}) IN (", engine.list(&key)))));
        let mut tail = ")".to_owned();
        // For a list of row values SQLite searches by the first column only. A join searches by all of them.
        if engine.dialect == Dialect::Sqlite && key.len() > 1 {
            let has_rowid = super::ddl::sqlite_options(engine, layout).is_empty()
                && layout.existing.as_ref().is_none_or(|existing| !existing.hides_rowid)
                && layout.find("_rowid_").is_none();
            let identity = if has_rowid { &["_rowid_"][..] } else { &key };
            let found: Vec<String> = identity.iter().map(|name| format!("found.{}", engine.quote(name))).collect();
            let same =
                key.iter().zip(1..).map(|(name, at)| format!("found.{} = wanted.column{at}", engine.quote(name)));
            head = format!(
                "{action} FROM {table} WHERE ({}) IN (SELECT {} FROM (",
                engine.list(identity),
                found.join(", ")
            );
            tail = format!(") AS wanted CROSS JOIN {table} AS found ON {})", same.collect::<Vec<_>>().join(" AND "));
        }
        let form = if engine.dialect == MYSQL { RowListSyntax::List } else { RowListSyntax::Values };
        Arc::new(Self { table: layout.source.name.clone(), head, tail, form, width: key.len() })
    }
}

#[derive(Debug)]
pub(super) struct RowBatch {
    pub(super) template: Arc<StatementTemplate>,
    pub(super) body: String,
    /// For each row, its place in `body` and its key for messages.
    pub(super) rows: Vec<(Range<usize>, String)>,
}

impl RowBatch {
    pub(super) fn new(template: &Arc<StatementTemplate>) -> Self {
        Self { template: Arc::clone(template), body: String::new(), rows: Vec::new() }
    }

    /// Whether a row of `bytes` bytes should still be added.
    pub(super) fn has_room(&self, bytes: usize, engine: &ServerProfile) -> bool {
        let (rows, size) =
            if self.template.form == RowListSyntax::Copy { (usize::MAX, 4 << 20) } else { (500, 512 << 10) };
        let frame = self.template.head.len() + self.template.tail.len();
        self.rows.is_empty()
            || (self.rows.len() < rows && frame + self.body.len() + bytes < size.min(engine.statement_max))
    }

    pub(super) fn push(&mut self, encoded: &str, key: String) {
        if !self.rows.is_empty() && self.template.form != RowListSyntax::Copy {
            self.body.push(',');
        }
        self.rows.push((self.body.len()..self.body.len() + encoded.len(), key));
        self.body.push_str(encoded);
    }

    /// The first `count` rows.
    pub(super) fn first(&self, count: usize) -> Self {
        let rows = self.rows[..count].to_vec();
        let body = self.body[..rows.last().map_or(0, |(place, _)| place.end)].to_owned();
        Self { template: Arc::clone(&self.template), body, rows }
    }

    pub(super) fn sql(&self) -> String {
        let keyword = if self.template.form == RowListSyntax::Values { "VALUES " } else { "" };
        [&self.template.head, keyword, &self.body, &self.template.tail].concat()
    }
}

/// The key of `row`, for messages.
pub(super) fn key_text(layout: &TableLayout, row: &[SourceValue]) -> String {
    show_key(layout.source.key.iter().map(|at| &row[*at]))
}

/// Why `value` does not fit the column `at`, and which option would make it fit.
pub(super) fn explain_misfit(
    engine: &ServerProfile,
    layout: &TableLayout,
    at: usize,
    value: &SourceValue,
    reason: &str,
) -> String {
    let field = &layout.fields[at];
    let mut rounding = field.codec.clone();
    rounding.allow_rounding();
    let remedy = if field.codec.encode(value).is_err() && rounding.encode(value).is_ok() {
        "; --round permits this".to_owned()
    } else {
        conversion(engine, layout, at, value).or_else(|| binary_type(engine, layout, at, value)).unwrap_or_default()
    };
    format!("{reason} (the target type is {}){remedy}", field.shown_type())
}

/// Names the types that would take a BLOB which its column refuses. Only the user knows which one the application expects.
fn binary_type(engine: &ServerProfile, layout: &TableLayout, at: usize, value: &SourceValue) -> Option<String> {
    let (field, SourceValue::Blob(bytes)) = (&layout.fields[at], value) else { return None };
    if !layout.record.created || matches!(field.codec.kind, TypeKind::Bytes { .. }) || field.codec.encode(value).is_ok()
    {
        return None;
    }
    let column = quoted(&format!("{}.{}", layout.source.name, layout.source.columns[at].name));
    let option = |sql_type: &str| format!("--type {column}={}", quoted(sql_type));
    Some(match engine.dialect {
        Dialect::Sqlite => return None,
        Dialect::Postgres if bytes.len() == 16 => {
            format!("; use {} for UUIDs, or else {}", option("uuid"), option("bytea"))
        }
        Dialect::Postgres => format!("; use {}", option("bytea")),
        Dialect::MySql(_) => format!("; use {}", option(if field.is_key { "varbinary(255)" } else { "longblob" })),
    })
}

/// Explains how to allow the conversion that `value` needs, if it is refused only because its column has no affinity.
fn conversion(engine: &ServerProfile, layout: &TableLayout, at: usize, value: &SourceValue) -> Option<String> {
    let (column, field) = (&layout.source.columns[at], &layout.fields[at]);
    if field.codec.converts || field.is_key || !layout.record.created || field.codec.encode(value).is_ok() {
        return None;
    }
    let sql_type = match (field.codec.kind, engine.dialect) {
        (_, Dialect::Sqlite) => return None,
        (TypeKind::Bytes { .. }, _) => field.sql_type.as_str(),
        (_, Dialect::Postgres) => "text",
        (_, Dialect::MySql(_)) => "longtext",
    };
    let mut codec = ColumnCodec::new(engine, column, false, sql_type);
    codec.converts = true;
    codec.encode(value).ok()?;
    Some(format!(
        "; SQLite keeps values such as 1 and '1' apart in this column, so litepost converts them only with --type {}.{}={sql_type}",
        layout.source.name, column.name
    ))
}

/// Replaces `out` with `row` in the form that `template` takes.
pub(super) fn encode_row(
    engine: &ServerProfile,
    layout: &TableLayout,
    template: &StatementTemplate,
    row: &[SourceValue],
    out: &mut String,
) -> Result<(), Error> {
    let unfit = |at: usize, reason: ConversionError| Error::Unfit {
        table: layout.source.name.clone(),
        key: key_text(layout, row),
        column: layout.source.columns[at].name.clone(),
        reason: explain_misfit(engine, layout, at, &row[at], &reason),
    };
    let is_copy = template.form == RowListSyntax::Copy;
    let mut largest = (0, 0);
    out.clear();
    out.push_str(if is_copy { "" } else { "(" });
    let write = |cell: &TargetValue<'_>, out: &mut String| {
        if is_copy {
            write_copy_field(cell, out);
        } else {
            engine.write_literal(cell, out);
        }
        out.push(if is_copy { '\t' } else { ',' });
    };
    if let Some(tag) = &layout.tag {
        write(&TargetValue::Text(tag.name.as_str().into()), out);
    }
    for (at, (field, value)) in layout.fields.iter().zip(row).enumerate().filter(|(_, (field, _))| !field.generated) {
        let (cell, start) = (field.codec.encode(value).map_err(|reason| unfit(at, reason))?, out.len());
        write(&cell, out);
        largest = largest.max((out.len() - start, at));
    }
    out.pop();
    out.push(if is_copy { '\n' } else { ')' });
    if template.head.len() + template.tail.len() + out.len() > engine.statement_max {
        let setting = if engine.dialect == MYSQL { ", which max_allowed_packet sets" } else { "" };
        return Err(unfit(
            largest.1,
            format!("the row exceeds the limit of {} bytes{setting}", engine.statement_max).into(),
        ));
    }
    Ok(())
}

/// The literals of a key; `None` if no row of the target can have it.
pub(super) fn key_literals<'a>(
    engine: &ServerProfile,
    layout: &TableLayout,
    key: impl Iterator<Item = &'a SourceValue>,
) -> Option<Vec<String>> {
    let literal = |(at, value): (&usize, &SourceValue)| {
        let field = &layout.fields[*at];
        let cell = field.codec.encode(value).ok().filter(|cell| *cell != TargetValue::Null)?;
        let literal = Some(engine.literal(&cell)).filter(|literal| literal.len() < engine.statement_max / 2)?;
        let is_typed =
            engine.dialect != Dialect::Postgres || matches!(field.codec.kind, TypeKind::Text { padded: false, .. });
        Some(if is_typed { literal } else { format!("{literal}::{}", field.sql_type) })
    };
    layout.source.key.iter().zip(key).map(literal).collect()
}

/// The statements of `template` for those of `keys` that can exist in the target.
pub(super) fn key_batches<'a, K: Iterator<Item = &'a SourceValue> + Clone>(
    engine: &ServerProfile,
    layout: &TableLayout,
    template: &Arc<StatementTemplate>,
    keys: impl Iterator<Item = K>,
) -> Vec<RowBatch> {
    let mut batches: Vec<RowBatch> = Vec::new();
    for key in keys {
        let Some(literals) = key_literals(engine, layout, key.clone()) else { continue };
        let encoded = format!("({})", literals.join(","));
        if !batches.last().is_some_and(|batch| batch.has_room(encoded.len(), engine)) {
            batches.push(RowBatch::new(template));
        }
        if let Some(batch) = batches.last_mut() {
            batch.push(&encoded, show_key(key));
        }
    }
    batches
}
