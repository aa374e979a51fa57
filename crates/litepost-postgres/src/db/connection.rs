//! One connection, and how long to wait for its answers.
//!
//! A proxy can keep a connection open after the server behind it has gone, which looks like a slow statement. So every statement
//! names its connection in a comment, and a second connection asks the server whether it is running. Invariant: a statement
//! that is running is never abandoned.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use litepost_store::clock;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::pool::{ConnectionPool, SILENT_SERVER_MESSAGE};
use super::{ConnectFn, describe_error};

const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// A session keeps the read-only default or the standby that it began with, so such a connection is soon replaced.
const READ_ONLY_LIFETIME: Duration = Duration::from_secs(1);

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Without a sign of the statement for this long, the silence is reported.
const REPORT_AFTER: Duration = Duration::from_secs(4);
/// The connection is lost if the server has not known the statement for this long. An answer may be under way until then.
const LOST_AFTER: Duration = Duration::from_secs(8);
/// The same if the server cannot be asked, or is still sending.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

const SESSION_INFO_SQL: &str = "SELECT pg_catalog.current_setting('transaction_read_only') = 'on', \
    pg_catalog.date_part('epoch', pg_catalog.pg_postmaster_start_time())::text";

/// Whether the statement that begins with `$1` is active, and whether it waits for the network. No row if this session cannot
/// even see its own statement.
const PROBE_SQL: &str = "SELECT count(*) FILTER (WHERE query ^@ $1) > 0, \
      count(*) FILTER (WHERE query ^@ $1 AND wait_event_type = 'Client') > 0 \
    FROM pg_catalog.pg_stat_activity WHERE state = 'active' HAVING bool_or(pid = pg_catalog.pg_backend_pid())";

/// Runs the connections' tasks. Callers may be inside another runtime, which could not do that while they block it.
pub(super) struct ConnectionRuntime {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl ConnectionRuntime {
    pub(super) fn start() -> Result<Arc<Self>, String> {
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("litepost-postgres").enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        Ok(Arc::new(Self { handle: runtime.handle().clone(), runtime: Some(runtime) }))
    }

    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let _entered = self.handle.enter();
        // Unconstrained, because the calling task's budget is not renewed while this blocks.
        futures_executor::block_on(tokio::task::unconstrained(work))
    }
}

impl Drop for ConnectionRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(super) struct ServerConnection {
    pub(super) client: Client,
    pub(super) server_start: String,
    /// The comment that begins its statements.
    tag: String,
    pub(super) opened_at: Instant,
    is_read_only: bool,
    runtime: Arc<ConnectionRuntime>,
}

/// A statement's state, according to the server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StatementActivity {
    Running,
    Sending,
    Absent,
    Unknown,
}

impl ServerConnection {
    pub(super) fn open(runtime: Arc<ConnectionRuntime>, connect: &ConnectFn) -> Result<Self, String> {
        let connect_and_inspect = async {
            let client = connect().await?;
            let row = client.query_typed_one(SESSION_INFO_SQL, &[]).await;
            let session = row.and_then(|row| Ok((row.try_get::<_, bool>(0)?, row.try_get::<_, String>(1)?)));
            session.map(|session| (client, session)).map_err(|error| describe_error(&error))
        };
        let result = runtime.block_on(async { timeout(OPEN_TIMEOUT, connect_and_inspect).await });
        let (client, (is_read_only, server_start)) = result.map_err(|_| SILENT_SERVER_MESSAGE.to_owned())??;

        // The tag lets a probe find this connection's statement in `pg_stat_activity`. It takes the second half of a
        // UUID's 32 digits, because the first half is mostly a time.
        let tag = format!("/* litepost {} */ ", &litepost::ids::random_identity()[16..]);
        Ok(Self { client, server_start, tag, opened_at: clock::instant(), is_read_only, runtime })
    }

    pub(super) fn is_usable(&self) -> bool {
        !self.client.is_closed() && (!self.is_read_only || clock::instant() < self.opened_at + READ_ONLY_LIFETIME)
    }

    /// `sql` as it must be sent on this connection.
    pub(super) fn with_tag(&self, sql: &str) -> String {
        [&self.tag, sql].concat()
    }

    /// Blocks until `answer` has come. `None` if the connection is lost, and with it probably the others.
    pub(super) fn wait_for_answer<T>(
        &self,
        pool: &ConnectionPool,
        connect: &ConnectFn,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        self.runtime.block_on(async {
            match select(pin!(answer), pin!(self.wait_until_lost(pool, connect))).await {
                Either::Left((answer, _)) => Some(answer),
                Either::Right(_) => {
                    pool.retire_all(&self.runtime);
                    None
                }
            }
        })
    }

    /// Asks the server about the statement in flight again and again, and returns once the connection counts as lost.
    async fn wait_until_lost(&self, pool: &ConnectionPool, connect: &ConnectFn) {
        let mut last_seen_at = clock::instant();
        let mut last_running_at = clock::instant();
        let report_if_silent = |last_seen_at: Instant| {
            if clock::instant() >= last_seen_at + REPORT_AFTER {
                pool.note_silence();
            }
        };

        loop {
            sleep(PROBE_INTERVAL).await;

            // The probe can hang too, so silence is also reported while it runs.
            let mut probe = Box::pin(self.probe_statement(pool, connect));
            let activity = loop {
                match timeout(PROBE_INTERVAL, &mut probe).await {
                    Ok(activity) => break activity,
                    Err(_) => report_if_silent(last_seen_at),
                }
            };

            let now = clock::instant();
            match activity {
                StatementActivity::Running => {
                    last_seen_at = now;
                    last_running_at = now;
                }
                StatementActivity::Sending => last_seen_at = now,
                // Another connection on this runtime is already lost.
                StatementActivity::Absent if pool.has_retired(&self.runtime) => return,
                StatementActivity::Absent | StatementActivity::Unknown => report_if_silent(last_seen_at),
            }

            let has_vanished = activity == StatementActivity::Absent && now >= last_seen_at + LOST_AFTER;
            let has_timed_out = now >= last_running_at + ANSWER_TIMEOUT;
            if has_vanished || has_timed_out {
                return;
            }
        }
    }

    /// Asks the server, through a new connection, what this connection's statement is doing.
    async fn probe_statement(&self, pool: &ConnectionPool, connect: &ConnectFn) -> StatementActivity {
        let _only_probe = pool.probe_lock.lock().await;
        let query_activity = async {
            let client = connect().await.ok()?;
            let row = client.query_typed_one(PROBE_SQL, &[(&self.tag, Type::TEXT)]).await.ok()?;
            let is_active = row.try_get(0).ok()?;
            let waits_for_network = row.try_get(1).ok()?;
            Some((is_active, waits_for_network))
        };

        match timeout(PROBE_TIMEOUT, query_activity).await {
            Ok(Some((true, false))) => StatementActivity::Running,
            Ok(Some((true, true))) => StatementActivity::Sending,
            Ok(Some((false, _))) => StatementActivity::Absent,
            Ok(None) | Err(_) => StatementActivity::Unknown,
        }
    }
}
