//! Stops a statement that runs longer than a limit.
//!
//! Called by the session for a trial. MySQL has no timeout for writes, so a second connection sends
//! `KILL QUERY`. Invariant: it does so only after it has found the first connection under the same id on its server.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Error};

use super::MySqlUrl;

/// The time limit of one connection's next transaction.
pub(super) struct Limit {
    pub(super) time: Duration,
    url: MySqlUrl,
    id: u32,
    /// The server and the client's address. `None` behind a multiplexing proxy, where the id may be another client's by then.
    identity: Option<String>,
}

impl Limit {
    pub(super) async fn new(conn: &mut Conn, url: MySqlUrl, is_direct: bool, time: Duration) -> Self {
        let id = conn.id();
        let identity = if is_direct { identify(conn, id).await.ok().flatten() } else { None };
        Self { time, url, id, identity }
    }

    /// Awaits `statements`, and interrupts them at the limit. Also returns whether they reached it.
    pub(super) async fn enforce<T>(&self, statements: impl Future<Output = T>) -> (T, bool) {
        match select(pin!(statements), pin!(tokio::time::sleep(self.time))).await {
            Either::Left((answer, _)) => (answer, false),
            Either::Right(((), statements)) => {
                if let Err(error) = self.kill().await {
                    tracing::debug!(%error, "cannot stop the statement");
                }
                (statements.await, true)
            }
        }
    }

    async fn kill(&self) -> Result<(), Error> {
        if self.identity.is_none() {
            return Ok(());
        }
        let mut conn = self.url.connect().await?;
        if identify(&mut conn, self.id).await? == self.identity {
            conn.query_drop(format!("KILL QUERY {}", self.id)).await?;
        }
        conn.disconnect().await
    }
}

async fn identify(conn: &mut Conn, id: u32) -> Result<Option<String>, Error> {
    let columns = "concat_ws(' ', @@hostname, @@port, @@server_id, host)";
    conn.query_first(format!("SELECT {columns} FROM information_schema.processlist WHERE id = {id}")).await
}
