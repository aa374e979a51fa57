//! Delivers a litepost outbox: reads the log, plans with `litepost_core`, hands batches to sinks, settles.

#![cfg_attr(
    not(all(feature = "postgres", feature = "mysql", feature = "kafka", feature = "mqtt", feature = "nats")),
    allow(dead_code, unused_imports, reason = "shared helpers of the destinations that this build leaves out")
)]

mod clock;
pub mod config;
pub mod dialect;
pub mod inspect;
pub mod parse;
mod platform;
pub mod relay;
pub mod remote;
pub mod rename;
mod rng;
pub mod seal;
pub mod sink;
pub mod sinks;
