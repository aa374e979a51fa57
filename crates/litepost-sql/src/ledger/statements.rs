//! The statements with which a lane claims and reads its ledger. The queries answer in the form of [`Ledger::read`].
//!
//! Two relays can meet here, and their order of steps makes one see the other:
//!
//! - Of different lane assignments: each first commits its own row, then fences the rows of earlier assignments, then reads.
//! - Of different epochs: the later one signs, then changes the rows of earlier epochs, then reads. The earlier one either sees the
//!   signature, or its next transaction finds its row changed and it connects again.

use litepost_core::{BindValue, Unavailable};
use litepost_engine::recovery::{
    Ledger, LedgerCleanup, LedgerEventRow, LedgerMark, OutboxEvidence, STAMP_SEQ, StrayLedgerEvent,
};
use litepost_engine::sink::{LedgerSelector, SinkContext};

use super::{LedgerStatement, integer, once, text};
use crate::dialect::Dialect;

pub(super) const WHO: &str = "origin = ?1 AND epoch = ?2 AND destination = ?3 AND generation = ?4 AND lane = ?5";
const WHOSE: &str = "origin = ?1 AND epoch = ?2 AND destination = ?3";
pub(super) const TOUCH: &str = "updated_at = updated_at + 1";

pub(super) const INSERT_ENTRY: &str =
    "INSERT INTO litepost_ledger_event (origin, epoch, destination, generation, lane, seq, hash, applied_at)
     VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";

/// Selects a destination's rows of all epochs. See [`litepost_engine::sink::SinkFactory::whole_ledger`].
pub fn whole(owner: &LedgerSelector, with_events: bool, dialect: Dialect) -> Result<LedgerStatement, Unavailable> {
    select(owner, &if with_events { format!(" OR epoch = {}", owner.epoch) } else { String::new() }, dialect)
}

/// The rows, with their signatures, stamps and recoveries, the events of later epochs, and the entries that `more` adds.
fn select(owner: &LedgerSelector, more: &str, dialect: Dialect) -> Result<LedgerStatement, Unavailable> {
    let sql = format!(
        "SELECT epoch, generation, lane, lanes, seq, last_hash, updated_at, token FROM litepost_ledger \
         WHERE origin = ?1 AND destination = ?2 \
         UNION ALL SELECT epoch, generation, lane, -1, seq, hash, applied_at, 0 FROM litepost_ledger_event \
         WHERE origin = ?1 AND destination = ?2 AND (seq = 0 OR seq <= {STAMP_SEQ} OR (epoch > {} AND seq > 0){more})",
        owner.epoch
    );
    once(&sql, &[BindValue::Text(owner.origin.clone()), BindValue::Text(owner.destination.clone())], dialect)
}

/// The values of [`WHO`].
pub(super) fn key(context: &SinkContext) -> Vec<BindValue> {
    vec![
        BindValue::Text(context.origin.to_string()),
        BindValue::Integer(context.epoch),
        BindValue::Text(context.destination.to_string()),
        BindValue::Integer(context.generation),
        BindValue::Integer(i64::from(context.lane.index)),
    ]
}

/// The statements of one lane. An error would be a mistake in this file.
#[derive(Clone, Copy, Debug)]
pub struct LedgerStatements<'a> {
    context: &'a SinkContext,
    dialect: Dialect,
}

impl<'a> LedgerStatements<'a> {
    /// For the lane of `context`.
    #[must_use]
    pub fn new(context: &'a SinkContext, dialect: Dialect) -> Self {
        Self { context, dialect }
    }

    /// `sql` takes the first `columns` of the lane's key, and then `more`.
    fn with<const N: usize>(&self, sql: &str, columns: usize, more: [i64; N]) -> Result<LedgerStatement, Unavailable> {
        let values: Vec<BindValue> =
            key(self.context).into_iter().take(columns).chain(more.map(BindValue::Integer)).collect();
        once(sql, &values, self.dialect)
    }

    /// Selects the ledger with the entries of this lane and of earlier lane assignments. With `inherits_after`, it adds the gaps of other
    /// epochs, and their events after that position.
    pub fn read(&self, inherits_after: Option<i64>) -> Result<LedgerStatement, Unavailable> {
        let (epoch, generation, lane) = (self.context.epoch, self.context.generation, self.context.lane.index);
        let earlier = inherits_after.map(|after| format!(" OR (epoch <> {epoch} AND (seq < 0 OR seq > {after}))"));
        let more = format!(
            " OR (epoch = {epoch} AND (generation < {generation} OR (generation = {generation} AND lane = {lane}))){}",
            earlier.unwrap_or_default()
        );
        select(&self.context.ledger_of(), &more, self.dialect)
    }

    /// Selects the ledger under the outbox's first origin, while events from that time are pending.
    pub fn read_first_origin(&self) -> Result<Option<LedgerStatement>, Unavailable> {
        let first = self.context.lineage().first_origin.as_ref().filter(|(_, end)| end.head > self.context.acked);
        let owner =
            first.map(|(origin, _)| LedgerSelector { origin: origin.clone(), epoch: 0, ..self.context.ledger_of() });
        owner.map(|owner| select(&owner, " OR seq < 0", self.dialect)).transpose()
    }

    /// Creates the lane's row.
    pub fn insert(&self, now: i64) -> Result<LedgerStatement, Unavailable> {
        let sql = "INSERT INTO litepost_ledger (origin, epoch, destination, generation, lane, lanes, seq, token, updated_at, last_hash)
            VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)";
        let mark = LedgerMark::new(self.context.acked, self.context.token, now);
        let numbers = [self.context.lane.count.into(), mark.seq, mark.token, mark.updated_at].map(BindValue::Integer);
        let values: Vec<BindValue> =
            key(self.context).into_iter().chain(numbers).chain([BindValue::Text(mark.last_hash)]).collect();
        once(sql, &values, self.dialect)
    }

    /// Keeps older leases and earlier lane assignments from committing, and waits for the transactions that they have under way.
    pub fn claim(&self) -> Result<[LedgerStatement; 2], Unavailable> {
        let own = format!("UPDATE litepost_ledger SET token = ?6, {TOUCH} WHERE {WHO} AND token <= ?6");
        let former = format!("UPDATE litepost_ledger SET token = ?5 WHERE {WHOSE} AND generation < ?4 AND token < ?5");
        Ok([self.with(&own, 5, [self.context.token])?, self.with(&former, 4, [self.context.token])?])
    }

    /// Makes the relays that still deliver in an earlier epoch connect again. After a failover, it stops them.
    pub fn fence_earlier_epochs(&self) -> Result<LedgerStatement, Unavailable> {
        let earlier = "origin = ?1 AND epoch < ?2 AND destination = ?3";
        if self.context.lineage().failed_over_in(self.context.epoch - 1) {
            return self.with(
                &format!("UPDATE litepost_ledger SET token = ?4 WHERE {earlier} AND token < ?4"),
                3,
                [self.context.token],
            );
        }
        self.with(&format!("UPDATE litepost_ledger SET {TOUCH} WHERE {earlier}"), 3, [])
    }

    /// Adds an entry to the lane's row.
    pub fn add(&self, entry: &LedgerEventRow, now: i64) -> Result<LedgerStatement, Unavailable> {
        once(INSERT_ENTRY, &[key(self.context), entry_values(entry, now).into()].concat(), self.dialect)
    }

    /// Deletes old entries. Of each row's events, the last one stays as a marker, so that a restored outbox can tell how much is
    /// forgotten.
    pub(super) fn forget(&self, cleanup: &LedgerCleanup, watermark: i64) -> Result<Vec<LedgerStatement>, Unavailable> {
        let old = format!(
            "{WHOSE} AND seq > 0 AND applied_at < ?8 \
             AND ((generation = ?4 AND lane = ?5 AND seq <= ?6) OR (generation < ?4 AND seq <= ?7))"
        );
        // MySQL reads the table that it changes only through a derived table.
        let last = format!(
            "(generation, lane, seq) IN (SELECT * FROM (SELECT generation, lane, max(seq) AS seq FROM litepost_ledger_event \
             WHERE {old} GROUP BY generation, lane) AS newest)"
        );
        let mut writes = Vec::new();
        if let Some(up_to) = cleanup.events {
            let values = [up_to.lane, up_to.all, cleanup.entries_before];
            let mark =
                format!("UPDATE litepost_ledger_event SET applied_at = 0 WHERE {old} AND applied_at > 0 AND {last}");
            let delete = format!("DELETE FROM litepost_ledger_event WHERE {old} AND NOT ({last})");
            writes.extend([self.with(&mark, 5, values)?, self.with(&delete, 5, values)?]);
        }
        if let Some(last) = cleanup.gaps {
            let sql = format!(
                "DELETE FROM litepost_ledger_event WHERE {WHO} AND seq < 0 AND seq > {STAMP_SEQ} \
                 AND ((applied_at < ?6 AND seq >= ?7) OR seq < ?8)"
            );
            writes.push(self.with(&sql, 5, [cleanup.entries_before, -last, -watermark])?);
        }
        Ok(writes)
    }

    /// Selects what the rows that a repair has lost track of have applied at the lane's pending positions.
    pub fn strays(&self) -> Result<Option<LedgerStatement>, Unavailable> {
        let context = self.context;
        let Some(repair) = OutboxEvidence::of_lane(context).unfinished_repair() else { return Ok(None) };
        let unknown = "(l.origin <> ?1 OR l.generation < ?5) AND l.destination = ?2";
        let sql = format!(
            "SELECT seq, last_hash, lane, lanes, generation FROM litepost_ledger l WHERE {unknown} AND seq > ?3 AND seq <= ?4 \
             UNION ALL SELECT e.seq, e.hash, l.lane, l.lanes, l.generation FROM litepost_ledger l JOIN litepost_ledger_event e \
             ON e.origin = l.origin AND e.epoch = l.epoch AND e.destination = l.destination AND e.generation = l.generation \
             AND e.lane = l.lane WHERE {unknown} AND e.seq > ?3 AND e.seq <= ?4 ORDER BY 1 DESC"
        );
        let first_known = context.former.iter().map(|former| former.generation).fold(context.generation, i64::min);
        let names = [&context.origin, &context.destination].map(|name| BindValue::Text(name.to_string()));
        let values: Vec<BindValue> =
            names.into_iter().chain([context.acked, repair.head, first_known].map(BindValue::Integer)).collect();
        once(&sql, &values, self.dialect).map(Some)
    }

    /// Adds the answer to [`LedgerStatements::strays`].
    pub fn add_strays(ledger: &mut Ledger, rows: &[Vec<BindValue>]) {
        ledger.strays.extend(rows.iter().map(|row| {
            let [seq, lane, lanes, generation] = [0, 2, 3, 4].map(|at| integer(row.get(at)));
            StrayLedgerEvent { seq, hash: text(row.get(1)), generation, lane, lanes }
        }));
    }
}

/// The last three values of [`INSERT_ENTRY`].
pub(super) fn entry_values(entry: &LedgerEventRow, now: i64) -> [BindValue; 3] {
    let (seq, text, applied_at) = entry.columns(now);
    [BindValue::Integer(seq), BindValue::Text(text), BindValue::Integer(applied_at)]
}
