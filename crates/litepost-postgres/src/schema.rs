//! Installs and checks the schema.
//!
//! Invariant: a migration is one transaction under an advisory lock, so concurrent calls install it once.

use litepost_store::StoreError;

use crate::PostgresStore;
use crate::db::{Columns as _, Db};

/// The schema version that [`PostgresStore::migrate`] produces.
pub const VERSION: u32 = 1;

const TABLES: &str = include_str!("../sql/0001_outbox.sql");

/// The functions, the triggers and the first rows. Running these again restores any that are missing.
const ROUTINES: [&str; 2] = [include_str!("../sql/0001_rules.sql"), include_str!("../sql/0001_sequencer.sql")];

const CHECKING: &str = "checking the schema";
const MIGRATING: &str = "migrating";
const VERSION_ROW: &str = "the row of litepost_schema";

/// The names of litepost's relations, functions and enabled triggers in the first schema of `search_path`.
const PRESENT: &str = "WITH here AS (SELECT oid FROM pg_namespace WHERE nspname = current_schema()), \
    relation AS (SELECT oid, relname FROM pg_class WHERE relnamespace = (TABLE here) AND relname ^@ 'litepost_') \
    SELECT relname::text FROM relation \
    UNION ALL SELECT proname::text FROM pg_proc WHERE pronamespace = (TABLE here) AND proname ^@ 'litepost_' \
    UNION ALL SELECT tgname::text FROM pg_trigger WHERE tgrelid IN (SELECT oid FROM relation) AND tgenabled IN ('O', 'A')";

const MISSING_ROW: &str = "SELECT 'litepost_meta.' || name FROM unnest(ARRAY['origin', 'epoch', 'incarnation']) name \
    WHERE name NOT IN (SELECT m.name FROM litepost_meta m) \
    UNION ALL SELECT 'the row of litepost_head' WHERE NOT EXISTS (SELECT FROM litepost_head)";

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
}

/// What [`PostgresStore::migrate`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Migrated {
    /// The version before; `None` if there was no outbox.
    pub from: Option<u32>,
    /// The version now.
    pub to: u32,
}

/// The whole schema as SQL, for migration tools. Run it in one transaction, in a schema without litepost tables.
pub fn ddl() -> String {
    format!("{TABLES}\n{}", ROUTINES.join("\n"))
}

impl PostgresStore {
    /// Creates the outbox if there is none, and restores missing functions and triggers.
    pub fn migrate(&self) -> Result<Migrated, StoreError> {
        let db = self.db()?;
        let tx = db.write(MIGRATING)?;
        // The client libraries take the same lock.
        tx.batch(MIGRATING, "SELECT pg_advisory_xact_lock(1819308916, 0)")?;
        let found = state(&tx)?;
        match found {
            SchemaState::Absent => tx.batch(MIGRATING, &ddl())?,
            SchemaState::Damaged { ref missing } if is_repairable(missing) => {
                tx.batch(MIGRATING, &ROUTINES.concat())?;
            }
            _ => {}
        }
        require_current(&tx)?;
        tx.commit()?;
        Ok(Migrated { from: (found != SchemaState::Absent).then_some(VERSION), to: VERSION })
    }

    /// Inspects the schema, and changes nothing.
    pub fn schema_state(&self) -> Result<SchemaState, StoreError> {
        state(&self.db()?)
    }

    /// Connects, and fails unless the schema is complete and supported.
    pub(crate) fn migrated_db(&self) -> Result<Db, StoreError> {
        let db = self.db()?;
        require_current(&db).map(|()| db)
    }
}

pub(crate) fn state(db: &Db) -> Result<SchemaState, StoreError> {
    let present =
        db.query(CHECKING, PRESENT, &[])?.iter().map(|row| row.column(0)).collect::<Result<Vec<String>, _>>()?;
    let has = |name: &str| present.iter().any(|found| found == name);
    let mut expected = objects(TABLES).chain(ROUTINES.into_iter().flat_map(objects));
    if !has("litepost_schema") {
        let foreign = expected.find(|name| has(name));
        return Ok(foreign.map_or(SchemaState::Absent, |name| SchemaState::Foreign { object: name.to_owned() }));
    }
    let version = db.value::<i64>(CHECKING, "SELECT max(version)::bigint FROM litepost_schema", &[])?;
    let missing = match version.map(|version| u32::try_from(version).unwrap_or(u32::MAX)) {
        Some(newer) if newer > VERSION => return Ok(SchemaState::Newer(newer)),
        Some(VERSION) => match expected.find(|name| !has(name)) {
            Some(name) => Some(name.to_owned()),
            None => db.value(CHECKING, MISSING_ROW, &[])?,
        },
        _ => Some(VERSION_ROW.to_owned()),
    };
    Ok(missing.map_or(SchemaState::Current(VERSION), |missing| SchemaState::Damaged { missing }))
}

/// Fails unless the schema is complete and supported.
pub(crate) fn require_current(db: &Db) -> Result<(), StoreError> {
    match state(db)? {
        SchemaState::Current(_) => Ok(()),
        SchemaState::Absent => Err(StoreError::NotMigrated),
        SchemaState::Newer(found) => Err(StoreError::SchemaNewer { found, known: VERSION }),
        SchemaState::Foreign { object } => Err(StoreError::ForeignObject { object }),
        SchemaState::Damaged { missing } => Err(StoreError::SchemaDamaged { missing }),
    }
}

/// The first object that a migrated outbox lacks.
pub(crate) fn missing_object(db: &Db) -> Result<Option<String>, StoreError> {
    Ok(if let SchemaState::Damaged { missing } = state(db)? { Some(missing) } else { None })
}

fn is_repairable(name: &str) -> bool {
    name == VERSION_ROW || ROUTINES.into_iter().flat_map(objects).any(|routine| routine == name)
}

/// The names of the objects that `sql` creates. Triggers are rows of a list, because PostgreSQL 13 cannot replace one.
fn objects(sql: &str) -> impl Iterator<Item = &str> {
    let definitions = sql.lines().filter(|line| line.starts_with("CREATE ") || line.starts_with("    ('litepost_"));
    definitions.filter_map(|line| line.split([' ', '(', '\'']).find(|word| word.starts_with("litepost_")))
}
