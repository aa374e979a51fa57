//! The hash that identifies an event in a ledger.
//!
//! Every destination with a ledger uses it, as does the comparison of a ledger with the log. Invariant: the hash never changes,
//! because later releases must understand existing ledgers.

use litepost_core::Event;
use sha2::{Digest as _, Sha256};

/// The first 96 bits of a [`hash`], which records keep.
pub(super) type HashPrefix = [u8; 12];

/// A 128-bit hash of the event's id, topic and payload. Each is prefixed with its length, so that their boundaries are unambiguous.
#[must_use]
pub fn hash(event: &Event) -> String {
    hex::encode(&digest(event)[..16])
}

pub(super) fn hash_prefix(event: &Event) -> HashPrefix {
    let digest = digest(event);
    std::array::from_fn(|at| digest[at])
}

/// `None` unless `hash` is a [`hash`].
pub(super) fn parse_hash_prefix(hash: &str) -> Option<HashPrefix> {
    let mut prefix = HashPrefix::default();
    hex::decode_to_slice(hash.get(..2 * prefix.len())?, &mut prefix).ok().map(|()| prefix)
}

fn digest(event: &Event) -> [u8; 32] {
    let mut sha = Sha256::new();
    for part in [event.id.as_bytes(), event.topic.as_bytes(), event.payload.bytes()] {
        sha.update((part.len() as u64).to_be_bytes());
        sha.update(part);
    }
    sha.finalize().into()
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;

    use super::*;

    #[test]
    fn the_hash_is_pinned() {
        assert_eq!(hash(&Event::new(Seq(1), "id", "orders", "{}")), "ce503e95ded9d9bbc05b6e602c2b28aa");
    }
}
