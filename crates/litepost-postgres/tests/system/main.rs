//! The PostgreSQL store, on real servers.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod cancel;
mod conformance;
mod failover;
mod guards;
mod lanes;
mod partitions;
mod pool;
mod producer;
mod schema;
mod sequencer;
mod session;
mod support;
mod visibility;
