//! The cutover's statements for SQLite and libSQL, where constraints can only be added by rebuilding the table.

use super::trial::IndexTrial;
use super::{CutoverPlan, TableCutoverPlanner, binary_collation_index};
use crate::catalog::{is_application_collation, literal, quote};
use crate::destination::ddl::sqlite_table_options;
use crate::destination::existing::SQLITE_MARKER;
use crate::destination::layout::ColumnLayout;
use crate::table::{Column, ForeignKey, Index, ROWID_COLUMN};

const NO_COLLATION: &str = "only the application has that collation";

/// Plans a table's constraints, defaults, indexes, `AUTOINCREMENT` counter and statistics.
pub(super) fn plan_table(planner: &TableCutoverPlanner<'_>, plan: &mut CutoverPlan) {
    let layout = planner.layout;
    let has_autoincrement = planner.create_table_tokens.iter().any(|token| token.is("autoincrement"))
        && layout.target_columns[layout.source.key[0]].sql_type.eq_ignore_ascii_case("integer");
    if layout.is_created_by_litepost() && !layout.is_handed_over {
        plan.add_action(
            &format!("the constraints and defaults of {}", layout.name),
            rebuild_table_sql(planner, has_autoincrement),
        );
    }

    // The target lacks the collations that the application defines itself.
    for column in layout.source.columns.iter().filter(|_| layout.is_created_by_litepost()) {
        if let Some(collation) = column.collation.as_ref().filter(|name| is_application_collation(name)) {
            plan.report_omission(
                &format!("the collation {collation} of {}.{}", layout.name, column.name),
                NO_COLLATION,
            );
        }
    }

    // A unique index with such a collation gets a bytewise substitute, which still rejects identical values.
    let binary_indexes: Vec<Index> =
        layout.source.indexes.iter().filter_map(|index| binary_collation_index(planner, index)).collect();
    for index in layout.source.indexes.iter().chain(&binary_indexes).filter(|_| layout.is_created_by_litepost()) {
        let name = planner.index_name(index);
        let description = format!("index {name} on {}", layout.name);
        if planner.has_index_or_constraint(&name) {
            continue;
        }

        if index.parts.iter().any(|part| is_application_collation(&part.collation)) {
            plan.report_omission(&description, NO_COLLATION);
        } else {
            let statement = create_index_sql(index, &name, &layout.quoted_table);
            // The trial lets a dry run test whether the index can be built.
            plan.add_index(&description, statement.clone(), IndexTrial::new(layout, index, statement));
        }
    }

    if let Some(last_key) = planner.last_assigned_key.filter(|_| has_autoincrement) {
        let name = literal(&layout.name);
        let insert_counter = format!(
            "INSERT INTO sqlite_sequence SELECT {name}, 0 WHERE NOT EXISTS (SELECT 1 FROM sqlite_sequence WHERE name = {name})"
        );
        let raise_counter =
            format!("UPDATE sqlite_sequence SET seq = {last_key} WHERE name = {name} AND seq < {last_key}");
        plan.add_action(&format!("the sequence of {}", layout.name), [insert_counter, raise_counter]);
    }

    // libSQL's server refuses ANALYZE.
    if !planner.server.is_libsql {
        plan.add_action(&format!("the statistics of {}", layout.name), [format!("ANALYZE {}", layout.quoted_table)]);
    }
}

/// The statements that recreate a table with its rows, which is the only way to add constraints in SQLite.
fn rebuild_table_sql(planner: &TableCutoverPlanner<'_>, has_autoincrement: bool) -> Vec<String> {
    let server = planner.server;
    let layout = planner.layout;
    let source = &layout.source;
    let table = &layout.quoted_table;

    // Leave out the rowid column that litepost added to a table without a primary key.
    let is_kept = |(column, _): &(&Column, &ColumnLayout)| source.has_primary_key() || column.name != ROWID_COLUMN;
    let columns = || source.columns.iter().zip(&layout.target_columns).filter(is_kept);
    let mut clauses: Vec<String> =
        columns().map(|(column, target_column)| column_definition(column, target_column)).collect();
    clauses.extend(layout.extra_columns.iter().map(|column| format!("{} {}", quote(&column.name), column.sql_type)));

    let key_columns = layout
        .key_names()
        .into_iter()
        .zip(&source.key_collations)
        .map(|(name, collation)| with_collation(&quote(name), collation));
    let autoincrement = if has_autoincrement { " AUTOINCREMENT" } else { "" };
    let key_clause = format!("PRIMARY KEY ({}{autoincrement})", key_columns.collect::<Vec<_>>().join(", "));
    clauses.extend(source.has_primary_key().then_some(key_clause));
    // This constraint's name marks the table as created by litepost.
    clauses.push(format!("CONSTRAINT {SQLITE_MARKER} CHECK (1)"));
    clauses.extend(source.checks.iter().map(|check| format!("CHECK ({check})")));
    clauses.extend(source.foreign_keys.iter().map(|key| foreign_key_clause(planner, key)));

    let copied_columns =
        columns().filter(|(column, _)| column.generated.is_none()).map(|(_, target_column)| &target_column.name);
    let copied_columns =
        server.quote_list(copied_columns.chain(layout.extra_columns.iter().map(|column| &column.name)));
    let mut statements = vec![
        format!("CREATE TABLE litepost_cutover AS SELECT {copied_columns} FROM {table}"),
        format!("DROP TABLE {table}"),
        format!("CREATE TABLE {table} ({}){}", clauses.join(", "), sqlite_table_options(server, layout)),
        format!("INSERT INTO {table} ({copied_columns}) SELECT {copied_columns} FROM litepost_cutover"),
        "DROP TABLE litepost_cutover".to_owned(),
    ];
    statements.extend(layout.existing_table.iter().flat_map(|existing| existing.index_and_trigger_sql.iter().cloned()));
    statements
}

/// Appends a COLLATE clause, unless the collation is the default or is defined by the application.
fn with_collation(sql: &str, collation: &str) -> String {
    if collation == "BINARY" || is_application_collation(collation) {
        sql.to_owned()
    } else {
        format!("{sql} COLLATE {}", quote(collation))
    }
}

fn column_definition(column: &Column, target_column: &ColumnLayout) -> String {
    let name_and_type = format!("{} {}", quote(&target_column.name), target_column.sql_type);
    let mut parts = vec![with_collation(&name_and_type, column.collation.as_deref().unwrap_or("BINARY"))];
    parts.extend(column.not_null.then(|| "NOT NULL".to_owned()));

    // A bare or quoted word is text as a default, but a column's name inside parentheses.
    if let Some(sql) = &column.default {
        let is_single_token = crate::destination::tokens::tokenize(sql).len() == 1;
        parts.push(if is_single_token { format!("DEFAULT {sql}") } else { format!("DEFAULT ({sql})") });
    }

    parts.extend(column.generated.iter().map(|sql| format!("GENERATED ALWAYS AS ({sql}) STORED")));
    parts.join(" ")
}

fn foreign_key_clause(planner: &TableCutoverPlanner<'_>, key: &ForeignKey) -> String {
    format!(
        "FOREIGN KEY ({}) REFERENCES {} ({}) ON UPDATE {} ON DELETE {}{}",
        planner.server.quote_list(&key.columns),
        quote(&key.parent),
        planner.server.quote_list(&key.parent_columns),
        key.on_update,
        key.on_delete,
        if key.deferred { " DEFERRABLE INITIALLY DEFERRED" } else { "" }
    )
}

fn create_index_sql(index: &Index, name: &str, table: &str) -> String {
    let parts = index.parts.iter().map(|part| {
        let sql = if part.column.is_some() { part.expression.clone() } else { format!("({})", part.expression) };
        with_collation(&sql, &part.collation) + if part.descending { " DESC" } else { "" }
    });
    let unique = if index.unique { "UNIQUE " } else { "" };
    let predicate = index.predicate.as_ref().map_or_default(|sql| format!(" WHERE {sql}"));
    format!("CREATE {unique}INDEX {} ON {table} ({}){predicate}", quote(name), parts.collect::<Vec<_>>().join(", "))
}
