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
    BlockingRuntime, GUARD_FAILED_MESSAGE, StepFault, TargetSession, TransactionStep, WHOLE_TABLE_TIMEOUT,
    idle_transaction_timeout, text_at, timeout_for_steps,
};
use crate::Error;
use crate::destination::batch::{RowBatch, RowListSyntax};
use crate::destination::dialect::ServerProfile;
use crate::destination::{ReplicaOwner, refused, round_trip};
use crate::table::{SourceRow, SourceValue};

/// The number of rows after which an answer is awaited.
const ROWS_PER_PART: usize = 1_000;

/// Waiting for a table must not block its readers for long. The source's log is pruned after a commit, so the commit must be durable.
const WRITE_SETTINGS: &str = "SET LOCAL lock_timeout = '20s';
    SET LOCAL statement_timeout = 0; SELECT pg_catalog.set_config('synchronous_commit', 'on', true)
    WHERE pg_catalog.current_setting('synchronous_commit') = 'off';";
/// Writes and queries must agree on how values are spelled.
const FORMAT_SETTINGS: &str =
    "SET LOCAL extra_float_digits = 3; SET LOCAL DateStyle = 'ISO'; SET LOCAL TimeZone = 'UTC';
    SET LOCAL bytea_output = 'hex';";

pub(in crate::destination) struct PostgresSession {
    client: Client,
    runtime: BlockingRuntime,
    server: ServerProfile,
    timeout: Duration,
    timeout_factor: u32,
    /// Applies the URL's settings.
    settings: String,
    in_transaction: bool,
}

impl PostgresSession {
    pub(in crate::destination) fn connect(database: &Database) -> Result<Self, Error> {
        let runtime = BlockingRuntime::new()?;
        // `connect` has its own timeout, so this long one is only an outer bound.
        let OpenConnection { client, settings, .. } = runtime
            .block_on(WHOLE_TABLE_TIMEOUT, async { database.connect().await.map_err(StepFault::Unavailable) })?;

        let server = ServerProfile::new(Dialect::Postgres);
        // Each transaction applies the URL's settings again; `true` makes them local to it.
        let set_config_sql = |(name, value): &(String, String)| {
            ["SELECT pg_catalog.set_config(", &server.text_literal(name), ", ", &server.text_literal(value), ", true);"]
                .concat()
        };
        let settings = settings.iter().map(set_config_sql).collect();
        let mut session = Self {
            client,
            runtime,
            server,
            timeout: database.limits.batch,
            timeout_factor: 1,
            settings,
            in_transaction: false,
        };

        let schema = session.query("SELECT pg_catalog.current_schema()")?.first().map(|row| text_at(row, 0));
        let schema = schema.filter(|schema| !schema.is_empty()).ok_or_else(|| {
            refused(
                "the target's search_path names no existing schema",
                "create the schema, and grant USAGE and CREATE on it",
            )
        })?;
        session.server.schema_prefix = format!("{}.", session.server.quote(&schema));
        session.server.is_public_by_default = schema == "public" && !database.address.names_schema();
        Ok(session)
    }

    async fn copy_rows(&self, batch: &RowBatch) -> Result<(), tokio_postgres::Error> {
        let mut sink = std::pin::pin!(self.client.copy_in::<_, Bytes>(batch.template.head.as_str()).await?);
        for chunk in batch.body.as_bytes().chunks(64 << 10) {
            sink.feed(Bytes::copy_from_slice(chunk)).await?;
        }
        sink.finish().await.map(drop)
    }

    /// Appends `steps` to `script`, and sends it as one message. Only a `COPY` needs a message of its own.
    async fn send_steps(
        &self,
        mut script: String,
        steps: &[TransactionStep],
        should_commit: bool,
    ) -> Result<(), tokio_postgres::Error> {
        for step in steps {
            match step {
                TransactionStep::Rows(batch) if batch.template.syntax == RowListSyntax::Copy => {
                    if !script.is_empty() {
                        self.client.batch_execute(&std::mem::take(&mut script)).await?;
                    }
                    self.copy_rows(batch).await?;
                    continue;
                }
                // Unless exactly one row is updated, the cast fails with an error that quotes the message.
                TransactionStep::Guard { .. } => script.extend([
                    "WITH moved AS (",
                    &step.sql(),
                    " RETURNING 1) SELECT (CASE count(*) WHEN 1 THEN '1' ELSE '",
                    GUARD_FAILED_MESSAGE,
                    "' END)::integer FROM moved",
                ]),
                _ => script.push_str(&step.sql()),
            }
            script.push(';');
        }

        if should_commit {
            script.push_str("COMMIT");
        }
        if script.is_empty() { Ok(()) } else { self.client.batch_execute(&script).await }
    }
}

/// Classifies a driver error, and sets a rejection's `context` to the quoted name of the column that caused it.
fn to_step_fault(error: &tokio_postgres::Error) -> StepFault {
    let classified_error = errors::sort(error);
    let mut fault = StepFault::from(classified_error);
    if let (StepFault::Rejected { message, context, .. }, Some(error)) = (&mut fault, error.as_db_error()) {
        // litepost's own checks fail on purpose, with these texts in the message.
        if error.message().contains(GUARD_FAILED_MESSAGE) {
            return StepFault::GuardFailed;
        }
        if let Some((_, column)) = error.message().split_once(round_trip::ALTERED_VALUE_MARKER) {
            round_trip::INEXACT_REASON.clone_into(message);
            column.clone_into(context);
            return fault;
        }

        // PostgreSQL writes `COPY t, line 1, column c: "value"`, or `Key (a, b)=(1, 2) already exists`.
        let copy_column = error.where_().and_then(|location| {
            let (_, column_and_value) = location.split_once(", column ")?;
            column_and_value.split(": ").next()
        });
        let key_columns = error.detail().and_then(|detail| detail.strip_prefix("Key (")?.split(")=").next());
        *context = error.column().or(copy_column).or(key_columns).map_or_default(|name| format!("\"{name}\""));
    }
    fault
}

impl TargetSession for PostgresSession {
    fn server(&self) -> &ServerProfile {
        &self.server
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        let script = format!("{}{FORMAT_SETTINGS}{sql}", self.settings);
        let answer = async { self.client.simple_query(&script).await.map_err(|error| to_step_fault(&error)) };

        let mut rows = Vec::new();
        for message in self.runtime.block_on(self.timeout, answer)? {
            match message {
                // The settings return rows too, so only the last result is kept.
                SimpleQueryMessage::RowDescription(_) => rows.clear(),
                SimpleQueryMessage::Row(row) => {
                    let to_value = |index: usize| {
                        row.try_get(index)
                            .ok()
                            .flatten()
                            .map_or(SourceValue::Null, |text| SourceValue::Text(text.into()))
                    };
                    rows.push((0..row.len()).map(to_value).collect());
                }
                _ => {}
            }
        }
        Ok(rows)
    }

    fn run(&mut self, steps: &[TransactionStep], should_commit: bool) -> Result<(), StepFault> {
        let was_in_transaction = std::mem::replace(&mut self.in_transaction, true);
        let mut script = if was_in_transaction {
            String::new()
        } else {
            // A client that is frozen or has vanished must not hold the ledger's row.
            let idle_timeout = idle_transaction_timeout(self.timeout * self.timeout_factor);
            let idle_timeout_sql =
                format!("SET LOCAL idle_in_transaction_session_timeout = {};", idle_timeout.as_millis());
            let detect_lost_client_sql = vanished::detect(idle_timeout);
            format!(
                "BEGIN ISOLATION LEVEL READ COMMITTED;{}{FORMAT_SETTINGS}{WRITE_SETTINGS}{LIFT_TRANSACTION_TIMEOUT}{idle_timeout_sql}{detect_lost_client_sql}",
                self.settings
            )
        };

        let mut remaining_steps = steps;
        loop {
            // Each part has its own timeout, so that a slow server only has to make progress.
            let mut row_count = 0;
            let fills_part = |step: &TransactionStep| {
                row_count += if let TransactionStep::Rows(batch) = step { batch.rows.len() } else { 0 };
                row_count >= ROWS_PER_PART
            };
            let part_len = remaining_steps.iter().position(fills_part).map_or(remaining_steps.len(), |index| index + 1);
            let (part, later_steps) = remaining_steps.split_at(part_len);
            remaining_steps = later_steps;

            // Only the first part carries the BEGIN, and only the last the COMMIT.
            let preamble = std::mem::take(&mut script);
            let request = self.send_steps(preamble, part, should_commit && remaining_steps.is_empty());
            let timeout = timeout_for_steps(part, self.timeout * self.timeout_factor);
            self.runtime.block_on(timeout, async { request.await.map_err(|error| to_step_fault(&error)) })?;
            if remaining_steps.is_empty() {
                break;
            }
        }

        self.in_transaction = !should_commit;
        Ok(())
    }

    fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    fn terminate_orphaned_session(&mut self, owner: &ReplicaOwner, token: i64) -> Result<(), StepFault> {
        let lane = 0;
        match self.query(&vanished::terminate(&owner.origin, &owner.destination, lane, token)) {
            Ok(_) | Err(StepFault::Rejected { .. }) => Ok(()),
            Err(fault) => Err(fault),
        }
    }

    fn rollback(&mut self) -> Result<(), StepFault> {
        self.in_transaction = false;
        self.runtime.block_on(self.timeout, async {
            self.client.batch_execute("ROLLBACK").await.map_err(|error| to_step_fault(&error))
        })
    }
}
