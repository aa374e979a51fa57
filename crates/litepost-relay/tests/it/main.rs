//! The relay end to end: real SQLite files, real destinations, every promise of the lane loop.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop there")]

mod brokers;
mod copies;
mod dead_rows;
mod desk;
mod embedded;
mod endless;
#[cfg(feature = "aws")]
mod extended;
mod failing_keys;
mod failures;
mod faults;
mod hrana;
mod http_sink;
mod journey;
mod lanes;
mod late;
mod leases;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod memory;
mod operate;
mod panics;
mod payloads;
mod priority;
mod random;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod refused;
mod schedule;
mod sqld;
mod sqlite_sink;
mod system;
mod targets;
mod verify;
