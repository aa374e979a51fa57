//! Replication and change capture, on real databases.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod catalog;
mod changes;
mod replica;
mod targets;
