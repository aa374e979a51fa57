//! The cutover's statements for SQLite and libSQL, where constraints can only be added by rebuilding the table.

use super::trial::IndexTrial;
use super::{CutoverPlan, TableCutoverPlanner, exact_index};
use crate::catalog::{is_own_collation, literal, quote};
use crate::destination::ddl::sqlite_options;
use crate::destination::existing::SQLITE_MARKER;
use crate::destination::layout::ColumnLayout;
use crate::table::{Column, ForeignKey, Index, ROWID_COLUMN};

const NO_COLLATION: &str = "only the application has that collation";

pub(super) fn table(context: &TableCutoverPlanner<'_>, work: &mut CutoverPlan) {
    let layout = context.layout;
    let counts = context.definition.iter().any(|token| token.is("autoincrement"))
        && layout.fields[layout.source.key[0]].sql_type.eq_ignore_ascii_case("integer");
    if layout.record.created && !layout.is_frozen {
        work.add(&format!("the constraints and defaults of {}", layout.name), rebuild(context, counts));
    }
    for column in layout.source.columns.iter().filter(|_| layout.record.created) {
        if let Some(collation) = column.collation.as_ref().filter(|name| is_own_collation(name)) {
            work.skip(&format!("the collation {collation} of {}.{}", layout.name, column.name), NO_COLLATION);
        }
    }
    let exact: Vec<Index> = layout.source.indexes.iter().filter_map(|index| exact_index(context, index)).collect();
    for index in layout.source.indexes.iter().chain(&exact).filter(|_| layout.record.created) {
        let name = context.index_name(index);
        let what = format!("index {name} on {}", layout.name);
        match () {
            () if context.has(&name) => {}
            () if index.parts.iter().any(|part| is_own_collation(&part.collation)) => work.skip(&what, NO_COLLATION),
            () => {
                let statement = create_index(index, &name, &layout.written);
                work.add_index(&what, statement.clone(), IndexTrial::new(layout, index, statement));
            }
        }
    }
    if let Some(last) = context.sequence.filter(|_| counts) {
        let name = literal(&layout.name);
        let add = format!(
            "INSERT INTO sqlite_sequence SELECT {name}, 0 WHERE NOT EXISTS (SELECT 1 FROM sqlite_sequence WHERE name = {name})"
        );
        let raise = format!("UPDATE sqlite_sequence SET seq = {last} WHERE name = {name} AND seq < {last}");
        work.add(&format!("the sequence of {}", layout.name), [add, raise]);
    }
    // libSQL's server refuses ANALYZE.
    if !context.engine.is_libsql {
        work.add(&format!("the statistics of {}", layout.name), [format!("ANALYZE {}", layout.written)]);
    }
}

fn rebuild(context: &TableCutoverPlanner<'_>, counts: bool) -> Vec<String> {
    let (engine, layout) = (context.engine, context.layout);
    let (source, table) = (&layout.source, &layout.written);
    let is_kept = |(column, _): &(&Column, &ColumnLayout)| source.has_primary_key() || column.name != ROWID_COLUMN;
    let columns = || source.columns.iter().zip(&layout.fields).filter(is_kept);
    let mut parts: Vec<String> = columns().map(|(column, field)| definition(column, field)).collect();
    parts.extend(layout.kept.iter().map(|column| format!("{} {}", quote(&column.name), column.sql_type)));
    let key = layout
        .key_names()
        .into_iter()
        .zip(&source.key_collations)
        .map(|(name, collation)| collated(&quote(name), collation));
    let counter = if counts { " AUTOINCREMENT" } else { "" };
    let key = format!("PRIMARY KEY ({}{counter})", key.collect::<Vec<_>>().join(", "));
    parts.extend(source.has_primary_key().then_some(key));
    parts.push(format!("CONSTRAINT {SQLITE_MARKER} CHECK (1)"));
    parts.extend(source.checks.iter().map(|check| format!("CHECK ({check})")));
    parts.extend(source.foreign_keys.iter().map(|key| foreign_key(context, key)));
    let plain = columns().filter(|(column, _)| column.generated.is_none()).map(|(_, field)| &field.name);
    let plain = engine.list(plain.chain(layout.kept.iter().map(|column| &column.name)));
    let mut statements = vec![
        format!("CREATE TABLE litepost_cutover AS SELECT {plain} FROM {table}"),
        format!("DROP TABLE {table}"),
        format!("CREATE TABLE {table} ({}){}", parts.join(", "), sqlite_options(engine, layout)),
        format!("INSERT INTO {table} ({plain}) SELECT {plain} FROM litepost_cutover"),
        "DROP TABLE litepost_cutover".to_owned(),
    ];
    statements.extend(layout.existing.iter().flat_map(|existing| existing.dependents.iter().cloned()));
    statements
}

fn collated(sql: &str, collation: &str) -> String {
    if collation == "BINARY" || is_own_collation(collation) {
        sql.to_owned()
    } else {
        format!("{sql} COLLATE {}", quote(collation))
    }
}

fn definition(column: &Column, field: &ColumnLayout) -> String {
    let start = format!("{} {}", quote(&field.name), field.sql_type);
    let mut parts = vec![collated(&start, column.collation.as_deref().unwrap_or("BINARY"))];
    parts.extend(column.not_null.then(|| "NOT NULL".to_owned()));
    // A bare or quoted word is text as a default, but a column's name inside parentheses.
    let is_word = |sql: &str| crate::destination::tokens::split(sql).len() == 1;
    parts.extend(
        column
            .default
            .iter()
            .map(|sql| if is_word(sql) { format!("DEFAULT {sql}") } else { format!("DEFAULT ({sql})") }),
    );
    parts.extend(column.generated.iter().map(|sql| format!("GENERATED ALWAYS AS ({sql}) STORED")));
    parts.join(" ")
}

fn foreign_key(context: &TableCutoverPlanner<'_>, key: &ForeignKey) -> String {
    format!(
        "FOREIGN KEY ({}) REFERENCES {} ({}) ON UPDATE {} ON DELETE {}{}",
        context.engine.list(&key.columns),
        quote(&key.parent),
        context.engine.list(&key.parent_columns),
        key.on_update,
        key.on_delete,
        if key.deferred { " DEFERRABLE INITIALLY DEFERRED" } else { "" }
    )
}

fn create_index(index: &Index, name: &str, table: &str) -> String {
    let parts = index.parts.iter().map(|part| {
        let sql = if part.column.is_some() { part.expression.clone() } else { format!("({})", part.expression) };
        collated(&sql, &part.collation) + if part.descending { " DESC" } else { "" }
    });
    let unique = if index.unique { "UNIQUE " } else { "" };
    let predicate = index.predicate.as_ref().map(|sql| format!(" WHERE {sql}")).unwrap_or_default();
    format!("CREATE {unique}INDEX {} ON {table} ({}){predicate}", quote(name), parts.collect::<Vec<_>>().join(", "))
}
