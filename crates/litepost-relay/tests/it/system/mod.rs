//! The tests of the system tier, which need servers, root or other programs.

pub(crate) mod brokers;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod combine_statements;
mod conformance;
#[cfg(all(
    feature = "postgres",
    feature = "mysql",
    feature = "nats",
    feature = "redis",
    feature = "amqp",
    feature = "mqtt",
    feature = "kafka",
    feature = "s3"
))]
mod connection_keys;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod deferred;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod dependent;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod exact;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod in_turn;
#[cfg(all(feature = "mysql", feature = "postgres"))]
pub(crate) mod ledgers;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod links;
#[cfg(all(feature = "kafka", feature = "amqp", feature = "mqtt"))]
mod look;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod mixed_types;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(all(feature = "mysql", feature = "postgres"))]
pub(crate) mod mysql_deployed;
#[cfg(feature = "postgres")]
mod outbox_seq;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "postgres")]
mod postgres_deployed;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod records;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod renamed;
mod restored;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod takeover;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod timeouts;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod together;
mod webhook_docs;
