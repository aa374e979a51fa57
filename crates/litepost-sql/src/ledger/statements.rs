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

use super::{LedgerStatement, integer, once as build_statement, text};
use crate::dialect::Dialect;

pub(super) const LANE_FILTER: &str =
    "origin = ?1 AND epoch = ?2 AND destination = ?3 AND generation = ?4 AND lane = ?5";
const DESTINATION_FILTER: &str = "origin = ?1 AND epoch = ?2 AND destination = ?3";
pub(super) const BUMP_UPDATED_AT: &str = "updated_at = updated_at + 1";

/// The number of leading values of [`lane_key`] that identify a destination in one epoch.
pub(super) const DESTINATION_KEY_LEN: usize = 3;
/// The number that identify one of its lane assignments.
pub(super) const GENERATION_KEY_LEN: usize = 4;
/// The number that identify a lane.
pub(super) const LANE_KEY_LEN: usize = 5;

pub(super) const INSERT_ENTRY: &str =
    "INSERT INTO litepost_ledger_event (origin, epoch, destination, generation, lane, seq, hash, applied_at)
     VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";

/// Selects a destination's rows of all epochs. See [`litepost_engine::sink::LedgerAccess::read`].
pub fn whole(selector: &LedgerSelector, with_events: bool, dialect: Dialect) -> Result<LedgerStatement, Unavailable> {
    let extra_entries = if with_events { format!(" OR epoch = {}", selector.epoch) } else { String::new() };
    select_ledger(selector, &extra_entries, dialect)
}

/// Selects a destination's lane rows with their signatures, stamps and recoveries, and the events of later epochs.
/// `extra_entries` is empty, or an ` OR …` that adds more.
fn select_ledger(
    selector: &LedgerSelector,
    extra_entries: &str,
    dialect: Dialect,
) -> Result<LedgerStatement, Unavailable> {
    // An entry has -1 in place of `lanes`. Its `seq` gives its kind: an event if positive, a signature if 0, and a
    // stamp or a recovery at or below `STAMP_SEQ`. A signature identifies the adoption that began the epoch, and a
    // stamp the lane's newest transaction out of log order.
    let sql = format!(
        "SELECT epoch, generation, lane, lanes, seq, last_hash, updated_at, token FROM litepost_ledger \
         WHERE origin = ?1 AND destination = ?2 \
         UNION ALL SELECT epoch, generation, lane, -1, seq, hash, applied_at, 0 FROM litepost_ledger_event \
         WHERE origin = ?1 AND destination = ?2 AND (seq = 0 OR seq <= {STAMP_SEQ} OR (epoch > {} AND seq > 0){extra_entries})",
        selector.epoch
    );

    let values = [BindValue::Text(selector.origin.clone()), BindValue::Text(selector.destination.clone())];
    build_statement(&sql, &values, dialect)
}

/// The values of [`LANE_FILTER`].
pub(super) fn lane_key(context: &SinkContext) -> Vec<BindValue> {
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

    /// Binds the first `key_len` values of the lane's key to `sql`, and then `extra_values`.
    fn build_with_key<const N: usize>(
        &self,
        sql: &str,
        key_len: usize,
        extra_values: [i64; N],
    ) -> Result<LedgerStatement, Unavailable> {
        let values: Vec<BindValue> =
            lane_key(self.context).into_iter().take(key_len).chain(extra_values.map(BindValue::Integer)).collect();
        build_statement(sql, &values, self.dialect)
    }

    /// Selects the ledger with the entries of this lane and of earlier lane assignments. With `inherits_after`, it adds the gaps of other
    /// epochs, and their events after that position.
    pub fn read(&self, inherits_after: Option<i64>) -> Result<LedgerStatement, Unavailable> {
        let SinkContext { epoch, generation, .. } = *self.context;
        let lane = self.context.lane.index;

        // The entry of a gap has a negative `seq`.
        let other_epochs =
            inherits_after.map(|after_seq| format!(" OR (epoch <> {epoch} AND (seq < 0 OR seq > {after_seq}))"));
        let extra_entries = format!(
            " OR (epoch = {epoch} AND (generation < {generation} OR (generation = {generation} AND lane = {lane}))){}",
            other_epochs.unwrap_or_default()
        );

        let selector = self.context.ledger_of();
        select_ledger(&selector, &extra_entries, self.dialect)
    }

    /// Selects the ledger under the id that the outbox had before it derived one from its first event. `None` unless
    /// events from that time are pending.
    pub fn read_first_origin(&self) -> Result<Option<LedgerStatement>, Unavailable> {
        let settled_seq = self.context.acked;
        let first_origin = self.context.lineage.first_origin.as_ref();
        let pending_origin = first_origin.filter(|(_, final_state)| final_state.head > settled_seq);
        let selector = pending_origin.map(|(origin, _)| LedgerSelector {
            origin: origin.clone(),
            // The query selects the events of later epochs, so this includes all.
            epoch: 0,
            ..self.context.ledger_of()
        });

        let gap_entries = " OR seq < 0";
        selector.map(|selector| select_ledger(&selector, gap_entries, self.dialect)).transpose()
    }

    /// Creates the lane's row, at the position up to which the outbox has settled the lane's events.
    pub fn insert(&self, now: i64) -> Result<LedgerStatement, Unavailable> {
        let sql = "INSERT INTO litepost_ledger (origin, epoch, destination, generation, lane, lanes, seq, token, updated_at, last_hash)
            VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)";

        let initial_state = LedgerMark::new(self.context.acked, self.context.token, now);
        let numbers =
            [self.context.lane.count.into(), initial_state.seq, initial_state.token, initial_state.updated_at]
                .map(BindValue::Integer);
        let values: Vec<BindValue> = lane_key(self.context)
            .into_iter()
            .chain(numbers)
            .chain([BindValue::Text(initial_state.last_hash)])
            .collect();
        build_statement(sql, &values, self.dialect)
    }

    /// Keeps older leases and earlier lane assignments from committing, and waits for the transactions that they have under way.
    pub fn claim(&self) -> Result<[LedgerStatement; 2], Unavailable> {
        // Both updates raise a row's fencing token to ours. The lane's own row changes even if it has that token.
        let claim_own_row =
            format!("UPDATE litepost_ledger SET token = ?6, {BUMP_UPDATED_AT} WHERE {LANE_FILTER} AND token <= ?6");
        let fence_earlier_assignments = format!(
            "UPDATE litepost_ledger SET token = ?5 WHERE {DESTINATION_FILTER} AND generation < ?4 AND token < ?5"
        );

        Ok([
            self.build_with_key(&claim_own_row, LANE_KEY_LEN, [self.context.token])?,
            self.build_with_key(&fence_earlier_assignments, GENERATION_KEY_LEN, [self.context.token])?,
        ])
    }

    /// Makes the relays that still deliver in an earlier epoch connect again. After a failover, it stops them.
    pub fn fence_earlier_epochs(&self) -> Result<LedgerStatement, Unavailable> {
        let earlier_epochs = "origin = ?1 AND epoch < ?2 AND destination = ?3";
        if self.context.lineage.failed_over_in(self.context.epoch - 1) {
            let raise_tokens = format!("UPDATE litepost_ledger SET token = ?4 WHERE {earlier_epochs} AND token < ?4");
            return self.build_with_key(&raise_tokens, DESTINATION_KEY_LEN, [self.context.token]);
        }

        // A relay that finds its row changed connects again.
        let touch_rows = format!("UPDATE litepost_ledger SET {BUMP_UPDATED_AT} WHERE {earlier_epochs}");
        self.build_with_key(&touch_rows, DESTINATION_KEY_LEN, [])
    }

    /// Adds an entry to the lane's row.
    pub fn add(&self, entry: &LedgerEventRow, now: i64) -> Result<LedgerStatement, Unavailable> {
        let values = [lane_key(self.context), entry_values(entry, now).into()].concat();
        build_statement(INSERT_ENTRY, &values, self.dialect)
    }

    /// Deletes old entries. Of each row's events, the last one stays as a marker, so that a restored outbox can tell how much is
    /// forgotten.
    pub(super) fn delete_old_entries(
        &self,
        cleanup: &LedgerCleanup,
        watermark: i64,
    ) -> Result<Vec<LedgerStatement>, Unavailable> {
        // ?6 is the settled position of this lane, ?7 that of all lanes, and ?8 the time before which an entry is old.
        let is_old = format!(
            "{DESTINATION_FILTER} AND seq > 0 AND applied_at < ?8 \
             AND ((generation = ?4 AND lane = ?5 AND seq <= ?6) OR (generation < ?4 AND seq <= ?7))"
        );
        // MySQL reads the table that it changes only through a derived table.
        let is_last = format!(
            "(generation, lane, seq) IN (SELECT * FROM (SELECT generation, lane, max(seq) AS seq FROM litepost_ledger_event \
             WHERE {is_old} GROUP BY generation, lane) AS newest)"
        );

        let mut writes = Vec::new();
        // A marker is an entry whose `applied_at` is 0.
        if let Some(settled_positions) = cleanup.events {
            let values = [settled_positions.lane, settled_positions.all, cleanup.entries_before];
            let make_markers = format!(
                "UPDATE litepost_ledger_event SET applied_at = 0 WHERE {is_old} AND applied_at > 0 AND {is_last}"
            );
            let delete_others = format!("DELETE FROM litepost_ledger_event WHERE {is_old} AND NOT ({is_last})");
            writes.extend([
                self.build_with_key(&make_markers, LANE_KEY_LEN, values)?,
                self.build_with_key(&delete_others, LANE_KEY_LEN, values)?,
            ]);
        }

        // A gap is a range that the watermark passed without applying it. Its entry has its negated end as `seq`, which
        // is above `STAMP_SEQ`. Delete the old gaps that end by `max_gap_end`, and any beyond the watermark, which
        // remain if someone deletes the lane's row.
        if let Some(max_gap_end) = cleanup.gaps {
            let sql = format!(
                "DELETE FROM litepost_ledger_event WHERE {LANE_FILTER} AND seq < 0 AND seq > {STAMP_SEQ} \
                 AND ((applied_at < ?6 AND seq >= ?7) OR seq < ?8)"
            );
            writes.push(self.build_with_key(&sql, LANE_KEY_LEN, [cleanup.entries_before, -max_gap_end, -watermark])?);
        }
        Ok(writes)
    }

    /// After a repair, the outbox may not know some ledger rows: those of another origin or an older lane assignment.
    /// Selects the events that they have applied at the lane's pending positions. `None` without an unfinished repair.
    pub fn strays(&self) -> Result<Option<LedgerStatement>, Unavailable> {
        let context = self.context;
        let Some(repair) = OutboxEvidence::of_lane(context).unfinished_repair() else { return Ok(None) };

        // ?3 is the lane's settled position, and ?4 the head of the log at the repair.
        let is_unknown_row = "(l.origin <> ?1 OR l.generation < ?5) AND l.destination = ?2";
        let sql = format!(
            "SELECT seq, last_hash, lane, lanes, generation FROM litepost_ledger l WHERE {is_unknown_row} AND seq > ?3 AND seq <= ?4 \
             UNION ALL SELECT e.seq, e.hash, l.lane, l.lanes, l.generation FROM litepost_ledger l JOIN litepost_ledger_event e \
             ON e.origin = l.origin AND e.epoch = l.epoch AND e.destination = l.destination AND e.generation = l.generation \
             AND e.lane = l.lane WHERE {is_unknown_row} AND e.seq > ?3 AND e.seq <= ?4 ORDER BY 1 DESC"
        );

        let first_known_generation =
            context.former.iter().map(|assignment| assignment.generation).fold(context.generation, i64::min);
        let names = [&context.origin, &context.destination].map(|name| BindValue::Text(name.to_string()));
        let values: Vec<BindValue> = names
            .into_iter()
            .chain([context.acked, repair.head, first_known_generation].map(BindValue::Integer))
            .collect();
        build_statement(&sql, &values, self.dialect).map(Some)
    }

    /// Adds the `rows` that [`LedgerStatements::strays`] has selected to `ledger`.
    pub fn add_strays(ledger: &mut Ledger, rows: &[Vec<BindValue>]) {
        ledger.strays.extend(rows.iter().map(|row| {
            let [seq, lane, lanes, generation] = [0, 2, 3, 4].map(|column| integer(row.get(column)));
            StrayLedgerEvent { seq, hash: text(row.get(1)), generation, lane, lanes }
        }));
    }
}

/// The last three values of [`INSERT_ENTRY`].
pub(super) fn entry_values(entry: &LedgerEventRow, now: i64) -> [BindValue; 3] {
    let (seq, hash, applied_at) = entry.columns(now);
    [BindValue::Integer(seq), BindValue::Text(hash), BindValue::Integer(applied_at)]
}
