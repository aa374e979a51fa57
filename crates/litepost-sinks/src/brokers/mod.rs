//! Message brokers.
//!
//! A broker has `mod.rs` (its type, settings and factory) and `deliver.rs` (a batch and its acknowledgements). Where a job needs a
//! file of its own, that is `connection.rs`, `message.rs`, `errors.rs` or `inspect.rs` (`check --connect`).

pub(crate) mod aws;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
#[cfg(feature = "mqtt")]
pub(crate) mod mqtt;
#[cfg(feature = "nats")]
pub(crate) mod nats;
#[cfg(feature = "amqp")]
pub(crate) mod rabbitmq;
#[cfg(feature = "redis")]
pub(crate) mod redis;
