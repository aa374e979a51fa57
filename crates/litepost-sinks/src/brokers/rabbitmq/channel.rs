//! A channel in confirm mode that remains usable after an alarm, a full queue or a channel error.
//!
//! Invariant: a window is published only after every confirm of the previous one has arrived. The client attaches a returned
//! message to an arbitrary confirm, so an abandoned confirm could hide that a later event reached no queue.

use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::{Channel, Confirmation};

use super::alarm::WatchedConnection;
use super::message::OutgoingMessage;
use crate::clock;

/// How long a channel is used after a `basic.nack`. A quorum queue that was full refuses that channel until it drops below 80% of
/// its limit, which it never does if the limit is removed.
const REFUSED_CHANNEL_LIFETIME: Duration = Duration::from_secs(2);

type Confirms = Vec<Result<Confirmation, lapin::Error>>;

pub(super) struct ConfirmChannel {
    channel: Channel,
    in_flight: Option<BoxFuture<'static, Confirms>>,
    replace_at: Option<Instant>,
}

impl ConfirmChannel {
    pub(super) async fn open(connection: &WatchedConnection) -> Result<Self, lapin::Error> {
        let channel = connection.client.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(Self { channel, in_flight: None, replace_at: None })
    }

    /// Returns one confirm per message, or an error if no channel can be opened. The future may be dropped at any point.
    pub(super) async fn publish(
        &mut self,
        connection: &WatchedConnection,
        messages: Vec<OutgoingMessage>,
    ) -> Result<Confirms, lapin::Error> {
        // An earlier call may have been dropped with its messages still unconfirmed.
        self.finish_window().await;
        connection.wait_while_blocked().await;
        if self.replace_at.is_some_and(|replace_at| replace_at <= clock::instant()) {
            *self = Self::open(connection).await?;
        }

        self.in_flight = Some(publish_window(self.channel.clone(), messages).boxed());
        Ok(self.finish_window().await)
    }

    /// Waits for the confirms of the messages in flight. After an error or a nack, schedules the channel's replacement.
    async fn finish_window(&mut self) -> Confirms {
        let Some(in_flight) = &mut self.in_flight else { return Vec::new() };
        let confirms = in_flight.await;
        self.in_flight = None;

        if confirms.iter().any(Result::is_err) {
            self.replace_at = Some(clock::instant());
        } else if confirms.iter().flatten().any(Confirmation::is_nack) {
            self.replace_at.get_or_insert(clock::instant() + REFUSED_CHANNEL_LIFETIME);
        }
        confirms
    }
}

/// Publishes all `messages`, and then waits for their confirms.
async fn publish_window(channel: Channel, messages: Vec<OutgoingMessage>) -> Confirms {
    let channel = &channel;
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };

    // Each is queued when it is first polled, in this order; together they are written without a pause.
    let publish_all = join_all(messages.into_iter().map(|message| async move {
        channel.basic_publish(message.exchange, message.routing_key, options, &message.body, message.properties).await
    }));
    join_all(publish_all.await.into_iter().map(|pending_confirm| async move { pending_confirm?.await })).await
}
