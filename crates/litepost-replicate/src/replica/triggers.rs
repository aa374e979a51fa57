//! The triggers that log the key of every row that may have changed.
//!
//! Invariants: every key that appears, disappears or changes its row is logged, and an extra key does no harm. No trigger
//! fails DROP COLUMN. SQLite parses all of them whenever a connection opens, so their text is as short as that allows.

use std::collections::BTreeSet;

use super::key::{self, TextEncoding};
use super::log::{APPEND, NEW_ID, TOPIC};
use crate::catalog::{self, literal, quote};
use crate::table::{Index, IndexPart, ROWID_NAMES, RowIdentity, Table};

/// The start of every trigger's name.
pub(super) const PREFIX: &str = "litepost_replica_";

/// The table that the triggers insert into. It stays empty: its own triggers append to the log, and ignore NULL, so that a
/// probe needs no condition. A view would break schema tools, and Alembic's filter hides this prefix.
pub(super) const FUNNEL: &str = "litepost_relay_changed";

/// A trigger's name and its statement, exactly as `sqlite_schema` stores it.
#[derive(Clone)]
pub(super) struct TriggerDefinition {
    pub(super) name: String,
    pub(super) sql: String,
}

impl TriggerDefinition {
    fn new(kind: &str, event: &str, table: &str, rest: &str) -> Self {
        let name = format!("{PREFIX}{kind}_{table}");
        Self { sql: format!("CREATE TRIGGER {} {event} ON {} {rest} END", quote(&name), quote(table)), name }
    }
}

/// The triggers of [`FUNNEL`].
pub(super) fn of_funnel() -> [TriggerDefinition; 2] {
    let append = format!("{APPEND} VALUES ({NEW_ID}, '{TOPIC}', NEW.name, NEW.keys, '');");
    [("append", "NOTNULL", append.as_str()), ("ignore", "ISNULL", "")].map(|(kind, test, body)| {
        TriggerDefinition::new(
            kind,
            "BEFORE INSERT",
            FUNNEL,
            &format!("WHEN NEW.keys {test} BEGIN {body} SELECT RAISE(IGNORE);"),
        )
    })
}

/// The triggers that refuse every write to `table` after a cutover.
pub(super) fn fence(table: &Table) -> [TriggerDefinition; 3] {
    let message = literal(&format!(
        "litepost: table {} is read-only since the cutover; write to the new database, or lift the fence with \
         `litepost replicate DATABASE --remove`",
        table.name
    ));
    let body = format!("BEGIN SELECT RAISE(ABORT, {message});");
    ["insert", "update", "delete"]
        .map(|write| TriggerDefinition::new(&format!("fence_{write}"), &format!("BEFORE {write}"), &table.name, &body))
}

/// The triggers of `table`, which must have all its columns and indexes.
pub(super) fn of(table: &Table, encoding: TextEncoding) -> Vec<TriggerDefinition> {
    let trigger = |kind: &str, event: &str, keys: &str| {
        let body = format!("BEGIN INSERT INTO {FUNNEL} VALUES({},{keys});", literal(&table.name));
        TriggerDefinition::new(kind, event, &table.name, &body)
    };
    let (old, new) = (key::sql(table, "OLD.", encoding), key::sql(table, "NEW.", encoding));
    let key: BTreeSet<usize> = table.key.iter().copied().collect();
    let mut triggers = vec![
        trigger("insert", "AFTER INSERT", &droppable(table, &key, &["NEW"], &new)),
        trigger("update", "AFTER UPDATE", &droppable(table, &key, &["OLD", "NEW"], &format!("{old}||';'||{new}"))),
        trigger("delete", "AFTER DELETE", &droppable(table, &key, &["OLD"], &old)),
    ];
    let probes = probes(table);
    if !probes.is_empty() {
        let used: BTreeSet<usize> = probes.iter().flat_map(|probe| probe.columns.iter().copied()).collect();
        let found =
            |filter: &str, rows| droppable(table, &(&used | &key), rows, &evicted(table, &probes, filter, encoding));
        let rows: &[&str] = if table.rowid_name().is_some() { &["NEW"] } else { &["NEW", "OLD"] };
        // UPDATE OF compares names, so it needs the rowid's too.
        let names = used.iter().map(|column| table.source_name(*column)).chain(ROWID_NAMES.map(str::to_owned));
        let update = format!("BEFORE UPDATE OF {}", names.collect::<Vec<_>>().join(","));
        triggers.push(trigger("evict", "BEFORE INSERT", &found("", &["NEW"])));
        triggers.push(trigger("displace", &update, &found(&format!(" AND {}", is_other_row(table)), rows)));
    }
    triggers
}

/// `expression` in a form that stays valid when one of its `columns` is dropped: the name then resolves to an outer row
/// of NULLs, of which there is one for each of `rows`.
///
/// A new name would have no such fallback, so RENAME COLUMN must not rewrite the expression; the table is copied again
/// after a rename anyway. It examines a CTE out of context, and leaves it alone from the first name that it cannot resolve.
fn droppable(table: &Table, columns: &BTreeSet<usize>, rows: &[&str], expression: &str) -> String {
    let is_permanent = |column: usize| {
        let mut constraints = table.indexes.iter().filter(|index| index.name.starts_with("sqlite_autoindex_"));
        let is_part = |part: &IndexPart| part.column.as_ref() == Some(&table.columns[column].name);
        (table.key.contains(&column) && table.identity != RowIdentity::UniqueIndex)
            || constraints.any(|index| index.parts.iter().any(is_part))
    };
    if columns.iter().all(|column| is_permanent(*column)) {
        return expression.to_owned();
    }
    // A renamed key column is not rewritten either, so it needs a fallback too.
    let nulls: Vec<String> = columns.iter().map(|column| format!("NULL {}", table.source_name(*column))).collect();
    let outer = |inner: String, row: &&str| {
        format!("(SELECT {inner} FROM(SELECT NULL litepost_outer,{}){row})", nulls.join(","))
    };
    let inner = format!(
        "(WITH litepost_keys AS(SELECT litepost_outer,{expression} AS litepost_key)SELECT litepost_key FROM litepost_keys)"
    );
    rows.iter().fold(inner, outer)
}

/// SQL for the encoded keys of the rows that `probes` find, or NULL. With OR in place of UNION ALL, outdated statistics
/// could make SQLite scan the table.
fn evicted(table: &Table, probes: &[ReplaceProbe], filter: &str, encoding: TextEncoding) -> String {
    let is_ambiguous = ["new", "old"].iter().any(|row| table.name.eq_ignore_ascii_case(row));
    let from = format!("FROM {}{}", quote(&table.name), if is_ambiguous { " litepost_row" } else { "" });
    let select = |what: &str, probe: &ReplaceProbe| format!("SELECT {what} {from} WHERE {}{filter}", probe.condition);
    let key = key::sql(table, "", encoding);
    if let [probe] = probes {
        return format!("({})", select(&key, probe));
    }
    let columns = match &table.identity {
        RowIdentity::Rowid(name) => format!("{name} AS {name}"),
        _ => table.key.iter().map(|column| table.source_name(*column)).collect::<Vec<_>>().join(","),
    };
    let each: Vec<String> = probes.iter().map(|probe| select(&columns, probe)).collect();
    format!("(SELECT group_concat({key},';')FROM({}))", each.join(" UNION ALL "))
}

/// The condition that a row is not the one that is being updated.
fn is_other_row(table: &Table) -> String {
    if let Some(rowid) = table.rowid_name() {
        return format!("{rowid}<>OLD.{rowid}");
    }
    let differs = |(column, collation): (&usize, &String)| {
        format!("{0} IS NOT OLD.{0} COLLATE {1}", table.source_name(*column), quote(collation))
    };
    format!("({})", table.key.iter().zip(&table.key_collations).map(differs).collect::<Vec<_>>().join(" OR "))
}

/// Finds the row that REPLACE would delete for one uniqueness rule. Such a deletion fires no trigger.
struct ReplaceProbe {
    /// The condition on the existing row.
    condition: String,
    /// The columns that decide whether there is such a row.
    columns: BTreeSet<usize>,
}

fn probes(table: &Table) -> Vec<ReplaceProbe> {
    let part = |(column, collation): (&usize, &String)| {
        let name = &table.columns[*column].name;
        IndexPart {
            column: Some(name.clone()),
            expression: quote(name),
            collation: collation.clone(),
            descending: false,
        }
    };
    let parts = table.key.iter().zip(&table.key_collations).map(part).collect();
    let key = Index { name: String::new(), unique: true, parts, predicate: None };
    let is_key = |index: &Index| {
        let same = |(a, b): (&IndexPart, &IndexPart)| (&a.column, &a.collation) == (&b.column, &b.collation);
        index.parts.len() == key.parts.len() && index.parts.iter().zip(&key.parts).all(same)
    };
    let others = table.indexes.iter().filter(|index| index.unique && !is_key(index));
    let mut probes: Vec<ReplaceProbe> = others.map(|index| ReplaceProbe::of(table, index)).collect();
    if key::is_rowid(table) {
        return probes;
    }
    // Equal keys can differ: 'a' and 'A' under NOCASE, or 1 and 1.0 in a column without affinity.
    let is_loose = |column: &usize| {
        let declared = table.columns[*column].declared.to_ascii_uppercase();
        declared.is_empty() || declared.contains("BLOB")
    };
    if table.key.iter().any(is_loose) || table.key_collations.iter().any(|collation| collation != "BINARY") {
        probes.push(ReplaceProbe::of(table, &key));
    }
    if let Some(rowid) = table.rowid_name() {
        // It is -1 unless the statement gives one.
        probes.push(ReplaceProbe { condition: format!("{rowid}=NEW.{rowid}"), columns: BTreeSet::new() });
    }
    probes
}

impl ReplaceProbe {
    fn of(table: &Table, index: &Index) -> Self {
        let predicate = index.predicate.as_deref().map(catalog::unqualified);
        let mut columns = BTreeSet::new();
        for expression in index.parts.iter().map(|part| &part.expression).chain(&predicate) {
            add_columns(table, expression, &mut columns);
        }
        // It has all of the index's columns: before an UPDATE, SQLite computes generated ones from only the values that a
        // trigger names.
        let values = columns.iter().map(|at| format!("{} AS {}", new_value(table, *at), table.source_name(*at)));
        let new_row = format!("(SELECT {})", values.collect::<Vec<_>>().join(","));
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
            let (expression, collation) = (catalog::unqualified(&part.expression), quote(&part.collation));
            let column = table.columns.iter().position(|column| Some(&column.name) == part.column.as_ref());
            match column.map(|at| (at, &table.columns[at])) {
                Some((at, column)) if column.generated.is_none() => {
                    let is_implied = column.collation.as_deref().unwrap_or("BINARY") == part.collation;
                    let collate = if is_implied { String::new() } else { format!(" COLLATE {collation}") };
                    format!("{expression}={}{collate}", new_value(table, at))
                }
                Some(_) => format!("{expression}=(SELECT {expression} FROM {new_row}) COLLATE {collation}"),
                None => format!("({expression})=(SELECT {expression} FROM {new_row}{guard}) COLLATE {collation}"),
            }
        };
        let mut terms: Vec<String> = predicate.iter().map(|predicate| format!("({predicate})")).collect();
        terms.extend(index.parts.iter().map(equal));
        Self { condition: terms.join(" AND "), columns }
    }
}

/// The value that a column is about to get. REPLACE turns a NULL in a NOT NULL column into its default after triggers ran.
fn new_value(table: &Table, column: usize) -> String {
    let column = &table.columns[column];
    let value = format!("NEW.{}", quote(&column.name));
    match column.default.as_ref().filter(|_| column.not_null) {
        Some(default) => format!("coalesce({value}, {})", catalog::default_sql(default)),
        None => value,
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
