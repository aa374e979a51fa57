//! `litepost migrate` for an outbox in PostgreSQL. The database and its schema must exist.

use litepost::limits::ByteLimit;
use litepost::schema::RepairReport;
use litepost_postgres::{PostgresStore, SchemaState, schema};
use litepost_relay::stores::{self, PostgresOutbox};
use litepost_store::{Store, StoreError};

use super::{MigrateOutput, PendingLimit};

/// Creates, upgrades or repairs the outbox's tables, and stores the given limits.
pub(super) fn migrate(
    outbox: &PostgresOutbox,
    pending_limit: Option<PendingLimit>,
    byte_limits: &[(ByteLimit, Option<i64>)],
) -> Result<MigrateOutput, StoreError> {
    let store = &outbox.store();
    let mut repair = RepairReport::default();
    match store.schema_state()? {
        SchemaState::Absent if !outbox.names_schema() => require_no_other_outbox(store)?,
        SchemaState::Newer(version) => return Err(StoreError::SchemaNewer { found: version, known: schema::VERSION }),
        state => repair.recreated.extend(state.missing_object()),
    }
    let versions = store.migrate()?;

    if let Some(PendingLimit(max_pending)) = pending_limit {
        store.set_limit(litepost_postgres::EnqueueLimit::Pending, max_pending)?;
    }
    byte_limits.iter().try_for_each(|&(limit, max_bytes)| stores::set_byte_limit(store, limit, max_bytes))?;
    Ok(MigrateOutput {
        database: store.id(),
        created: false,
        may_be_copy: true,
        from: versions.from,
        to: versions.to,
        added_job_objects: versions.added_job_objects,
        journal_mode: None,
        max_pending: store.limit(litepost_postgres::EnqueueLimit::Pending)?,
        repair,
        changes: super::CaptureReport::default(),
        snapshots: Vec::new(),
    })
}

/// A second outbox would look healthy while the application writes to the first, so its schema must have been chosen.
fn require_no_other_outbox(store: &PostgresStore) -> Result<(), StoreError> {
    let neighbours = store.neighbouring_outboxes()?;
    if neighbours.outboxes.is_empty() || neighbours.is_schema_chosen {
        return Ok(());
    }
    Err(StoreError::OutboxInOtherSchema { selectors: neighbours.to_string() })
}
