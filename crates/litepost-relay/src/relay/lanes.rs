//! Changes the lanes of a destination after its configuration has changed.

use litepost_core::Split;
use litepost_store::operations::{Operator, Who};
use litepost_store::{Store, StoreError};

/// See [`litepost_engine::Outbox::change_lanes`].
pub(super) fn change(
    store: &dyn Store,
    destination: &str,
    split: Split,
    given_up: Box<dyn Fn() -> bool + Send>,
) -> Result<Option<(u32, u32)>, StoreError> {
    let who = Who { actor: "relay".into(), reason: Some("configuration change".into()) };
    let operator = Operator::open(store, who)?.outlast_leases(destination)?;
    let changed = operator.until(given_up).change_lanes(destination, split)?;
    Ok((changed.from != changed.to || changed.reordered).then_some((changed.from, changed.to)))
}
