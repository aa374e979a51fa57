//! Finds out whether an exchange exists before anything is published to it.
//!
//! A message for a missing exchange closes its channel and loses the confirms of the others in flight, which are then sent twice.
//! So a new exchange is declared passively, on another channel. Invariant: an event that was held for a missing exchange asks the
//! broker again when it is retried.

use std::collections::HashMap;

use lapin::options::ExchangeDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Channel, ExchangeKind};
use litepost_core::{Rejection, Seq};
use parking_lot::Mutex;

use super::alarm::WatchedConnection;

/// A template can give every key an exchange of its own. Beyond this many, all are forgotten.
const REMEMBERED_MAX: usize = 10_000;

/// What the connections of a destination have learned about its exchanges.
#[derive(Default)]
pub(super) struct KnownExchanges(Mutex<HashMap<String, ExchangeState>>);

enum ExchangeState {
    /// It exists, or the broker does not say.
    Usable,
    /// `last_held` is the highest position that has got the rejection. An event up to there may be a retry.
    Missing { rejection: Rejection, last_held: Seq },
}

impl KnownExchanges {
    /// Whether the broker must be asked before the event at `seq` is sent to `exchange`.
    pub(super) fn needs_check(&self, exchange: &str, seq: Seq) -> bool {
        match self.0.lock().get(exchange) {
            // The default exchange always exists, and may not be declared.
            None => !exchange.is_empty(),
            Some(ExchangeState::Usable) => false,
            Some(ExchangeState::Missing { last_held, .. }) => seq <= *last_held,
        }
    }

    /// The rejection for the event at `seq`, if `exchange` is known to be missing.
    pub(super) fn hold_if_missing(&self, exchange: &str, seq: Seq) -> Option<Rejection> {
        let mut exchanges = self.0.lock();
        let ExchangeState::Missing { rejection, last_held } = exchanges.get_mut(exchange)? else { return None };
        *last_held = seq.max(*last_held);
        Some(rejection.clone())
    }

    pub(super) fn record_usable(&self, exchange: &str) {
        self.record(exchange, ExchangeState::Usable);
    }

    /// Records that the event at `seq` has found `exchange` missing.
    pub(super) fn record_missing(&self, exchange: &str, seq: Seq, rejection: Rejection) {
        if self.hold_if_missing(exchange, seq).is_none() {
            self.record(exchange, ExchangeState::Missing { rejection, last_held: seq });
        }
    }

    fn record(&self, exchange: &str, state: ExchangeState) {
        let mut exchanges = self.0.lock();
        if exchanges.len() >= REMEMBERED_MAX {
            exchanges.clear();
        }
        exchanges.insert(exchange.to_owned(), state);
    }
}

/// A channel for passive declarations, which is opened on demand and closed when it is dropped.
#[derive(Default)]
pub(super) struct ProbeChannel(Option<Channel>);

impl ProbeChannel {
    /// Succeeds if the exchange exists. Creates nothing.
    pub(super) async fn declare(&mut self, connection: &WatchedConnection, exchange: &str) -> Result<(), lapin::Error> {
        connection.wait_while_blocked().await;
        let channel = match self.0.take() {
            Some(channel) => channel,
            None => connection.client.create_channel().await?,
        };

        // The broker looks at the name alone, and closes the channel if it refuses.
        let options = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
        channel.exchange_declare(exchange.into(), ExchangeKind::Direct, options, FieldTable::default()).await?;
        self.0 = Some(channel);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_exchange_and_a_retry_need_a_check() {
        let exchanges = KnownExchanges::default();
        assert!(exchanges.needs_check("a", Seq(5)));
        assert!(!exchanges.needs_check("", Seq(5)));

        exchanges.record_missing("a", Seq(5), Rejection::hold("404", "no exchange"));
        assert!(!exchanges.needs_check("a", Seq(9)));
        assert!(exchanges.hold_if_missing("a", Seq(9)).is_some());

        // A failed retry of the earlier event does not make the later one look new.
        exchanges.record_missing("a", Seq(5), Rejection::hold("404", "no exchange"));
        assert!(exchanges.needs_check("a", Seq(9)));

        exchanges.record_usable("a");
        assert!(!exchanges.needs_check("a", Seq(9)));
        assert!(exchanges.hold_if_missing("a", Seq(9)).is_none());
    }
}
