//! How the handles of one outbox reach its tables through shared connections.
//!
//! Invariant: whatever tells one outbox from another is set again in every transaction.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use litepost_store::clock;
use litepost_store::quote::postgres_literal;
use parking_lot::Mutex;

use super::ConnectFn;
use super::pool::ConnectionPool;

/// A locked outbox fails like an unreachable one, so that it holds up neither other outboxes nor a stop. This outlasts litepost's
/// own locks on tables and rows, and the default `deadlock_timeout`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// After a lock has timed out, this applies for [`SHORT_TIMEOUT_PERIOD`], so that the waits of a series of
/// transactions do not add up.
const SHORT_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
const SHORT_TIMEOUT_PERIOD: Duration = Duration::from_secs(10);

pub(crate) struct DatabaseAccess {
    pub(super) connect: ConnectFn,
    pub(super) pool: Arc<ConnectionPool>,
    pub(super) login: u64,
    /// The statement that sets `search_path`; empty for the login's default.
    set_search_path: String,
    refuses_row_security: AtomicBool,
    short_lock_timeout_until: Mutex<Option<Instant>>,
}

impl DatabaseAccess {
    /// Access through a pool that no other outbox shares, with the role's default `search_path`.
    pub(crate) fn with_own_pool(connect: ConnectFn) -> Self {
        Self {
            connect,
            pool: Arc::default(),
            // A pool groups its connections by login id. This one has a single login, so any id will do.
            login: 0,
            set_search_path: String::new(),
            refuses_row_security: AtomicBool::new(false),
            short_lock_timeout_until: Mutex::default(),
        }
    }

    /// Access through the pool that all outboxes on `server` share; see [`crate::PostgresStore::pooled`].
    pub(crate) fn pooled(connect: ConnectFn, server: &str, login: u64, search_path: Option<&str>) -> Self {
        // Not `set_config`, because a query would take the transaction's snapshot.
        let to_statement = |path: &str| format!("SET LOCAL search_path = {}; ", schema_literals(path).join(", "));
        let set_search_path = search_path.map_or_default(to_statement);
        Self { pool: ConnectionPool::for_server(server), login, set_search_path, ..Self::with_own_pool(connect) }
    }

    /// Sets whether later statements fail if row-level security applies to them.
    pub(crate) fn refuse_row_security(&self, refuses: bool) {
        self.refuses_row_security.store(refuses, Ordering::Relaxed);
    }

    /// The statements with which a transaction begins.
    pub(super) fn settings_sql(&self) -> String {
        // With `row_security = off`, a statement fails instead of having its rows filtered.
        let refuses = self.refuses_row_security.load(Ordering::Relaxed);
        let row_security = if refuses { "off" } else { "on" };
        format!("{}SET LOCAL row_security = {row_security}; {}", self.set_search_path, self.lock_timeout_sql())
    }

    /// The statement that limits each wait for a lock.
    pub(crate) fn lock_timeout_sql(&self) -> String {
        let short_lock_timeout_until = *self.short_lock_timeout_until.lock();
        let timed_out_recently = short_lock_timeout_until.is_some_and(|until| clock::instant() < until);
        let timeout = if timed_out_recently { SHORT_LOCK_TIMEOUT } else { LOCK_TIMEOUT };
        format!("SET LOCAL lock_timeout = {}", timeout.as_millis())
    }

    /// Notes that a statement that was sent at `sent_at` did not get a lock.
    pub(super) fn note_lock_timeout(&self, sent_at: Instant) {
        let now = clock::instant();
        if now.duration_since(sent_at) >= LOCK_TIMEOUT {
            *self.short_lock_timeout_until.lock() = Some(now + SHORT_TIMEOUT_PERIOD);
        }
    }
}

/// The names in a value of `search_path`, as literals.
fn schema_literals(search_path: &str) -> Vec<String> {
    // Split at the commas outside double quotes.
    let mut is_quoted = false;
    let names = search_path.split(|c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });

    let parse_identifier = |text: &str| match text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => text.to_ascii_lowercase(),
    };
    names.map(|text| postgres_literal(&parse_identifier(text.trim_ascii()))).collect()
}
