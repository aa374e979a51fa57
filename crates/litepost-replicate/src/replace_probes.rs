//! The SQL with which a trigger finds the rows that REPLACE would delete. Replicas and change events share it.
//!
//! Invariants: a probe may also find a row that stays, and none fails DROP COLUMN.

use std::collections::BTreeSet;

use crate::catalog::{self, quote};
use crate::table::{Index, IndexPart, ROWID_NAMES, RowIdentity, Table};

/// The event of a trigger for each UPDATE of `columns`. UPDATE OF compares names, so it needs the rowid's too.
pub(crate) fn update_of(table: &Table, columns: &BTreeSet<usize>) -> String {
    let names = columns.iter().map(|column| table.column_sql_name(*column)).chain(ROWID_NAMES.map(str::to_owned));
    format!("UPDATE OF {}", names.collect::<Vec<_>>().join(","))
}

/// The FROM clause of a probe. A table called `new` or `old` needs an alias, or it would hide the trigger's row.
pub(crate) fn from_clause(table: &Table) -> String {
    let is_ambiguous = ["new", "old"].iter().any(|row| table.name.eq_ignore_ascii_case(row));
    format!("FROM {}{}", quote(&table.name), if is_ambiguous { " litepost_row" } else { "" })
}

/// The trigger's rows that a probe uses before an UPDATE. Without a rowid, the updated row is recognised by its OLD key.
pub(crate) fn update_rows(table: &Table) -> &'static [&'static str] {
    if table.visible_rowid_name().is_some() { &["NEW"] } else { &["NEW", "OLD"] }
}

/// The condition that a row is not the one that is being updated.
pub(crate) fn is_other_row_sql(table: &Table) -> String {
    if let Some(rowid) = table.visible_rowid_name() {
        return format!("{rowid}<>OLD.{rowid}");
    }

    let column_differs_sql = |(column, collation): (&usize, &String)| {
        format!("{0} IS NOT OLD.{0} COLLATE {1}", table.column_sql_name(*column), quote(collation))
    };
    format!(
        "({})",
        table.key.iter().zip(&table.key_collations).map(column_differs_sql).collect::<Vec<_>>().join(" OR ")
    )
}

/// Finds the row that REPLACE would delete for one uniqueness rule. Such a deletion fires no trigger.
pub(crate) struct ReplaceProbe {
    /// The condition on the existing row.
    pub(crate) condition: String,
    /// The columns that decide whether there is such a row.
    pub(crate) columns: BTreeSet<usize>,
    /// Whether the rule is a unique index or a collation, which ordinary writes meet.
    pub(crate) is_declared: bool,
}

/// A probe for each uniqueness rule under which REPLACE could delete a row with another key than the written one.
pub(crate) fn replace_probes(table: &Table) -> Vec<ReplaceProbe> {
    let to_index_part = |(column, collation): (&usize, &String)| {
        let name = &table.columns[*column].name;
        IndexPart {
            column: Some(name.clone()),
            expression: quote(name),
            collation: collation.clone(),
            descending: false,
        }
    };
    let parts = table.key.iter().zip(&table.key_collations).map(to_index_part).collect();
    let key_index = Index { name: String::new(), unique: true, parts, predicate: None };

    let duplicates_key = |index: &Index| {
        let is_same_part = |(part, key_part): (&IndexPart, &IndexPart)| {
            (&part.column, &part.collation) == (&key_part.column, &key_part.collation)
        };
        index.parts.len() == key_index.parts.len() && index.parts.iter().zip(&key_index.parts).all(is_same_part)
    };
    let other_unique_indexes = table.indexes.iter().filter(|index| index.unique && !duplicates_key(index));
    let mut probes: Vec<ReplaceProbe> =
        other_unique_indexes.map(|index| ReplaceProbe::for_index(table, index)).collect();
    if crate::replica::key::is_rowid(table) {
        return probes;
    }

    // Equal keys can differ: 'a' and 'A' under NOCASE, or 1 and 1.0 in a column without affinity.
    let has_no_affinity = |column: &usize| {
        let declared_type = table.columns[*column].declared.to_ascii_uppercase();
        declared_type.is_empty() || declared_type.contains("BLOB")
    };
    let has_collation = table.key_collations.iter().any(|collation| collation != "BINARY");
    if has_collation || table.key.iter().any(has_no_affinity) {
        probes.push(ReplaceProbe { is_declared: has_collation, ..ReplaceProbe::for_index(table, &key_index) });
    }
    if let Some(rowid) = table.visible_rowid_name() {
        // `NEW.rowid` is -1 unless the statement gives one.
        probes.push(ReplaceProbe {
            condition: format!("{rowid}=NEW.{rowid}"),
            columns: BTreeSet::new(),
            is_declared: false,
        });
    }
    probes
}

impl ReplaceProbe {
    /// Builds the condition for the existing row with which a trigger's `NEW` row conflicts in a unique index.
    fn for_index(table: &Table, index: &Index) -> Self {
        let predicate = index.predicate.as_deref().map(catalog::strip_qualifiers);
        let mut used_columns = BTreeSet::new();
        for expression in index.parts.iter().map(|part| &part.expression).chain(&predicate) {
            add_used_columns(table, expression, &mut used_columns);
        }

        // The new row as a subquery, for evaluating the index's expressions. It has all of the index's columns: before
        // an UPDATE, SQLite computes generated ones from only the values that a trigger names.
        let new_values = used_columns.iter().map(|column_index| {
            format!("{} AS {}", new_value_sql(table, *column_index), table.column_sql_name(*column_index))
        });
        let new_row = format!("(SELECT {})", new_values.collect::<Vec<_>>().join(","));

        // An expression such as json_extract() may fail for a row that the index leaves out, or that OR IGNORE drops
        // because of a CHECK.
        let validates_indexed_json = |check: &&String| {
            let checked_columns = catalog::columns_used(table, check);
            check.to_ascii_lowercase().contains("json_valid")
                && matches!(checked_columns[..], [column_index] if used_columns.contains(&column_index))
        };
        let json_checks = table
            .checks
            .iter()
            .filter(validates_indexed_json)
            .map(|check| format!("({}) IS NOT 0", catalog::strip_qualifiers(check)));
        let guards: Vec<String> =
            json_checks.chain(predicate.iter().map(|predicate| format!("({predicate})"))).collect();
        let guard_clause = if guards.is_empty() { String::new() } else { format!(" WHERE {}", guards.join(" AND ")) };

        let part_equals_new_value = |part: &IndexPart| {
            let expression = catalog::strip_qualifiers(&part.expression);
            let collation = quote(&part.collation);
            let column = table.columns.iter().position(|column| Some(&column.name) == part.column.as_ref());
            match column.map(|column_index| (column_index, &table.columns[column_index])) {
                Some((column_index, column)) if column.generated.is_none() => {
                    let is_column_collation = column.collation.as_deref().unwrap_or("BINARY") == part.collation;
                    let collate = if is_column_collation { String::new() } else { format!(" COLLATE {collation}") };
                    format!("{expression}={}{collate}", new_value_sql(table, column_index))
                }
                // A generated column.
                Some(_) => format!("{expression}=(SELECT {expression} FROM {new_row}) COLLATE {collation}"),
                // An expression.
                None => {
                    format!("({expression})=(SELECT {expression} FROM {new_row}{guard_clause}) COLLATE {collation}")
                }
            }
        };

        let mut conditions: Vec<String> = predicate.iter().map(|predicate| format!("({predicate})")).collect();
        conditions.extend(index.parts.iter().map(part_equals_new_value));
        Self { condition: conditions.join(" AND "), columns: used_columns, is_declared: true }
    }
}

/// The value that a column is about to get. REPLACE turns a NULL in a NOT NULL column into its default after triggers ran.
fn new_value_sql(table: &Table, column: usize) -> String {
    let column = &table.columns[column];
    let value = format!("NEW.{}", quote(&column.name));
    match column.default.as_ref().filter(|_| column.not_null) {
        Some(default) => format!("coalesce({value}, {})", catalog::default_sql(default)),
        None => value,
    }
}

/// Adds the columns that `expression` uses, also through generated columns.
fn add_used_columns(table: &Table, expression: &str, columns: &mut BTreeSet<usize>) {
    for column in catalog::columns_used(table, expression) {
        if columns.insert(column)
            && let Some(generated) = &table.columns[column].generated
        {
            add_used_columns(table, generated, columns);
        }
    }
}

/// Wraps a trigger's `expression` so that it does not make DROP COLUMN fail for one of its `columns`. For each of
/// `rows` (`NEW`, `OLD`), an outer query defines a row of NULLs with that alias, to which a dropped column resolves.
///
/// A renamed column would have no such fallback, so RENAME COLUMN must not rewrite the expression; the table is copied
/// again after a rename anyway. So the expression follows `litepost_outer` in a CTE: RENAME COLUMN examines a CTE
/// without its outer queries, and stops at the first name that it cannot resolve.
pub(crate) fn tolerate_dropped_columns(
    table: &Table,
    columns: &BTreeSet<usize>,
    rows: &[&str],
    expression: &str,
) -> String {
    // SQLite refuses to drop a column of the primary key or of a UNIQUE constraint.
    let cannot_be_dropped = |column: usize| {
        let mut unique_constraints = table.indexes.iter().filter(|index| index.name.starts_with("sqlite_autoindex_"));
        let uses_column = |part: &IndexPart| part.column.as_ref() == Some(&table.columns[column].name);
        (table.key.contains(&column) && table.identity != RowIdentity::UniqueIndex)
            || unique_constraints.any(|index| index.parts.iter().any(uses_column))
    };
    if columns.iter().all(|column| cannot_be_dropped(*column)) {
        return expression.to_owned();
    }

    // A renamed key column is not rewritten either, so it needs a fallback too.
    let null_columns: Vec<String> =
        columns.iter().map(|column| format!("NULL {}", table.column_sql_name(*column))).collect();
    let wrap_in_fallback_row = |inner: String, row: &&str| {
        format!("(SELECT {inner} FROM(SELECT NULL litepost_outer,{}){row})", null_columns.join(","))
    };
    let inner = format!(
        "(WITH litepost_keys AS(SELECT litepost_outer,{expression} AS litepost_key)SELECT litepost_key FROM litepost_keys)"
    );
    rows.iter().fold(inner, wrap_in_fallback_row)
}
