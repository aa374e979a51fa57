//! What an event is recognised by in a ledger.
//!
//! Used by every destination that keeps one, and by the comparison of a ledger with the log. Invariant: pinned; a ledger
//! written today must be understood in ten years.

use litepost_core::Event;
use sha2::{Digest as _, Sha256};

/// The first 96 bits of a [`hash`], which records keep.
pub(super) type Prefix = [u8; 12];

/// 128 bits over the event's id, topic and body, each with its length, so that no two differ alike.
#[must_use]
pub fn hash(event: &Event) -> String {
    hex::encode(&digest(event)[..16])
}

pub(super) fn prefix(event: &Event) -> Prefix {
    let digest = digest(event);
    std::array::from_fn(|at| digest[at])
}

/// `None` unless `hash` is a [`hash`].
pub(super) fn prefix_of_text(hash: &str) -> Option<Prefix> {
    let mut prefix = Prefix::default();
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
