//! The rules for taking over a status-column outbox. `litepost import` runs them in order, and other commands ask for unimported rows.

mod ids;
mod json;
pub(crate) mod limits;
mod locator;
pub(crate) mod mapping;
mod markable;
pub(crate) mod plan;
mod sql;
pub(crate) mod transfer;
pub(crate) mod triggers;
pub(crate) mod unimported;

use litepost_core::pipeline::OnDead;
use litepost_relay::config::OutboxFile;

/// Ends the hint of a failure.
const REPEAT_HINT: &str = "then repeat the import";

/// The configuration of the outbox that receives the rows.
pub(crate) struct ImportDestinations(pub(crate) Vec<OutboxFile>);

impl ImportDestinations {
    /// The name of each destination that takes an event, and whether it holds back the key after a dead letter.
    fn destinations_of<'a>(
        &'a self,
        topic: &'a str,
        headers: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a str, bool)> {
        let Self(outboxes) = self;
        let routes = outboxes.iter().flat_map(|outbox| &outbox.routes);
        routes
            .filter(move |(destination, _)| {
                destination.filter().matches(topic) && destination.header_filter().matches(headers)
            })
            .map(|(destination, policy)| (&*destination.name, policy.on_dead == OnDead::Hold))
    }
}
