//! Stops a statement that runs longer than a limit.
//!
//! Called by the session for a trial. MySQL has no timeout for writes, so a second connection sends `KILL QUERY`. Invariant: it
//! does so only after it has found the first connection under the same id on its server. Both are inside a transaction, which
//! keeps a multiplexing proxy from giving their server connections to other clients.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost_sql::mysql::MySqlUrl;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Error};
use tokio::time::timeout;

pub(super) struct TransactionTimeLimit {
    limit: Duration,
    url: MySqlUrl,
    /// The server's id of the connection, and a text that names the server and the client's address.
    server_thread: Option<(u64, String)>,
}

pub(super) enum TimedResult<T> {
    InTime(T),
    /// They reached the limit. Without an answer they are still running, and their connection must not be used again.
    Late {
        answer: Option<T>,
        /// Whether the server showed that they were not waiting for a lock.
        was_running: bool,
    },
}

impl TransactionTimeLimit {
    pub(super) async fn new(conn: &mut Conn, url: MySqlUrl, limit: Duration) -> Self {
        Self { limit, url, server_thread: identify_thread(conn, "connection_id()").await.ok().flatten() }
    }

    /// Awaits `statements`, and interrupts them at the limit.
    pub(super) async fn enforce<T>(&self, statements: impl Future<Output = T>) -> TimedResult<T> {
        let mut statements = pin!(statements);
        if let Ok(answer) = timeout(self.limit, statements.as_mut()).await {
            return TimedResult::InTime(answer);
        }

        let mut answer = None;
        let mut was_running = false;
        let kill_query = async {
            let Some((thread_id, _)) = &self.server_thread else { return Ok(()) };
            // Use a second connection. Its transaction keeps a proxy from moving it to another server connection.
            let mut conn = self.url.connect().await?;
            conn.query_drop("START TRANSACTION").await?;

            // Kill only if the id means the same thread here, and the statements have not just finished.
            if identify_thread(&mut conn, &thread_id.to_string()).await? == self.server_thread {
                was_running = is_running(&mut conn, *thread_id).await.unwrap_or(false);
                answer = statements.as_mut().now_or_never();
                if answer.is_none() {
                    // A proxy would take a plain number for the id of one of its own clients.
                    conn.query_drop(format!("KILL QUERY {thread_id} + 0")).await?;
                }
            }

            conn.query_drop("ROLLBACK").await?;
            conn.disconnect().await
        };
        if let Err(error) = kill_query.await {
            tracing::debug!(%error, "cannot stop the statement");
        }

        // Give the interrupted statements a moment to answer.
        if answer.is_none() {
            answer = timeout(self.limit / 10, statements).await.ok();
        }
        TimedResult::Late { answer, was_running }
    }
}

/// The id of the thread that the SQL expression `id` selects, and a text that names its server and client address.
async fn identify_thread(conn: &mut Conn, id: &str) -> Result<Option<(u64, String)>, Error> {
    let columns = "id, concat_ws(' ', @@hostname, @@port, @@server_id, host)";
    conn.query_first(format!("SELECT {columns} FROM information_schema.processlist WHERE id = {id}")).await
}

/// False if the thread may be waiting for a lock. Without the PROCESS privilege, only the number of row lock waits is visible.
async fn is_running(conn: &mut Conn, id: u64) -> Result<bool, Error> {
    let row_lock_waits: Option<(String, String)> =
        conn.query_first("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'").await?;
    let state: Option<String> = conn
        .query_first(format!("SELECT coalesce(state, '') FROM information_schema.processlist WHERE id = {id}"))
        .await?;

    let has_no_row_lock_waits = row_lock_waits.is_some_and(|(_, count)| count == "0");
    let is_thread_active = state.is_some_and(|state| !state.starts_with("Waiting") && state != "User lock");
    Ok(has_no_row_lock_waits && is_thread_active)
}
