//! Compares receipts with the log: delivered events must not have changed. A range that is partly pruned is left out.

use litepost_core::Seq;

use super::{LISTED_PROBLEMS_MAX, VerifyProblem};
use crate::StoreError;
use crate::digest::RangeDigest;
use crate::snapshot::{StoredReceipt, VerifiableSnapshot};

/// Compares each receipt's digest with the events in its range, and hashes each event at most once. Returns the number
/// of receipts that were compared.
pub(super) fn check_receipts(
    snapshot: &dyn VerifiableSnapshot,
    (oldest_seq, newest_seq): (Seq, Seq),
    problems: &mut Vec<VerifyProblem>,
) -> Result<usize, StoreError> {
    let mut receipts = snapshot.receipts_from(oldest_seq)?;
    for receipt in receipts.iter().filter(|receipt| receipt.last > newest_seq).take(LISTED_PROBLEMS_MAX.into()) {
        let StoredReceipt { destination, lane, last, .. } = receipt.clone();
        problems.push(VerifyProblem::ReceiptBeyondLog { destination, lane, last, newest: newest_seq });
    }

    // A digest can be recomputed only if its whole range is in the log.
    receipts.retain(|receipt| receipt.first >= oldest_seq && receipt.last <= newest_seq);
    receipts.sort_by_key(|receipt| receipt.first);
    // Without receipts, the range is the empty `1..=0`.
    let first_seq = receipts.first().map_or(Seq(1), |receipt| receipt.first);
    let last_seq = receipts.iter().map(|receipt| receipt.last).max().unwrap_or(Seq::ZERO);

    let mut log_digests = vec![RangeDigest::default(); receipts.len()];
    // The receipts that cover the current event, and the first one that has not begun.
    let mut covering_indices: Vec<usize> = Vec::new();
    let mut next_index: usize = 0;
    snapshot.each_hash(first_seq..=last_seq, &mut |seq, hash| {
        while receipts.get(next_index).is_some_and(|receipt| receipt.first <= seq) {
            covering_indices.push(next_index);
            next_index += 1;
        }
        covering_indices.retain(|&index| receipts[index].last >= seq);

        for &index in &covering_indices {
            log_digests[index].add(hash);
        }
    })?;

    let compared_count = receipts.len();
    for (receipt, log_digest) in receipts.into_iter().zip(log_digests) {
        let StoredReceipt { destination, lane, first, last, digest } = receipt;
        if digest != Some(log_digest) {
            problems.push(VerifyProblem::ReceiptDiffers { destination, lane, first, last });
        }
    }
    Ok(compared_count)
}
