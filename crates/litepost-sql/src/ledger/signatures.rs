//! Reads the adoptions that a ledger records, and refuses one that could make the outbox repeat or skip events.
//!
//! A [`Signature`] is a row of `litepost_ledger_event` whose `seq` is 0. Invariant: in an epoch that began with an adoption, a
//! lane writes it before it applies anything.
//!
//! A lane signs, then changes the rows of earlier epochs, and then reads them. A lane of an earlier epoch reads its row and then the
//! signatures. So it either sees the signature, or its next transaction finds the row changed and it connects again.

use litepost_core::{StopReason, Unavailable, Value};
use litepost_engine::sink::{LedgerOf, SinkContext};
use litepost_store::lineage::Signature;

use super::{Guard, Ledger, Text, dispute, integer, text};
use crate::dialect::Dialect;

/// Selects the signatures from `who`'s epoch on, and the positions that later epochs have applied.
pub fn query(who: &LedgerOf, dialect: Dialect) -> Result<Guard, Unavailable> {
    let sql = "SELECT epoch, hash, seq FROM litepost_ledger_event \
        WHERE origin = ?1 AND epoch >= ?2 AND destination = ?3 AND (seq = 0 OR (seq > 0 AND epoch > ?2)) \
        UNION ALL SELECT epoch, last_hash, seq FROM litepost_ledger \
        WHERE origin = ?1 AND epoch > ?2 AND destination = ?3 AND seq > 0 AND last_hash <> ''";
    let values = [Value::Text(who.origin.clone()), Value::Integer(who.epoch), Value::Text(who.destination.clone())];
    Ok(Text::new(sql, values.len(), dialect)?.guard(&values, None))
}

/// Reads the answer to [`query`]. Version 0.1.1 did not sign, so an epoch without a signature counts as shared up to what it applied.
#[must_use]
pub fn read(rows: &[Vec<Value>]) -> Vec<Signature> {
    let (signed, applied): (Vec<_>, Vec<_>) = rows.iter().partition(|row| integer(row.get(2)) == 0);
    let signed: Vec<_> = signed.iter().map(|row| Signature::read(integer(row.first()), &text(row.get(1)))).collect();
    let unsigned = applied.iter().map(|row| Signature::unrecorded(integer(row.first()), integer(row.get(2))));
    let unsigned = unsigned.filter(|other| signed.iter().all(|signature| signature.epoch != other.epoch));
    signed.iter().copied().chain(unsigned).collect()
}

/// The writes that sign the ledger and note a recovery, unless the lane has done so. `events` answers [`Ledger::read_events`].
#[must_use]
pub fn sign(ledger: &Ledger, who: &SinkContext, events: &[Vec<Value>], at: i64) -> Vec<Guard> {
    let signature = who.lineage().signature(who.epoch).filter(|_| events.iter().all(|row| integer(row.first()) != 0));
    let signature = signature.map(|signature| ledger.remember(0, &signature.to_string(), at));
    signature.into_iter().chain(super::recoveries::note(ledger, who, events)).collect()
}

/// Returns the position up to which a copy of the outbox may have applied events, and fails unless the lane has settled those.
/// Asked before the lane writes to the ledger, because its row may be that of the copy, and again afterwards.
pub fn check(who: &SinkContext, signatures: &[Signature]) -> Result<i64, Unavailable> {
    match who.lineage().unknown_epochs(who.epoch, signatures) {
        Some(unknown) if unknown.shared > who.acked => Err(Unavailable::stopped(
            StopReason::OutboxBehind,
            &format!(
                "the destination's ledger records an adoption {} that is missing from the outbox, which was failed \
                 over, restored or copied",
                dispute(who, unknown.last)
            ),
            "Bring back the database that was adopted, or run `litepost adopt` to continue with this one; events that may \
             have been applied then become dead letters",
        )),
        unknown => Ok(unknown.map_or(0, |unknown| unknown.shared)),
    }
}
