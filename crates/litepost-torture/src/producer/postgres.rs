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
const TRANSACTION_MAX_MS: u64 = 13;

pub(super) struct PostgresProducer {
    url: String,
    session: PostgresSession,
}

impl PostgresProducer {
    /// Connects to the outbox that a run's configuration names.
    pub(super) fn open(config_path: &Path) -> Result<Self, TortureError> {
        let text = std::fs::read_to_string(config_path).map_err(TortureError::io("reading the configuration"))?;
        // A syntax error is not reported, because it would quote the URL.
        let table: toml::Table = toml::from_str(&text).unwrap_or_default();

        let url = table.get("app").and_then(|apps| apps.get("torture")?.get("database")?.as_str());
        let url = url.ok_or(TortureError::PostgresOutbox("the configuration names no database"))?;
        Ok(Self { url: url.to_owned(), session: connect_with_retries(url) })
    }

    pub(super) fn reconnect(&mut self) {
        self.session = connect_with_retries(&self.url);
    }

    /// Writes the application's rows and their event in one transaction. Returns whether it was committed; after an
    /// error, that is unknown.
    pub(super) fn write(
        &mut self,
        producer: u64,
        event_number: u64,
        should_roll_back: bool,
    ) -> Result<bool, EnqueueError> {
        let PostgresSession { client, runtime } = &mut self.session;
        let insert_rows_sql = format!(
            "INSERT INTO torture_keys VALUES ({producer}, {}, {event_number}) ON CONFLICT (p, key) DO UPDATE SET n = excluded.n; \
             INSERT INTO torture_rows VALUES ({producer}, {event_number})",
            key(event_number)
        );

        runtime.block_on(async {
            let tx = client.transaction().await.map_err(|error| refusal(&error))?;
            tx.batch_execute(&insert_rows_sql).await.map_err(|error| refusal(&error))?;
            let may_schedule = true;
            enqueue(&tx, &event(producer, event_number, may_schedule)).await?;

            // Transactions stay open for different times, so that producers commit out of order.
            tokio::time::sleep(Duration::from_millis(event_number % TRANSACTION_MAX_MS)).await;
            let end_result = if should_roll_back { tx.rollback().await } else { tx.commit().await };
            end_result.map(|()| !should_roll_back).map_err(|error| refusal(&error))
        })
    }
}

/// Waits until the server can be reached.
fn connect_with_retries(url: &str) -> PostgresSession {
    loop {
        match PostgresSession::open(url) {
            Ok(session) => return session,
            Err(_) => std::thread::sleep(RECONNECT_EVERY),
        }
    }
}
