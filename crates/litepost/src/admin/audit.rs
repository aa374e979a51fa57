//! Writes the audit trail.
//!
//! Invariant: an entry is written in the transaction of its operation, and never changed.

use litepost_store::operations::Who;
use rusqlite::{Connection, params};
use serde_json::Value as Json;

use crate::clock;
use crate::error::{Doing as _, StoreError};

pub(crate) fn write(
    tx: &Connection,
    who: &Who,
    action: &str,
    destination: Option<&str>,
    detail: &Json,
) -> Result<(), StoreError> {
    let sql = "INSERT INTO main.litepost_audit (at, actor, action, destination, reason, detail) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let values = params![clock::wall().0, who.actor, action, destination, who.reason, detail.to_string()];
    tx.prepare_cached(sql).and_then(|mut s| s.execute(values)).map(drop).doing("writing the audit trail")
}
