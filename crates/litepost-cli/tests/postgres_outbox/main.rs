//! An outbox in PostgreSQL, through the real binary.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod cancel;
mod commands;
mod delivery;
mod faults;
mod in_order;
mod moving;
mod relay;
mod secrets;
mod support;
mod takeovers;
mod writer_class;
