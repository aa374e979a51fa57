//! Reads the adoptions that a ledger records, and refuses one that could make the outbox repeat or skip events.
//!
//! A [`Signature`] is a row of `litepost_ledger_event` whose `seq` is 0. Invariant: in an epoch that began with an adoption, a
//! lane writes it before it applies anything.

use litepost_core::{Unavailable, Value};
use litepost_engine::sink::{LedgerOf, SinkContext};
use litepost_store::lineage::{Signature, name_epoch};

use super::{Guard, Text, integer, text};
use crate::dialect::Dialect;

/// Selects the signatures from `who`'s epoch on.
pub fn query(who: &LedgerOf, dialect: Dialect) -> Result<Guard, Unavailable> {
    let sql = "SELECT epoch, hash FROM litepost_ledger_event WHERE origin = ?1 AND epoch >= ?2 AND destination = ?3 AND seq = 0";
    let values = [Value::Text(who.origin.clone()), Value::Integer(who.epoch), Value::Text(who.destination.clone())];
    Ok(Text::new(sql, values.len(), dialect)?.guard(&values, None))
}

/// Reads the answer to [`query`].
#[must_use]
pub fn read(rows: &[Vec<Value>]) -> Vec<Signature> {
    rows.iter().map(|row| Signature::read(integer(row.first()), &text(row.get(1)))).collect()
}

/// Returns the position up to which a copy of the outbox may have applied events, and fails unless the lane has settled those.
/// Asked before the lane writes to the ledger, because its row may be that of the copy.
pub fn check(who: &SinkContext, signatures: &[Signature]) -> Result<i64, Unavailable> {
    match who.lineage().unknown_epochs(who.epoch, signatures) {
        Some(unknown) if unknown.shared > who.acked => Err(Unavailable::stopped(
            &format!(
                "the destination's ledger records an adoption {} that is missing from the outbox, which was failed \
                 over, restored or copied",
                name_epoch(&who.origin, unknown.last)
            ),
            "Bring back the database that was adopted, or run `litepost adopt` to continue with this one; events that may \
             have been applied then become dead letters",
        )),
        unknown => Ok(unknown.map_or(0, |unknown| unknown.shared)),
    }
}
