//! Finds the dead letters that name a row of a statement.
//!
//! Two statements name one row if they agree on a unique key. Without one, an UPDATE or DELETE names the inserted rows that satisfy
//! its equalities.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use litepost_core::{Event, Seq, fnv1a};

use super::letters::LetterId;
use super::rows::{Row, RowLookup, StatementRows};

pub(super) struct DeadStatement {
    pub(super) letter: LetterId,
    pub(super) id_hash: u64,
    /// Whether it has followed another dead letter.
    pub(super) has_followed: bool,
}

/// A dead letter that a statement must follow if it is still undelivered.
pub(super) struct Dependency {
    pub(super) letter: LetterId,
    /// If set, only while this finds no row.
    pub(super) missing_row: Option<Arc<RowLookup>>,
}

struct IndexedStatement {
    statement: DeadStatement,
    rows: StatementRows,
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
        for value_hash in rows.rows.iter().flat_map(|row| &row.values).filter(|_| rows.is_insert) {
            self.inserts_by_value.entry(*value_hash).or_default().push(dead_id);
        }
        for selection in rows.unkeyed_selections.iter().filter(|_| statement.has_followed) {
            self.selections_by_value.entry(selection.values[0]).or_default().push(dead_id);
        }

        self.statements.insert(dead_id, IndexedStatement { statement, rows });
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

    /// The position of `event`, or that of its first dead letter if it is a replay.
    pub(super) fn original_seq(&self, event: &Event, rows: &StatementRows) -> Seq {
        match self.original_seqs.get(&fnv1a(event.id.as_bytes())) {
            _ if event.only_for.is_none() => event.seq,
            Some(seq) => event.seq.min(*seq),
            // Its dead letter is purged. An INSERT must not follow those that wait for its row.
            None if rows.is_insert => Seq::ZERO,
            None => event.seq,
        }
    }

    /// Finds a dead letter before `original_seq`, not among `passed_ids`, that a statement with these `rows` may have to follow.
    pub(super) fn find_dependency(
        &self,
        original_seq: Seq,
        (rows, is_replay): (&StatementRows, bool),
        passed_ids: &HashSet<i64>,
    ) -> Option<Dependency> {
        let is_earlier =
            |dead: &DeadStatement| self.original_seqs.get(&dead.id_hash).is_some_and(|seq| *seq < original_seq);
        let mut overlaps = self.overlaps(rows, is_replay);
        let (dead, missing_row) =
            overlaps.find(|(dead, _)| !passed_ids.contains(&dead.letter.dead_id) && is_earlier(dead))?;
        Some(Dependency { letter: dead.letter, missing_row: missing_row.cloned() })
    }

    /// The ids of the dead letters after `original_seq` that have followed another, and name one of these `rows`.
    pub(super) fn followers<'s>(&'s self, original_seq: Seq, rows: &'s StatementRows) -> impl Iterator<Item = i64> {
        let is_later =
            move |dead: &DeadStatement| self.original_seqs.get(&dead.id_hash).is_some_and(|seq| *seq > original_seq);
        self.overlaps(rows, /* is_replay */ true)
            .filter(move |(dead, _)| dead.has_followed && is_later(dead))
            .map(|(dead, _)| dead.letter.dead_id)
    }

    /// The dead statements that name one of `rows`, each with [`Dependency::missing_row`].
    fn overlaps<'s>(
        &'s self,
        rows: &'s StatementRows,
        is_replay: bool,
    ) -> impl Iterator<Item = (&'s DeadStatement, Option<&'s Arc<RowLookup>>)> {
        let is_subset = |some: &Row, all: &Row| some.values.iter().all(|value| all.values.contains(value));

        let by_key = rows.keys.iter().flat_map(|(key_hash, lookup)| {
            self.newest_first(self.by_key.get(key_hash)).filter_map(|dead| {
                let is_rejected_insert = dead.rows.is_plain_insert && !dead.statement.has_followed;
                // Another plain INSERT goes on, because it may be the correction of the rejected one.
                Some((&dead.statement, if is_rejected_insert { Some(lookup.as_ref()?) } else { None }))
            })
        });

        let dead_selections = rows.rows.iter().flat_map(move |row| {
            let candidates = row.values.iter().flat_map(|value| self.newest_first(self.selections_by_value.get(value)));
            let selects_row = move |dead: &&IndexedStatement| {
                dead.rows.unkeyed_selections.iter().any(|selection| is_subset(selection, row))
            };
            candidates.filter(selects_row).map(|dead| (&dead.statement, None))
        });

        let dead_inserts = rows.unkeyed_selections.iter().flat_map(move |selection| {
            let candidates = selection.values.iter().map(|value| self.inserts_by_value.get(value));
            self.newest_first(candidates.min_by_key(|ids| ids.map(Vec::len)).flatten()).filter_map(move |dead| {
                let inserted_row = dead.rows.rows.iter().find(|row| is_subset(selection, row))?;
                // A new UPDATE that finds other rows is sent, or its replay would overwrite their later changes.
                let awaited_row = if rows.is_delete || is_replay { inserted_row } else { selection };
                Some((&dead.statement, awaited_row.lookup.as_ref()))
            })
        });

        by_key.chain(dead_selections).chain(dead_inserts)
    }
}
