//! Writes the audit trail.
//!
//! Invariant: an entry is written in the transaction of its operation, and never changed.

use litepost_store::operations::AuditAttribution;
use rusqlite::{Connection, params};
use serde_json::Value as Json;

use crate::cached::CachedStatements as _;
use crate::clock;
use crate::error::StoreError;

pub(crate) fn write(
    tx: &Connection,
    who: &AuditAttribution,
    action: &str,
    destination: Option<&str>,
    detail: &Json,
) -> Result<(), StoreError> {
    let sql = "INSERT INTO main.litepost_audit (at, actor, action, destination, reason, detail) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let values = params![clock::wall().0, who.actor, action, destination, who.reason, detail.to_string()];
    tx.run("writing the audit trail", sql, values).map(drop)
}
