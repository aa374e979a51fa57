//! Finds the dead letters that name a row of a statement.
//!
//! Two statements name one row if they agree on a unique key. Without one, an UPDATE or DELETE names the inserted rows that satisfy
//! its equalities.

use std::collections::{HashMap, HashSet};

use litepost_core::{Event, Seq, fnv1a};

use super::letters::LetterId;
use super::rows::{RowLookup, StatementRows};

pub(super) struct DeadStatement {
    pub(super) letter: LetterId,
    pub(super) id_hash: u64,
    /// Whether it has followed another dead letter.
    pub(super) has_followed: bool,
}

/// A dead letter that a statement must follow if it is still undelivered.
pub(super) struct Dependency<'a> {
    pub(super) letter: LetterId,
    /// If set, only while this finds no row.
    pub(super) missing_row: Option<&'a RowLookup>,
}

struct IndexedStatement {
    statement: DeadStatement,
    is_plain_insert: bool,
    /// See [`StatementRows::values`].
    values: Vec<Vec<u64>>,
}

/// The dead statements of one table. The lists have their ids, oldest first, and may name removed ones.
#[derive(Default)]
pub(super) struct RowIndex {
    statements: HashMap<i64, IndexedStatement>,
    by_key: HashMap<u64, Vec<i64>>,
    inserts_by_value: HashMap<u64, Vec<i64>>,
    /// The UPDATEs and DELETEs without a unique key that have followed a dead letter, by their first equality.
    selections_by_value: HashMap<u64, Vec<i64>>,
    /// By the hash of an event's id, the position of its first dead letter.
    original_seqs: HashMap<u64, Seq>,
}

impl RowIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.statements.is_empty()
    }

    /// Notes a dead letter, so that the replays of its event keep its place.
    pub(super) fn note_event(&mut self, id_hash: u64, seq: Seq) {
        let original_seq = self.original_seqs.entry(id_hash).or_insert(seq);
        *original_seq = seq.min(*original_seq);
    }

    pub(super) fn add(&mut self, statement: DeadStatement, rows: StatementRows) {
        let dead_id = statement.letter.dead_id;
        for (key_hash, _) in &rows.keys {
            self.by_key.entry(*key_hash).or_default().push(dead_id);
        }
        for value_hash in rows.values.iter().flatten().filter(|_| rows.is_insert) {
            self.inserts_by_value.entry(*value_hash).or_default().push(dead_id);
        }
        if statement.has_followed && rows.unkeyed_selection.is_some() {
            self.selections_by_value.entry(rows.values[0][0]).or_default().push(dead_id);
        }

        let StatementRows { is_plain_insert, values, .. } = rows;
        self.statements.insert(dead_id, IndexedStatement { statement, is_plain_insert, values });
    }

    pub(super) fn remove(&mut self, dead_id: i64) {
        self.statements.remove(&dead_id);
        if self.statements.is_empty() {
            *self = Self { original_seqs: std::mem::take(&mut self.original_seqs), ..Self::default() };
        }
    }

    fn newest_first<'s>(&'s self, dead_ids: Option<&'s Vec<i64>>) -> impl Iterator<Item = &'s IndexedStatement> {
        dead_ids.into_iter().flatten().rev().filter_map(|dead_id| self.statements.get(dead_id))
    }

    /// Finds an earlier dead letter, not among `passed_ids`, that names one of the `rows` of `event`.
    pub(super) fn find_dependency<'a>(
        &self,
        event: &Event,
        rows: &'a StatementRows,
        passed_ids: &HashSet<i64>,
    ) -> Option<Dependency<'a>> {
        let replayed_seq = self.original_seqs.get(&fnv1a(event.id.as_bytes())).filter(|_| event.only_for.is_some());
        let own_seq = replayed_seq.map_or(event.seq, |seq| event.seq.min(*seq));
        let is_earlier = |dead: &&IndexedStatement| {
            let DeadStatement { letter, id_hash, .. } = dead.statement;
            !passed_ids.contains(&letter.dead_id) && self.original_seqs.get(&id_hash).is_some_and(|seq| *seq < own_seq)
        };
        let earlier_among = |dead_ids| self.newest_first(dead_ids).filter(is_earlier);
        let depend_on =
            |dead: &IndexedStatement, missing_row| Dependency { letter: dead.statement.letter, missing_row };
        let is_subset = |some: &[u64], all: &[u64]| some.iter().all(|value| all.contains(value));

        for (key_hash, lookup) in &rows.keys {
            for dead in earlier_among(self.by_key.get(key_hash)) {
                if !dead.is_plain_insert || dead.statement.has_followed {
                    return Some(depend_on(dead, None));
                }
                // An INSERT goes on, because it may be the correction of the rejected one.
                if lookup.is_some() {
                    return Some(depend_on(dead, lookup.as_ref()));
                }
            }
        }

        for row in &rows.values {
            let mut selections = row.iter().flat_map(|value| earlier_among(self.selections_by_value.get(value)));
            if let Some(dead) = selections.find(|dead| is_subset(&dead.values[0], row)) {
                return Some(depend_on(dead, None));
            }
        }

        let lookup = rows.unkeyed_selection.as_ref()?;
        let selected_values = &rows.values[0];
        let fewest_inserts =
            selected_values.iter().map(|value| self.inserts_by_value.get(value)).min_by_key(|ids| ids.map(Vec::len))?;
        let dead =
            earlier_among(fewest_inserts).find(|dead| dead.values.iter().any(|row| is_subset(selected_values, row)))?;
        Some(depend_on(dead, Some(lookup)))
    }
}
