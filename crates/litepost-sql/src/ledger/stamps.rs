//! Stamps the transactions that apply events out of log order, so that the outbox can tell which of them a restored ledger has lost.
//!
//! A lane's newest stamp is a row of `litepost_ledger_event` whose `seq` is [`SEQ`], and the `applied_at` of its events. Invariants:
//! a stamp commits with its events, and only grows. No version deletes the row, because its own `applied_at` is never old.
//!
//! A lane stamps an empty transaction when it finds work that the outbox has no record of: that of version 0.1.1, or of an epoch that
//! went on after the outbox's backup. A ledger from before then may lack any of it. It also does so after a recovery.

use std::collections::BTreeMap;

use litepost_core::{Seq, SeqRanges, Unavailable, Value};
use litepost_engine::out_of_order::{self, Applied, Stamp, Unrecorded};
use litepost_engine::sink::{LedgerOf, SinkContext};
use litepost_store::clock;

use super::gaps::STAMP_MIN;
use super::{Guard, Ledger, Mark, Remembered, Text, integer, text};
use crate::dialect::Dialect;

/// Below every gap.
pub(super) const SEQ: i64 = -(1 << 62);

/// Selects the stamp of each lane, in all epochs.
pub fn query(who: &LedgerOf, dialect: Dialect) -> Result<Guard, Unavailable> {
    let sql = format!(
        "SELECT l.epoch, l.generation, l.lane, coalesce(e.hash, ''), l.seq, l.token, l.last_hash, l.updated_at \
         FROM litepost_ledger l \
         LEFT JOIN litepost_ledger_event e ON e.origin = l.origin AND e.epoch = l.epoch AND e.destination = l.destination \
         AND e.generation = l.generation AND e.lane = l.lane AND e.seq = {SEQ} WHERE l.origin = ?1 AND l.destination = ?2"
    );
    let values = [Value::Text(who.origin.clone()), Value::Text(who.destination.clone())];
    Ok(Text::new(&sql, values.len(), dialect)?.guard(&values, None))
}

/// Reads the answer to [`query`].
#[must_use]
pub fn read(rows: &[Vec<Value>]) -> Vec<Stamp> {
    let unstamped = |row: &[Value]| {
        if is_moved_by_0_1_1(&Mark::read(row.get(4..).unwrap_or_default())) { Stamp::UNSTAMPED } else { 0 }
    };
    let stamp = |row: &Vec<Value>| Stamp {
        epoch: integer(row.first()),
        generation: integer(row.get(1)),
        lane: lane(row.get(2)),
        at: text(row.get(3)).parse().unwrap_or_else(|_| unstamped(row)),
    };
    rows.iter().map(stamp).collect()
}

fn is_moved_by_0_1_1(mark: &Mark) -> bool {
    mark.watermark() > 0 && mark.updated_at < STAMP_MIN
}

fn lane(value: Option<&Value>) -> u32 {
    u32::try_from(integer(value)).unwrap_or(u32::MAX)
}

/// The stamps of a connection.
#[derive(Clone, Debug)]
pub(super) struct Stamps {
    own: Stamp,
    /// Those of all lanes, until they are compared with the outbox.
    found: Vec<Stamp>,
    /// The transactions of this lane and of earlier splits whose events are not forgotten, until then.
    applied: BTreeMap<Stamp, SeqRanges>,
    unrecorded: Unrecorded,
    /// Whether version 0.1.1 had applied events since the last stamp, when the ledger was read.
    is_outdated: bool,
    /// The stamp of the empty transaction that must come next.
    pub(super) due: Option<i64>,
}

impl Stamps {
    pub(super) fn new(who: &SinkContext, mark: &Mark, remembered: &Remembered) -> Self {
        let own = Stamp { epoch: who.epoch, generation: who.generation, lane: who.lane.index, at: 0 };
        let counts = |stamp: &Stamp| {
            let is_former = who.former.iter().any(|former| former.counts && former.generation == stamp.generation);
            stamp.at > 0 && (stamp.is_of_lane(&own) || (stamp.epoch == own.epoch && is_former))
        };
        let newest: Vec<Stamp> = remembered.stamps.iter().copied().filter(counts).collect();
        let mut applied: BTreeMap<_, _> = newest.iter().map(|stamp| (*stamp, SeqRanges::default())).collect();
        let of_own =
            remembered.events.iter().map(|row| (Stamp { at: integer(row.get(2)), ..own }, integer(row.first())));
        let of_former = remembered.former_events.iter().map(|row| {
            let (generation, lane, at) = (integer(row.first()), lane(row.get(3)), integer(row.get(4)));
            (Stamp { generation, lane, at, ..own }, integer(row.get(1)))
        });
        for (stamp, seq) in of_own.chain(of_former).filter(|(stamp, seq)| stamp.at > 0 && *seq > 0) {
            // Version 0.1.1 applies events without moving the stamp.
            if newest.iter().any(|newest| newest.is_of_lane(&stamp) && stamp.at <= newest.at) {
                applied.entry(stamp).or_default().insert(Seq(seq));
            }
        }
        let own = newest.into_iter().find(|stamp| stamp.is_of_lane(&own)).unwrap_or(own);
        let is_unstamped = |row: &Vec<Value>| integer(row.first()) > 0 && (own.at == 0 || integer(row.get(2)) > own.at);
        let is_outdated =
            (is_moved_by_0_1_1(mark) && own.at <= mark.updated_at) || remembered.events.iter().any(is_unstamped);
        Self { own, found: remembered.stamps.clone(), applied, unrecorded: Unrecorded::of(who), is_outdated, due: None }
    }

    /// See [`out_of_order::compare`]. `has_inherited` tells whether the lane skips events that the outbox has no record of.
    pub(super) async fn compare_with_outbox(
        &mut self,
        who: &SinkContext,
        has_inherited: bool,
    ) -> Result<(), Unavailable> {
        let (found, applied) = (std::mem::take(&mut self.found), std::mem::take(&mut self.applied));
        let of_recovery = out_of_order::compare(who, &found, applied.into_iter().collect()).await?;
        let is_unrecorded = self.is_outdated || (has_inherited && self.own.at == 0);
        self.due = is_unrecorded.then(|| clock::wall().0.max(of_recovery.unwrap_or(0) + 1)).or(of_recovery);
        Ok(())
    }

    /// The stamp of a transaction at the time `at`, and the writes that store it.
    pub(super) fn next(&self, ledger: &Ledger, at: i64) -> (i64, [Guard; 2]) {
        let at = self.due.unwrap_or(at).max(self.own.at + 1);
        (at, [ledger.forget_stamp.guard(&ledger.with([]), None), ledger.remember(SEQ, &at.to_string(), i64::MAX)])
    }

    /// The transaction with the stamp `at` is committed.
    pub(super) fn committed(&mut self, at: i64, events: impl Iterator<Item = Seq>) {
        (self.own.at, self.due) = (at, None);
        let mut applied: Applied = (self.own, SeqRanges::default());
        events.for_each(|seq| _ = applied.1.insert(seq));
        self.unrecorded.push(applied);
    }
}
