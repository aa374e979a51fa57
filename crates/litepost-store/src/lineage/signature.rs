//! Recognizes the epochs of a ledger that began with an adoption which the outbox does not know.
//!
//! An epoch's number does not identify it: a copy of the outbox, or one that went back to an older state, reaches the same numbers.
//! So each lane signs the ledger with the adoption that began its epoch when it first connects.

use std::fmt;

use super::OutboxLineage;

/// Identifies an adoption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdoptionSignature {
    /// The epoch that it began.
    pub epoch: i64,
    /// Where the log ended. No other copy of the outbox has the later events.
    pub head: i64,
    adopted_at: i64,
    branch: i64,
}

impl AdoptionSignature {
    /// Parses the text that [`fmt::Display`] has written to the ledger.
    #[must_use]
    pub fn read(epoch: i64, text: &str) -> Self {
        let mut numbers = text.split(' ').map(|number| number.parse().unwrap_or(i64::MAX));
        let [head, adopted_at, branch] = [(); 3].map(|()| numbers.next().unwrap_or(0));
        Self { epoch, head, adopted_at, branch }
    }

    /// Stands for an adoption that left no signature, and whose epoch has applied the event at `head`. No outbox knows it.
    #[must_use]
    pub const fn unrecorded(epoch: i64, head: i64) -> Self {
        Self { epoch, head, adopted_at: 0, branch: 0 }
    }
}

impl fmt::Display for AdoptionSignature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.head, self.adopted_at, self.branch)
    }
}

/// The unknown epochs of a ledger, from the outbox's own on.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct UnknownEpochs {
    /// The latest one.
    pub last: i64,
    /// They may have applied the outbox's events up to here. A lane must have settled those to continue. That is impossible if the
    /// outbox has lost the adoption, or shares its ledger rows with a copy.
    pub shared: i64,
    /// When the newest of their adoptions was made, in milliseconds; 0 if that is not recorded.
    pub adopted_at: i64,
    /// Whether that was an adoption of this database or its failover successor, and not of a copy.
    pub is_same_branch: bool,
}

impl OutboxLineage {
    /// The adoption that began `epoch`, if it is recorded.
    #[must_use]
    pub fn signature(&self, epoch: i64) -> Option<AdoptionSignature> {
        let end = self.ends.iter().find(|end| end.epoch == epoch - 1)?;
        Some(AdoptionSignature { epoch, head: end.head, adopted_at: end.at.0, branch: end.branch })
    }

    /// Whether the adoption is part of the outbox's history.
    #[must_use]
    pub fn knows(&self, signature: &AdoptionSignature) -> bool {
        self.signature(signature.epoch) == Some(*signature)
    }

    /// Summarises the signatures in a ledger whose adoptions are not part of this outbox's history; `None` if there are
    /// none. `signatures` are those from `outbox_epoch` on.
    ///
    /// Adopting a restored or copied outbox begins an epoch, and for a copy also a new branch. A signature is the
    /// ledger's record of an adoption.
    #[must_use]
    pub fn unknown_epochs(&self, outbox_epoch: i64, signatures: &[AdoptionSignature]) -> Option<UnknownEpochs> {
        let outbox_branch = self.ends.last().map_or(outbox_epoch, |epoch_end| epoch_end.branch);
        let unknown_signatures = || signatures.iter().filter(|signature| !self.knows(signature));

        // An unknown epoch may have applied this outbox's events up to this position. An independent copy has only the
        // events from before its adoption; otherwise there is no bound.
        let last_shared_seq = |signature: &AdoptionSignature| {
            let shares_ledger_rows = signature.epoch == outbox_epoch;
            let is_lost_adoption = signature.branch == outbox_branch;
            if shares_ledger_rows || is_lost_adoption { i64::MAX } else { signature.head }
        };

        let newest_signature = unknown_signatures().max_by_key(|signature| signature.adopted_at)?;
        Some(UnknownEpochs {
            last: unknown_signatures().map(|signature| signature.epoch).max()?,
            shared: unknown_signatures().map(last_shared_seq).max()?,
            adopted_at: newest_signature.adopted_at,
            is_same_branch: newest_signature.branch == outbox_branch,
        })
    }
}
