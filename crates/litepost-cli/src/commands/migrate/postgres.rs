//! `litepost migrate` for an outbox in PostgreSQL. The database and its schema must exist.

use litepost::limits::ByteLimit;
use litepost::schema::RepairReport;
use litepost_postgres::{PostgresStore, SchemaState, schema};
use litepost_relay::stores;
use litepost_store::{Store as _, StoreError};

use super::{MigrateOutput, PendingLimit};

pub(super) fn migrate(
    store: &PostgresStore,
    limit: Option<PendingLimit>,
    bytes: &[(ByteLimit, Option<i64>)],
) -> Result<MigrateOutput, StoreError> {
    let mut repair = RepairReport::default();
    match store.schema_state()? {
        SchemaState::Damaged { missing } => repair.recreated.push(missing),
        SchemaState::Newer(found) => return Err(StoreError::SchemaNewer { found, known: schema::VERSION }),
        _ => {}
    }
    let migrated = store.migrate()?;
    if let Some(PendingLimit(limit)) = limit {
        store.set_limit(litepost_postgres::EnqueueLimit::Pending, limit)?;
    }
    bytes.iter().try_for_each(|&(limit, bytes)| stores::set_byte_limit(store, limit, bytes))?;
    Ok(MigrateOutput {
        database: store.id(),
        created: false,
        from: migrated.from,
        to: migrated.to,
        journal_mode: None,
        max_pending: store.limit(litepost_postgres::EnqueueLimit::Pending)?,
        repair,
        changes: super::CaptureReport::default(),
        snapshots: Vec::new(),
    })
}
