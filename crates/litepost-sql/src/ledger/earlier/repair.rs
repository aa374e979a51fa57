//! Finds the events that may have been applied under an origin or a lane assignment that the outbox lost before a repair.
//!
//! Their rows are recognised by their hashes. Invariant: only a hash proves that an event was applied,
//! because the repair may have lost the filters and lane assignments under which a watermark moved.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Seq, SeqRanges, Unavailable, Value};
use litepost_engine::sink::SinkContext;
use litepost_store::lineage::Repair;

use super::inherited::{Inherited, Span, Unproven};
use super::{Guard, Rows, Text, agrees, insert_span, integer, text};
use crate::dialect::Dialect;

/// `None` once the lane is past it, or is meant to get events again.
fn repair(who: &SinkContext) -> Option<Repair> {
    who.lineage().repair.filter(|repair| who.acked < repair.head && who.former.iter().all(|former| former.counts))
}

/// Selects the `seq`, `hash`, `lane`, `lanes` and `generation` of what unknown rows have applied at the lane's pending positions.
pub(super) fn query(who: &SinkContext, dialect: Dialect) -> Result<Option<Guard>, Unavailable> {
    let Some(Repair { head, .. }) = repair(who) else { return Ok(None) };
    let unknown = "(l.origin <> ?1 OR l.generation < ?5) AND l.destination = ?2";
    let sql = format!(
        "SELECT seq, last_hash, lane, lanes, generation FROM litepost_ledger l WHERE {unknown} AND seq > ?3 AND seq <= ?4 \
         UNION ALL SELECT e.seq, e.hash, l.lane, l.lanes, l.generation FROM litepost_ledger l JOIN litepost_ledger_event e \
         ON e.origin = l.origin AND e.epoch = l.epoch AND e.destination = l.destination AND e.generation = l.generation \
         AND e.lane = l.lane WHERE {unknown} AND e.seq > ?3 AND e.seq <= ?4 ORDER BY 1 DESC"
    );
    let first_known = who.former.iter().map(|former| former.generation).fold(who.generation, i64::min);
    let names = [&who.origin, &who.destination].map(|name| Value::Text(name.to_string()));
    let values: Vec<Value> = names.into_iter().chain([who.acked, head, first_known].map(Value::Integer)).collect();
    Ok(Some(Text::new(&sql, values.len(), dialect)?.guard(&values, None)))
}

/// Compares the answer to [`query`] with the log.
pub(super) async fn add(inherited: &mut Inherited, who: &SinkContext, rows: &Rows) -> Result<(), Unavailable> {
    let Some(Repair { head, at: until, cursor }) = repair(who) else { return Ok(()) };
    inherited.head = inherited.head.max(Seq(head));
    inherited.hashes.extend(rows.iter().map(|row| text(row.get(1))));
    let may_be_own = |row: &&Vec<Value>| {
        let [lane, lanes, generation] = [2, 3, 4].map(|at| integer(row.get(at)));
        (generation, lanes) != (who.generation, who.lane.count.into()) || lane == i64::from(who.lane.index)
    };
    for row in rows.iter().filter(may_be_own) {
        let seq = integer(row.first());
        if agrees(who, seq, &text(row.get(1))).await? == Some(true) {
            inherited.is_unrecorded = true;
            // An event that was already blocked has been applied only if the ledger has its hash.
            for (order, first) in [(DeliveryOrder::InOrder, 1), (DeliveryOrder::OutOfOrder, cursor + 1)] {
                let mut span = Span { place: None, positions: SeqRanges::default() };
                insert_span(&mut span.positions, first, seq);
                inherited.doubt(Unproven { span, order: Some(order), until, created_until: None, is_ahead: false });
            }
            break;
        }
    }
    Ok(())
}
