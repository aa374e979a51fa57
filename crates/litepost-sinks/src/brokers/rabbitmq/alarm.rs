//! Follows RabbitMQ's resource alarms, during which the broker stops reading from each connection that publishes.
//!
//! Such a connection cannot be closed: if it is dropped, its socket, thread and buffers remain until the alarm ends.
//! Invariant: a destination opens no connection for delivery while it knows of a blocked one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::Event;
use parking_lot::Mutex;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The client never answers a request to close that races with a failure of the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// AMQP's reply code for a normal close.
const REPLY_SUCCESS: u16 = 200;

/// A connection that knows why it is blocked.
pub(super) struct WatchedConnection {
    pub(super) client: lapin::Connection,
    notifications: Mutex<Notifications>,
}

struct Notifications {
    unread: BoxStream<'static, Event>,
    alarm: Option<String>,
}

impl WatchedConnection {
    pub(super) fn new(client: lapin::Connection) -> Self {
        let notifications = Notifications { unread: client.events_listener().boxed(), alarm: None };
        Self { client, notifications: Mutex::new(notifications) }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.client.status().connected()
    }

    /// The broker's reason, such as "low on disk", while the connection is alive and blocked.
    pub(super) fn alarm(&self) -> Option<String> {
        let mut notifications = self.notifications.lock();
        while let Some(event) = notifications.unread.next().now_or_never().flatten() {
            match event {
                Event::ConnectionBlocked(reason) => notifications.alarm = Some(reason),
                Event::ConnectionUnblocked => notifications.alarm = None,
                _ => {}
            }
        }

        notifications.alarm.clone().filter(|_| self.is_connected())
    }

    /// Waits until the broker blocks the connection, and returns its reason.
    pub(super) async fn wait_until_blocked(&self) -> String {
        loop {
            if let Some(reason) = self.alarm() {
                return reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the alarm or the connection ends.
    pub(super) async fn wait_while_blocked(&self) {
        while self.alarm().is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Closes the connection, without waiting for a broker that has stopped reading.
    pub(super) async fn close(&self) {
        tokio::select! {
            biased;
            _ = self.wait_until_blocked() => {}
            _ = tokio::time::timeout(CLOSE_TIMEOUT, self.client.close(REPLY_SUCCESS, "OK".into())) => {}
        }
    }
}

/// Keeps one blocked connection of a destination, to learn when the alarm ends. A sink cannot do that alone, because it ends with
/// each operator command and each turn of a file.
#[derive(Default)]
pub(super) struct AlarmMonitor {
    blocked_connection: Mutex<Option<Arc<WatchedConnection>>>,
}

impl AlarmMonitor {
    pub(super) fn keep_if_blocked(&self, connection: &Arc<WatchedConnection>) {
        if connection.alarm().is_some() {
            *self.blocked_connection.lock() = Some(Arc::clone(connection));
        }
    }

    /// The reason of the current alarm. Releases the connection once there is none.
    pub(super) fn current_alarm(&self) -> Option<String> {
        let mut connection = self.blocked_connection.lock();
        let reason = connection.as_ref()?.alarm();
        if reason.is_none() {
            *connection = None;
        }
        reason
    }
}
