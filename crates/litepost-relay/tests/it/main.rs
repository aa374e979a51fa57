//! The relay end to end: real SQLite files, real destinations, every promise of the lane loop.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop there")]

mod announced;
mod brokers;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod combine_statements;
mod conformance;
mod copies;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod deferred;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod dependent;
mod desk;
mod embedded;
mod endless;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod exact;
mod failing_keys;
mod failures;
mod faults;
mod hrana;
mod http_sink;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod in_turn;
mod journey;
mod lanes;
mod late;
mod leases;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod ledgers;
#[cfg(all(feature = "kafka", feature = "amqp", feature = "mqtt"))]
mod look;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod memory;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod mysql_deployed;
mod operate;
#[cfg(feature = "postgres")]
mod outbox_seq;
mod panics;
mod payloads;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "postgres")]
mod postgres_deployed;
mod priority;
mod random;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod refused;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod renamed;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod restored;
mod schedule;
mod sqld;
mod sqlite_sink;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod takeover;
mod targets;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod timeouts;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod together;
mod verify;
mod webhook_docs;
