//! One connection to PostgreSQL or to a pooler in front of it: describes, binds, pipelines, commits.
//!
//! Called by the SQL engine. Invariant: every statement runs in an explicit transaction that brings its own settings and leaves
//! nothing in the session, so consecutive transactions may run on different server connections.
//!
//! A batch is normally sent whole, with remembered types that the server checks before the commit. After any rejection, and for
//! a batch with DDL, it is sent in segments, each described inside the transaction just before it runs.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join, join3};
use litepost_core::{BindValue, Rejection, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;
use litepost_sql::dialect::{Dialect, StatementKind, StatementOutline};
use litepost_sql::postgres::errors;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Row};

use super::block;
use super::describe::{self, DescribedStatement};
use super::transaction::{self, PipelinedTransactions, QueryMessage, QueryPurpose, TransactionAbort, whole};
use super::types::{EncodedValue, encode, typed};
use crate::sql::shared::{
    InternalStatement, PlannedStatement, QueryRows, SqlSession, TransactionFailure, TransactionPlan, timeouts,
};
use crate::{clock, rng};

/// Descriptions kept before all are forgotten.
const DESCRIBED_MAX: usize = 1_024;
/// Consecutive batches that succeed only in segments, as on a server without PL/pgSQL, before whole ones are suspended.
const BLOCK_FAILURES_MAX: u32 = 3;
/// Batches for which they are suspended.
const SUSPENDED_BATCHES: u32 = 200;

pub(crate) struct PostgresSession {
    client: Arc<Client>,
    begin: String,
    /// Whether the connection is proven to end at one server process.
    direct: bool,
    /// `combine_statements`.
    combines: bool,
    /// The name of the statement that is prepared to describe a text.
    name: String,
    described: HashMap<String, Arc<DescribedStatement>>,
    block_failures: u32,
    suspended: u32,
}

impl PostgresSession {
    /// `begin` starts each transaction.
    pub(super) fn new(client: Client, begin: String, direct: bool, combines: bool) -> Self {
        let (client, name) = (Arc::new(client), format!("litepost_{}", rng::identity()));
        Self { client, begin, direct, combines, name, described: HashMap::new(), block_failures: 0, suspended: 0 }
    }

    /// Runs one request in a transaction of its own, in one round trip.
    async fn alone<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, SqlFault> {
        let (begun, answer, ended) =
            join3(self.client.batch_execute(&self.begin), request, self.client.batch_execute("COMMIT")).await;
        begun.and(answer).and_then(|answer| ended.map(|()| answer)).map_err(|error| errors::sort(&error))
    }

    /// Begins a transaction that [`Self::end`] ends.
    async fn start(&self) -> Result<(), TransactionAbort> {
        self.client.batch_execute(&self.begin).await.map_err(|error| whole(&errors::sort(&error)).into())
    }

    /// Commits after success and rolls back after a rejection. An unavailable session is closed with its transaction open.
    async fn end<T>(&self, result: Result<T, TransactionAbort>) -> Result<T, TransactionAbort> {
        match &result {
            Ok(_) => self.client.batch_execute("COMMIT").await.map_err(|error| whole(&errors::sort(&error)))?,
            Err(TransactionAbort::Failed(TransactionFailure::Unavailable(_))) => {}
            // The first poll sends it. Its answer is not needed, because a lost connection rolls back too.
            Err(_) => drop(self.client.batch_execute("ROLLBACK").now_or_never()),
        }
        result
    }

    /// Describes the distinct texts of `steps` in the open transaction, in one round trip. Steps come with their index.
    async fn describe(
        &self,
        mut steps: Vec<(usize, &PlannedStatement)>,
    ) -> Result<Vec<DescribedStatement>, TransactionAbort> {
        let mut seen = HashSet::new();
        steps.retain(|(_, step)| seen.insert(step.text.sql.clone()));
        let mut requests = Vec::with_capacity(steps.len());
        for (_, step) in &steps {
            requests.push(describe::describe(&self.client, &self.name, &step.text.sql, step.values.len()));
        }
        let answers = transaction::in_order(requests).await;
        let verdict = |at: usize, fault: SqlFault| match fault {
            SqlFault::Rejected(rejection) => TransactionAbort::Failed(TransactionFailure::Step(at, rejection)),
            SqlFault::Unavailable(unavailable) => {
                TransactionAbort::Failed(TransactionFailure::Unavailable(unavailable))
            }
        };
        steps.iter().zip(answers).map(|((at, _), answer)| answer.map_err(|fault| verdict(*at, fault))).collect()
    }

    fn remember(&mut self, described: Vec<DescribedStatement>) {
        self.described.extend(described.into_iter().map(|described| (described.sql.clone(), Arc::new(described))));
    }

    fn bind(&self, at: usize, step: &PlannedStatement) -> Result<block::BoundStatement, TransactionAbort> {
        let described = self.described.get(&step.text.sql).ok_or(TransactionAbort::Retry)?;
        let values = described.encode(&step.values).map_err(|rejection| TransactionFailure::Step(at, rejection))?;
        Ok((Arc::clone(described), values))
    }

    /// The first messages of a transaction. The ledger's row is locked before anything else is tried.
    fn preamble(
        &self,
        work: &TransactionPlan<'_>,
        reads_sequence: bool,
    ) -> Result<Vec<QueryMessage>, TransactionFailure> {
        let mut messages = Vec::new();
        for guard in work.guards {
            let sql =
                guard.rows.map_or_else(|| guard.sql.to_string(), |rows| transaction::must_change(&guard.sql, rows));
            messages.push(QueryMessage {
                sql,
                values: own(&guard.values).map_err(TransactionFailure::Whole)?,
                purpose: QueryPurpose::Guard,
            });
        }
        if reads_sequence && !self.direct {
            // Otherwise `lastval()` could return a value that another client of the pool has drawn.
            messages.push(QueryMessage {
                sql: "DISCARD SEQUENCES".to_owned(),
                values: Vec::new(),
                purpose: QueryPurpose::Setup,
            });
        }
        Ok(messages)
    }

    /// The whole transaction, ready to be sent without waiting for an answer.
    async fn whole_batch(&mut self, work: &TransactionPlan<'_>) -> Result<Vec<QueryMessage>, TransactionAbort> {
        if self.described.len() > DESCRIBED_MAX {
            self.described.clear();
        }
        let mut unknown: Vec<(usize, &PlannedStatement)> = work.steps.iter().copied().enumerate().collect();
        unknown.retain(|(_, step)| !self.described.contains_key(&step.text.sql));
        if unknown.iter().any(|(_, step)| !step.values.is_empty()) {
            let (begun, described) = join(self.start(), self.describe(unknown)).await;
            let described = match begun.and(described) {
                Ok(described) => {
                    // The first poll sends it. Its answer is not needed, because the transaction has changed nothing.
                    let _ = self.client.batch_execute("COMMIT").now_or_never();
                    described
                }
                failed => self.end(failed).await?,
            };
            self.remember(described);
        } else {
            // Texts without parameters are described without asking the server.
            let described = self.describe(unknown).await?;
            self.remember(described);
        }
        let bound = work.steps.iter().enumerate().map(|(at, step)| self.bind(at, step));
        let bound: Vec<block::BoundStatement> = bound.collect::<Result<_, _>>()?;
        let mut seen = HashSet::new();
        let texts: Vec<&DescribedStatement> = bound
            .iter()
            .map(|(described, _)| &**described)
            .filter(|text| seen.insert(std::ptr::from_ref(*text)))
            .collect();
        if texts.iter().any(|text| text.outline.verb == StatementKind::Utility) {
            return Err(TransactionAbort::Retry);
        }
        let mut messages = self.preamble(work, texts.iter().any(|text| text.outline.reads_sequence))?;
        let recheck = describe::recheck_messages(&self.name, texts.into_iter());
        if self.combines {
            messages.extend(block::combine_into_blocks(bound));
        } else {
            let steps = bound.into_iter().enumerate();
            messages.extend(steps.map(|(at, (described, values))| QueryMessage::step(at, &described, values)));
        }
        messages.extend(recheck);
        Ok(messages)
    }

    /// Sends the batch whole. `None` when it has to be sent in segments.
    async fn apply_whole(&mut self, work: &TransactionPlan<'_>) -> Option<Result<(), TransactionFailure>> {
        if self.suspended > 0 {
            self.suspended -= 1;
            return None;
        }
        let ended = match self.whole_batch(work).await {
            Ok(messages) => {
                let ended = transaction::commit(Arc::clone(&self.client), self.begin.clone(), messages).await;
                self.block_failures =
                    if matches!(ended, Err(TransactionAbort::Retry)) { self.block_failures + 1 } else { 0 };
                ended
            }
            Err(ended) => Err(ended),
        };
        match ended {
            Ok(()) => Some(Ok(())),
            // The rejection may be due to outdated types.
            Err(TransactionAbort::Retry | TransactionAbort::Failed(TransactionFailure::Step(..))) => None,
            Err(TransactionAbort::Failed(failure)) => Some(Err(failure)),
        }
    }

    /// One transaction in segments. With `singly`, each statement is a segment.
    async fn apply_segments(&mut self, work: &TransactionPlan<'_>, singly: bool) -> Result<(), TransactionAbort> {
        let outlines: Vec<StatementOutline> =
            work.steps.iter().map(|step| StatementOutline::of(&step.text.sql)).collect();
        let preamble = self.preamble(work, outlines.iter().any(|outline| outline.reads_sequence))?;
        self.start().await?;
        let mut result = transaction::run(&self.client, &preamble).await;
        for segment in segments(work.steps, &outlines, singly) {
            if result.is_ok() {
                result = self.run_segment(work.steps, segment).await;
            }
        }
        self.end(result).await
    }

    /// One transaction of a single statement, which the server stops after `limit`.
    async fn apply_limited(&mut self, work: &TransactionPlan<'_>, limit: Duration) -> Result<(), TransactionAbort> {
        let setup = |sql: String| QueryMessage { sql, values: Vec::new(), purpose: QueryPurpose::Setup };
        // Zero would switch a timeout off.
        let (ms, lock_ms) = (limit.as_millis().max(1), (limit / 4).as_millis().clamp(1, 1_000));
        let mut preamble = self.preamble(work, true)?;
        preamble.push(setup(format!("SET LOCAL lock_timeout = {lock_ms}")));
        preamble.push(setup(format!("SET LOCAL statement_timeout = {ms}")));
        self.start().await?;
        let mut result = transaction::run(&self.client, &preamble).await;
        let began = clock::instant();
        if result.is_ok() {
            result = self.run_segment(work.steps, 0..1).await;
        }
        if result.is_ok() {
            // At the commit, deferred triggers would run without a limit.
            result = transaction::run(&self.client, &[setup("SET CONSTRAINTS ALL IMMEDIATE".to_owned())]).await;
        }
        // A cancel request has the same code, and comes earlier.
        if let Err(TransactionAbort::Failed(TransactionFailure::Unavailable(why))) = &result
            && why.kind == UnavailableKind::Timeout
            && clock::instant().duration_since(began).as_millis() >= ms
        {
            result = Err(TransactionFailure::Step(0, timeouts::stopped(limit, &why.message)).into());
        }
        self.end(result).await
    }

    async fn run_segment(
        &mut self,
        steps: &[&PlannedStatement],
        segment: Range<usize>,
    ) -> Result<(), TransactionAbort> {
        let steps: Vec<(usize, &PlannedStatement)> = segment.map(|at| (at, steps[at])).collect();
        let described = self.describe(steps.clone()).await?;
        self.remember(described);
        let mut messages = Vec::with_capacity(steps.len());
        for (at, step) in &steps {
            let (described, values) = self.bind(*at, step)?;
            messages.push(QueryMessage::step(*at, &described, values));
        }
        transaction::run(&self.client, &messages).await?;
        if steps.len() == 1 {
            return Ok(());
        }
        // A trigger or function may have run DDL.
        let is_same = |now: &DescribedStatement| {
            self.described.get(&now.sql).is_some_and(|was| was.fingerprint == now.fingerprint)
        };
        match self.describe(steps).await {
            Ok(described) if described.iter().all(is_same) => Ok(()),
            Ok(_) | Err(TransactionAbort::Failed(TransactionFailure::Step(..))) => Err(TransactionAbort::Retry),
            Err(ended) => Err(ended),
        }
    }
}

/// Why statements that were sent singly did not commit.
fn failure(ended: TransactionAbort) -> TransactionFailure {
    match ended {
        TransactionAbort::Failed(failure) => failure,
        // A single statement is never retried.
        TransactionAbort::Retry => TransactionFailure::Guard,
    }
}

/// Cuts a batch where DDL is likely: around each utility statement, and around the first use of each query or call.
fn segments(steps: &[&PlannedStatement], outlines: &[StatementOutline], singly: bool) -> Vec<Range<usize>> {
    let (mut segments, mut seen, mut start) = (Vec::new(), HashSet::new(), 0);
    for (at, (step, outline)) in steps.iter().zip(outlines).enumerate() {
        let alone = match outline.verb {
            StatementKind::Write => singly,
            StatementKind::Query | StatementKind::Call => seen.insert(&step.text.sql) || singly,
            StatementKind::Utility => true,
        };
        if alone {
            segments.extend([start..at, at..at + 1]);
            start = at + 1;
        }
    }
    segments.push(start..steps.len());
    segments.retain(|segment| !segment.is_empty());
    segments
}

/// Values of the sink's own statements, which are integers and texts.
fn own(values: &[BindValue]) -> Result<Vec<EncodedValue>, Rejection> {
    values.iter().enumerate().map(|(at, value)| encode(value, &Type::UNKNOWN, at + 1)).collect()
}

/// Integers as integers, and everything else as text.
fn decode(rows: &[Row]) -> QueryRows {
    let value = |row: &Row, at: usize| match row.try_get::<_, Option<i64>>(at) {
        Ok(number) => number.map_or(BindValue::Null, BindValue::Integer),
        Err(_) => row.try_get::<_, Option<String>>(at).ok().flatten().map_or(BindValue::Null, BindValue::Text),
    };
    rows.iter().map(|row| (0..row.len()).map(|at| value(row, at)).collect()).collect()
}

impl SqlSession for PostgresSession {
    fn dialect(&self) -> Dialect {
        Dialect::Postgres
    }

    fn create(&mut self, ddl: &'static str) -> BoxFuture<'_, Result<(), SqlFault>> {
        Box::pin(async move { self.alone(self.client.batch_execute(ddl)).await })
    }

    fn query<'a>(
        &'a mut self,
        sql: &'a str,
        values: &'a [BindValue],
    ) -> BoxFuture<'a, Result<Vec<Vec<BindValue>>, SqlFault>> {
        Box::pin(async move {
            let encoded = own(values).map_err(SqlFault::Rejected)?;
            Ok(decode(&self.alone(self.client.query_typed(sql, &typed(&encoded))).await?))
        })
    }

    fn run_all<'a>(
        &'a mut self,
        requests: &'a [InternalStatement<'a>],
    ) -> BoxFuture<'a, Result<Vec<QueryRows>, SqlFault>> {
        Box::pin(async move {
            let (client, mut sent) = (&*self.client, Vec::with_capacity(requests.len()));
            for InternalStatement::Query((sql, values)) | InternalStatement::Execute((sql, values)) in requests {
                let encoded = own(values).map_err(SqlFault::Rejected)?;
                sent.push(async move { client.query_typed(sql, &typed(&encoded)).await.map(|rows| decode(&rows)) });
            }
            self.alone(async { transaction::in_order(sent).await.into_iter().collect() }).await
        })
    }

    fn execute<'a>(&'a mut self, sql: &'a str, values: &'a [BindValue]) -> BoxFuture<'a, Result<u64, SqlFault>> {
        Box::pin(async move {
            let encoded = own(values).map_err(SqlFault::Rejected)?;
            self.alone(self.client.execute_typed(sql, &typed(&encoded))).await
        })
    }

    fn apply<'a>(&'a mut self, work: &'a TransactionPlan<'a>) -> BoxFuture<'a, Result<(), TransactionFailure>> {
        Box::pin(async move {
            if let Some(answer) = self.apply_whole(work).await {
                return answer;
            }
            self.described.clear();
            let mut ended = self.apply_segments(work, false).await;
            if matches!(ended, Err(TransactionAbort::Retry)) {
                ended = self.apply_segments(work, true).await;
            }
            if ended.is_err() {
                self.block_failures = 0;
            } else if self.block_failures >= BLOCK_FAILURES_MAX {
                (self.block_failures, self.suspended) = (0, SUSPENDED_BATCHES);
            }
            ended.map_err(failure)
        })
    }

    fn apply_within<'a>(
        &'a mut self,
        work: &'a TransactionPlan<'a>,
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), TransactionFailure>> {
        Box::pin(async move { self.apply_limited(work, limit).await.map_err(failure) })
    }

    fn apply_in_turn<'a>(&'a mut self, works: &'a [TransactionPlan<'a>]) -> BoxFuture<'a, Result<usize, Unavailable>> {
        Box::pin(async move {
            if self.suspended > 0 {
                return Ok(0);
            }
            let mut in_turn = PipelinedTransactions::default();
            for (at, work) in works.iter().enumerate() {
                let messages = match in_turn.during(self.whole_batch(work)).await {
                    Ok(messages) => messages,
                    Err(TransactionAbort::Failed(TransactionFailure::Unavailable(unavailable))) => {
                        return Err(unavailable);
                    }
                    // What is wrong with it is found, and answered for, when it is tried by itself.
                    Err(_) => break,
                };
                // The last commit syncs all before it.
                let unsynced = if at + 1 == works.len() { "" } else { "; SET LOCAL synchronous_commit = off" };
                in_turn.send(&self.client, format!("{}{unsynced}", self.begin), messages).await;
            }
            let answers = in_turn.answers().await;
            for answer in &answers {
                if let Err(TransactionAbort::Failed(TransactionFailure::Unavailable(unavailable))) = answer {
                    return Err(unavailable.clone());
                }
            }
            Ok(answers.iter().take_while(|answer| answer.is_ok()).count())
        })
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}
