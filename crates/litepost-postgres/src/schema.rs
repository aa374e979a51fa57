//! Installs and checks the schema.
//!
//! Invariant: a migration is one transaction under an advisory lock, so concurrent calls install it once.

use litepost::schema::compatibility::{PRODUCER_OBJECTS, admits_producer};
use litepost_core::hint;
use litepost_store::StoreError;
use litepost_store::meta;

use crate::PostgresStore;
use crate::db::{Db, RowColumns as _};

/// The schema version that [`PostgresStore::migrate`] produces.
pub const VERSION: u32 = 2;

/// The SQL of one version.
struct Migration {
    tables: &'static str,
    /// The functions, the triggers and the first rows. Running those of all migrations again restores any that are missing.
    routines: &'static [&'static str],
}

const MIGRATIONS: [Migration; VERSION as usize] = [
    Migration {
        tables: include_str!("../sql/0001_outbox.sql"),
        routines: &[
            include_str!("../sql/0001_rules.sql"),
            include_str!("../sql/0001_seed.sql"),
            include_str!("../sql/0001_sequencer.sql"),
        ],
    },
    Migration {
        tables: include_str!("../sql/0002_cancel.sql"),
        routines: &[
            include_str!("../sql/0002_identity.sql"),
            include_str!("../sql/0002_log.sql"),
            include_str!("../sql/0002_rules.sql"),
        ],
    },
];

/// The objects for tracked jobs. They belong to no version: [`VERSION`] works without them, and `migrate` adds and repairs them.
const JOB_OBJECTS: &str = include_str!("../sql/jobs.sql");

const CHECKING: &str = "checking the schema";
const MIGRATING: &str = "migrating";
const VERSION_ROW: &str = "the row of litepost_schema";

/// The names of litepost's relations, functions and enabled triggers in the first schema of `search_path`.
const PRESENT_OBJECTS_SQL: &str = "WITH here AS (SELECT oid FROM pg_namespace WHERE nspname = current_schema()), \
    relation AS (SELECT oid, relname FROM pg_class WHERE relnamespace = (TABLE here) AND relname ^@ 'litepost_') \
    SELECT relname::text FROM relation \
    UNION ALL SELECT proname::text FROM pg_proc WHERE pronamespace = (TABLE here) AND proname ^@ 'litepost_' \
    UNION ALL SELECT tgname::text FROM pg_trigger WHERE tgrelid IN (SELECT oid FROM relation) AND tgenabled IN ('O', 'A')";

const MISSING_ROW_SQL: &str = "SELECT 'litepost_meta.' || name FROM unnest(ARRAY['origin', 'epoch', 'incarnation']) name \
    WHERE name NOT IN (SELECT m.name FROM litepost_meta m) \
    UNION ALL SELECT 'the row of litepost_head' WHERE NOT EXISTS (SELECT FROM litepost_head)";

/// An object that uses another schema's tables, because this schema was renamed or cloned.
const STALE_LINK_SQL: &str = "WITH here AS (SELECT oid FROM pg_namespace WHERE nspname = current_schema()) \
    SELECT proname::text FROM pg_proc, unnest(proconfig) setting \
      WHERE pronamespace = (TABLE here) AND proname = ANY ($1::name[]) AND setting ^@ 'search_path=' \
        AND strpos(', ' || substr(setting, 13) || ',', ', ' || quote_ident(current_schema()) || ',') = 0 \
    UNION ALL SELECT tgname::text FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid JOIN pg_proc p ON p.oid = tgfoid \
      WHERE relnamespace = (TABLE here) AND tgname = ANY ($1::name[]) AND pronamespace <> relnamespace \
    UNION ALL SELECT 'litepost_log' FROM pg_rewrite r JOIN pg_depend d ON d.classid = r.tableoid AND d.objid = r.oid \
      JOIN pg_class c ON d.refclassid = c.tableoid AND d.refobjid = c.oid \
      WHERE ev_class = 'litepost_log'::regclass AND relnamespace <> (TABLE here) \
    LIMIT 1";

/// Another schema whose `litepost_enqueue` inserts into this one. That of format 2 refuses to.
const FOREIGN_PRODUCER_SQL: &str = "SELECT pronamespace::regnamespace::text FROM pg_proc WHERE proname = 'litepost_enqueue' \
    AND pronamespace <> (SELECT oid FROM pg_namespace WHERE nspname = current_schema()) \
    AND 'search_path=' || quote_ident(current_schema()) || ', pg_temp' = ANY (proconfig) \
    AND strpos(prosrc, 'renamed or copied') = 0 LIMIT 1";

/// Runs before the routines are installed again. It drops the triggers that call another schema's functions. If the tables were
/// emptied, it also deletes the remaining first rows: positions begin again, so destinations must see a new outbox.
const DROP_STALE_TRIGGERS_AND_ROWS: &str = "DO $$ DECLARE item record; BEGIN \
      FOR item IN SELECT tgname, tgrelid::regclass FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid JOIN pg_proc p ON p.oid = tgfoid \
        WHERE relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema()) AND NOT relispartition \
          AND tgname ^@ 'litepost_' AND proname ^@ 'litepost_' AND pronamespace <> relnamespace \
      LOOP EXECUTE format('DROP TRIGGER %I ON %s', item.tgname, item.tgrelid); END LOOP; \
      IF NOT (EXISTS (TABLE litepost_schema) AND EXISTS (TABLE litepost_head) AND EXISTS (SELECT FROM litepost_meta WHERE name = 'origin')) \
        AND NOT (EXISTS (TABLE litepost_log_data) OR EXISTS (TABLE litepost_aside) OR EXISTS (TABLE litepost_cursor)) \
      THEN DELETE FROM litepost_schema; DELETE FROM litepost_head; DELETE FROM litepost_meta; DELETE FROM litepost_bytes; END IF; \
    END $$";

/// A new head would give the positions of the remaining events to others.
const IS_PARTLY_EMPTIED: &str = "SELECT NOT EXISTS (TABLE litepost_head) \
    AND (EXISTS (TABLE litepost_log_data) OR EXISTS (TABLE litepost_aside) OR EXISTS (TABLE litepost_cursor))";

/// Runs last. If the log and the cursors were emptied but not the head, a new cursor would wait for the deleted events. The
/// subquery keeps to the statement's snapshot, so events that are sequenced meanwhile stay.
const MARK_EMPTIED_LOG_PRUNED: &str = "DO $$ BEGIN \
      IF NOT current_setting('transaction_read_only')::boolean AND has_table_privilege('litepost_log_data', 'TRUNCATE') \
          AND NOT (row_security_active('litepost_log_data') OR row_security_active('litepost_cursor')) THEN \
        UPDATE litepost_head SET pruned = (SELECT seq FROM litepost_head) WHERE pruned < seq AND NOT (EXISTS (TABLE litepost_cursor) \
          OR EXISTS (SELECT FROM litepost_log_data l WHERE l.seq > pruned)); \
      END IF; END $$";

/// What the first schema of `search_path` contains.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SchemaState {
    /// Nothing of litepost.
    Absent,
    /// What this program needs.
    Current(u32),
    /// A version from a newer litepost.
    Newer(u32),
    /// An object with one of litepost's names, but no record of a migration.
    Foreign {
        /// Its name.
        object: String,
    },
    /// An object or a required row is missing, or a trigger is disabled.
    Damaged {
        /// Its name.
        missing: String,
    },
    /// The schema was renamed or copied.
    StaleLink {
        /// An object that still refers to the former schema.
        object: String,
    },
    /// A version that takes events, but needs [`PostgresStore::migrate`] for delivery.
    Older(u32),
}

impl SchemaState {
    /// Describes the first thing that a migrated outbox lacks.
    #[must_use]
    pub fn missing_object(&self) -> Option<String> {
        match self {
            Self::Damaged { missing } => Some(missing.clone()),
            Self::StaleLink { object } => Some(format!("the link to this renamed or copied schema in {object}")),
            _ => None,
        }
    }
}

/// What [`PostgresStore::migrate`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MigrationReport {
    /// The version before; `None` if there was no outbox.
    pub from: Option<u32>,
    /// The version now.
    pub to: u32,
    /// Whether an existing outbox got the objects for tracked jobs.
    pub added_job_objects: bool,
}

/// The whole schema as SQL, for migration tools. Run it in one transaction, in a schema without litepost tables.
pub fn ddl() -> String {
    all_scripts(&MIGRATIONS).chain([JOB_OBJECTS]).collect::<Vec<_>>().join("\n")
}

fn all_scripts(migrations: &[Migration]) -> impl Iterator<Item = &'static str> {
    migrations.iter().flat_map(|migration| [migration.tables].into_iter().chain(migration.routines.iter().copied()))
}

fn routine_scripts(migrations: &[Migration]) -> impl Iterator<Item = &'static str> {
    migrations.iter().flat_map(|migration| migration.routines.iter().copied())
}

impl PostgresStore {
    /// Creates or upgrades the outbox, and repairs functions and triggers, a renamed schema and emptied tables. A newer outbox
    /// stays as it is, and is refused only if the producer's contract has changed.
    pub fn migrate(&self) -> Result<MigrationReport, StoreError> {
        let db = self.open_db()?;
        let tx = db.begin_read_write_with(MIGRATING, "SET LOCAL lock_timeout TO DEFAULT")?;
        // One migration runs at a time. The client libraries lock the same number.
        tx.execute_batch(MIGRATING, "SELECT pg_advisory_xact_lock(1819308916, 0)")?;

        let old_version = match inspect_schema(&tx)? {
            // Install nothing if the producers of a renamed or copied schema would write to the new outbox.
            SchemaState::Absent => require_own_producers(&tx).map(|()| None)?,
            state if state.missing_object().is_some_and(|missing| is_repairable(&missing)) => {
                // The version's row may be missing, so the tables show which migrations are installed.
                let present_objects = list_present_objects(&tx)?;
                let is_installed = |migration: &&Migration| {
                    created_object_names(migration.tables)
                        .any(|name| present_objects.iter().any(|object| object == name))
                };
                let installed_count = MIGRATIONS.iter().take_while(is_installed).count();

                // Hidden rows would look like emptied tables.
                tx.execute_batch(MIGRATING, &format!("SET LOCAL row_security = off; {DROP_STALE_TRIGGERS_AND_ROWS}"))?;
                if tx.query_value(MIGRATING, IS_PARTLY_EMPTIED, &[])? == Some(true) {
                    return Err(StoreError::refused(
                        "litepost_head is empty, but events or cursors remain",
                        "restore a backup, or in a test database empty all litepost tables and migrate again",
                    ));
                }
                // Running the routines again restores missing functions, triggers and first rows.
                tx.execute_batch(MIGRATING, &routine_scripts(&MIGRATIONS[..installed_count]).collect::<String>())?;
                if present_objects.iter().any(|object| object == "litepost_relay_job") {
                    tx.execute_batch(MIGRATING, JOB_OBJECTS)?;
                }
                u32::try_from(installed_count).ok()
            }
            _ => Some(producer_version(&tx)?),
        };

        if let Some(pending_migrations @ [_, ..]) = MIGRATIONS.get(old_version.unwrap_or(0) as usize..) {
            tx.execute_batch(MIGRATING, &all_scripts(pending_migrations).collect::<String>())?;
            // Record the server's address, unless one is known already.
            crate::identity::note_installation(&tx)?;
        }

        let new_version = producer_version(&tx)?;
        let needs_job_objects = new_version == VERSION && !has_job_objects(&tx)?;
        if needs_job_objects {
            tx.execute_batch(MIGRATING, JOB_OBJECTS)?;
        }
        if new_version == VERSION {
            tx.execute_batch(MIGRATING, MARK_EMPTIED_LOG_PRUNED)?;
        }
        tx.commit()?;

        let added_job_objects = needs_job_objects && old_version.is_some();
        Ok(MigrationReport { from: old_version, to: new_version, added_job_objects })
    }

    /// Inspects the schema, and changes nothing.
    pub fn schema_state(&self) -> Result<SchemaState, StoreError> {
        inspect_schema(&self.open_db()?)
    }

    /// Connects, and fails unless the schema is complete and supported.
    pub(crate) fn open_migrated_db(&self) -> Result<Db, StoreError> {
        let db = self.open_db()?;
        require_supported(&db).map(|()| db)
    }

    /// Connects, and fails unless an application can enqueue.
    pub(crate) fn open_producer_db(&self) -> Result<Db, StoreError> {
        let db = self.open_db()?;
        producer_version(&db).map(|_| db)
    }
}

fn list_present_objects(db: &Db) -> Result<Vec<String>, StoreError> {
    db.query(CHECKING, PRESENT_OBJECTS_SQL, &[])?.iter().map(|row| row.column(0)).collect()
}

fn has_job_objects(db: &Db) -> Result<bool, StoreError> {
    let present_objects = list_present_objects(db)?;
    Ok(created_object_names(JOB_OBJECTS).all(|name| present_objects.iter().any(|object| object == name)))
}

/// Compares the database's objects with those that the migrations create. Without the version table, an object that has
/// one of their names is `Foreign`: it belongs to something else.
pub(crate) fn inspect_schema(db: &Db) -> Result<SchemaState, StoreError> {
    let present_objects = list_present_objects(db)?;
    let contains = |present_objects: &[String], name: &str| present_objects.iter().any(|object| object == name);
    if !contains(&present_objects, "litepost_schema") {
        let foreign_object =
            all_scripts(&MIGRATIONS).flat_map(created_object_names).find(|name| contains(&present_objects, name));
        return Ok(foreign_object.map_or(SchemaState::Absent, |name| SchemaState::Foreign { object: name.to_owned() }));
    }

    let version = db.query_value::<i64>(CHECKING, "SELECT max(version)::bigint FROM litepost_schema", &[])?;
    let version = match version.map(|version| u32::try_from(version).unwrap_or(u32::MAX)) {
        Some(newer) if newer > VERSION => return Ok(SchemaState::Newer(newer)),
        None | Some(0) => return Ok(SchemaState::Damaged { missing: VERSION_ROW.to_owned() }),
        Some(version) => version,
    };

    let first_missing = |present_objects: &[String]| {
        all_scripts(&MIGRATIONS[..version as usize])
            .flat_map(created_object_names)
            .find(|name| !contains(present_objects, name))
    };
    // An upgrade may have committed between the two queries, so list the objects again before reporting one.
    let missing =
        if first_missing(&present_objects).is_some() { first_missing(&list_present_objects(db)?) } else { None };
    if let Some(name) = missing {
        return Ok(SchemaState::Damaged { missing: name.to_owned() });
    }

    // All objects exist. Look for a missing row, or an object that still refers to another schema.
    let routine_names: Vec<&str> =
        routine_scripts(&MIGRATIONS).chain([JOB_OBJECTS]).flat_map(created_object_names).collect();
    let sql = format!("SELECT *, false FROM ({MISSING_ROW_SQL}) m UNION ALL SELECT *, true FROM ({STALE_LINK_SQL}) u");
    Ok(match db.query_first(CHECKING, &sql, &[&routine_names])? {
        Some(row) if row.column(1)? => SchemaState::StaleLink { object: row.column(0)? },
        Some(row) => SchemaState::Damaged { missing: row.column(0)? },
        None if version < VERSION => SchemaState::Older(version),
        None => SchemaState::Current(version),
    })
}

/// Fails unless the schema is complete and supported, and this role sees all its rows.
pub(crate) fn require_supported(db: &Db) -> Result<(), StoreError> {
    crate::visibility::require_all_rows_visible(db)?;

    let tx = db.begin_read_write(CHECKING)?;
    let check_result = require_usable_state(&tx, inspect_schema(&tx)?).and_then(|()| require_own_producers(&tx));
    check_result.and(tx.commit())
}

/// Fails if the producers of a renamed or copied schema of format 1 would write to this outbox.
pub(crate) fn require_own_producers(db: &Db) -> Result<(), StoreError> {
    let Some(other_schema) = db.query_text_row(CHECKING, FOREIGN_PRODUCER_SQL)?.pop().flatten() else { return Ok(()) };
    Err(StoreError::refused(
        format!("the schema {other_schema} was renamed or copied, and its producers still write to this one"),
        hint!("run `litepost migrate` on that schema or drop it, and check this outbox for its events"),
    ))
}

/// The schema version, if it is supported or is a newer one that admits this version's producers.
fn producer_version(db: &Db) -> Result<u32, StoreError> {
    let version = match inspect_schema(db)? {
        SchemaState::Newer(version) => version,
        SchemaState::Older(version) => return Ok(version),
        state => return require_usable_state(db, state).map(|()| VERSION),
    };

    // A newer schema records the oldest version whose producers it admits.
    let present_objects = list_present_objects(db)?;
    let is_present = |name: &str| present_objects.iter().any(|object| object == name);
    let sql = "SELECT value FROM litepost_meta WHERE litepost_meta.name = $1";
    let min_producer_version = if is_present("litepost_meta") {
        db.query_value::<String>(CHECKING, sql, &[&meta::min_producer_version(version)])?
    } else {
        None
    };
    if !admits_producer(min_producer_version.as_deref(), VERSION) {
        return Err(StoreError::SchemaNewer { found: version, known: VERSION });
    }

    let missing = PRODUCER_OBJECTS.into_iter().find(|name| !is_present(name));
    missing.map_or(Ok(version), |name| Err(StoreError::SchemaDamaged { missing: name.to_owned() }))
}

fn require_usable_state(db: &Db, state: SchemaState) -> Result<(), StoreError> {
    match state {
        SchemaState::Current(_) => Ok(()),
        SchemaState::Older(found) => Err(StoreError::SchemaOlder { found, known: VERSION }),
        SchemaState::Absent => Err(crate::other_schemas::absent_outbox_error(db)),
        SchemaState::Newer(found) => Err(StoreError::SchemaNewer { found, known: VERSION }),
        SchemaState::Foreign { object } => Err(StoreError::ForeignObject { object }),
        SchemaState::Damaged { missing } => Err(StoreError::SchemaDamaged { missing }),
        SchemaState::StaleLink { object } => Err(StoreError::StaleLink { object }),
    }
}

/// The first object that a migrated outbox lacks.
pub(crate) fn missing_object(db: &Db) -> Result<Option<String>, StoreError> {
    Ok(inspect_schema(db)?.missing_object())
}

/// Anything but a table, an index or a sequence. A missing row comes back only if the tables were emptied.
fn is_repairable(name: &str) -> bool {
    !table_names().contains(&name)
        || routine_scripts(&MIGRATIONS).flat_map(created_object_names).any(|routine| routine == name)
}

/// The names of the tables, and of the objects that are created with them.
pub(crate) fn table_names() -> Vec<&'static str> {
    MIGRATIONS.iter().flat_map(|migration| created_object_names(migration.tables)).collect()
}

/// The names of the objects that `sql` creates. Triggers are rows of a list, because PostgreSQL 13 cannot replace one.
fn created_object_names(sql: &str) -> impl Iterator<Item = &str> {
    let definitions = sql.lines().filter(|line| line.starts_with("CREATE ") || line.starts_with("    ('litepost_"));
    definitions.filter_map(|line| line.split([' ', '(', '\'']).find(|word| word.starts_with("litepost_")))
}
