//! How the handles of one outbox reach its tables through shared connections.
//!
//! Invariant: whatever tells one outbox from another is set again in every transaction.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use litepost_store::clock;
use litepost_store::quote::postgres_literal;

use super::ConnectFn;
use super::pool::ConnectionPool;

/// A locked outbox fails like an unreachable one, so that it holds up neither other outboxes nor a stop. This outlasts litepost's
/// own locks on tables and rows, and the default `deadlock_timeout`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// After that has passed in vain, this applies for [`LOCKED_FOR`], so that the waits of a series of transactions do not add up.
const LOCK_TIMEOUT_AGAIN: Duration = Duration::from_millis(100);
const LOCKED_FOR: Duration = Duration::from_secs(10);

pub(crate) struct DatabaseAccess {
    pub(super) connect: ConnectFn,
    pub(super) pool: Arc<ConnectionPool>,
    pub(super) login: u64,
    /// The statement that sets `search_path`; empty for the login's default.
    set_search_path: String,
    refuses_row_security: AtomicBool,
    locked_until: Mutex<Option<Instant>>,
}

impl DatabaseAccess {
    /// With a pool of its own.
    pub(crate) fn private(connect: ConnectFn) -> Self {
        let (pool, set_search_path) = (Arc::default(), String::new());
        Self {
            connect,
            pool,
            login: 0,
            set_search_path,
            refuses_row_security: AtomicBool::new(false),
            locked_until: Mutex::default(),
        }
    }

    /// See [`crate::PostgresStore::pooled`].
    pub(crate) fn pooled(connect: ConnectFn, server: &str, login: u64, search_path: Option<&str>) -> Self {
        // Not `set_config`, because a query would take the transaction's snapshot.
        let set = |path: &str| format!("SET LOCAL search_path = {}; ", schemas(path).join(", "));
        let set_search_path = search_path.map(set).unwrap_or_default();
        Self { pool: ConnectionPool::of(server), login, set_search_path, ..Self::private(connect) }
    }

    /// From now on, a statement fails if row-level security applies to it, or no longer does.
    pub(crate) fn refuse_row_security(&self, refuses: bool) {
        self.refuses_row_security.store(refuses, Ordering::Relaxed);
    }

    /// The statements with which a transaction begins.
    pub(super) fn settings(&self) -> String {
        let refuses = self.refuses_row_security.load(Ordering::Relaxed);
        let row_security = if refuses { "off" } else { "on" };
        format!("{}SET LOCAL row_security = {row_security}; {}", self.set_search_path, self.lock_timeout())
    }

    /// The statement that limits each wait for a lock.
    pub(crate) fn lock_timeout(&self) -> String {
        let until = *self.locked_until.lock().unwrap_or_else(PoisonError::into_inner);
        let timeout =
            if until.is_some_and(|until| clock::instant() < until) { LOCK_TIMEOUT_AGAIN } else { LOCK_TIMEOUT };
        format!("SET LOCAL lock_timeout = {}", timeout.as_millis())
    }

    /// Notes that a statement that was sent at `sent_at` did not get a lock.
    pub(super) fn note_lock_timeout(&self, sent_at: Instant) {
        let now = clock::instant();
        if now.duration_since(sent_at) >= LOCK_TIMEOUT {
            *self.locked_until.lock().unwrap_or_else(PoisonError::into_inner) = Some(now + LOCKED_FOR);
        }
    }
}

/// The names in a value of `search_path`, as literals.
fn schemas(path: &str) -> Vec<String> {
    let mut is_quoted = false;
    let names = path.split(|c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let name = |text: &str| match text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => text.to_ascii_lowercase(),
    };
    names.map(|text| postgres_literal(&name(text.trim_ascii()))).collect()
}
