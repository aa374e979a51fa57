//! Notes in the ledger that an operator has dealt with a loss of its data, for an outbox that is later restored to before that.
//!
//! A note is a row of `litepost_ledger_event` whose `seq` is below that of the stamp, by the recovery's time. An outbox that lacks the
//! recovery cannot know which events the destination got back, so it reports all that it held as possibly lost.

use litepost_core::{Seq, Unavailable, Value};
use litepost_engine::loss;
use litepost_engine::sink::SinkContext;

use super::earlier::Rows;
use super::{Guard, Ledger, STAMP, Text, integer};
use crate::dialect::Dialect;

/// The write that notes the last recovery, unless the lane has done so. `events` answers [`Ledger::read_events`].
pub(super) fn note(ledger: &Ledger, who: &SinkContext, events: &[Vec<Value>]) -> Option<Guard> {
    let seq = STAMP - who.lineage().recoveries.last()?;
    events.iter().all(|row| integer(row.first()) != seq).then(|| ledger.remember(seq, "", i64::MAX))
}

/// Selects the notes of all epochs.
pub(super) fn query(who: &SinkContext, dialect: Dialect) -> Result<Guard, Unavailable> {
    let sql = format!(
        "SELECT DISTINCT seq FROM litepost_ledger_event WHERE origin = ?1 AND destination = ?2 AND seq < {STAMP}"
    );
    let values = [&who.origin, &who.destination].map(|name| Value::Text(name.to_string()));
    Ok(Text::new(&sql, values.len(), dialect)?.guard(&values, None))
}

/// Reports the events that the outbox had when it was restored to before a recovery in `notes`.
pub(super) async fn report_unknown(who: &SinkContext, notes: &Rows) -> Result<(), Unavailable> {
    let lineage = who.lineage();
    let unknown = notes.iter().map(|row| STAMP - integer(row.first())).filter(|at| !lineage.recoveries.contains(at));
    let heads = unknown.filter_map(|at| lineage.ends.iter().find(|end| end.at.0 >= at)).map(|end| end.head);
    match heads.max() {
        Some(head) => loss::record(who, Seq(head)).await,
        None => Ok(()),
    }
}
