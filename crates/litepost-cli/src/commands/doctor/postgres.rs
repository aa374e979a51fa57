//! The checks of an outbox in PostgreSQL: old transactions, bloat and the server's settings.

use litepost_postgres::{PostgresStore, schema};
use litepost_store::{Store, StoreError};

use super::{CheckLevel, DoctorReport, delivery};

/// Adds the results of all checks to `report`. An error that ends them is added as a failed check.
pub(super) fn examine_store(report: &mut DoctorReport, store: &PostgresStore) {
    if let Err(error) = run_checks(report, store) {
        report.add("database", CheckLevel::Error, error.to_string(), error.hint());
    }
}

/// Checks the schema's version, the state of delivery, and the server's health.
fn run_checks(report: &mut DoctorReport, store: &PostgresStore) -> Result<(), StoreError> {
    (store as &dyn Store).read(|snapshot| {
        let no_hint = "";
        report.add("schema", CheckLevel::Fine, format!("version {}", schema::VERSION), no_hint);
        delivery(report, snapshot)
    })?;

    for finding in store.health()?.findings() {
        let level = if finding.problem { CheckLevel::Warning } else { CheckLevel::Fine };
        report.add(finding.check, level, finding.message, finding.hint);
    }
    Ok(())
}
