//! The PostgreSQL store, on real servers.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
