//! Renames a destination in its outbox file and in its ledger, and detects a rename that was only made in the
//! configuration.
//!
//! Called by `litepost rename` and `litepost check --connect`; the relay runs the detection before it connects to a SQL
//! destination. Invariant: [`rename`] can be interrupted at any point and run again.

mod detect;

use crate::sink::ledger_rows;
use litepost::StoreError;

use litepost_core::{Seq, Unavailable, hint};
use litepost_store::Snapshot;
use litepost_store::ledger::LaneHistory;
use litepost_store::operations::Operator;
use litepost_store::snapshot::OutboxIdentity;

pub(crate) use detect::RenameDetector;
pub use detect::{findings, former_taker};

use crate::config::{Destination, OutboxFile};
use crate::sink::LedgerSelector;

/// Why a rename was not finished.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RenameError {
    /// The outbox file refused, or could not be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The destination could not be used.
    #[error("the ledger cannot be moved: {0}")]
    Ledger(String),
}

impl From<Unavailable> for RenameError {
    fn from(outage: Unavailable) -> Self {
        Self::Ledger(outage.message)
    }
}

/// The last event that the ledger in the database of `successor` shows `old_name` to have applied; `None` if that
/// database has no ledger of that name.
pub async fn last_applied(
    outbox: &OutboxFile,
    old_name: &str,
    successor: &Destination,
) -> Result<Option<Seq>, RenameError> {
    let OutboxIdentity { origin, epoch: newest_epoch } =
        outbox.location.store().read(|snapshot| snapshot.identity())?;

    let mut last_seq = None;
    for epoch in 1..=newest_epoch {
        let selector = LedgerSelector { origin: origin.clone(), epoch, destination: old_name.to_owned() };
        for row in ledger_rows(&*successor.factory, &selector).await? {
            // `row.seq` is the lane's watermark, and `row.events` were recorded individually.
            let last_seq_in_row = row.events.iter().map(|(seq, _)| *seq).chain([row.seq]).max();
            last_seq = last_seq.max(last_seq_in_row);
        }
    }
    Ok(last_seq.map(Seq))
}

/// Moves the state of the destination `from` to `to`, first in the outbox file that `operator` has open, then in the
/// ledger. With `dry_run`, which `operator` must have as well, nothing is changed.
pub async fn rename(
    operator: &mut Operator,
    outbox: &OutboxFile,
    from: &str,
    to: &Destination,
    dry_run: bool,
) -> Result<(), RenameError> {
    let read_outbox = |snapshot: &dyn Snapshot| Ok((snapshot.identity()?, LaneHistory::read(snapshot, &to.name)?));
    let (OutboxIdentity { origin, epoch }, history) = outbox.location.store().read(read_outbox)?;
    let old_selector = LedgerSelector { origin, epoch, destination: from.to_owned() };
    let new_selector = LedgerSelector { destination: to.name.to_string(), ..old_selector.clone() };
    let valid_generations = history.splits_that_count();

    // An interrupted rename resumes with the ledger.
    let has_begun = operator
        .read(|snapshot| snapshot.unfinished_renames())?
        .contains(&(from.to_owned(), new_selector.destination.clone()));
    if !has_begun {
        // Also finds an unreachable destination before anything is changed.
        let rows = ledger_rows(&*to.factory, &new_selector).await?;
        let has_applied_events = rows.iter().any(|row| {
            // `hash` is that of the last event applied in order, and `events` were applied out of order.
            let is_unused = row.hash.is_empty() && row.events.is_empty();
            valid_generations.contains(&row.generation) && !is_unused
        });
        if has_applied_events {
            let message = format!("{} has already applied statements under its new name", to.name);
            let way_out = hint!(
                "check the destination for statements that were applied twice, then remove the old name with \
                 `litepost forget OLD_NAME`"
            );
            return Err(StoreError::Refused { message, way_out }.into());
        }
        operator.begin_rename(from, &to.name)?;
    }
    if dry_run {
        return Ok(());
    }

    let ledger = to.factory.ledger();
    if let Some(ledger) = &ledger {
        ledger.rename(&old_selector, &to.name).await?;
        if !ledger_rows(&*to.factory, &old_selector).await?.is_empty() {
            return Err(RenameError::Ledger(format!("it still has rows for {from}")));
        }

        // If the new name was used before, this tells the moved rows from its earlier owner's in a restored ledger.
        let with_events = false;
        let moved_ledger = ledger.read(&new_selector, with_events).await?;
        operator.record_moved_rows(&to.name, &moved_ledger.watermarks())?;
    }

    // Unless the receiver keeps its state, the outbox forgets which positions it has confirmed. Brokers keep theirs
    // under the destination's first name; see `StateRead::state_name`.
    let is_sql_database = to.kind.statements;
    let keeps_state = ledger.is_some() || !is_sql_database;
    Ok(operator.finish_rename(from, &to.name, keeps_state)?)
}
