//! Replication through the real binary.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod backlog;
mod change_events;
#[cfg(feature = "failpoints")]
mod closed_files;
mod command;
mod configured;
mod cutover;
mod damaged_index;
#[cfg(feature = "postgres")]
mod dates;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod defaults;
#[cfg(feature = "postgres")]
mod frameworks;
#[cfg(all(feature = "failpoints", feature = "postgres"))]
mod interrupted_cutover;
mod locks;
#[cfg(feature = "postgres")]
mod many;
#[cfg(feature = "postgres")]
mod move_advice;
#[cfg(feature = "postgres")]
mod moving;
#[cfg(feature = "postgres")]
mod obstacles;
#[cfg(feature = "postgres")]
mod ownership;
mod site;
#[cfg(all(unix, feature = "postgres"))]
mod stopped_cutover;
#[cfg(feature = "postgres")]
mod to_postgres;
#[cfg(feature = "postgres")]
mod transaction_timeout;
