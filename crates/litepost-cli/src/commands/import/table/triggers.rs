//! The triggers that an import leaves on the table. Dropping the table removes them.
//!
//! The fence stops the old publisher. The forwarding trigger turns the inserts of old code into events, in their own transaction,
//! so they are ordered with the events of new code. It may only start when no earlier row is left; until then new rows are
//! queued, which lets the last transaction find them without reading the whole table.

use rusqlite::{Connection, OptionalExtension as _};

use super::ids;
use super::mapping::{Field, Mapping};
use super::sql::{EVENT_COLUMNS, EVENT_FIELDS, identifier, literal};
use crate::failure::Failure;

pub(super) fn name(mapping: &Mapping, role: &str) -> String {
    format!("litepost_import_{}_{role}", mapping.table)
}

/// The queue's quoted name. Its column `locator` names the rows in the order of its rowid.
pub(super) fn queue(mapping: &Mapping) -> String {
    identifier(&name(mapping, "queue"))
}

pub(super) fn is_forwarding(source: &Connection, mapping: &Mapping) -> rusqlite::Result<bool> {
    source
        .prepare_cached("SELECT 1 FROM main.sqlite_schema WHERE type = 'trigger' AND name = ?1")?
        .exists([name(mapping, "forward")])
}

pub(super) fn replace(tx: &Connection, mapping: &Mapping, role: &str, event: &str, body: &str) -> rusqlite::Result<()> {
    let (trigger, table) = (identifier(&name(mapping, role)), identifier(&mapping.table));
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {trigger}; CREATE TRIGGER {trigger} {event} ON {table} {body}"))
}

/// Ignores claims, retries and anything else that leaves a row unpublished. An acknowledgement, and a correction of the event or
/// of an unknown status, still take effect.
pub(super) fn fence(tx: &Connection, mapping: &Mapping) -> Result<(), Failure> {
    require_markable(tx, mapping)?;
    let unchanged =
        EVENT_FIELDS.map(|field| format!("{} IS {}", mapping.stored("NEW.", field), mapping.stored("OLD.", field)));
    let (old, new) = (mapping.state("OLD."), mapping.state("NEW."));
    let body = format!(
        "WHEN {old} IS NOT NULL AND {new} IS NOT 'published' AND {} BEGIN SELECT RAISE(IGNORE); END",
        unchanged.join(" AND ")
    );
    Ok(replace(tx, mapping, "fence", "BEFORE UPDATE", &body)?)
}

/// A status that the table refuses would make every forwarded insert fail.
fn require_markable(tx: &Connection, mapping: &Mapping) -> Result<(), Failure> {
    let (table, locator) = (identifier(&mapping.table), identifier(&mapping.locator));
    tx.execute_batch("SAVEPOINT trial")?;
    let marked = tx.execute(&mapping.mark(&format!("(SELECT {locator} FROM {table} LIMIT 1)")), []);
    tx.execute_batch("ROLLBACK TO trial; RELEASE trial")?;
    let reason = match marked {
        Err(error) => Some(error.to_string()),
        // An empty table can only be judged by its definition.
        Ok(0) if mapping.columns.contains_key(&Field::Status) => {
            let sql = "SELECT 'its CHECK constraint does not name ' || ?3 FROM main.sqlite_schema WHERE name = ?1 \
                AND instr(substr(sql, nullif(instr(upper(sql), 'CHECK'), 0)), ?2) AND NOT instr(sql, ?3)";
            let (pending, published) = (literal(&mapping.pending[0]), literal(&mapping.published[0]));
            tx.query_row(sql, [&mapping.table, &pending, &published], |row| row.get(0)).optional()?
        }
        Ok(_) => None,
    };
    reason.map_or(Ok(()), |reason| {
        let message = format!("cannot mark the rows of {} as published: {reason}", mapping.table);
        Err(Failure::user(message, "pass the status of published rows with --published"))
    })
}

pub(super) fn start_queue(tx: &Connection, mapping: &Mapping) -> rusqlite::Result<()> {
    let (queue, locator) = (queue(mapping), identifier(&mapping.locator));
    tx.execute_batch(&format!("CREATE TABLE IF NOT EXISTS {queue} (locator)"))?;
    let body = format!("BEGIN INSERT INTO {queue} VALUES (coalesce(NEW.{locator}, '')); END");
    replace(tx, mapping, "insert", "AFTER INSERT", &body)?;
    on_ready(tx, mapping, &body)
}

/// Runs `body` for a row that becomes pending after an unknown status, such as that of a draft.
fn on_ready(tx: &Connection, mapping: &Mapping, body: &str) -> rusqlite::Result<()> {
    let (old, new) = (mapping.state("OLD."), mapping.state("NEW."));
    replace(tx, mapping, "ready", "AFTER UPDATE", &format!("WHEN {old} IS NULL AND {new} = 'pending' {body}"))
}

/// Replaces the queue, which must be empty. Old code cannot see the versions of new code, so a used version becomes the next one.
pub(super) fn start_forwarding(tx: &Connection, mapping: &Mapping) -> rusqlite::Result<()> {
    let (queuing, queue) = (identifier(&name(mapping, "insert")), queue(mapping));
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {queuing}; DROP TABLE IF EXISTS {queue}"))?;
    let value = |field| ids::event_value(mapping, "NEW.", field, "0");
    let values = EVENT_FIELDS.map(|field| match field {
        Field::Version => format!(
            "max({}, 1 + coalesce((SELECT version FROM litepost_version WHERE topic = {} AND key = {}), 0))",
            value(field),
            value(Field::Topic),
            value(Field::Key)
        ),
        _ => value(field),
    });
    let body = format!(
        "BEGIN \
           SELECT RAISE(ABORT, 'litepost: this row lacks an id, topic or payload, or has an invalid version or time') \
             WHERE {defect} IS NOT NULL; \
           INSERT INTO litepost_outbox ({EVENT_COLUMNS}) VALUES ({values}); {mark}; END",
        defect = mapping.defect("NEW."),
        values = values.join(", "),
        mark = mapping.mark(&format!("NEW.{}", identifier(&mapping.locator))),
    );
    replace(tx, mapping, "forward", "AFTER INSERT", &format!("WHEN {} = 'pending' {body}", mapping.state("NEW.")))?;
    on_ready(tx, mapping, &body)
}
