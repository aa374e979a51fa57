//! Releases the locks of a session whose client has vanished in the middle of a transaction.
//!
//! Used by the sink and by replicas. No server timeout applies while a message has arrived only in part, so such a session would
//! keep its locks until TCP gives up, after two hours by default.

use std::time::Duration;

use litepost_store::quote::postgres_literal;

/// A statement that makes the server drop the connection if the client's host is silent for `limit` during this transaction.
///
/// Keepalives notice the loss while the server only reads. `tcp_user_timeout`, which needs PostgreSQL 12, also covers answers that
/// were never acknowledged.
#[must_use]
pub fn detect(limit: Duration) -> String {
    let limit_ms = limit.as_millis();
    format!(
        "SET LOCAL tcp_keepalives_idle = 10; SET LOCAL tcp_keepalives_interval = 5; SELECT set_config('tcp_user_timeout', '{limit_ms}', true) \
         WHERE current_setting('tcp_user_timeout', true) <> '';"
    )
}

/// A query that ends the session which has locked a lane's ledger row and waits for the rest of a message. Only the holder of the
/// lease with this `token` may run it.
///
/// [`detect`] does not help behind a pooler or load balancer, which answers the keepalives itself. An error means that there is no
/// ledger yet, or that the session belongs to another role.
#[must_use]
pub fn terminate(origin: &str, destination: &str, lane: u32, token: i64) -> String {
    let origin = postgres_literal(origin);
    let destination = postgres_literal(destination);

    // A row's `xmax` is the transaction that has locked or changed it.
    format!(
        "SELECT pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE state = 'active' AND wait_event = 'ClientRead' \
         AND backend_xid = ANY (ARRAY(SELECT xmax FROM litepost_ledger WHERE origin = {origin} AND destination = {destination} \
         AND lane = {lane} AND token <= {token}))"
    )
}
