//! An outbox in PostgreSQL, through the real binary.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod cancel;
mod commands;
mod delivery;
mod faults;
mod handover;
mod health;
mod in_order;
#[path = "../incidents/mod.rs"]
mod incidents;
mod locked;
mod moving;
mod other_schemas;
mod outcomes;
mod recurring;
mod relay;
mod roles;
mod secrets;
mod sessions;
mod support;
mod takeovers;
mod tracked_jobs;
#[path = "../tracking/mod.rs"]
mod tracking;
mod writer_class;
