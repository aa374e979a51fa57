//! libSQL and Turso, over Hrana.
//!
//! A transaction is one request. The rows of a large one are first sent to staging tables, and the request then moves
//! them. Invariant: the replica's tables change only in that request.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use litepost_core::UnavailableKind;
use litepost_sql::dialect::Dialect;
use litepost_sql::libsql::client::{HranaClient, HranaStream};
use litepost_sql::libsql::wire::{self, StepCondition, Stmt, StreamRequest};
use litepost_sql::libsql::{Database, errors};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{
    BlockingRuntime, StepFault, TargetSession, TransactionStep, WHOLE_TABLE_TIMEOUT, timeout_for_steps, unavailable,
};
use crate::Error;
use crate::destination::batch::{RowBatch, StatementTemplate};
use crate::destination::dialect::{ServerProfile, short_hash};
use crate::table::{SourceRow, SourceValue};

pub(in crate::destination) struct LibsqlSession {
    client: HranaClient,
    runtime: BlockingRuntime,
    server: ServerProfile,
    timeout: Duration,
    timeout_factor: u32,
    /// The statements of the open transaction.
    pending_statements: Vec<String>,
    /// Its staging tables' names start with this.
    staging_prefix: String,
    staging_table_count: usize,
    /// What the newest staging table is for, while it can take more rows.
    staged_template: Option<Arc<StatementTemplate>>,
}

impl LibsqlSession {
    pub(in crate::destination) fn connect(database: &Database) -> Result<Self, Error> {
        let runtime = BlockingRuntime::new()?;
        let client = runtime.block_on(database.limits.connect, async {
            HranaClient::connect(database).await.map_err(StepFault::Unavailable)
        })?;

        let server = ServerProfile { is_libsql: true, ..ServerProfile::new(Dialect::Sqlite) };
        let timeout = database.limits.batch;
        Ok(Self {
            client,
            runtime,
            server,
            timeout,
            timeout_factor: 1,
            pending_statements: Vec::new(),
            staging_prefix: String::new(),
            staging_table_count: 0,
            staged_template: None,
        })
    }

    /// Runs `statements` in one transaction, without enforcing foreign keys.
    fn run_transaction(&self, statements: &[String], timeout: Duration) -> Result<(), StepFault> {
        // Each step runs only if the one before it succeeded.
        let new_step = |condition, sql| wire::BatchStep { condition, stmt: Stmt::plain(sql) };
        let mut steps = vec![new_step(None, "PRAGMA foreign_keys = OFF")];
        for sql in ["BEGIN IMMEDIATE"].into_iter().chain(statements.iter().map(String::as_str)).chain(["COMMIT"]) {
            steps.push(new_step(Some(StepCondition::Ok { step: steps.len() - 1 }), sql));
        }

        let begin_index = 1;
        let commit_index = steps.len() - 1;
        let began_without_commit =
            vec![StepCondition::Ok { step: begin_index }, StepCondition::Ok { step: commit_index }.negated()];
        steps.push(new_step(Some(StepCondition::And { conds: began_without_commit }), "ROLLBACK"));

        let requests = self.with_stream_close(StreamRequest::Batch { batch: wire::StmtBatch { steps } });
        let request = async {
            self.client
                .pipeline(&mut HranaStream::default(), &requests)
                .await
                .map_err(|failure| StepFault::Unavailable(failure.why))
        };
        let error = match self.runtime.block_on(timeout, request)?.into_iter().next() {
            Some(wire::StreamResult::Ok { response: wire::StreamResponse::Batch { result } }) => {
                if result.step_results.get(commit_index).is_some_and(Option::is_some) {
                    return Ok(());
                }
                result.step_errors.into_iter().flatten().next()
            }
            Some(wire::StreamResult::Error { error }) => Some(error),
            _ => None,
        };

        Err(match error.map(|error| self.to_step_fault(error)) {
            // A guard, which checks that a row is still as expected, fails by overflowing on purpose.
            Some(StepFault::Rejected { message, .. }) if message.to_lowercase().contains("integer overflow") => {
                StepFault::GuardFailed
            }
            Some(fault) => fault,
            None => unavailable(UnavailableKind::Server, "the server did not commit"),
        })
    }

    /// `request`, followed by one that closes the stream if the server supports that. No stream stays open between two
    /// requests, because servers limit its duration.
    fn with_stream_close<'a>(&self, request: StreamRequest<'a>) -> Vec<StreamRequest<'a>> {
        [request].into_iter().chain(self.client.is_whole().then_some(StreamRequest::Close)).collect()
    }

    /// Classifies the server's error, after removing secrets from its message.
    fn to_step_fault(&self, error: wire::HranaError) -> StepFault {
        errors::sort(&wire::HranaError { message: self.client.clean_text(&error.message), ..error }).into()
    }

    /// Sends rows to a staging table now, and queues the statement that applies them at the commit. Consecutive batches
    /// of one statement share a table.
    fn stage_rows(&mut self, batch: &RowBatch) -> Result<(), StepFault> {
        let StatementTemplate { head, tail, values_per_row, .. } = &*batch.template;
        let mut statements = Vec::new();
        let needs_new_table = self
            .staged_template
            .as_ref()
            .is_none_or(|staged_template| (&staged_template.head, &staged_template.tail) != (head, tail));
        self.staging_table_count += usize::from(needs_new_table);
        let table = format!("{}_{}", self.staging_prefix, self.staging_table_count);

        if needs_new_table {
            // Named like the columns of a VALUES list.
            let columns: Vec<String> = (1..=*values_per_row).map(|number| format!("column{number}")).collect();
            statements.push(format!("CREATE TABLE {table} ({})", columns.join(", ")));
            // The query replaces the statement's list of rows. SQLite advises a WHERE before an upsert clause, so that
            // its ON is not read as that of a join.
            self.pending_statements.push(format!("{head}SELECT * FROM {table} WHERE true ORDER BY rowid{tail}"));
            self.pending_statements.push(format!("DROP TABLE {table}"));
            self.staged_template = Some(Arc::clone(&batch.template));
        }

        statements.push(format!("INSERT INTO {table} VALUES {}", batch.body));
        self.run_transaction(&statements, self.timeout * self.timeout_factor)
    }

    /// Names the staging tables after the replica, and removes those that an interrupted transaction of it has left.
    fn prepare_staging(&mut self, steps: &[TransactionStep]) -> Result<(), StepFault> {
        // The first guard's filter is the ledger row's key, followed by its revision.
        let replica_key = steps.iter().find_map(|step| match step {
            TransactionStep::Guard { filter, .. } => {
                filter.rsplit_once(" AND ").map(|(replica_key, _revision)| replica_key)
            }
            _ => None,
        });
        let prefix = format!("litepost_stage_{}", short_hash(replica_key.unwrap_or_default()));

        let leftover_tables =
            self.query(&format!("SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB '{prefix}_*'"))?;
        let drop_statements: Vec<String> = leftover_tables
            .iter()
            .map(|row| format!("DROP TABLE IF EXISTS {}", self.server.quote(&super::text_at(row, 0))))
            .collect();

        let random_id = litepost_engine::rng::identity();
        self.staging_prefix = format!("{prefix}_{}", short_hash(&random_id));
        if drop_statements.is_empty() { Ok(()) } else { self.run_transaction(&drop_statements, WHOLE_TABLE_TIMEOUT) }
    }
}

impl TargetSession for LibsqlSession {
    fn server(&self) -> &ServerProfile {
        &self.server
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        let invalid_response = || unavailable(UnavailableKind::Server, "the target sent an invalid Hrana response");
        let mut requests =
            self.with_stream_close(StreamRequest::Execute { stmt: Stmt { want_rows: true, ..Stmt::plain(sql) } });
        // A replica of the server answers from its own, older copy unless a transaction is open. Closing the stream ends it.
        // `is_whole` means that the server supports streams.
        let uses_transaction = self.client.is_whole();
        if uses_transaction {
            requests.insert(0, StreamRequest::Execute { stmt: Stmt::plain("BEGIN") });
        }

        let request =
            async { self.client.unparsed(&requests).await.map_err(|failure| StepFault::Unavailable(failure.why)) };
        let body = self.runtime.block_on(self.timeout, request)?;
        let answer: PipelineResponse<'_> = serde_json::from_slice(&body).map_err(|_| invalid_response())?;

        let mut outcomes = answer.results.into_iter();
        let failed_begin = uses_transaction.then(|| outcomes.next()).flatten().filter(|begin| begin.error.is_some());
        match failed_begin.or_else(|| outcomes.next()) {
            Some(StreamResult { error: Some(error), .. }) => Err(self.to_step_fault(error)),
            Some(StreamResult { response: Some(StreamResponse { result: Some(ResultRows { rows }) }), .. }) => {
                let decode_row = |values: &Vec<ResultValue<'_>>| {
                    values.iter().map(ResultValue::decode).collect::<Option<SourceRow>>()
                };
                rows.iter().map(decode_row).collect::<Option<_>>().ok_or_else(invalid_response)
            }
            _ => Err(invalid_response()),
        }
    }

    /// Collects the statements, and sends them in one request at the commit. Rows that come earlier go to staging
    /// tables.
    fn run(&mut self, steps: &[TransactionStep], should_commit: bool) -> Result<(), StepFault> {
        if !should_commit && self.staging_prefix.is_empty() {
            self.prepare_staging(steps)?;
        }

        for step in steps {
            match step {
                TransactionStep::Rows(batch) if !should_commit => {
                    self.stage_rows(batch)?;
                    continue;
                }
                // Not every server counts changed rows, so a query overflows if the row is not found.
                TransactionStep::Guard { table, filter, .. } => self.pending_statements.push(format!(
                    "SELECT abs(-9223372036854775807 - (1 - (SELECT count(*) FROM {table} WHERE {filter})))"
                )),
                _ => {}
            }
            // Later rows need a new staging table, so that they are applied after this statement.
            self.staged_template = None;
            self.pending_statements.push(step.sql());
        }

        if should_commit {
            let timeout = if self.staging_table_count > 0 {
                WHOLE_TABLE_TIMEOUT
            } else {
                timeout_for_steps(steps, self.timeout * self.timeout_factor)
            };
            self.run_transaction(&self.pending_statements, timeout)?;
            // This only clears the collected statements.
            self.rollback()?;
        }
        Ok(())
    }

    fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    /// Forgets the collected statements. No transaction stays open on the server, so nothing is sent.
    fn rollback(&mut self) -> Result<(), StepFault> {
        self.pending_statements = Vec::new();
        self.staging_prefix = String::new();
        self.staging_table_count = 0;
        self.staged_template = None;
        Ok(())
    }
}

#[derive(Deserialize)]
struct PipelineResponse<'a> {
    #[serde(borrow)]
    results: Vec<StreamResult<'a>>,
}

#[derive(Deserialize)]
struct StreamResult<'a> {
    #[serde(borrow)]
    response: Option<StreamResponse<'a>>,
    error: Option<wire::HranaError>,
}

#[derive(Deserialize)]
struct StreamResponse<'a> {
    #[serde(borrow)]
    result: Option<ResultRows<'a>>,
}

#[derive(Deserialize)]
struct ResultRows<'a> {
    #[serde(borrow)]
    rows: Vec<Vec<ResultValue<'a>>>,
}

#[derive(Deserialize)]
struct ResultValue<'a> {
    r#type: &'a str,
    /// Unparsed, because `serde_json` may round a float's last digit.
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    base64: Option<String>,
}

impl ResultValue<'_> {
    /// `None` if the server's JSON is malformed.
    fn decode(&self) -> Option<SourceValue> {
        let raw = self.value.map_or("", RawValue::get);
        Some(match self.r#type {
            "null" => SourceValue::Null,
            "integer" => SourceValue::Integer(raw.trim_matches('"').parse().ok()?),
            "float" => SourceValue::Real(raw.parse().unwrap_or(f64::NAN)),
            "text" => SourceValue::Text(serde_json::from_str::<String>(raw).ok()?.into_bytes()),
            "blob" => SourceValue::Blob(STANDARD_NO_PAD.decode(self.base64.as_ref()?.trim_end_matches('=')).ok()?),
            _ => return None,
        })
    }
}
