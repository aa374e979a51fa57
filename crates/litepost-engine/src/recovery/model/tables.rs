//! A ledger's tables in memory. Each method does what one statement of `litepost-sql` does.

use std::collections::BTreeMap;

use litepost_core::BindValue;

use super::world::LANES;
use crate::recovery::{
    Ledger, LedgerChange, LedgerCleanup, LedgerEventRow, LedgerMark, OutboxEvidence, STAMP_SEQ, TransactionRecord,
};

/// An epoch and a lane.
pub(super) type Key = (i64, u32);

#[derive(Default)]
struct Lane {
    mark: LedgerMark,
    /// `hash` and `applied_at`, by `seq`.
    entries: BTreeMap<i64, (String, i64)>,
    /// The records, each with the time at which it was written.
    records: Vec<(TransactionRecord, i64)>,
}

#[derive(Default)]
pub(super) struct Tables(BTreeMap<Key, Lane>);

impl Tables {
    /// The ledger, with the records that `outbox` asks for.
    pub(super) fn read(&self, outbox: &OutboxEvidence<'_>) -> Ledger {
        let mut rows = Vec::new();
        for (&(epoch, index), Lane { mark, entries, .. }) in &self.0 {
            let row = |lanes, seq, text: &str, at, token| {
                let key = [epoch, 0, index.into(), lanes, seq].map(BindValue::Integer);
                key.into_iter()
                    .chain([BindValue::Text(text.into()), BindValue::Integer(at), BindValue::Integer(token)])
                    .collect()
            };
            rows.push(row(LANES.into(), mark.seq, &mark.last_hash, mark.updated_at, mark.token));
            rows.extend(entries.iter().map(|(seq, (text, at))| row(-1, *seq, text, *at, 0)));
        }
        let mut ledger = Ledger::read(&rows);
        for wanted in outbox.wanted_records(&ledger) {
            let row = &mut ledger.rows[wanted.row];
            let all = self.0[&(row.epoch, row.lane)]
                .records
                .iter()
                .map(|(record, _)| record)
                .filter(|one| one.seq > wanted.after);
            if let Some(first) = all.clone().next() {
                row.records.set_extent(first.previous, all.clone().map(|one| one.seq - one.previous).sum());
            }
            for record in all.filter(|one| one.previous < wanted.before || one.seq == row.mark.seq) {
                row.records.add(record.previous, &record.events);
            }
        }
        ledger
    }

    pub(super) fn claim(&mut self, key: Key, new: LedgerMark) {
        let token = new.token;
        self.0.entry(key).or_insert(Lane { mark: new, ..Lane::default() }).mark.token = token;
    }

    pub(super) fn add(&mut self, key: Key, entry: &LedgerEventRow, now: i64) {
        let (seq, text, at) = entry.columns(now);
        let replaced = self.0.get_mut(&key).unwrap().entries.insert(seq, (text, at));
        assert!(replaced.is_none() || seq == STAMP_SEQ, "{entry:?} violates the primary key");
    }

    pub(super) fn commit(&mut self, key: Key, change: &LedgerChange, now: i64) {
        change.entries().iter().for_each(|entry| self.add(key, entry, now));
        if let (LedgerChange::Advance { mark, record, .. }, Some(lane)) = (change, self.0.get_mut(&key)) {
            lane.mark = mark.clone();
            lane.records.extend(record.clone().map(|record| (record, now)));
        }
    }

    pub(super) fn clean(&mut self, key: Key, cleanup: &LedgerCleanup, keeps_records: bool) {
        let entries = &mut self.0.get_mut(&key).unwrap().entries;
        let is_old = |(_, at): &(String, i64)| *at < cleanup.entries_before;
        if let Some(up_to) = cleanup.events {
            let last = entries
                .iter()
                .rfind(|(seq, entry)| (1..=up_to.lane).contains(*seq) && is_old(entry))
                .map_or(0, |old| *old.0);
            entries.retain(|seq, entry| !(1..last).contains(seq) || !is_old(entry));
            entries.get_mut(&last).into_iter().filter(|_| last > 0).for_each(|entry| entry.1 = 0);
        }
        if let Some(last) = cleanup.gaps {
            entries.retain(|seq, entry| !(-last..0).contains(seq) || !is_old(entry));
        }
        for (of, lane) in self.0.iter_mut().filter(|_| keeps_records) {
            if *of == key || Some(of.0) <= cleanup.ended_epoch {
                lane.records.retain(|(_, at)| *at >= cleanup.records_before);
            }
        }
    }
}
