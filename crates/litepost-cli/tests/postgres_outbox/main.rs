//! An outbox in PostgreSQL, through the real binary.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod commands;
mod delivery;
mod faults;
mod moving;
mod relay;
mod secrets;
mod support;
mod writer_class;
