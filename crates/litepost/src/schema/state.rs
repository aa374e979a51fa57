//! Looks at a file's schema and changes it: the half of [`crate::schema`] that needs a connection.

use litepost_store::meta;
use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

use super::compatibility::{PRODUCER_OBJECTS, admits_producer};
use super::objects::{self, SchemaComparison};
use super::{MIGRATIONS, VERSION, definitions, record, text};
use crate::error::{ErrorContext as _, StoreError};

/// How this program signs a migration.
pub(super) const APPLIED_BY: &str = concat!("litepost ", env!("CARGO_PKG_VERSION"));

/// The trigger that [`set_max_pending`] creates.
pub(crate) const MAX_PENDING_TRIGGER: &str = "litepost_outbox_max_pending";

/// The state of litepost's schema in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SchemaState {
    /// The file has none of litepost's objects.
    Absent,
    /// The version that this program creates.
    Current(u32),
    /// A version that takes events, but needs [`migrate`] for delivery.
    Older(u32),
    /// A version from a newer litepost.
    Newer(u32),
    /// An object with one of our names that litepost did not make.
    Foreign {
        /// Its name.
        object: String,
    },
    /// An object or a required row is gone. [`repair`](super::repair()) restores it.
    Damaged {
        /// Its name.
        missing: String,
    },
}

/// What [`migrate`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MigrationReport {
    /// The version before; `None` if the file had no schema.
    pub from: Option<u32>,
    /// The version now.
    pub to: u32,
}

/// The objects of every version, without the indexes SQLite makes by itself.
const OBJECTS: [&str; 23] = [
    "litepost_audit",
    "litepost_blocked",
    "litepost_blocked_by_first",
    "litepost_cursor",
    "litepost_dead",
    "litepost_dead_by_destination",
    "litepost_hole",
    "litepost_meta",
    "litepost_outbox",
    "litepost_outbox_dedup",
    "litepost_outbox_delete",
    "litepost_outbox_insert",
    "litepost_outbox_update",
    "litepost_pause",
    "litepost_pruned",
    "litepost_receipt",
    "litepost_receipt_imported",
    "litepost_schema",
    "litepost_skip",
    "litepost_split",
    "litepost_tally",
    "litepost_version",
    "litepost_wanted",
];

/// The objects that only version 1 has.
pub(super) const OBJECTS_1: [&str; 2] = ["litepost_take_version", "litepost_take_version_insert"];

/// The objects that version 2 adds.
pub(super) const OBJECTS_2: [&str; 8] = [
    "litepost_aside",
    "litepost_aside_delete",
    "litepost_aside_update",
    "litepost_blocked_by_line",
    "litepost_settled",
    "litepost_unrouted",
    "litepost_unrouted_by_since",
    "litepost_unrouted_by_topic",
];

/// The objects that version 3 adds.
pub(super) const OBJECTS_3: [&str; 10] = [
    "litepost_aside_dedup",
    "litepost_aside_scheduled",
    "litepost_blocked_by_due",
    "litepost_cursor_acquire",
    "litepost_outbox_scheduled",
    "litepost_relay_cancel",
    "litepost_relay_cancel_clear",
    "litepost_relay_cancel_insert",
    "litepost_relay_cancelled",
    "litepost_relay_claimed",
];

/// The objects for tracked jobs, which a file of the current version may lack.
pub(super) const JOB_OBJECTS: [&str; 7] = [
    "litepost_relay_job",
    "litepost_relay_job_aside",
    "litepost_relay_job_cancel",
    "litepost_relay_job_cancel_clear",
    "litepost_relay_job_cancel_insert",
    "litepost_relay_job_cancelled",
    "litepost_relay_job_outbox",
];

/// The schema version of the file.
pub fn version(connection: &Connection) -> Result<SchemaState, StoreError> {
    let doing = "reading the schema version";
    // Compared in lower case, as SQLite compares names. `_` is a wildcard of LIKE, so the prefix is cut out.
    let mut statement = connection
        .prepare("SELECT lower(name) FROM main.sqlite_schema WHERE lower(substr(name, 1, 9)) = 'litepost_' ORDER BY 1")
        .doing(doing)?;
    let found: Vec<String> = statement.query_map([], |row| row.get(0)).and_then(Iterator::collect).doing(doing)?;
    let has = |name: &str| found.binary_search_by(|f| f.as_str().cmp(name)).is_ok();
    // Only our names count: an application may well have a table `litepost_stamps`.
    if !OBJECTS.iter().chain(&OBJECTS_1).chain(&OBJECTS_2).chain(&OBJECTS_3).any(|name| has(name)) {
        return Ok(SchemaState::Absent);
    }
    let number = recorded_version(connection)?;
    let own: &[&[&str]] = match number {
        Some(1) => &[&OBJECTS_1],
        Some(3) => &[&OBJECTS_2, &OBJECTS_3],
        _ => &[&OBJECTS_2],
    };
    let missing = match (number, OBJECTS.iter().chain(own.iter().copied().flatten()).find(|name| !has(name))) {
        (Some(number), _) if number > VERSION => return Ok(SchemaState::Newer(number)),
        (_, Some(&object)) => object.to_owned(),
        (None, None) => "litepost_schema.version".to_owned(),
        (Some(number), None) => {
            // The trigger of format 1 has no default for the deduplication window.
            let required: &[&str] = if number == 1 {
                &[meta::ORIGIN, meta::EPOCH, meta::DEDUP_WINDOW_MS]
            } else {
                &[meta::ORIGIN, meta::EPOCH]
            };
            match missing_settings(connection, required)?.first() {
                Some(setting) => format!("litepost_meta.{setting}"),
                None if !has(MAX_PENDING_TRIGGER) && stored_limit(connection)?.is_some() => MAX_PENDING_TRIGGER.into(),
                None if number < VERSION => return Ok(SchemaState::Older(number)),
                None => return Ok(SchemaState::Current(number)),
            }
        }
    };
    for format in 1..=VERSION {
        if let Some(object) =
            SchemaComparison::new(connection, format).and_then(|found| found.find_foreign_object()).doing(doing)?
        {
            return Ok(SchemaState::Foreign { object });
        }
    }
    Ok(SchemaState::Damaged { missing })
}

/// Those of `names` that have no row in `litepost_meta`.
pub(super) fn missing_settings(
    connection: &Connection,
    names: &[&'static str],
) -> Result<Vec<&'static str>, StoreError> {
    let doing = "reading the settings";
    let mut statement = connection.prepare("SELECT 1 FROM main.litepost_meta WHERE name = ?1").doing(doing)?;
    let mut missing = Vec::new();
    for &name in names {
        if !statement.exists([name]).doing(doing)? {
            missing.push(name);
        }
    }
    Ok(missing)
}

/// The highest migration recorded; `None` when the table is missing, empty or not the one we make.
pub(super) fn recorded_version(connection: &Connection) -> Result<Option<u32>, StoreError> {
    let doing = "reading the schema version";
    let mut statement = connection
        .prepare("SELECT lower(name) FROM pragma_table_info('litepost_schema', 'main') ORDER BY cid")
        .doing(doing)?;
    let columns: Vec<String> = statement.query_map([], |row| row.get(0)).and_then(Iterator::collect).doing(doing)?;
    if columns != ["version", "applied_at", "applied_by"] {
        return Ok(None);
    }
    let number: Option<i64> = connection
        .query_row("SELECT CAST(max(version) AS INTEGER) FROM main.litepost_schema", [], |row| row.get(0))
        .doing(doing)?;
    Ok(number.and_then(|n| u32::try_from(n).ok()).filter(|&n| n > 0))
}

/// Fails unless an application can enqueue: the schema is complete, and is the current one, an older one, or a newer one
/// that keeps the producer's contract.
pub fn require_current(connection: &Connection) -> Result<(), StoreError> {
    match version(connection)? {
        SchemaState::Newer(found) => require_contract(connection, found),
        state => complete_version(state).map(drop),
    }
}

/// As [`require_current`], but refuses every other version. Relays and operator commands use all of the tables.
#[doc(hidden)]
pub fn require_known(connection: &Connection) -> Result<(), StoreError> {
    match require_complete(connection)? {
        VERSION => Ok(()),
        found => Err(StoreError::SchemaOlder { found, known: VERSION }),
    }
}

/// Fails unless the schema is complete, and is the current one or an older one. Returns its version.
pub(crate) fn require_complete(connection: &Connection) -> Result<u32, StoreError> {
    complete_version(version(connection)?)
}

/// Fails unless the newer schema `found` admits this version's producers. Only their objects are checked.
fn require_contract(connection: &Connection, found: u32) -> Result<(), StoreError> {
    let doing = "reading the producer's contract";
    let has = |name: &str| {
        let statement = connection.prepare("SELECT 1 FROM main.sqlite_schema WHERE lower(name) = ?1");
        statement.and_then(|mut statement| statement.exists([name])).doing(doing)
    };
    let admits = || {
        let statement = connection.prepare(crate::statements::READ_SETTING);
        let oldest = statement.and_then(|mut statement| {
            statement.query_row([meta::min_producer_version(found)], |row| row.get::<_, String>(0)).optional()
        });
        oldest.doing(doing).map(|oldest| admits_producer(oldest.as_deref(), VERSION))
    };
    if !has("litepost_meta")? || !admits()? {
        return Err(StoreError::SchemaNewer { found, known: VERSION });
    }
    for name in PRODUCER_OBJECTS {
        if !has(name)? {
            return Err(StoreError::SchemaDamaged { missing: name.to_owned() });
        }
    }
    Ok(())
}

fn complete_version(state: SchemaState) -> Result<u32, StoreError> {
    match state {
        SchemaState::Current(number) | SchemaState::Older(number) => Ok(number),
        SchemaState::Absent => Err(StoreError::NotMigrated),
        SchemaState::Newer(found) => Err(StoreError::SchemaNewer { found, known: VERSION }),
        SchemaState::Foreign { object } => Err(StoreError::ForeignObject { object }),
        SchemaState::Damaged { missing } => Err(StoreError::SchemaDamaged { missing }),
    }
}

/// Brings the file up to date. Any number of processes may do so at once: one does it, the others find it done.
///
/// Older relays refuse the file afterwards. [`install`] never upgrades. A newer file stays as it is, and is refused only if
/// the producer's contract has changed.
pub fn migrate(connection: &mut Connection) -> Result<MigrationReport, StoreError> {
    run_migrations(connection, true)
}

/// Creates the schema in a file that has none. A file of an older version stays as it is.
pub fn install(connection: &mut Connection) -> Result<MigrationReport, StoreError> {
    run_migrations(connection, false)
}

fn run_migrations(connection: &mut Connection, upgrade: bool) -> Result<MigrationReport, StoreError> {
    let unchanged = |connection: &Connection, state: &SchemaState| -> Result<Option<MigrationReport>, StoreError> {
        let number = match *state {
            SchemaState::Current(number) if !upgrade || has_job_objects(connection)? => number,
            SchemaState::Older(number) if !upgrade => number,
            SchemaState::Newer(number) => require_contract(connection, number).map(|()| number)?,
            _ => return Ok(None),
        };
        Ok(Some(MigrationReport { from: Some(number), to: number }))
    };
    // Most calls find nothing to do, and must not wait for the write lock to say so.
    if let Some(unchanged) = unchanged(connection, &version(connection)?)? {
        return Ok(unchanged);
    }
    let doing = "migrating";
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(doing)?;
    let state = version(&tx)?;
    if let Some(unchanged) = unchanged(&tx, &state)? {
        return Ok(unchanged);
    }
    let from = match state {
        SchemaState::Absent => None,
        state => Some(complete_version(state)?),
    };
    let pending = || MIGRATIONS.iter().filter(|(number, _)| Some(*number) > from);
    let changes = if from.is_none() {
        definitions(VERSION)
    } else {
        pending().flat_map(|(_, sql)| text::split_statements(sql)).collect()
    };
    let records = pending().map(|(number, _)| record(*number, APPLIED_BY));
    for statement in changes.into_iter().chain(super::job_statements()).chain(records) {
        super::change_own(&tx, &statement).doing(doing)?;
    }
    if from.is_some_and(|from| from < VERSION) {
        if let Some(limit) = stored_limit(&tx)? {
            write_max_pending(&tx, Some(limit))?;
        }
        objects::reformat_tables(&tx).doing(doing)?;
    }
    tx.commit().doing(doing)?;
    Ok(MigrationReport { from, to: VERSION })
}

/// Whether the file has all objects for tracked jobs.
#[doc(hidden)]
pub fn has_job_objects(connection: &Connection) -> Result<bool, StoreError> {
    let sql = format!("SELECT count(*) FROM main.sqlite_schema WHERE name IN ('{}')", JOB_OBJECTS.join("', '"));
    let count: u8 = connection.query_row(&sql, [], |row| row.get(0)).doing("reading the schema version")?;
    Ok(usize::from(count) == JOB_OBJECTS.len())
}

/// Rewrites the definitions that an earlier release stored in a form that schema tools cannot parse. The version stays.
#[doc(hidden)]
pub fn reformat(connection: &Connection) -> Result<(), StoreError> {
    let doing = "reformatting the schema";
    if SchemaComparison::new(connection, VERSION).doing(doing)?.unformatted_tables().next().is_none() {
        return Ok(());
    }
    let tx = crate::write_lock::begin(connection).doing(doing)?;
    objects::reformat_tables(&tx).doing(doing)?;
    tx.commit().doing(doing)
}

/// The limit that [`set_max_pending`] set.
pub fn max_pending(connection: &Connection) -> Result<Option<i64>, StoreError> {
    stored_limit(connection)?.map_or_else(|| limit_in_trigger(connection), |limit| Ok(Some(limit)))
}

/// The limit that the trigger enforces, which outlives a lost setting.
pub(super) fn limit_in_trigger(connection: &Connection) -> Result<Option<i64>, StoreError> {
    Ok(limit_trigger(connection)?.and_then(|sql| sql.split_once("max_pending is ")?.1.split_once(',')?.0.parse().ok()))
}

fn limit_trigger(connection: &Connection) -> Result<Option<String>, StoreError> {
    connection
        .query_row("SELECT sql FROM main.sqlite_schema WHERE name = ?1", [MAX_PENDING_TRIGGER], |row| row.get(0))
        .optional()
        .doing("reading max_pending")
}

fn stored_limit(connection: &Connection) -> Result<Option<i64>, StoreError> {
    connection
        .query_row("SELECT CAST(value AS INTEGER) FROM main.litepost_meta WHERE name = 'max_pending'", [], |row| {
            row.get(0)
        })
        .optional()
        .doing("reading max_pending")
}

/// Sets or removes the limit on pending events. From then on, an INSERT that would exceed it fails in the producer's
/// own transaction, whichever program runs it.
///
/// Pending events are counted as `max(seq) - min(acked)`: two lookups, whatever the backlog. The limit is written into the trigger's
/// text, since RAISE takes only a literal before SQLite 3.47. A duplicate by `dedup_key` adds no event, so the limit does not apply.
pub fn set_max_pending(connection: &mut Connection, limit: Option<i64>) -> Result<(), StoreError> {
    let doing = "setting max_pending";
    if limit.is_some_and(|limit| limit < 1) {
        return Err(StoreError::BadSetting { setting: "max_pending", rule: "at least 1" });
    }
    // Each relay sets it when it starts. A change of the schema makes every producer prepare its statements anew.
    require_current(connection)?;
    if is_limited_to(connection, limit)? {
        return Ok(());
    }
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(doing)?;
    require_current(&tx)?;
    write_max_pending(&tx, limit)?;
    tx.commit().doing(doing)
}

/// Makes `max_pending` count blocked events, now and when it is set later. In a table's own file, every event waits for a
/// failing one, and the cursor passes them all.
pub(crate) fn count_blocked_as_pending(connection: &mut Connection) -> Result<(), StoreError> {
    if !counts_blocked(connection)? {
        let sql = "INSERT OR IGNORE INTO main.litepost_meta (name, value) VALUES (?1, '1')";
        connection.execute(sql, [meta::MAX_PENDING_COUNTS_BLOCKED]).doing("setting max_pending")?;
    }
    if stored_limit(connection)?.is_none() || is_limited_to(connection, stored_limit(connection)?)? {
        return Ok(());
    }
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing("setting max_pending")?;
    write_max_pending(&tx, stored_limit(&tx)?)?;
    tx.commit().doing("setting max_pending")
}

fn counts_blocked(connection: &Connection) -> Result<bool, StoreError> {
    Ok(missing_settings(connection, &[meta::MAX_PENDING_COUNTS_BLOCKED])?.is_empty())
}

pub(super) fn write_max_pending(tx: &Connection, limit: Option<i64>) -> Result<(), StoreError> {
    let doing = "setting max_pending";
    super::change_own(tx, "DROP TRIGGER IF EXISTS main.litepost_outbox_max_pending").doing(doing)?;
    tx.execute("DELETE FROM main.litepost_meta WHERE name = 'max_pending'", []).doing(doing)?;
    if let Some(limit) = limit {
        super::change_own(tx, &format!("CREATE TRIGGER main.{}", max_pending_trigger(tx, limit)?)).doing(doing)?;
        tx.execute("INSERT INTO main.litepost_meta (name, value) VALUES ('max_pending', ?1)", [limit.to_string()])
            .doing(doing)?;
    }
    Ok(())
}

/// Whether the file has this limit already, by the very trigger that this litepost would make.
pub(super) fn is_limited_to(connection: &Connection, limit: Option<i64>) -> Result<bool, StoreError> {
    let wanted = limit.map(|limit| max_pending_trigger(connection, limit)).transpose()?;
    let wanted = wanted.map(|trigger| format!("CREATE TRIGGER {trigger}"));
    let made = limit_trigger(connection)?;
    Ok(text::is_equivalent(&made.unwrap_or_default(), &wanted.unwrap_or_default())
        && stored_limit(connection)? == limit)
}

/// Whether the file has one of litepost's triggers for its stored limit. Client libraries may leave or write an older one.
pub(crate) fn has_known_trigger(connection: &Connection) -> Result<bool, StoreError> {
    let (Some(limit), Some(found)) = (stored_limit(connection)?, limit_trigger(connection)?) else { return Ok(false) };
    let known = [format_1_trigger(limit), format_2_trigger(limit, false), format_2_trigger(limit, true)];
    Ok(known.iter().any(|trigger| text::is_equivalent(&found, &format!("CREATE TRIGGER {trigger}"))))
}

/// The trigger for the file's format, from its name to its END.
pub(crate) fn max_pending_trigger(connection: &Connection, limit: i64) -> Result<String, StoreError> {
    if recorded_version(connection)? == Some(1) {
        return Ok(format_1_trigger(limit));
    }
    Ok(format_2_trigger(limit, counts_blocked(connection)?))
}

fn format_2_trigger(limit: i64, counts_blocked: bool) -> String {
    let blocked = if counts_blocked {
        " - (SELECT coalesce(sum(waiting), 0) FROM litepost_blocked \
         WHERE destination = litepost_cursor.destination AND state <> 'scheduled')"
    } else {
        ""
    };
    // A duplicate never reaches an AFTER trigger, so the rules of deduplication need no second copy here.
    // Internal events are not refused: they accompany writes to replicated tables, which know nothing of the limit.
    format!(
        "litepost_outbox_max_pending AFTER INSERT ON litepost_outbox \
         WHEN NEW.seq - coalesce((SELECT min(acked{blocked}) FROM litepost_cursor), \
            (SELECT min(seq) - 1 FROM litepost_outbox)) > {limit} \
         AND NEW.topic NOT GLOB '$litepost.*' \
         BEGIN SELECT RAISE(ABORT, 'litepost: outbox is full: max_pending is {limit}, \
         and at least that many events wait for delivery'); END"
    )
}

/// Must not change: released programs compare a format 1 file with this text.
fn format_1_trigger(limit: i64) -> String {
    format!(
        "litepost_outbox_max_pending BEFORE INSERT ON litepost_outbox \
         WHEN coalesce((SELECT max(seq) FROM litepost_outbox), 0) \
            - coalesce((SELECT min(acked) FROM litepost_cursor), (SELECT min(seq) - 1 FROM litepost_outbox), 0) >= {limit} \
         BEGIN SELECT RAISE(ABORT, 'litepost: outbox is full: max_pending is {limit}, \
         and at least that many events wait for delivery') \
         WHERE NEW.dedup_key IS NULL OR NOT EXISTS (SELECT 1 FROM litepost_outbox WHERE topic = NEW.topic \
         AND dedup_key = NEW.dedup_key AND dedup_key IS NOT NULL AND abs(created_at * 1.0 - NEW.created_at) < \
         (SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'dedup_window_ms')); END"
    )
}
