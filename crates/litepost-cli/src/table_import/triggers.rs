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
use super::sql::{EVENT_COLUMNS, EVENT_FIELDS, free_version, identifier, literal};
use super::{json, limits};

/// The fields that only the application writes. The publisher's retries change the due time too.
const CONTENT: [ColumnRole; 7] = [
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

pub(crate) fn name(mapping: &TableMapping, role: &str) -> String {
    name_for(&mapping.table, role)
}

pub(crate) fn name_for(table: &str, role: &str) -> String {
    format!("litepost_import_{table}_{role}")
}

/// The queue's quoted name. Its column `locator` names the rows in the order of its rowid.
pub(crate) fn queue(mapping: &TableMapping) -> String {
    identifier(&name(mapping, "queue"))
}

/// Whether `table` has the trigger. A migration that renames a table takes its triggers along.
pub(crate) fn is_on(source: &Connection, trigger: &str, table: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM main.sqlite_schema WHERE type = 'trigger' AND name = ?1 AND tbl_name = ?2 COLLATE NOCASE";
    source.prepare_cached(sql)?.exists([trigger, table])
}

pub(crate) fn is_forwarding(source: &Connection, mapping: &TableMapping) -> rusqlite::Result<bool> {
    is_on(source, &name(mapping, "forward"), &mapping.table)
}

/// The setting that a full outbox leaves. While it exists no row is forwarded, so that none overtakes those that found no room.
fn full_setting(mapping: &TableMapping) -> String {
    meta::import_full(&mapping.table)
}

pub(crate) fn was_full(outbox: &Connection, mapping: &TableMapping) -> rusqlite::Result<bool> {
    outbox.prepare(READ_SETTING)?.exists([full_setting(mapping)])
}

pub(crate) fn replace(
    tx: &Connection,
    mapping: &TableMapping,
    role: &str,
    event: &str,
    body: &str,
) -> rusqlite::Result<()> {
    let (trigger, table) = (identifier(&name(mapping, role)), identifier(&mapping.table));
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {trigger}; CREATE TRIGGER {trigger} {event} ON {table} {body}"))
}

/// Drops the triggers that the table has from an import under an earlier name. They follow that import's flags.
pub(crate) fn drop_renamed(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let sql = "SELECT name FROM main.sqlite_schema WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE \
        AND name GLOB 'litepost_import_*' AND rtrim(name, 'abcdefghijklmnopqrstuvwxyz') <> ?2";
    let names: Vec<String> = tx
        .prepare(sql)?
        .query_map([&mapping.table, &name(mapping, "")], |row| row.get(0))?
        .collect::<Result<_, _>>()?;
    names.iter().try_for_each(|name| tx.execute_batch(&format!("DROP TRIGGER {}", identifier(name))))
}

/// An SQL condition: the UPDATE changes one of the columns.
fn changes<'a>(columns: impl IntoIterator<Item = &'a String>) -> String {
    let changed = columns.into_iter().map(|name| format!("NEW.{name} IS NOT OLD.{name}", name = identifier(name)));
    format!("({})", changed.chain(["0".to_owned()]).collect::<Vec<_>>().join(" OR "))
}

/// Ignores claims and retries of unpublished rows. An acknowledgement, and a correction of the event or of an unknown status,
/// still take effect.
///
/// An ORM that saves an imported row writes its stale status back, and fails if no row changes. So that UPDATE succeeds, and the
/// row is marked again.
pub(crate) fn fence(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let (old, new) = (mapping.state("OLD."), mapping.state("NEW."));
    let unpublishes = format!("{new} IS NOT 'published' AND NOT {}", changes(mapping.columns_of(&CONTENT)));
    let leases = mapping.unused.iter().filter(|name| CLAIM_WORDS.iter().any(|word| name.to_lowercase().contains(word)));
    let progress = [ColumnRole::Status, ColumnRole::Attempts, ColumnRole::Error, ColumnRole::FailedAt];
    let claims = changes(mapping.columns_of(&progress).chain(leases));
    let body =
        format!("WHEN {old} IN ('pending', 'failed') AND {unpublishes} AND {claims} BEGIN SELECT RAISE(IGNORE); END");
    replace(tx, mapping, "fence", "BEFORE UPDATE", &body)?;

    let marks = mapping.columns_of(&[ColumnRole::Status, ColumnRole::PublishedAt]);
    let marks: Vec<String> = marks.map(|name| format!("{name} = OLD.{name}", name = identifier(name))).collect();
    let restore = mapping.update("UPDATE OR IGNORE", &marks.join(", "), &new_locator(mapping));
    let body = format!("WHEN {} AND {unpublishes} BEGIN {restore}; END", mapping.is_marked("OLD."));
    replace(tx, mapping, "keep", "AFTER UPDATE", &body)
}

fn new_locator(mapping: &TableMapping) -> String {
    format!("NEW.{}", identifier(&mapping.locator))
}

/// Queues new rows instead of forwarding them.
pub(crate) fn start_queue(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let (queue, forward) = (queue(mapping), identifier(&name(mapping, "forward")));
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {forward}; CREATE TABLE IF NOT EXISTS {queue} (locator)"))?;
    tx.execute(DELETE_SETTING, [full_setting(mapping)])?;
    let body = format!("BEGIN INSERT INTO {queue} VALUES (coalesce({}, '')); END", new_locator(mapping));
    replace(tx, mapping, "insert", "AFTER INSERT", &body)?;
    replace(tx, mapping, "ready", "AFTER UPDATE", &format!("WHEN {} {body}", becomes_ready(mapping)))
}

/// An SQL condition: the UPDATE makes a draft pending, or leaves a pending row with other content or another due time.
fn becomes_ready(mapping: &TableMapping) -> String {
    format!(
        "{} = 'pending' AND ({} OR NOT {} AND ({} IS NOT 'pending' OR {}))",
        mapping.state("NEW."),
        changes(mapping.columns_of(&CONTENT)),
        mapping.is_marked("OLD."),
        mapping.state("OLD."),
        changes(mapping.columns_of(&[ColumnRole::DeliverAfter]))
    )
}

fn event_value(mapping: &TableMapping, field: ColumnRole) -> String {
    let value = |field| super::sql::event_value(mapping, "NEW.", field, "0");
    match field {
        ColumnRole::Version => free_version(&value(field), &value(ColumnRole::Topic), &value(ColumnRole::Key)),
        _ => value(field),
    }
}

/// An SQL condition: the outbox's insert trigger accepts the new row's event.
fn is_acceptable(mapping: &TableMapping) -> String {
    let [payload, headers, version] =
        [ColumnRole::Payload, ColumnRole::Headers, ColumnRole::Version].map(|field| event_value(mapping, field));
    let mut conditions = vec![
        format!("{} IS NULL", mapping.defect("NEW.")),
        // Such an id would corrupt the header that it is copied to.
        format!("NOT instr({}, char(0))", mapping.value("NEW.", ColumnRole::Id)),
        format!("coalesce({version}, 0) < {}", i64::MAX),
        limits::event_fits([&payload, &headers]),
    ];
    if mapping.columns.contains_key(&ColumnRole::Headers) {
        let given = mapping.value("NEW.", ColumnRole::Headers);
        conditions.push(format!("({given} IS NULL OR {})", json::is_object(&given)));
    }
    conditions.join(" AND ")
}

/// Replaces the queue, which must be empty.
pub(crate) fn start_forwarding(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let (queuing, queue) = (identifier(&name(mapping, "insert")), queue(mapping));
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {queuing}; DROP TABLE IF EXISTS {queue}"))?;
    let full = literal(&full_setting(mapping));
    let has_room = format!("NOT EXISTS (SELECT 1 FROM litepost_meta WHERE name = {full})");
    // The triggers of replicas and change capture write events too, when the row is marked.
    let other_events = format!(
        "(SELECT count(*) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = {} COLLATE NOCASE \
           AND name GLOB 'litepost_*' AND name NOT GLOB 'litepost_import_*')",
        literal(&mapping.table)
    );
    // The mark comes first: a constraint may skip it, and a trigger of the application may have caused it already.
    let body = format!(
        "AND {} BEGIN \
           INSERT INTO litepost_meta (name, value) SELECT {full}, '' WHERE {has_room} AND {}; \
           {} AND {} = 'pending' AND {has_room}; \
           INSERT INTO litepost_outbox ({EVENT_COLUMNS}) SELECT {} WHERE changes() > 0; END",
        is_acceptable(mapping),
        litepost::limits::refuses_next_event(&other_events),
        mapping.update("UPDATE OR IGNORE", &mapping.marks(), &new_locator(mapping)),
        mapping.state(""),
        EVENT_FIELDS.map(|field| event_value(mapping, field)).join(", "),
    );
    replace(tx, mapping, "forward", "AFTER INSERT", &format!("WHEN {} = 'pending' {body}", mapping.state("NEW.")))?;
    replace(tx, mapping, "ready", "AFTER UPDATE", &format!("WHEN {} {body}", becomes_ready(mapping)))
}
