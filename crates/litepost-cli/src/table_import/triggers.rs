//! The triggers that an import leaves on the table. Dropping the table removes them.
//!
//! The fence stops the old publisher. The forwarding trigger turns the inserts of old code into events, in their own transaction,
//! so they are ordered with the events of new code. It may only start when no earlier row is left; until then new rows are
//! queued, which lets the last transaction find them without reading the whole table.
//!
//! Invariant: no trigger raises an error. A row that the outbox would refuse stays pending, where `unimported` finds it.

use litepost::statements::{DELETE_SETTING, READ_SETTING};
use litepost_store::meta;
use rusqlite::Connection;

use super::mapping::{ColumnRole, TableMapping};
use super::sql::{EVENT_COLUMNS, EVENT_FIELDS, NEVER_KEEPS_ID, UNQUALIFIED, free_version_sql, identifier, literal};
use super::{json, limits};

/// The fields that only the application writes. The publisher's retries change the due time too.
const CONTENT_ROLES: [ColumnRole; 7] = [
    ColumnRole::Id,
    ColumnRole::Topic,
    ColumnRole::Key,
    ColumnRole::Type,
    ColumnRole::Payload,
    ColumnRole::Headers,
    ColumnRole::Version,
];

/// Parts of the names of columns in which a publisher claims a row without changing its status.
const CLAIM_WORDS: [&str; 12] =
    ["lease", "lock", "claim", "reserv", "owner", "worker", "token", "until", "process", "attempt", "retr", "taken"];

/// The name of one of the import's triggers or helper tables.
pub(crate) fn object_name(mapping: &TableMapping, suffix: &str) -> String {
    object_name_for_table(&mapping.table, suffix)
}

pub(crate) fn object_name_for_table(table: &str, suffix: &str) -> String {
    format!("litepost_import_{table}_{suffix}")
}

/// The queue's quoted name. Its column `locator` names the rows in the order of its rowid.
pub(crate) fn queue_table(mapping: &TableMapping) -> String {
    identifier(&object_name(mapping, "queue"))
}

/// Whether `table` has the trigger. A migration that renames a table takes its triggers along.
pub(crate) fn table_has_trigger(source: &Connection, trigger: &str, table: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM main.sqlite_schema WHERE type = 'trigger' AND name = ?1 AND tbl_name = ?2 COLLATE NOCASE";
    source.prepare_cached(sql)?.exists([trigger, table])
}

pub(crate) fn is_forwarding(source: &Connection, mapping: &TableMapping) -> rusqlite::Result<bool> {
    table_has_trigger(source, &object_name(mapping, "forward"), &mapping.table)
}

/// The setting that a full outbox leaves. While it exists no row is forwarded, so that none overtakes those that found no room.
fn outbox_full_setting(mapping: &TableMapping) -> String {
    meta::import_full(&mapping.table)
}

/// Whether forwarding has stopped because a row found no room in the outbox.
pub(crate) fn was_outbox_full(outbox: &Connection, mapping: &TableMapping) -> rusqlite::Result<bool> {
    outbox.prepare(READ_SETTING)?.exists([outbox_full_setting(mapping)])
}

/// Creates or replaces the trigger with this name suffix on the imported table.
pub(crate) fn replace_trigger(
    tx: &Connection,
    mapping: &TableMapping,
    suffix: &str,
    event: &str,
    body: &str,
) -> rusqlite::Result<()> {
    let trigger = identifier(&object_name(mapping, suffix));
    let table = identifier(&mapping.table);
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {trigger}; CREATE TRIGGER {trigger} {event} ON {table} {body}"))
}

/// Drops the triggers that the table has from an import under an earlier name. They follow that import's flags.
pub(crate) fn drop_stale_triggers(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    // `rtrim` removes the name's suffix, and leaves the prefix that contains the table's name.
    let sql = "SELECT name FROM main.sqlite_schema WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE \
        AND name GLOB 'litepost_import_*' AND rtrim(name, 'abcdefghijklmnopqrstuvwxyz') <> ?2";
    let current_prefix = object_name(mapping, "");
    let stale_triggers: Vec<String> =
        tx.prepare(sql)?.query_map([&mapping.table, &current_prefix], |row| row.get(0))?.collect::<Result<_, _>>()?;

    stale_triggers.iter().try_for_each(|name| tx.execute_batch(&format!("DROP TRIGGER {}", identifier(name))))
}

/// An SQL condition: the UPDATE changes one of the columns.
fn any_changed_sql<'a>(columns: impl IntoIterator<Item = &'a String>) -> String {
    let comparisons = columns.into_iter().map(|name| format!("NEW.{name} IS NOT OLD.{name}", name = identifier(name)));
    // The final 0 keeps the condition valid without any column.
    format!("({})", comparisons.chain(["0".to_owned()]).collect::<Vec<_>>().join(" OR "))
}

/// Installs the triggers that stop the old publisher. They ignore claims and retries of unpublished rows. An
/// acknowledgement, and a correction of the event or of an unknown status, still take effect.
///
/// An ORM that saves an imported row writes its stale status back, and fails if no row changes. So that UPDATE
/// succeeds, and a second trigger restores the columns that mark the row as published.
pub(crate) fn fence_old_publisher(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let old_state = mapping.state_sql("OLD.");
    let new_state = mapping.state_sql("NEW.");
    let is_unpublished_and_unedited =
        format!("{new_state} IS NOT 'published' AND NOT {}", any_changed_sql(mapping.columns_of(&CONTENT_ROLES)));

    // A publisher may claim a row without changing its status, in a column such as `locked_by`.
    let claim_columns =
        mapping.unused_columns.iter().filter(|name| CLAIM_WORDS.iter().any(|word| name.to_lowercase().contains(word)));
    let progress_roles = [ColumnRole::Status, ColumnRole::Attempts, ColumnRole::Error, ColumnRole::FailedAt];
    let is_claim_or_retry = any_changed_sql(mapping.columns_of(&progress_roles).chain(claim_columns));
    let body = format!(
        "WHEN {old_state} IN ('pending', 'failed') AND {is_unpublished_and_unedited} AND {is_claim_or_retry} BEGIN SELECT RAISE(IGNORE); END"
    );
    replace_trigger(tx, mapping, "fence", "BEFORE UPDATE", &body)?;

    let mark_columns = mapping.columns_of(&[ColumnRole::Status, ColumnRole::PublishedAt]);
    let assignments: Vec<String> =
        mark_columns.map(|name| format!("{name} = OLD.{name}", name = identifier(name))).collect();
    let restore_marks = mapping.update_row_sql("UPDATE OR IGNORE", &assignments.join(", "), &new_locator_sql(mapping));
    let body =
        format!("WHEN {} AND {is_unpublished_and_unedited} BEGIN {restore_marks}; END", mapping.is_marked_sql("OLD."));
    replace_trigger(tx, mapping, "keep", "AFTER UPDATE", &body)
}

fn new_locator_sql(mapping: &TableMapping) -> String {
    format!("NEW.{}", identifier(&mapping.locator))
}

/// Installs triggers that list new rows in a queue table, instead of forwarding them to the outbox.
/// Each entry is a locator: the value, usually the primary key, that finds the row again.
pub(crate) fn start_queue(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let queue = queue_table(mapping);
    let forward_trigger = identifier(&object_name(mapping, "forward"));
    tx.execute_batch(&format!(
        "DROP TRIGGER IF EXISTS {forward_trigger}; CREATE TABLE IF NOT EXISTS {queue} (locator)"
    ))?;
    // Clears the flag with which a full outbox stopped the forwarding.
    tx.execute(DELETE_SETTING, [outbox_full_setting(mapping)])?;

    let body = format!("BEGIN INSERT INTO {queue} VALUES (coalesce({}, '')); END", new_locator_sql(mapping));
    replace_trigger(tx, mapping, "insert", "AFTER INSERT", &body)?;
    replace_trigger(tx, mapping, "ready", "AFTER UPDATE", &format!("WHEN {} {body}", becomes_ready_sql(mapping)))
}

/// An SQL condition: after an UPDATE, the row is pending and should become an event. That takes changed content or,
/// unless the row was marked as imported, a changed state or due time.
fn becomes_ready_sql(mapping: &TableMapping) -> String {
    format!(
        "{new_state} = 'pending' AND ({is_edited} OR NOT {was_imported} AND ({old_state} IS NOT 'pending' OR {is_rescheduled}))",
        new_state = mapping.state_sql("NEW."),
        is_edited = any_changed_sql(mapping.columns_of(&CONTENT_ROLES)),
        was_imported = mapping.is_marked_sql("OLD."),
        old_state = mapping.state_sql("OLD."),
        is_rescheduled = any_changed_sql(mapping.columns_of(&[ColumnRole::DeliverAfter]))
    )
}

/// SQL for one field of the event that a trigger makes of its `NEW` row.
fn new_event_value_sql(mapping: &TableMapping, role: ColumnRole) -> String {
    let value = |role| super::sql::event_value_sql(mapping, "NEW.", role, NEVER_KEEPS_ID);
    match role {
        ColumnRole::Version => free_version_sql(&value(role), &value(ColumnRole::Topic), &value(ColumnRole::Key)),
        _ => value(role),
    }
}

/// An SQL condition: the outbox's insert trigger accepts the new row's event.
fn is_acceptable_sql(mapping: &TableMapping) -> String {
    let [payload, headers, version] =
        [ColumnRole::Payload, ColumnRole::Headers, ColumnRole::Version].map(|role| new_event_value_sql(mapping, role));

    let mut conditions = vec![
        // The row has no defect, such as a missing id, topic or payload.
        format!("{} IS NULL", mapping.defect_sql("NEW.")),
        // Such an id would corrupt the header that it is copied to.
        format!("NOT instr({}, char(0))", mapping.value_sql("NEW.", ColumnRole::Id)),
        // The outbox refuses the largest integer as a version.
        format!("coalesce({version}, 0) < {}", i64::MAX),
        limits::event_fits_sql([&payload, &headers]),
    ];
    if mapping.columns.contains_key(&ColumnRole::Headers) {
        let original_headers = mapping.value_sql("NEW.", ColumnRole::Headers);
        conditions.push(format!("({original_headers} IS NULL OR {})", json::is_object_sql(&original_headers)));
    }
    conditions.join(" AND ")
}

/// Installs triggers that turn each pending row into an event and mark it as published. They replace the table that
/// queued new rows during the import, which must be empty.
pub(crate) fn start_forwarding(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let queue_trigger = identifier(&object_name(mapping, "insert"));
    let queue = queue_table(mapping);
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {queue_trigger}; DROP TABLE IF EXISTS {queue}"))?;

    // Once a row finds the outbox full, this setting stops all forwarding, so that no later row overtakes it.
    let full_setting = literal(&outbox_full_setting(mapping));
    let has_room = format!("NOT EXISTS (SELECT 1 FROM litepost_meta WHERE name = {full_setting})");
    // The triggers of replicas and change capture write events too, when the row is marked.
    let other_event_count = format!(
        "(SELECT count(*) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = {} COLLATE NOCASE \
           AND name GLOB 'litepost_*' AND name NOT GLOB 'litepost_import_*')",
        literal(&mapping.table)
    );

    // The trigger records a full outbox, marks the row if there is room, and inserts the event if the mark was made.
    // The mark comes first: a constraint may skip it, and a trigger of the application may have caused it already.
    let body = format!(
        "AND {is_valid_event} BEGIN \
           INSERT INTO litepost_meta (name, value) SELECT {full_setting}, '' WHERE {has_room} AND {is_outbox_full}; \
           {mark_row} AND {row_state} = 'pending' AND {has_room}; \
           INSERT INTO litepost_outbox ({EVENT_COLUMNS}) SELECT {event_values} WHERE changes() > 0; END",
        is_valid_event = is_acceptable_sql(mapping),
        is_outbox_full = litepost::limits::refuses_next_event(&other_event_count),
        mark_row = mapping.update_row_sql(
            "UPDATE OR IGNORE",
            &mapping.mark_published_assignments(),
            &new_locator_sql(mapping)
        ),
        row_state = mapping.state_sql(UNQUALIFIED),
        event_values = EVENT_FIELDS.map(|role| new_event_value_sql(mapping, role)).join(", "),
    );
    replace_trigger(
        tx,
        mapping,
        "forward",
        "AFTER INSERT",
        &format!("WHEN {} = 'pending' {body}", mapping.state_sql("NEW.")),
    )?;
    replace_trigger(tx, mapping, "ready", "AFTER UPDATE", &format!("WHEN {} {body}", becomes_ready_sql(mapping)))
}
