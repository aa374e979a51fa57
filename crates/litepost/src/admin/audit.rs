//! Writes the audit trail.
//!
//! Invariant: an entry is written in the transaction of its operation, and never changed.

use litepost_store::operations::AuditAttribution;
use rusqlite::{Connection, params};
use serde_json::Value as Json;

use crate::cached::CachedStatements as _;
use crate::clock;
use crate::error::StoreError;

pub(crate) fn write_entry(
    tx: &Connection,
    attribution: &AuditAttribution,
    action: &str,
    destination: Option<&str>,
    detail: &Json,
) -> Result<(), StoreError> {
    let sql = "INSERT INTO main.litepost_audit (at, actor, action, destination, reason, detail) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let now = clock::wall();
    let values = params![now.0, attribution.actor, action, destination, attribution.reason, detail.to_string()];
    tx.run("writing the audit trail", sql, values).map(drop)
}
