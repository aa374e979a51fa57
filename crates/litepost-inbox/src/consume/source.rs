//! The seam between the loop and a broker.
//!
//! Implemented here for four brokers, and by anybody for others. Invariant: a source moves messages and verdicts; it
//! decides nothing about a message.

use std::pin::Pin;
use std::time::Duration;

use super::failure::SourceError;
use super::message::Message;

/// A subscription whose messages are acknowledged individually.
///
/// After an error the loop pauses and calls again: a source whose connection is gone connects anew in `next`.
pub trait MessageSource {
    /// What a verdict about a delivery needs.
    type Token;

    /// The next message. The future may be dropped before it is ready; no message may then be lost (it may come again).
    fn next(&mut self) -> impl Future<Output = Result<(Message, Self::Token), SourceError>>;
    /// A task that keeps the broker from redelivering this message, and those received in advance, while it is handled. It is
    /// aborted afterwards. A source that wraps another should forward this.
    fn keep_alive(&self, _token: &Self::Token) -> Option<Pin<Box<dyn Future<Output = ()> + Send>>> {
        None
    }
    /// The message is done with.
    fn ack(&mut self, token: Self::Token) -> impl Future<Output = Result<(), SourceError>>;
    /// The message is to come again, after `delay` at the earliest. The future may be dropped before it is ready.
    fn nack(&mut self, token: Self::Token, delay: Duration) -> impl Future<Output = Result<(), SourceError>>;
    /// Moves the message to the broker's dead-letter destination. An error leaves it unacknowledged.
    fn dead_letter(
        &mut self,
        token: Self::Token,
        message: &Message,
        reason: &str,
    ) -> impl Future<Output = Result<(), SourceError>>;
    /// Gives back what was received in advance. Called once, when the loop has stopped.
    fn close(&mut self) -> impl Future<Output = Result<(), SourceError>>;
}
