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

use super::{BlockingRuntime, StepFault, TargetSession, TransactionStep, WHOLE_TABLE, time_limit, unavailable};
use crate::Error;
use crate::destination::batch::{RowBatch, StatementTemplate};
use crate::destination::dialect::{ServerProfile, digest};
use crate::table::{SourceRow, SourceValue};

pub(in crate::destination) struct LibsqlSession {
    client: HranaClient,
    runtime: BlockingRuntime,
    engine: ServerProfile,
    timeout: Duration,
    timeout_factor: u32,
    /// The statements of the open transaction.
    pending: Vec<String>,
    /// Its staging tables' names start with this.
    stage: String,
    stages: usize,
    /// What the newest staging table is for, while it can take more rows.
    filling: Option<Arc<StatementTemplate>>,
}

impl LibsqlSession {
    pub(in crate::destination) fn connect(server: &Database) -> Result<Self, Error> {
        let runtime = BlockingRuntime::new()?;
        let client = runtime.wait(server.limits.connect, async {
            HranaClient::connect(server).await.map_err(StepFault::Unavailable)
        })?;
        let engine = ServerProfile { is_libsql: true, ..ServerProfile::new(Dialect::Sqlite) };
        let timeout = server.limits.batch;
        Ok(Self {
            client,
            runtime,
            engine,
            timeout,
            timeout_factor: 1,
            pending: Vec::new(),
            stage: String::new(),
            stages: 0,
            filling: None,
        })
    }

    /// Runs `statements` in one transaction, without enforcing foreign keys.
    fn transaction(&self, statements: &[String], limit: Duration) -> Result<(), StepFault> {
        let step = |condition, sql| wire::BatchStep { condition, stmt: Stmt::plain(sql) };
        let mut steps = vec![step(None, "PRAGMA foreign_keys = OFF")];
        for sql in ["BEGIN IMMEDIATE"].into_iter().chain(statements.iter().map(String::as_str)).chain(["COMMIT"]) {
            steps.push(step(Some(StepCondition::Ok { step: steps.len() - 1 }), sql));
        }
        let commit = steps.len() - 1;
        let failed = vec![StepCondition::Ok { step: 1 }, StepCondition::Ok { step: commit }.negated()];
        steps.push(step(Some(StepCondition::And { conds: failed }), "ROLLBACK"));
        let requests = self.closing(StreamRequest::Batch { batch: wire::StmtBatch { steps } });
        let sent = async {
            self.client
                .pipeline(&mut HranaStream::default(), &requests)
                .await
                .map_err(|no| StepFault::Unavailable(no.why))
        };
        let error = match self.runtime.wait(limit, sent)?.into_iter().next() {
            Some(wire::StreamResult::Ok { response: wire::StreamResponse::Batch { result } }) => {
                if result.step_results.get(commit).is_some_and(Option::is_some) {
                    return Ok(());
                }
                result.step_errors.into_iter().flatten().next()
            }
            Some(wire::StreamResult::Error { error }) => Some(error),
            _ => None,
        };
        Err(match error.map(|error| self.fault(error)) {
            Some(StepFault::Rejected { message, .. }) if message.to_lowercase().contains("integer overflow") => {
                StepFault::Moved
            }
            Some(fault) => fault,
            None => unavailable(UnavailableKind::Server, "the server did not commit"),
        })
    }

    /// No stream stays open between two requests, because servers limit its duration.
    fn closing<'a>(&self, request: StreamRequest<'a>) -> Vec<StreamRequest<'a>> {
        [request].into_iter().chain(self.client.is_whole().then_some(StreamRequest::Close)).collect()
    }

    fn fault(&self, error: wire::HranaError) -> StepFault {
        errors::sort(&wire::HranaError { message: self.client.clean_text(&error.message), ..error }).into()
    }

    fn stage(&mut self, batch: &RowBatch) -> Result<(), StepFault> {
        let StatementTemplate { head, tail, width, .. } = &*batch.template;
        let mut statements = Vec::new();
        let is_new = self.filling.as_ref().is_none_or(|filling| (&filling.head, &filling.tail) != (head, tail));
        self.stages += usize::from(is_new);
        let table = format!("{}_{}", self.stage, self.stages);
        if is_new {
            // Named like the columns of a VALUES list.
            let columns: Vec<String> = (1..=*width).map(|at| format!("column{at}")).collect();
            statements.push(format!("CREATE TABLE {table} ({})", columns.join(", ")));
            self.pending.push(format!("{head}SELECT * FROM {table} WHERE true ORDER BY rowid{tail}"));
            self.pending.push(format!("DROP TABLE {table}"));
            self.filling = Some(Arc::clone(&batch.template));
        }
        statements.push(format!("INSERT INTO {table} VALUES {}", batch.body));
        self.transaction(&statements, self.timeout * self.timeout_factor)
    }

    /// Names the staging tables after the replica, and removes those that an interrupted transaction of it has left.
    fn prepare_staging(&mut self, steps: &[TransactionStep]) -> Result<(), StepFault> {
        let replica = steps.iter().find_map(|step| match step {
            TransactionStep::Guard { filter, .. } => filter.rsplit_once(" AND ").map(|(replica, _revision)| replica),
            _ => None,
        });
        let prefix = format!("litepost_stage_{}", digest(replica.unwrap_or_default()));
        let left =
            self.query(&format!("SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB '{prefix}_*'"))?;
        let drops: Vec<String> = left
            .iter()
            .map(|row| format!("DROP TABLE IF EXISTS {}", self.engine.quote(&super::text(row, 0))))
            .collect();
        self.stage = format!("{prefix}_{}", digest(&litepost_engine::rng::identity()));
        if drops.is_empty() { Ok(()) } else { self.transaction(&drops, WHOLE_TABLE) }
    }
}

impl TargetSession for LibsqlSession {
    fn engine(&self) -> &ServerProfile {
        &self.engine
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        let invalid = || unavailable(UnavailableKind::Server, "the target sent an invalid Hrana response");
        let mut requests = self.closing(StreamRequest::Execute { stmt: Stmt { want_rows: true, ..Stmt::plain(sql) } });
        // A replica of the server answers from its own, older copy unless a transaction is open. Closing the stream ends it.
        let begins = self.client.is_whole();
        if begins {
            requests.insert(0, StreamRequest::Execute { stmt: Stmt::plain("BEGIN") });
        }
        let sent = async { self.client.unparsed(&requests).await.map_err(|no| StepFault::Unavailable(no.why)) };
        let body = self.runtime.wait(self.timeout, sent)?;
        let answer: PipelineResponse<'_> = serde_json::from_slice(&body).map_err(|_| invalid())?;
        let mut outcomes = answer.results.into_iter();
        let failed_begin = begins.then(|| outcomes.next()).flatten().filter(|begin| begin.error.is_some());
        match failed_begin.or_else(|| outcomes.next()) {
            Some(StreamResult { error: Some(error), .. }) => Err(self.fault(error)),
            Some(StreamResult { response: Some(StreamResponse { result: Some(ResultRows { rows }) }), .. }) => {
                let row = |fields: &Vec<ResultValue<'_>>| {
                    fields.iter().map(ResultValue::value).collect::<Option<SourceRow>>()
                };
                rows.iter().map(row).collect::<Option<_>>().ok_or_else(invalid)
            }
            _ => Err(invalid()),
        }
    }

    fn run(&mut self, steps: &[TransactionStep], commit: bool) -> Result<(), StepFault> {
        if !commit && self.stage.is_empty() {
            self.prepare_staging(steps)?;
        }
        for step in steps {
            match step {
                TransactionStep::Rows(batch) if !commit => {
                    self.stage(batch)?;
                    continue;
                }
                // Not every server counts changed rows, so a query overflows if the row is not found.
                TransactionStep::Guard { table, filter, .. } => self.pending.push(format!(
                    "SELECT abs(-9223372036854775807 - (1 - (SELECT count(*) FROM {table} WHERE {filter})))"
                )),
                _ => {}
            }
            self.filling = None;
            self.pending.push(step.sql());
        }
        if commit {
            let limit =
                if self.stages > 0 { WHOLE_TABLE } else { time_limit(steps, self.timeout * self.timeout_factor) };
            self.transaction(&self.pending, limit)?;
            self.rollback()?;
        }
        Ok(())
    }

    fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    fn rollback(&mut self) -> Result<(), StepFault> {
        (self.pending, self.stage, self.stages, self.filling) = (Vec::new(), String::new(), 0, None);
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
    fn value(&self) -> Option<SourceValue> {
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
