//! `litepost migrate` for an outbox in PostgreSQL. The database and its schema must exist.

use litepost::limits::ByteLimit;
use litepost::schema::RepairReport;
use litepost_postgres::{PostgresStore, SchemaState, schema};
use litepost_relay::stores;
use litepost_store::{Store, StoreError};

use super::{MigrateOutput, PendingLimit};

/// Creates, upgrades or repairs the outbox's tables, and stores the given limits.
pub(super) fn migrate(
    store: &PostgresStore,
    pending_limit: Option<PendingLimit>,
    byte_limits: &[(ByteLimit, Option<i64>)],
) -> Result<MigrateOutput, StoreError> {
    let mut repair = RepairReport::default();
    match store.schema_state()? {
        SchemaState::Absent => warn_of_other_outboxes(store),
        SchemaState::Damaged { missing } => repair.recreated.push(missing),
        SchemaState::Newer(version) => return Err(StoreError::SchemaNewer { found: version, known: schema::VERSION }),
        _ => {}
    }
    let versions = store.migrate()?;

    if let Some(PendingLimit(max_pending)) = pending_limit {
        store.set_limit(litepost_postgres::EnqueueLimit::Pending, max_pending)?;
    }
    byte_limits.iter().try_for_each(|&(limit, max_bytes)| stores::set_byte_limit(store, limit, max_bytes))?;
    Ok(MigrateOutput {
        database: store.id(),
        created: false,
        from: versions.from,
        to: versions.to,
        journal_mode: None,
        max_pending: store.limit(litepost_postgres::EnqueueLimit::Pending)?,
        repair,
        changes: super::CaptureReport::default(),
        snapshots: Vec::new(),
    })
}

/// A second outbox may be intended. If it is not, it would look healthy while the application writes to the first.
fn warn_of_other_outboxes(store: &PostgresStore) {
    if let Err(StoreError::OutboxInOtherSchema { selectors }) = (store as &dyn Store).read(|_| Ok(())) {
        crate::report::warning(
            &format!("{}: creating a new outbox, although another schema has one: {selectors}", store.id()),
            "if your application writes to that one, append its parameter to `database` in litepost's configuration (with & \
             if the URL has a ? already), and not to a variable that the application shares",
        );
    }
}
