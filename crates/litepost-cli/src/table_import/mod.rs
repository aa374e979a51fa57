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
const REPEAT: &str = "then repeat the import";

/// The configuration of the outbox that receives the rows.
pub(crate) struct ImportDestinations(pub(crate) Vec<OutboxFile>);

impl ImportDestinations {
    /// The destinations of an event, and whether each holds a key after a dead letter.
    fn taking<'a>(&'a self, topic: &'a str, headers: Option<&'a str>) -> impl Iterator<Item = (&'a str, bool)> {
        let routes = self.0.iter().flat_map(|outbox| &outbox.routes);
        routes
            .filter(move |(destination, _)| {
                destination.filter().matches(topic) && destination.header_filter().matches(headers)
            })
            .map(|(destination, policy)| (&*destination.name, policy.on_dead == OnDead::Hold))
    }
}
