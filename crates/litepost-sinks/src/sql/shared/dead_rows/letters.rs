//! Reads a table's dead statements from the outbox.
//!
//! Invariant: only statements that the destination has rejected count, even if an operator has then skipped the remaining attempts.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use litepost_core::pipeline::OperatorDecisions;
use litepost_core::{DeadReason, Seq, Statement, Unavailable, UnavailableKind, fnv1a};
use litepost_store::dead::{DeadFilter, DeadSummary};
use litepost_store::operations::{AuditAttribution, Operator};
use litepost_store::{Snapshot, Store, StoreError, StoredValue, meta};

use super::FOLLOWS_DEAD_LETTER;
use crate::sink::SinkContext;

/// The dead letters whose payloads are in memory at once.
pub(super) const PAGE_SIZE: usize = 1_000;
/// The newest dead letters of a table that a new connection reads, so that it does so within its timeout.
const LISTED_MAX: usize = 100_000;

#[derive(Clone, Copy)]
pub(super) struct LetterId {
    pub(super) dead_id: i64,
    pub(super) seq: Seq,
}

pub(super) struct StoredLetter {
    pub(super) letter: LetterId,
    /// The hash of the event's id, which its replays share.
    pub(super) id_hash: u64,
    /// Whether it has followed another dead letter, and was never sent.
    pub(super) has_followed: bool,
    pub(super) is_skipped: bool,
    pub(super) statement: Option<Statement>,
}

/// The dead letters of one table.
#[derive(Default)]
pub(super) struct LetterListing {
    /// The hash of the event's id, and the position, of each.
    pub(super) ids: Vec<(u64, Seq)>,
    /// Those that are open or have their replays ahead, oldest first.
    pub(super) undelivered_seqs: Vec<Seq>,
}

pub(super) struct LetterReader {
    store: Arc<dyn Store>,
    destination: Arc<str>,
    state_name: Arc<str>,
    may_block: bool,
}

impl LetterReader {
    pub(super) fn new(context: &SinkContext, may_block: bool) -> Option<Self> {
        let store = context.dead_rows.clone()?;
        Some(Self {
            store,
            destination: Arc::clone(&context.destination),
            state_name: Arc::clone(&context.state_name),
            may_block,
        })
    }

    /// The tables that have a [`meta::dead_rows_from`], with its position.
    pub(super) async fn first_seqs(&self) -> Result<Vec<(String, Seq)>, Unavailable> {
        let prefix = meta::dead_rows_from(&self.state_name, "");
        let settings = self.access(move |store| store.stored_state()?.settings_under(&prefix)).await?;
        Ok(settings.into_iter().map(|(table, seq)| (table, Seq(seq.parse().unwrap_or_default()))).collect())
    }

    pub(super) async fn save_first_seq(&self, table: &str, seq: Seq) -> Result<(), Unavailable> {
        let name = meta::dead_rows_from(&self.state_name, table);
        self.access(move |store| {
            let state = store.writable_stored_state()?;
            let tx = state.begin_write("noting a table's first rejected statement")?;
            state.save_setting(&name, &seq.to_string())?;
            tx.commit()
        })
        .await
    }

    /// Lists the table's dead letters from `first_seq` on, as the statement at `next_seq` finds them.
    pub(super) async fn list(
        &self,
        table: &Arc<str>,
        first_seq: Seq,
        next_seq: Seq,
    ) -> Result<LetterListing, Unavailable> {
        let table = Arc::clone(table);
        self.read_snapshot(move |snapshot, destination| {
            let mut listing = LetterListing::default();
            snapshot.each_dead_before(destination, Seq(i64::MAX), &mut |letter| {
                if letter.seq < first_seq || listing.undelivered_seqs.len() >= LISTED_MAX {
                    return ControlFlow::Break(());
                }

                if letter.key.is_none() && letter.topic == *table {
                    listing.ids.push((fnv1a(letter.id.as_bytes()), letter.seq));
                    listing.undelivered_seqs.extend(is_undelivered_at(&letter, next_seq).then_some(letter.seq));
                }
                ControlFlow::Continue(())
            })?;

            listing.undelivered_seqs.reverse();
            listing.undelivered_seqs.dedup();
            Ok(listing)
        })
        .await
    }

    /// The rejected, unscheduled statements that are dead letters at `seqs`.
    pub(super) async fn read(&self, seqs: Vec<Seq>) -> Result<Vec<StoredLetter>, Unavailable> {
        self.read_snapshot(move |snapshot, destination| {
            let mut letters = Vec::new();
            for seq in seqs {
                let Some(summary) = snapshot.dead_letters_at(destination, seq)?.pop().filter(was_rejected) else {
                    continue;
                };
                let Some((letter, _)) = snapshot.dead_letter(summary.dead_id, /* bytes_max */ usize::MAX)? else {
                    continue;
                };

                let payload = match &letter.payload {
                    StoredValue::Text(text) => Some(text.as_str()),
                    StoredValue::Blob(bytes) => str::from_utf8(bytes).ok(),
                    _ => None,
                };
                letters.push(StoredLetter {
                    letter: LetterId { dead_id: summary.dead_id, seq },
                    id_hash: fnv1a(summary.id.as_bytes()),
                    has_followed: summary.error_code.as_deref() == Some(FOLLOWS_DEAD_LETTER),
                    is_skipped: !summary.was_rejected(),
                    statement: payload
                        .filter(|_| letter.deliver_after.is_none())
                        .and_then(|text| Statement::parse(text).ok()),
                });
            }
            Ok(letters)
        })
        .await
    }

    /// Whether the dead letter's statement may still be applied after the one at `seq`. An operator can resolve it at any time.
    pub(super) async fn is_undelivered_at(&self, letter: LetterId, seq: Seq) -> Result<bool, Unavailable> {
        self.read_snapshot(move |snapshot, _| {
            let summary = snapshot.dead_summary(letter.dead_id)?;
            Ok(summary.is_some_and(|(summary, _)| summary.seq == letter.seq && is_undelivered_at(&summary, seq)))
        })
        .await
    }

    /// The ids of the open dead letters that have followed another.
    pub(super) async fn open_followers(&self) -> Result<HashSet<i64>, Unavailable> {
        self.read_snapshot(|snapshot, destination| {
            let filter = DeadFilter {
                destination: Some(destination.to_owned()),
                error_code: Some(FOLLOWS_DEAD_LETTER.to_owned()),
                done: Some(false),
                limit: u32::MAX,
                ..DeadFilter::default()
            };
            Ok(snapshot.dead_letters(&filter)?.into_iter().map(|letter| letter.dead_id).collect())
        })
        .await
    }

    pub(super) async fn replay(&self, ids: Vec<i64>) -> Result<(), Unavailable> {
        self.access(move |store| {
            let reason = Some("the dead letter that they followed is delivered".to_owned());
            let mut operator = Operator::open(store, AuditAttribution { actor: "relay".to_owned(), reason })?;
            operator.replay(&DeadFilter { ids, limit: u32::MAX, ..DeadFilter::default() }).map(drop)
        })
        .await
    }

    async fn read_snapshot<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Snapshot, &str) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Unavailable> {
        let destination = Arc::clone(&self.destination);
        self.access(move |store| store.read(|snapshot| read(snapshot, &destination))).await
    }

    async fn access<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Unavailable> {
        let store = Arc::clone(&self.store);
        let run = move || operation(&*store).map_err(|error| error.to_string());
        let result = if self.may_block {
            run()
        } else {
            tokio::task::spawn_blocking(run).await.unwrap_or_else(|error| Err(error.to_string()))
        };

        result.map_err(|reason| {
            Unavailable::new(UnavailableKind::Busy, format!("the dead letters cannot be read: {reason}"))
        })
    }
}

fn is_undelivered_at(letter: &DeadSummary, seq: Seq) -> bool {
    let is_open = letter.replayed_at.is_none() && letter.discarded_at.is_none();
    is_open || letter.replayed_as.is_some_and(|replay_seq| replay_seq > seq)
}

fn was_rejected(letter: &DeadSummary) -> bool {
    let has_failed = letter.was_rejected() || (letter.reason == DeadReason::Skipped.as_str() && letter.error.is_some());
    // One that may be applied holds its whole table.
    has_failed && letter.error_code.as_deref() != Some(OperatorDecisions::MAY_BE_APPLIED)
}
