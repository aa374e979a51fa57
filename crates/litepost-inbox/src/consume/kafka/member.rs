//! Ends a Kafka consumer's membership in its group without hanging.
//!
//! Dropping a consumer polls it until librdkafka reports that it is closed. That can take for ever if the close meets a
//! rebalance that has not been served. Invariant: a drop returns within [`CLOSE_TIMEOUT`].

use std::ops::Deref;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use rdkafka::consumer::{ConsumerContext, StreamConsumer};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A consumer that is closed on a thread of its own.
pub(super) struct GroupMember<C: ConsumerContext + 'static> {
    consumer: Arc<StreamConsumer<C>>,
    /// After `consumer`, so that it holds the last reference when it is dropped.
    _closer: ConsumerCloser<C>,
}

struct ConsumerCloser<C: ConsumerContext + 'static>(Option<Arc<StreamConsumer<C>>>);

impl<C: ConsumerContext + 'static> GroupMember<C> {
    pub(super) fn new(consumer: StreamConsumer<C>) -> Self {
        let consumer = Arc::new(consumer);
        Self { _closer: ConsumerCloser(Some(Arc::clone(&consumer))), consumer }
    }
}

impl<C: ConsumerContext + 'static> Deref for GroupMember<C> {
    type Target = StreamConsumer<C>;

    fn deref(&self) -> &StreamConsumer<C> {
        &self.consumer
    }
}

impl<C: ConsumerContext + 'static> Drop for ConsumerCloser<C> {
    fn drop(&mut self) {
        let consumer = self.0.take();
        // Nothing is sent: dropping the sender signals that the consumer is closed.
        let (done_sender, done_receiver) = mpsc::channel::<()>();

        // If the thread cannot start, the closure is dropped here, and so is the consumer.
        let _ = std::thread::Builder::new().name("kafka-close".into()).spawn(move || {
            drop(consumer);
            drop(done_sender);
        });

        if done_receiver.recv_timeout(CLOSE_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("the Kafka consumer did not close in time; its group waits for the session to expire");
        }
    }
}
