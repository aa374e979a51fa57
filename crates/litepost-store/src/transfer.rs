//! The form in which an outbox moves from one store to another: the rows of its tables.

use std::collections::BTreeMap;

use crate::StoredValue;

/// The tables that hold an outbox, without their prefix `litepost_`. `outbox` is the log.
pub const TABLES: [&str; 19] = [
    "meta",
    "outbox",
    "aside",
    "version",
    "cursor",
    "blocked",
    "dead",
    "receipt",
    "tally",
    "pruned",
    "audit",
    "split",
    "skip",
    "pause",
    "hole",
    "unrouted",
    "settled",
    "relay_cancelled",
    JOB_TABLE,
];

/// The only one of [`TABLES`] that an outbox may lack.
pub const JOB_TABLE: &str = "relay_job";

/// A row by column name. An event also has `is_binary`, and `is_normalized` if the store has replaced an empty value.
pub type TransferredRow = BTreeMap<String, StoredValue>;
