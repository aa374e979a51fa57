//! The triggers that log the key of every row that may have changed.
//!
//! Invariants: every key that appears, disappears or changes its row is logged, and an extra key does no harm. A trigger
//! needs only the key columns to exist, which cannot be dropped, so it does not fail DROP COLUMN. A probe does not
//! follow RENAME COLUMN, since the new name would have no fallback; the table is copied again after a rename anyway.

use std::collections::BTreeSet;

use super::key::{self, Encoding};
use super::log::{APPEND, NEW_ID, TOPIC};
use crate::catalog::{self, literal, quote};
use crate::table::{Index, IndexPart, Table};

/// The start of every trigger's name.
pub(super) const PREFIX: &str = "litepost_replica_";

const ROWID_NAMES: [&str; 3] = ["rowid", "_rowid_", "oid"];

/// A column of a probe's outermost row. RENAME COLUMN examines a CTE out of context, and leaves it alone from the first name
/// that it cannot resolve. So a CTE that starts with this one keeps its column names, as does a query over `SELECT *`.
const OUTER: &str = "litepost_outer";

/// A trigger's name and its statement, exactly as `sqlite_schema` stores it.
pub(super) struct Trigger {
    pub(super) name: String,
    pub(super) sql: String,
}

/// The triggers of `table`, which must have all its columns and indexes.
pub(super) fn of(table: &Table, encoding: Encoding) -> Vec<Trigger> {
    let trigger = |kind: &str, event: &str, condition: &str, body: &str| {
        let name = format!("{PREFIX}{kind}_{}", table.name);
        let condition = if condition.is_empty() { String::new() } else { format!(" WHEN {condition}") };
        let sql =
            format!("CREATE TRIGGER {} {event} ON {}{condition} BEGIN {body} END", quote(&name), quote(&table.name));
        Trigger { name, sql }
    };
    let (old, new) = (key::sql(table, "OLD.", encoding), key::sql(table, "NEW.", encoding));
    let fields = |key: &str| format!("{NEW_ID}, '{TOPIC}', {}, {key}, ''", literal(&table.name));
    let log = |key: &str| format!("{APPEND} VALUES ({});", fields(key));
    let mut triggers = vec![
        trigger("insert", "AFTER INSERT", "", &log(&new)),
        trigger("update", "AFTER UPDATE", "", &log(&new)),
        trigger("delete", "AFTER DELETE", "", &log(&old)),
        // Before the update, so that the old key precedes the new one in the log.
        trigger("rekey", &update_of(table, &table.key.iter().copied().collect()), &key_differs(table), &log(&old)),
    ];
    let probes = probes(table);
    if !probes.is_empty() {
        let used = probes.iter().flat_map(|probe| probe.columns.iter().copied()).collect();
        for (kind, event, is_update) in
            [("evict", "BEFORE INSERT".to_owned(), false), ("displace", update_of(table, &used), true)]
        {
            let found: Vec<String> = probes.iter().map(|probe| probe.sql(table, encoding, is_update)).collect();
            let any = found.iter().map(|key| format!("{key} IS NOT NULL")).collect::<Vec<_>>().join(" OR ");
            let log_found = |key: &String| format!("{APPEND} SELECT {} WHERE {key} IS NOT NULL;", fields(key));
            triggers.push(trigger(kind, &event, &any, &found.iter().map(log_found).collect::<Vec<_>>().join(" ")));
        }
    }
    triggers
}

/// A name for the rowid of `table` that no column hides.
pub(super) fn rowid_name(table: &Table) -> Option<&'static str> {
    rowid_names(table).next()
}

fn rowid_names(table: &Table) -> impl Iterator<Item = &'static str> {
    let is_free = |name: &&str| !table.columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
    ROWID_NAMES.into_iter().filter(move |name| is_free(name) && !table.without_rowid)
}

/// UPDATE OF compares names, so it needs the rowid's too.
fn update_of(table: &Table, columns: &BTreeSet<usize>) -> String {
    let names = columns.iter().map(|column| quote(&table.columns[*column].name));
    format!("BEFORE UPDATE OF {}", names.chain(ROWID_NAMES.map(str::to_owned)).collect::<Vec<_>>().join(", "))
}

fn key_differs(table: &Table) -> String {
    let differs = |column: &usize| {
        let name = quote(&table.columns[*column].name);
        if table.key_is_rowid {
            return format!("OLD.{name} IS NOT NEW.{name}");
        }
        format!("OLD.{name} IS NOT NEW.{name} COLLATE BINARY OR typeof(OLD.{name}) <> typeof(NEW.{name})")
    };
    table.key.iter().map(differs).collect::<Vec<_>>().join(" OR ")
}

/// Finds the row that REPLACE would delete for one uniqueness rule. Such a deletion fires no trigger.
struct Probe {
    /// The condition on the existing row.
    condition: String,
    /// The columns that decide whether there is such a row.
    columns: BTreeSet<usize>,
}

fn probes(table: &Table) -> Vec<Probe> {
    let mut probes: Vec<Probe> =
        table.indexes.iter().filter(|index| index.unique).map(|index| Probe::of(table, index)).collect();
    if table.key_is_rowid {
        return probes;
    }
    let parts: Vec<IndexPart> = (table.key.iter().zip(&table.key_collations))
        .map(|(column, collation)| {
            let name = &table.columns[*column].name;
            let (column, collation) = (Some(name.clone()), collation.clone());
            IndexPart { column, expression: quote(name), collation, descending: false }
        })
        .collect();
    // Equal keys can differ: 'a' and 'A' under NOCASE, or 1 and 1.0 in a column without affinity.
    let is_loose = |column: &usize| {
        let declared = table.columns[*column].declared.to_ascii_uppercase();
        declared.is_empty() || declared.contains("BLOB")
    };
    if table.key.iter().any(is_loose) || table.key_collations.iter().any(|collation| collation != "BINARY") {
        probes.push(Probe::of(table, &Index { name: String::new(), unique: true, parts, predicate: None }));
    }
    if let Some(rowid) = rowid_name(table) {
        // It is -1 unless the statement gives one.
        probes.push(Probe { condition: format!("{rowid} = NEW.{rowid}"), columns: BTreeSet::new() });
    }
    probes
}

impl Probe {
    fn of(table: &Table, index: &Index) -> Self {
        let predicate = index.predicate.as_deref().map(catalog::unqualified);
        let mut columns = BTreeSet::new();
        for expression in index.parts.iter().map(|part| &part.expression).chain(&predicate) {
            add_columns(table, expression, &mut columns);
        }
        let values =
            columns.iter().map(|at| format!(", {} AS {}", new_value(table, *at), quote(&table.columns[*at].name)));
        // It has all of the index's columns: before an UPDATE, SQLite computes generated ones from only the values that a
        // trigger names.
        let new_row = format!("WITH litepost_new AS (SELECT {OUTER}{})", values.collect::<String>());
        // An expression such as json_extract() may fail for a row that the index leaves out, or that OR IGNORE drops
        // because of a CHECK.
        let checks_json = |check: &&String| {
            let used = catalog::columns_used(table, check);
            check.to_ascii_lowercase().contains("json_valid") && matches!(used[..], [at] if columns.contains(&at))
        };
        let checks =
            table.checks.iter().filter(checks_json).map(|check| format!("({}) IS NOT 0", catalog::unqualified(check)));
        let guards: Vec<String> = checks.chain(predicate.iter().map(|predicate| format!("({predicate})"))).collect();
        let guard = if guards.is_empty() { String::new() } else { format!(" WHERE {}", guards.join(" AND ")) };
        let equal = |part: &IndexPart| {
            let expression = catalog::unqualified(&part.expression);
            let guard = if part.column.is_some() { "" } else { &guard };
            let new = format!("({new_row} SELECT {expression} FROM litepost_new{guard})");
            format!("({expression}) = {new} COLLATE {}", quote(&part.collation))
        };
        let mut terms: Vec<String> = predicate.iter().map(|predicate| format!("({predicate})")).collect();
        terms.extend(index.parts.iter().map(equal));
        Self { condition: terms.join(" AND "), columns }
    }

    /// SQL for the encoded key of the row, or NULL.
    fn sql(&self, table: &Table, encoding: Encoding, is_update: bool) -> String {
        let mut condition = self.condition.clone();
        if is_update {
            let is_other = |(column, collation): (&usize, &String)| {
                let name = quote(&table.columns[*column].name);
                format!("{name} IS NOT OLD.{name} COLLATE {}", quote(collation))
            };
            let others: Vec<String> = table.key.iter().zip(&table.key_collations).map(is_other).collect();
            condition = format!("{condition} AND ({})", others.join(" OR "));
        }
        // A name that the table no longer has resolves to this outer row of NULLs. That covers the key and the rowid,
        // too: after a rename under legacy_alter_table, the table's name may belong to a different table.
        let named: BTreeSet<usize> = self.columns.iter().chain(&table.key).copied().collect();
        let names = named.iter().map(|column| quote(&table.columns[*column].name));
        let rowids: Vec<&str> = rowid_names(table).collect();
        let names = names.chain(rowids.iter().chain(&[OUTER]).map(|name| (*name).to_owned()));
        let nulls = names.map(|name| format!("NULL AS {name}")).collect::<Vec<_>>().join(", ");
        let used = rowids.iter().filter(|name| condition.to_ascii_lowercase().contains(**name));
        let all = used.fold("*".to_owned(), |all, name| format!("{all}, {name} AS {name}"));
        let (key, name) = (key::sql(table, "", encoding), quote(&table.name));
        format!(
            "(SELECT (SELECT {key} FROM (SELECT {all} FROM {name}) AS litepost_row WHERE {condition}) \
             FROM (SELECT {nulls}) AS NEW)"
        )
    }
}

/// The value that a column is about to get. REPLACE turns a NULL in a NOT NULL column into its default after triggers ran.
fn new_value(table: &Table, column: usize) -> String {
    let column = &table.columns[column];
    let value = format!("NEW.{}", quote(&column.name));
    match column.default.as_ref().filter(|_| column.not_null) {
        Some(default) => format!("coalesce({value}, {})", default_sql(default)),
        None => value,
    }
}

/// A column's default as an expression. In a column definition, a bare or quoted name is a string.
pub(super) fn default_sql(default: &str) -> String {
    const KEYWORDS: [&str; 6] = ["NULL", "TRUE", "FALSE", "CURRENT_TIME", "CURRENT_DATE", "CURRENT_TIMESTAMP"];
    match catalog::sole_name(default) {
        Some(name) if !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(default)) => literal(&name),
        _ => format!("({default})"),
    }
}

/// Adds the columns that `expression` uses, also through generated columns.
fn add_columns(table: &Table, expression: &str, columns: &mut BTreeSet<usize>) {
    for column in catalog::columns_used(table, expression) {
        if columns.insert(column)
            && let Some(generated) = &table.columns[column].generated
        {
            add_columns(table, generated, columns);
        }
    }
}
