//! sqloutbox's chain: each row names its predecessor, and a predecessor that is nowhere is a lost event.
//!
//! Asked for every row that the bridge is about to move. Invariant: judged by "accounted for" (queue, sync log, dead log)
//! and never by adjacency, which healthy files lack (after a skip, a replay, a seeding, with two namespaces in a file).

use std::collections::HashSet;

use rusqlite::{Connection, params};
use serde::Serialize;

use super::layout::SqloutboxTables;
use super::receipts::{self, ImportedReceipt};
use crate::cached::CachedStatements as _;
use crate::error::StoreError;

const DOING: &str = "checking the sqloutbox chain";

/// A break in the chain of `prev_seq` links between sqloutbox's rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ChainBreak {
    /// The namespace.
    pub namespace: String,
    /// sqloutbox's number of the row whose link is broken.
    pub seq: i64,
    /// The predecessor that the row names.
    pub prev_seq: i64,
    /// What it means.
    pub kind: ChainBreakKind,
}

/// What a broken chain means.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ChainBreakKind {
    /// The predecessor is not found, so its event is lost. The namespace waits for an operator.
    Missing,
    /// The predecessor is not found, but the directly preceding row exists: sqloutbox linked a batch to numbers that
    /// were never assigned (after seeding, or with two namespaces in one file). Nothing is missing.
    Mislinked,
    /// The predecessor may have been delivered and its receipt pruned: the sync log holds nothing that old any more.
    Pruned,
}

impl std::fmt::Display for ChainBreak {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { namespace, seq, prev_seq, kind } = self;
        match kind {
            ChainBreakKind::Missing => write!(
                f,
                "{namespace:?}: the predecessor {prev_seq} of row {seq} is not queued, delivered or dead-lettered; it \
                 is lost, unless `sqloutbox dead-letter replay` requeued it under a new number"
            ),
            ChainBreakKind::Mislinked => write!(
                f,
                "{namespace:?}: row {seq} is linked to {prev_seq}, a number that was never assigned; the previous row \
                 exists and nothing is missing"
            ),
            ChainBreakKind::Pruned => write!(
                f,
                "{namespace:?}: the predecessor {prev_seq} of row {seq} is older than the sync log; cannot determine \
                 whether it was delivered and pruned or lost"
            ),
        }
    }
}

/// Records that every row of the namespace after `seq` must be accounted for. The rows that show this leave the queue when
/// they are moved, and a gap after them would then look like a pruned receipt.
pub(super) fn note_reached(tx: &Connection, namespace: &str, seq: i64) -> Result<(), StoreError> {
    let sql = "INSERT INTO main.litepost_meta (name, value) VALUES ('sqloutbox_reached:' || ?1, ?2) \
         ON CONFLICT (name) DO UPDATE SET value = excluded.value WHERE value <> excluded.value";
    tx.run(DOING, sql, params![namespace, seq.to_string()])?;
    Ok(())
}

/// Checks the rows of one namespace in ascending order.
pub(super) struct ChainChecker<'a> {
    connection: &'a Connection,
    layout: SqloutboxTables,
    namespace: &'a str,
    passed: HashSet<i64>,
}

impl<'a> ChainChecker<'a> {
    pub(super) fn new(connection: &'a Connection, layout: SqloutboxTables, namespace: &'a str) -> Self {
        Self { connection, layout, namespace, passed: HashSet::new() }
    }

    /// Checks the link of row `seq`, which then counts as passed.
    pub(super) fn check_and_advance(
        &mut self,
        seq: i64,
        prev_seq: Option<i64>,
    ) -> Result<Option<ChainBreak>, StoreError> {
        let kind = match prev_seq {
            None => None,
            Some(prev) if self.passed.contains(&prev) || self.is_accounted(prev)? => None,
            Some(_) if self.passed.contains(&(seq - 1)) || self.is_ours(seq - 1)? => Some(ChainBreakKind::Mislinked),
            Some(prev) if !self.knows_older_than(prev)? => Some(ChainBreakKind::Pruned),
            Some(_) => Some(ChainBreakKind::Missing),
        };
        self.passed.insert(seq);
        let finding = |kind| ChainBreak {
            namespace: self.namespace.to_owned(),
            seq,
            prev_seq: prev_seq.unwrap_or_default(),
            kind,
        };
        Ok(kind.map(finding))
    }

    /// As sqloutbox asks: in any namespace.
    fn is_accounted(&self, seq: i64) -> Result<bool, StoreError> {
        Ok(self.ask(
            "SELECT EXISTS (SELECT 1 FROM main.outbox_queue WHERE seq = ?1) \
             OR EXISTS (SELECT 1 FROM main.outbox_sync_log WHERE seq = ?1)",
            params![seq],
        )? || (self.layout.dead
            && self.ask("SELECT EXISTS (SELECT 1 FROM main.outbox_dead_log WHERE seq = ?1)", params![seq])?)
            || self.receipt(seq)?.is_some())
    }

    /// In this namespace, wherever.
    fn is_ours(&self, seq: i64) -> Result<bool, StoreError> {
        Ok(self.ask(
            "SELECT EXISTS (SELECT 1 FROM main.outbox_queue WHERE seq = ?1 AND namespace = ?2) \
             OR EXISTS (SELECT 1 FROM main.outbox_sync_log WHERE seq = ?1 AND namespace = ?2)",
            params![seq, self.namespace],
        )? || (self.layout.dead
            && self.ask(
                "SELECT EXISTS (SELECT 1 FROM main.outbox_dead_log WHERE seq = ?1 AND namespace = ?2)",
                params![seq, self.namespace],
            )?)
            || self.receipt(seq)?.is_some_and(|receipt| receipt.namespace == self.namespace))
    }

    /// Receipts go in the order of delivery, so one that is older than a pruned one cannot be there; nor can a row that waits.
    fn knows_older_than(&self, seq: i64) -> Result<bool, StoreError> {
        Ok(self.passed.iter().any(|passed| *passed < seq)
            || self.ask(
            "SELECT EXISTS (SELECT 1 FROM main.outbox_sync_log WHERE namespace = ?2 AND seq < ?1) \
             OR EXISTS (SELECT 1 FROM main.outbox_queue WHERE namespace = ?2 AND seq < ?1 AND synced = 0)",
            params![seq, self.namespace],
        )? || (self.layout.taken
            && self.ask(
                "SELECT EXISTS (SELECT 1 FROM main.litepost_receipt_imported WHERE namespace = ?2 AND first_seq < ?1) \
                 OR EXISTS (SELECT 1 FROM main.litepost_meta WHERE name = 'sqloutbox_reached:' || ?2 \
                 AND CAST(value AS INTEGER) < ?1)",
                params![seq, self.namespace],
            )?))
    }

    /// The receipt that was brought over and covers this number.
    fn receipt(&self, seq: i64) -> Result<Option<ImportedReceipt>, StoreError> {
        if self.layout.taken { receipts::covering(self.connection, seq) } else { Ok(None) }
    }

    fn ask(&self, sql: &str, params: impl rusqlite::Params) -> Result<bool, StoreError> {
        self.connection.value(DOING, sql, params)
    }
}
