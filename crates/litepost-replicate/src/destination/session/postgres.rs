//! PostgreSQL, directly or through a pooler in transaction mode.
//!
//! Invariant: nothing outlives a transaction, so every transaction and query applies its own settings. A small
//! transaction is one message.

use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt as _;
use litepost_sql::dialect::Dialect;
use litepost_sql::postgres::{Database, OpenConnection, errors, vanished};
use litepost_store::postgres_settings::LIFT_TRANSACTION_TIMEOUT;
use tokio_postgres::{Client, SimpleQueryMessage};

use super::{
    BlockingRuntime, MOVED, StepFault, TargetSession, TransactionStep, WHOLE_TABLE, silence_limit, text, time_limit,
};
use crate::Error;
use crate::destination::batch::{RowBatch, RowListSyntax};
use crate::destination::dialect::ServerProfile;
use crate::destination::{ReplicaOwner, refused, round_trip};
use crate::table::{SourceRow, SourceValue};

/// The number of rows after which an answer is awaited.
const PART_ROWS: usize = 1_000;

/// Waiting for a table must not block its readers for long. The source's log is pruned after a commit, so the commit must be durable.
const WRITING: &str = "SET LOCAL lock_timeout = '20s';
    SET LOCAL statement_timeout = 0; SELECT pg_catalog.set_config('synchronous_commit', 'on', true)
    WHERE pg_catalog.current_setting('synchronous_commit') = 'off';";
/// Writes and queries must agree on how values are spelled.
const FORMATS: &str = "SET LOCAL extra_float_digits = 3; SET LOCAL DateStyle = 'ISO'; SET LOCAL TimeZone = 'UTC';
    SET LOCAL bytea_output = 'hex';";

pub(in crate::destination) struct PostgresSession {
    client: Client,
    runtime: BlockingRuntime,
    engine: ServerProfile,
    timeout: Duration,
    timeout_factor: u32,
    /// Applies the URL's settings.
    settings: String,
    in_transaction: bool,
}

impl PostgresSession {
    pub(in crate::destination) fn connect(server: &Database) -> Result<Self, Error> {
        let runtime = BlockingRuntime::new()?;
        let OpenConnection { client, settings, .. } =
            runtime.wait(WHOLE_TABLE, async { server.connect().await.map_err(StepFault::Unavailable) })?;
        let engine = ServerProfile::new(Dialect::Postgres);
        let set = |(name, value): &(String, String)| {
            ["SELECT pg_catalog.set_config(", &engine.text(name), ", ", &engine.text(value), ", true);"].concat()
        };
        let settings = settings.iter().map(set).collect();
        let mut session = Self {
            client,
            runtime,
            engine,
            timeout: server.limits.batch,
            timeout_factor: 1,
            settings,
            in_transaction: false,
        };
        let schema = session.query("SELECT pg_catalog.current_schema()")?.first().map(|row| text(row, 0));
        let schema = schema.filter(|schema| !schema.is_empty()).ok_or_else(|| {
            refused(
                "the target's search_path names no existing schema",
                "create the schema, and grant USAGE and CREATE on it",
            )
        })?;
        session.engine.prefix = format!("{}.", session.engine.quote(&schema));
        Ok(session)
    }

    async fn copy(&self, batch: &RowBatch) -> Result<(), tokio_postgres::Error> {
        let mut sink = std::pin::pin!(self.client.copy_in::<_, Bytes>(batch.template.head.as_str()).await?);
        for chunk in batch.body.as_bytes().chunks(64 << 10) {
            sink.feed(Bytes::copy_from_slice(chunk)).await?;
        }
        sink.finish().await.map(drop)
    }

    async fn send(
        &self,
        mut script: String,
        steps: &[TransactionStep],
        commit: bool,
    ) -> Result<(), tokio_postgres::Error> {
        for step in steps {
            match step {
                TransactionStep::Rows(batch) if batch.template.form == RowListSyntax::Copy => {
                    if !script.is_empty() {
                        self.client.batch_execute(&std::mem::take(&mut script)).await?;
                    }
                    self.copy(batch).await?;
                    continue;
                }
                TransactionStep::Guard { .. } => script.extend([
                    "WITH moved AS (",
                    &step.sql(),
                    " RETURNING 1) SELECT (CASE count(*) WHEN 1 THEN '1' ELSE '",
                    MOVED,
                    "' END)::integer FROM moved",
                ]),
                _ => script.push_str(&step.sql()),
            }
            script.push(';');
        }
        if commit {
            script.push_str("COMMIT");
        }
        if script.is_empty() { Ok(()) } else { self.client.batch_execute(&script).await }
    }
}

fn fault(error: &tokio_postgres::Error) -> StepFault {
    let mut fault = StepFault::from(errors::sort(error));
    if let (StepFault::Rejected { message, context, .. }, Some(error)) = (&mut fault, error.as_db_error()) {
        if error.message().contains(MOVED) {
            return StepFault::Moved;
        }
        if let Some((_, column)) = error.message().split_once(round_trip::ALTERED) {
            (*message, *context) = (round_trip::INEXACT.to_owned(), column.to_owned());
            return fault;
        }
        let in_copy = error.where_().and_then(|place| place.split_once(", column ")?.1.split(": ").next());
        let in_key = error.detail().and_then(|detail| detail.strip_prefix("Key (")?.split(")=").next());
        *context = error.column().or(in_copy).or(in_key).map(|name| format!("\"{name}\"")).unwrap_or_default();
    }
    fault
}

impl TargetSession for PostgresSession {
    fn engine(&self) -> &ServerProfile {
        &self.engine
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        let script = format!("{}{FORMATS}{sql}", self.settings);
        let answer = async { self.client.simple_query(&script).await.map_err(|error| fault(&error)) };
        let mut rows = Vec::new();
        for message in self.runtime.wait(self.timeout, answer)? {
            match message {
                SimpleQueryMessage::RowDescription(_) => rows.clear(),
                SimpleQueryMessage::Row(row) => {
                    let field = |at: usize| {
                        row.try_get(at).ok().flatten().map_or(SourceValue::Null, |text| SourceValue::Text(text.into()))
                    };
                    rows.push((0..row.len()).map(field).collect());
                }
                _ => {}
            }
        }
        Ok(rows)
    }

    fn run(&mut self, steps: &[TransactionStep], commit: bool) -> Result<(), StepFault> {
        let mut script = if std::mem::replace(&mut self.in_transaction, true) {
            String::new()
        } else {
            // A client that is frozen or has vanished must not hold the ledger's row.
            let silence = silence_limit(self.timeout * self.timeout_factor);
            let idle = format!("SET LOCAL idle_in_transaction_session_timeout = {};", silence.as_millis());
            let detect = vanished::detect(silence);
            format!(
                "BEGIN ISOLATION LEVEL READ COMMITTED;{}{FORMATS}{WRITING}{LIFT_TRANSACTION_TIMEOUT}{idle}{detect}",
                self.settings
            )
        };
        let mut rest = steps;
        loop {
            // Each part has its own timeout, so that a slow server only has to make progress.
            let mut rows = 0;
            let is_full = |step: &TransactionStep| {
                rows += if let TransactionStep::Rows(batch) = step { batch.rows.len() } else { 0 };
                rows >= PART_ROWS
            };
            let part;
            (part, rest) = rest.split_at(rest.iter().position(is_full).map_or(rest.len(), |at| at + 1));
            let sent = self.send(std::mem::take(&mut script), part, commit && rest.is_empty());
            let limit = time_limit(part, self.timeout * self.timeout_factor);
            self.runtime.wait(limit, async { sent.await.map_err(|error| fault(&error)) })?;
            if rest.is_empty() {
                break;
            }
        }
        self.in_transaction = !commit;
        Ok(())
    }

    fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    fn terminate_vanished(&mut self, owner: &ReplicaOwner, token: i64) -> Result<(), StepFault> {
        match self.query(&vanished::terminate(&owner.origin, &owner.destination, 0, token)) {
            Ok(_) | Err(StepFault::Rejected { .. }) => Ok(()),
            Err(fault) => Err(fault),
        }
    }

    fn rollback(&mut self) -> Result<(), StepFault> {
        self.in_transaction = false;
        self.runtime
            .wait(self.timeout, async { self.client.batch_execute("ROLLBACK").await.map_err(|error| fault(&error)) })
    }
}
