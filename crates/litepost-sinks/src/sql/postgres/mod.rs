//! `postgres`: executes statement events in PostgreSQL, each exactly once.
//!
//! Values are bound with the types that the server infers; what does not fit them without loss is rejected. Statements
//! of a batch are pipelined. Nothing outlives a transaction, so a pooler in transaction mode needs no setting.

mod block;
mod describe;
mod direct;
mod exact;
mod inspect;
mod session;
mod transaction;
mod types;

use std::sync::Arc;

use futures_util::future::join;
use litepost_core::Unavailable;
use litepost_sql::TimeLimits;
use litepost_sql::postgres::{Connection, Database, OpenConnection, errors, vanished};

use self::session::PostgresSession;
use super::shared::{self, ServerBackend, SqlSinkOptions, within};
use crate::inspect::InspectionFinding;
use crate::sink::{SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};
use crate::warning;

const LATE: &str = "the server accepted the login but did not answer in time";

pub(crate) const TYPE: SinkType = SinkType {
    name: "postgres",
    summary: "executes statement events in PostgreSQL",
    acknowledged: "the statement and its ledger row are committed with `synchronous_commit` on",
    duplicates: "none, because the ledger commits with the statements. With `dedupe = \"none\"`, a crash can repeat \
        recent statements",
    statements: true,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let database = Database::new(settings)?;
    let warnings = database.warnings();
    Ok(warning::attach(shared::factory(database, SqlSinkOptions::read_with_outbox_seq(settings)?), warnings))
}

/// `terminate` is [`vanished::terminate`], which shares the first round trip.
async fn start(
    database: &Database,
    connected: OpenConnection,
    read_only: bool,
    terminate: Option<String>,
) -> Result<PostgresSession, Unavailable> {
    let OpenConnection { client, settings, .. } = connected;
    let begin = transaction::begin(&settings, database.limits.batch, read_only);
    let terminate = async {
        if let Some(sql) = terminate {
            // If it fails, the claim waits for the lock instead.
            let _ = client.batch_execute(&(transaction::local(&settings) + &sql)).await;
        }
    };
    // A pooler accepts the login before it has a server connection, so this may wait.
    let direct = async { join(direct::is_direct(&client), terminate).await.0.map_err(|error| errors::refused(&error)) };
    let direct = within(database.limits.connect, LATE, direct).await?;
    Ok(PostgresSession::new(client, begin, direct, database.combines))
}

impl ServerBackend for Database {
    type Session = PostgresSession;

    /// Enough to keep the server busy while the next batches are read and its answer travels.
    const BATCHES_AT_ONCE: usize = 4;

    fn limits(&self) -> TimeLimits {
        self.limits
    }

    async fn open_session(&self, read_only: bool) -> Result<PostgresSession, Unavailable> {
        let connected = if read_only { self.address.open(self.limits.connect).await? } else { self.connect().await? };
        start(self, connected, read_only, None).await
    }

    async fn open_lane_session(
        &self,
        context: &SinkContext,
        options: &SqlSinkOptions,
    ) -> Result<PostgresSession, Unavailable> {
        let terminate =
            || vanished::terminate(&context.origin, &context.destination, context.lane.index, context.token);
        start(self, self.connect().await?, false, options.keeps_ledger().then(terminate)).await
    }

    async fn inspect(
        &self,
        context: &SinkContext,
        options: &SqlSinkOptions,
    ) -> Result<(PostgresSession, Vec<InspectionFinding>), Unavailable> {
        let connected = self.address.open(self.limits.connect).await?;
        let tls = connected.tls_finding();
        let mut session = start(self, connected, true, None).await?;
        let obstacles = inspect::check_write_access(&mut session, &context.destination, options);
        let mut found = within(self.limits.batch, LATE, obstacles).await?;
        found.extend(tls);
        Ok((session, found))
    }
}
