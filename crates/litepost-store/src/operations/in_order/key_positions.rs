//! Finds the events of many keys in one pass over the log, which has no index by key.
//!
//! Invariant: no stored event of a key is missed, however old the pass is. A pruned event can be stored again only from an open dead
//! letter, so the positions of those are included.

use std::collections::HashMap;

use litepost_core::{Seq, key_hash};

use crate::StoreError;
use crate::operations::chunks::TransactionBudget;
use crate::operations::{OperationScope, cursors};
use crate::snapshot::Snapshot;

/// The pass takes about as long as this many searches of the same range.
const SEARCHES_PER_PASS: i64 = 8;

/// Searches the log for each key, until one pass for all keys would have been faster.
#[derive(Default)]
pub(super) struct KeyPositions {
    searched_count: i64,
    pass: Option<LogPass>,
}

/// The positions of the keys that have an open dead letter, by their hashes.
struct LogPass {
    after: Seq,
    last: Seq,
    seqs_by_key: HashMap<u64, Vec<Seq>>,
}

impl KeyPositions {
    /// The positions of the destination's stored events in `scope`, after `after` and up to `last`, and perhaps of others.
    /// `budget` counts the range that has to be searched.
    pub(super) fn find(
        &mut self,
        snapshot: &dyn Snapshot,
        destination: &str,
        scope: &OperationScope,
        (mut after, last): (Seq, Seq),
        budget: &mut TransactionBudget,
    ) -> Result<Vec<Seq>, StoreError> {
        let mut seqs = Vec::new();
        if let OperationScope::Key(key) = scope {
            self.searched_count += last.0 - after.0;
            if self.pass.is_none() && self.searched_count > SEARCHES_PER_PASS * (cursors::head(snapshot)?.0 - after.0) {
                self.pass = Some(LogPass::read(snapshot, destination)?);
            }

            if let Some(pass) = self.pass.as_ref().filter(|pass| pass.after <= after)
                && let Some(known_seqs) = pass.seqs_by_key.get(&key_hash(key))
            {
                seqs.extend(known_seqs.iter().filter(|seq| after < **seq && **seq <= last));
                after = after.max(pass.last);
            }
        }

        if after < last {
            budget.add_scan(after, last);
            seqs.extend(snapshot.positions(destination, scope, after, last, u32::MAX)?);
        }
        Ok(seqs)
    }
}

impl LogPass {
    fn read(snapshot: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let open_letters = |name: &str| {
            snapshot.stored().dead_keys(name, /* replays_after */ Seq(i64::MAX)).map(|dead_keys| dead_keys.open_letters)
        };
        let own_letters = open_letters(destination)?;
        let last = cursors::head(snapshot)?;
        let after = own_letters.iter().map(|(_, seq)| seq.prev()).min().unwrap_or(last);

        let mut seqs_by_key: HashMap<u64, Vec<Seq>> = own_letters.iter().map(|(hash, _)| (*hash, Vec::new())).collect();
        let mut add = |hash: u64, seq: Seq| {
            if let Some(seqs) = seqs_by_key.get_mut(&hash) {
                seqs.push(seq);
            }
        };

        for name in cursors::destinations(snapshot)? {
            open_letters(&name)?.into_iter().for_each(|(hash, seq)| add(hash, seq));
        }
        snapshot.each_envelope(after, last, &mut |event| {
            if let Some(key) = &event.key {
                add(key_hash(key), event.seq);
            }
        })?;

        for seqs in seqs_by_key.values_mut() {
            seqs.sort_unstable();
            seqs.dedup();
        }
        Ok(Self { after, last, seqs_by_key })
    }
}
