//! Compares receipts with the log: delivered events must not have changed. A range that is partly pruned is left out.

use litepost_core::Seq;

use super::{LISTED, VerifyProblem};
use crate::StoreError;
use crate::digest::RangeDigest;
use crate::snapshot::{StoredReceipt, VerifiableSnapshot};

/// Hashes each event at most once. Returns the number of receipts that were compared.
pub(super) fn check(
    snapshot: &dyn VerifiableSnapshot,
    (oldest, newest): (Seq, Seq),
    problems: &mut Vec<VerifyProblem>,
) -> Result<usize, StoreError> {
    let mut receipts = snapshot.receipts_from(oldest)?;
    for receipt in receipts.iter().filter(|receipt| receipt.last > newest).take(LISTED.into()) {
        let StoredReceipt { destination, lane, last, .. } = receipt.clone();
        problems.push(VerifyProblem::ReceiptBeyondLog { destination, lane, last, newest });
    }
    receipts.retain(|receipt| receipt.first >= oldest && receipt.last <= newest);
    receipts.sort_by_key(|receipt| receipt.first);
    let first = receipts.first().map_or(Seq(1), |receipt| receipt.first);
    let last = receipts.iter().map(|receipt| receipt.last).max().unwrap_or(Seq::ZERO);
    let mut found = vec![RangeDigest::default(); receipts.len()];
    // The receipts that cover the current event, and the first one that has not begun.
    let (mut open, mut next): (Vec<usize>, usize) = (Vec::new(), 0);
    snapshot.each_hash(first..=last, &mut |seq, hash| {
        while receipts.get(next).is_some_and(|receipt| receipt.first <= seq) {
            open.push(next);
            next += 1;
        }
        open.retain(|&at| receipts[at].last >= seq);
        for &at in &open {
            found[at].add(hash);
        }
    })?;
    let compared = receipts.len();
    for (StoredReceipt { destination, lane, first, last, digest }, found) in receipts.into_iter().zip(found) {
        if digest != Some(found) {
            problems.push(VerifyProblem::ReceiptDiffers { destination, lane, first, last });
        }
    }
    Ok(compared)
}
