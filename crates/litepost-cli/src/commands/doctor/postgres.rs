//! The checks of an outbox in PostgreSQL: old transactions, bloat and the server's settings.

use litepost_postgres::{PostgresStore, SchemaState, schema};
use litepost_store::{Store, StoreError};

use super::{Chart, Level, delivery};

pub(super) fn examine(chart: &mut Chart, store: &PostgresStore) {
    if let Err(error) = inside(chart, store) {
        chart.add("database", Level::Error, error.to_string(), error.hint());
    }
}

fn inside(chart: &mut Chart, store: &PostgresStore) -> Result<(), StoreError> {
    let version = if let SchemaState::Older(older) = store.schema_state()? { older } else { schema::VERSION };
    (store as &dyn Store).read(|snapshot| {
        chart.add("schema", Level::Fine, format!("version {version}"), "");
        delivery(chart, snapshot)
    })?;
    for finding in store.health()?.findings() {
        let level = if finding.problem { Level::Warning } else { Level::Fine };
        chart.add(finding.check, level, finding.message, finding.hint);
    }
    Ok(())
}
