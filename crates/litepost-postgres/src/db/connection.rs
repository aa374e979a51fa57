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

use super::pool::{ConnectionPool, SILENT};
use super::{ConnectFn, describe};

const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// A session keeps the read-only default or the standby that it began with, so such a connection is soon replaced.
const READ_ONLY_LIFETIME: Duration = Duration::from_secs(1);

const PROBE_EVERY: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Without a sign of the statement for this long, the silence is reported.
const REPORT_AFTER: Duration = Duration::from_secs(4);
/// The connection is lost if the server has not known the statement for this long. An answer may be under way until then.
const LOST_AFTER: Duration = Duration::from_secs(8);
/// The same if the server cannot be asked, or is still sending.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

const SESSION: &str = "SELECT pg_catalog.current_setting('transaction_read_only') = 'on', \
    pg_catalog.date_part('epoch', pg_catalog.pg_postmaster_start_time())::text";

/// Whether the statement that begins with `$1` is active, and whether it waits for the network. No row if this session cannot
/// even see its own statement.
const PROBE: &str = "SELECT count(*) FILTER (WHERE query ^@ $1) > 0, \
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
    driver: Arc<ConnectionRuntime>,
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
    pub(super) fn open(driver: Arc<ConnectionRuntime>, connect: &ConnectFn) -> Result<Self, String> {
        let open = async {
            let client = connect().await?;
            let row = client.query_typed_one(SESSION, &[]).await;
            let session = row.and_then(|row| Ok((row.try_get::<_, bool>(0)?, row.try_get::<_, String>(1)?)));
            session.map(|session| (client, session)).map_err(|error| describe(&error))
        };
        let opened = driver.block_on(async { timeout(OPEN_TIMEOUT, open).await });
        let (client, (is_read_only, server_start)) = opened.map_err(|_| SILENT.to_owned())??;
        let tag = format!("/* litepost {} */ ", &litepost::ids::random_identity()[16..]);
        Ok(Self { client, server_start, tag, opened_at: clock::instant(), is_read_only, driver })
    }

    pub(super) fn is_usable(&self) -> bool {
        !self.client.is_closed() && (!self.is_read_only || clock::instant() < self.opened_at + READ_ONLY_LIFETIME)
    }

    /// `sql` as it must be sent on this connection.
    pub(super) fn tagged(&self, sql: &str) -> String {
        [&self.tag, sql].concat()
    }

    /// Blocks until `answer` has come. `None` if the connection is lost, and with it probably the others.
    pub(super) fn wait<T>(
        &self,
        pool: &ConnectionPool,
        connect: &ConnectFn,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        self.driver.block_on(async {
            match select(pin!(answer), pin!(self.until_lost(pool, connect))).await {
                Either::Left((answer, _)) => Some(answer),
                Either::Right(_) => {
                    pool.retire_all(&self.driver);
                    None
                }
            }
        })
    }

    async fn until_lost(&self, pool: &ConnectionPool, connect: &ConnectFn) {
        let (mut seen_at, mut running_at) = (clock::instant(), clock::instant());
        let report = |seen_at: Instant| {
            if clock::instant() >= seen_at + REPORT_AFTER {
                pool.note_silence();
            }
        };
        loop {
            sleep(PROBE_EVERY).await;
            let mut probe = Box::pin(self.probe(pool, connect));
            let activity = loop {
                match timeout(PROBE_EVERY, &mut probe).await {
                    Ok(activity) => break activity,
                    Err(_) => report(seen_at),
                }
            };
            let now = clock::instant();
            match activity {
                StatementActivity::Running => (seen_at, running_at) = (now, now),
                StatementActivity::Sending => seen_at = now,
                StatementActivity::Absent if pool.has_retired(&self.driver) => return,
                StatementActivity::Absent | StatementActivity::Unknown => report(seen_at),
            }
            if activity == StatementActivity::Absent && now >= seen_at + LOST_AFTER
                || now >= running_at + ANSWER_TIMEOUT
            {
                return;
            }
        }
    }

    async fn probe(&self, pool: &ConnectionPool, connect: &ConnectFn) -> StatementActivity {
        let _alone = pool.probing.lock().await;
        let ask = async {
            let client = connect().await.ok()?;
            let row = client.query_typed_one(PROBE, &[(&self.tag, Type::TEXT)]).await.ok()?;
            Some((row.try_get(0).ok()?, row.try_get(1).ok()?))
        };
        match timeout(PROBE_TIMEOUT, ask).await {
            Ok(Some((true, false))) => StatementActivity::Running,
            Ok(Some((true, true))) => StatementActivity::Sending,
            Ok(Some((false, _))) => StatementActivity::Absent,
            Ok(None) | Err(_) => StatementActivity::Unknown,
        }
    }
}
