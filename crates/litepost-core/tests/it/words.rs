//! The words that stand in the outbox file: what is written today must be read in ten years.

use litepost_core::pipeline::BlockedState;
use litepost_core::{Ordering, OrderingGroupKind};

#[test]
fn each_word_of_the_file_means_what_it_meant() {
    for (word, ordering) in [("strict", Ordering::Strict), ("key", Ordering::Key), ("none", Ordering::None)] {
        assert_eq!((ordering.as_str(), Ordering::parse(word)), (word, Some(ordering)));
    }
    for (word, kind) in
        [("key", OrderingGroupKind::Key), ("topic", OrderingGroupKind::Topic), ("event", OrderingGroupKind::Event)]
    {
        assert_eq!((kind.as_str(), OrderingGroupKind::parse(word)), (word, Some(kind)));
    }
    for (word, state) in [
        ("backoff", BlockedState::Backoff),
        ("releasing", BlockedState::Releasing),
        ("scheduled", BlockedState::Scheduled),
        ("held", BlockedState::Held),
    ] {
        assert_eq!((state.as_str(), BlockedState::parse(word)), (word, Some(state)));
    }
    assert_eq!(
        (Ordering::parse("keys"), OrderingGroupKind::parse(""), BlockedState::parse("free")),
        (None, None, None)
    );
}
