//! The checks of an outbox in PostgreSQL: old transactions, bloat and the server's settings.

use litepost_postgres::{PostgresStore, SchemaState, schema};
use litepost_store::{Store, StoreError};

use super::{CheckLevel, DoctorReport, delivery};

pub(super) fn examine(chart: &mut DoctorReport, store: &PostgresStore) {
    if let Err(error) = inside(chart, store) {
        chart.add("database", CheckLevel::Error, error.to_string(), error.hint());
    }
}

fn inside(chart: &mut DoctorReport, store: &PostgresStore) -> Result<(), StoreError> {
    let version = if let SchemaState::Older(older) = store.schema_state()? { older } else { schema::VERSION };
    (store as &dyn Store).read(|snapshot| {
        chart.add("schema", CheckLevel::Fine, format!("version {version}"), "");
        delivery(chart, snapshot)
    })?;
    for finding in store.health()?.findings() {
        let level = if finding.problem { CheckLevel::Warning } else { CheckLevel::Fine };
        chart.add(finding.check, level, finding.message, finding.hint);
    }
    Ok(())
}
