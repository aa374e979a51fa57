//! Replication through the real binary.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
