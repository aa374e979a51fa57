//! Renames a destination in its outbox file and in its ledger, and detects a rename that was only made in the
//! configuration.
//!
//! Called by `litepost rename` and `litepost check --connect`; the relay runs the detection before it connects to a SQL
//! destination. Invariant: [`rename`] can be interrupted at any point and run again.

mod detect;

use litepost::StoreError;

use litepost_core::{Seq, Unavailable};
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
    fn from(why: Unavailable) -> Self {
        Self::Ledger(why.message)
    }
}

/// The last event that the ledger in the database of `successor` shows `old` to have applied; `None` if that database has no
/// ledger of `old`.
pub async fn last_applied(outbox: &OutboxFile, old: &str, successor: &Destination) -> Result<Option<Seq>, RenameError> {
    let OutboxIdentity { origin, epoch: newest } = outbox.location().store().read(|snapshot| snapshot.identity())?;
    let mut last = None;
    for epoch in 1..=newest {
        let who = LedgerSelector { origin: origin.clone(), epoch, destination: old.to_owned() };
        for row in successor.factory.ledger(&who).await?.unwrap_or_default() {
            last = last.max(row.events.iter().map(|(seq, _)| *seq).chain([row.seq]).max());
        }
    }
    Ok(last.map(Seq))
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
    let read = |snapshot: &dyn Snapshot| Ok((snapshot.identity()?, LaneHistory::read(snapshot, &to.name)?));
    let (OutboxIdentity { origin, epoch }, history) = outbox.location().store().read(read)?;
    let old = LedgerSelector { origin, epoch, destination: from.to_owned() };
    let new = LedgerSelector { destination: to.name.to_string(), ..old.clone() };
    let splits = history.splits_that_count();

    let begun =
        operator.admin().snapshot()?.unfinished_renames()?.contains(&(from.to_owned(), new.destination.clone()));
    if !begun {
        // Also finds an unreachable destination before anything is changed.
        let rows = to.factory.ledger(&new).await?.unwrap_or_default();
        if rows.iter().any(|row| splits.contains(&row.generation) && !(row.hash.is_empty() && row.events.is_empty())) {
            let message = format!("{} has already applied statements under its new name", to.name);
            let way_out = "check the destination for statements that were applied twice, then remove the old name with \
                 `litepost forget OLD_NAME`";
            return Err(StoreError::Refused { message, way_out }.into());
        }
        operator.begin_rename(from, &to.name)?;
    }
    if dry_run {
        return Ok(());
    }
    to.factory.rename_ledger(&old, &to.name).await?;
    let left = to.factory.ledger(&old).await?;
    if left.as_ref().is_some_and(|rows| !rows.is_empty()) {
        return Err(RenameError::Ledger(format!("it still has rows for {from}")));
    }
    if left.is_some() {
        let moved = to.factory.whole_ledger(&new, false).await?.unwrap_or_default();
        operator.record_moved_rows(&to.name, &moved.watermarks())?;
    }
    // Brokers keep their state under the first name; see `litepost::operate::state_name`.
    Ok(operator.finish_rename(from, &to.name, left.is_some() || !to.kind.statements)?)
}
