//! The triggers that log the key of every row that may have changed.
//!
//! Invariants: every key that appears, disappears or changes its row is logged, and an extra key does no harm. No trigger
//! fails DROP COLUMN. SQLite parses all of them whenever a connection opens, so their text is as short as that allows.

use std::collections::BTreeSet;

use super::key::{self, TextEncoding};
use super::log::{INSERT_EVENT_SQL, NEW_ID_SQL, TOPIC};
use crate::catalog::{literal, quote};
use crate::replace_probes::{self, ReplaceProbe, is_other_row_sql, replace_probes, tolerate_dropped_columns};
use crate::table::{RowIdentity, Table};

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
        let update_event = format!("BEFORE {}", replace_probes::update_of(table, &probed_columns));
        let update_rows = replace_probes::update_rows(table);
        triggers.push(logging_trigger("evict", "BEFORE INSERT", &conflicting_keys("", &["NEW"])));
        let only_other_rows = format!(" AND {}", is_other_row_sql(table));
        triggers.push(logging_trigger("displace", &update_event, &conflicting_keys(&only_other_rows, update_rows)));
    }
    triggers
}

/// SQL for the encoded keys of the rows that REPLACE would delete, or NULL. Each probe has the condition for one
/// uniqueness rule. With OR in place of UNION ALL, outdated statistics could make SQLite scan the table.
fn conflicting_keys_sql(
    table: &Table,
    probes: &[ReplaceProbe],
    extra_condition: &str,
    encoding: TextEncoding,
) -> String {
    let from_clause = replace_probes::from_clause(table);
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
