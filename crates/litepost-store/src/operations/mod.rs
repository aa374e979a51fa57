//! What an operator may do to delivery.

mod types;

pub use types::{AuditEntry, Journey, Moment, Pause, Progress, Scope, Who};
