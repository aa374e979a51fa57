//! A producer's transactions on an outbox in PostgreSQL.
//!
//! Invariant: a transaction locks its key's row before it enqueues. So a commit that is still running when its connection is
//! lost cannot be overtaken by the key's next event.

use std::path::Path;
use std::time::Duration;

use litepost::EnqueueError;
use litepost_postgres::{enqueue, refusal};

use super::{event, key};
use crate::TortureError;
use crate::session::PostgresSession;

const RECONNECT_EVERY: Duration = Duration::from_millis(50);
/// A transaction stays open for less than this many milliseconds, so that producers commit out of order.
const OPEN_MS: u64 = 13;

pub(super) struct PostgresProducer {
    url: String,
    session: PostgresSession,
}

impl PostgresProducer {
    /// Connects to the outbox that a run's configuration names.
    pub(super) fn open(config: &Path) -> Result<Self, TortureError> {
        let text = std::fs::read_to_string(config).map_err(TortureError::io("reading the configuration"))?;
        // A syntax error would quote the URL.
        let table: toml::Table = toml::from_str(&text).unwrap_or_default();
        let url = table.get("app").and_then(|apps| apps.get("torture")?.get("database")?.as_str());
        let url = url.ok_or(TortureError::PostgresOutbox("the configuration names no database"))?;
        Ok(Self { url: url.to_owned(), session: connect(url) })
    }

    pub(super) fn reconnect(&mut self) {
        self.session = connect(&self.url);
    }

    /// Whether the event was committed. After an error, that is unknown.
    pub(super) fn write(&mut self, producer: u64, n: u64, roll_back: bool) -> Result<bool, EnqueueError> {
        let PostgresSession { client, runtime } = &mut self.session;
        let rows = format!(
            "INSERT INTO torture_keys VALUES ({producer}, {}, {n}) ON CONFLICT (p, key) DO UPDATE SET n = excluded.n; \
             INSERT INTO torture_rows VALUES ({producer}, {n})",
            key(n)
        );
        runtime.block_on(async {
            let tx = client.transaction().await.map_err(|error| refusal(&error))?;
            tx.batch_execute(&rows).await.map_err(|error| refusal(&error))?;
            enqueue(&tx, &event(producer, n, true)).await?;
            tokio::time::sleep(Duration::from_millis(n % OPEN_MS)).await;
            let ended = if roll_back { tx.rollback().await } else { tx.commit().await };
            ended.map(|()| !roll_back).map_err(|error| refusal(&error))
        })
    }
}

/// Waits until the server can be reached.
fn connect(url: &str) -> PostgresSession {
    loop {
        match PostgresSession::open(url) {
            Ok(session) => return session,
            Err(_) => std::thread::sleep(RECONNECT_EVERY),
        }
    }
}
