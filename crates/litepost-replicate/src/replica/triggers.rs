//! The triggers that log the key of every row that may have changed.
//!
//! Invariants: every key that appears, disappears or changes its row is logged, and an extra key does no harm. No trigger
//! fails DROP COLUMN. SQLite parses all of them whenever a connection opens, so their text is as short as that allows.

use std::collections::BTreeSet;

use super::key::{self, TextEncoding};
use super::log::{INSERT_EVENT_SQL, NEW_ID_SQL, TOPIC};
use crate::catalog::{self, literal, quote};
use crate::table::{Index, IndexPart, ROWID_NAMES, RowIdentity, Table};

/// The start of every trigger's name.
pub(super) const TRIGGER_PREFIX: &str = "litepost_replica_";

/// The table that the triggers insert into. It stays empty: its own triggers append to the log, and ignore NULL, so that a
/// probe needs no condition. A view would break schema tools, and Alembic's filter hides this prefix.
pub(super) const FUNNEL_TABLE: &str = "litepost_relay_changed";

/// A trigger's name and its statement, exactly as `sqlite_schema` stores it.
#[derive(Clone)]
pub(super) struct TriggerDefinition {
    pub(super) name: String,
    pub(super) sql: String,
}

impl TriggerDefinition {
    fn new(kind: &str, event: &str, table: &str, condition_and_body: &str) -> Self {
        let name = format!("{TRIGGER_PREFIX}{kind}_{table}");
        Self {
            sql: format!("CREATE TRIGGER {} {event} ON {} {condition_and_body} END", quote(&name), quote(table)),
            name,
        }
    }
}

/// The triggers of [`FUNNEL_TABLE`], into which the tables' triggers insert a table's name and its changed keys. They
/// turn a row with keys into an event, and discard every row.
pub(super) fn funnel_triggers() -> [TriggerDefinition; 2] {
    // The columns are: id, topic, type, source, payload. `TriggerDefinition::new` adds the closing END.
    let append_event = format!("{INSERT_EVENT_SQL} VALUES ({NEW_ID_SQL}, '{TOPIC}', NEW.name, NEW.keys, '');");
    [("append", "NOTNULL", append_event.as_str()), ("ignore", "ISNULL", "")].map(|(kind, null_test, body)| {
        TriggerDefinition::new(
            kind,
            "BEFORE INSERT",
            FUNNEL_TABLE,
            &format!("WHEN NEW.keys {null_test} BEGIN {body} SELECT RAISE(IGNORE);"),
        )
    })
}

/// The triggers that refuse every write to `table` after a cutover.
pub(super) fn read_only_triggers(table: &Table) -> [TriggerDefinition; 3] {
    let message = literal(&format!(
        "litepost: table {} is read-only since the cutover; write to the new database, or lift the fence with \
         `litepost replicate DATABASE --remove`",
        table.name
    ));
    // `TriggerDefinition::new` adds the closing END.
    let body = format!("BEGIN SELECT RAISE(ABORT, {message});");
    ["insert", "update", "delete"].map(|operation| {
        TriggerDefinition::new(&format!("fence_{operation}"), &format!("BEFORE {operation}"), &table.name, &body)
    })
}

/// The triggers that log the key of each changed row of `table`, which must have all its columns and indexes. Those
/// named `evict` and `displace` log the rows that an INSERT or an UPDATE may replace.
pub(super) fn logging_triggers(table: &Table, encoding: TextEncoding) -> Vec<TriggerDefinition> {
    // The funnel table's own trigger appends the keys to the log.
    let logging_trigger = |kind: &str, event: &str, keys_sql: &str| {
        let body = format!("BEGIN INSERT INTO {FUNNEL_TABLE} VALUES({},{keys_sql});", literal(&table.name));
        TriggerDefinition::new(kind, event, &table.name, &body)
    };

    let old_key = key::encoded_key_sql(table, "OLD.", encoding);
    let new_key = key::encoded_key_sql(table, "NEW.", encoding);
    // `tolerate_dropped_columns` wraps each expression, so that no trigger makes the application's DROP COLUMN fail.
    let key_columns: BTreeSet<usize> = table.key.iter().copied().collect();
    let mut triggers = vec![
        logging_trigger("insert", "AFTER INSERT", &tolerate_dropped_columns(table, &key_columns, &["NEW"], &new_key)),
        logging_trigger(
            "update",
            "AFTER UPDATE",
            &tolerate_dropped_columns(table, &key_columns, &["OLD", "NEW"], &format!("{old_key}||';'||{new_key}")),
        ),
        logging_trigger("delete", "AFTER DELETE", &tolerate_dropped_columns(table, &key_columns, &["OLD"], &old_key)),
    ];

    // REPLACE deletes conflicting rows without firing a trigger. Each probe finds such a row before the write.
    let probes = replace_probes(table);
    if !probes.is_empty() {
        let probed_columns: BTreeSet<usize> = probes.iter().flat_map(|probe| probe.columns.iter().copied()).collect();
        let conflicting_keys = |extra_condition: &str, rows| {
            let keys_sql = conflicting_keys_sql(table, &probes, extra_condition, encoding);
            tolerate_dropped_columns(table, &(&probed_columns | &key_columns), rows, &keys_sql)
        };
        // Without a rowid, the updated row itself is recognised by its OLD key.
        let update_rows: &[&str] = if table.visible_rowid_name().is_some() { &["NEW"] } else { &["NEW", "OLD"] };

        // UPDATE OF compares names, so it needs the rowid's too.
        let column_names =
            probed_columns.iter().map(|column| table.column_sql_name(*column)).chain(ROWID_NAMES.map(str::to_owned));
        let update_event = format!("BEFORE UPDATE OF {}", column_names.collect::<Vec<_>>().join(","));
        triggers.push(logging_trigger("evict", "BEFORE INSERT", &conflicting_keys("", &["NEW"])));
        let only_other_rows = format!(" AND {}", is_other_row_sql(table));
        triggers.push(logging_trigger("displace", &update_event, &conflicting_keys(&only_other_rows, update_rows)));
    }
    triggers
}

/// Wraps a trigger's `expression` so that it does not make DROP COLUMN fail for one of its `columns`. For each of
/// `rows` (`NEW`, `OLD`), an outer query defines a row of NULLs with that alias, to which a dropped column resolves.
///
/// A renamed column would have no such fallback, so RENAME COLUMN must not rewrite the expression; the table is copied
/// again after a rename anyway. So the expression follows `litepost_outer` in a CTE: RENAME COLUMN examines a CTE
/// without its outer queries, and stops at the first name that it cannot resolve.
fn tolerate_dropped_columns(table: &Table, columns: &BTreeSet<usize>, rows: &[&str], expression: &str) -> String {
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

/// SQL for the encoded keys of the rows that REPLACE would delete, or NULL. Each probe has the condition for one
/// uniqueness rule. With OR in place of UNION ALL, outdated statistics could make SQLite scan the table.
fn conflicting_keys_sql(
    table: &Table,
    probes: &[ReplaceProbe],
    extra_condition: &str,
    encoding: TextEncoding,
) -> String {
    // A table called `new` or `old` needs an alias, or it would hide the trigger's row.
    let is_ambiguous = ["new", "old"].iter().any(|row| table.name.eq_ignore_ascii_case(row));
    let from_clause = format!("FROM {}{}", quote(&table.name), if is_ambiguous { " litepost_row" } else { "" });
    let probe_query = |select_list: &str, probe: &ReplaceProbe| {
        format!("SELECT {select_list} {from_clause} WHERE {}{extra_condition}", probe.condition)
    };
    let column_prefix = "";
    let key_sql = key::encoded_key_sql(table, column_prefix, encoding);
    if let [probe] = probes {
        return format!("({})", probe_query(&key_sql, probe));
    }

    let key_columns = match &table.identity {
        // A subquery has no rowid, so the outer query needs it as a named column.
        RowIdentity::Rowid(name) => format!("{name} AS {name}"),
        _ => table.key.iter().map(|column| table.column_sql_name(*column)).collect::<Vec<_>>().join(","),
    };
    let probe_queries: Vec<String> = probes.iter().map(|probe| probe_query(&key_columns, probe)).collect();
    format!("(SELECT group_concat({key_sql},';')FROM({}))", probe_queries.join(" UNION ALL "))
}

/// The condition that a row is not the one that is being updated.
fn is_other_row_sql(table: &Table) -> String {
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
struct ReplaceProbe {
    /// The condition on the existing row.
    condition: String,
    /// The columns that decide whether there is such a row.
    columns: BTreeSet<usize>,
}

/// A probe for each uniqueness rule under which REPLACE could delete a row with another key than the written one.
fn replace_probes(table: &Table) -> Vec<ReplaceProbe> {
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
    if key::is_rowid(table) {
        return probes;
    }

    // Equal keys can differ: 'a' and 'A' under NOCASE, or 1 and 1.0 in a column without affinity.
    let has_no_affinity = |column: &usize| {
        let declared_type = table.columns[*column].declared.to_ascii_uppercase();
        declared_type.is_empty() || declared_type.contains("BLOB")
    };
    if table.key.iter().any(has_no_affinity) || table.key_collations.iter().any(|collation| collation != "BINARY") {
        probes.push(ReplaceProbe::for_index(table, &key_index));
    }
    if let Some(rowid) = table.visible_rowid_name() {
        // `NEW.rowid` is -1 unless the statement gives one.
        probes.push(ReplaceProbe { condition: format!("{rowid}=NEW.{rowid}"), columns: BTreeSet::new() });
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
        Self { condition: conditions.join(" AND "), columns: used_columns }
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
