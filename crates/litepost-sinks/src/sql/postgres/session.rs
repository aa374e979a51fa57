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
use super::describe::{self, Described};
use super::transaction::{self, Ended, InTurn, Message, Purpose, whole};
use super::types::{Encoded, encode, typed};
use crate::sql::shared::{Failure, Planned, Request, Rows, Session, Work, timeouts};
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
    described: HashMap<String, Arc<Described>>,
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
    async fn start(&self) -> Result<(), Ended> {
        self.client.batch_execute(&self.begin).await.map_err(|error| whole(&errors::sort(&error)).into())
    }

    /// Commits after success and rolls back after a rejection. An unavailable session is closed with its transaction open.
    async fn end<T>(&self, result: Result<T, Ended>) -> Result<T, Ended> {
        let end = match &result {
            Ok(_) => "COMMIT",
            Err(Ended::Failed(Failure::Unavailable(_))) => return result,
            Err(_) => "ROLLBACK",
        };
        self.client.batch_execute(end).await.map_err(|error| whole(&errors::sort(&error)))?;
        result
    }

    /// Describes the distinct texts of `steps` in the open transaction, in one round trip. Steps come with their index.
    async fn describe(&self, mut steps: Vec<(usize, &Planned)>) -> Result<Vec<Described>, Ended> {
        let mut seen = HashSet::new();
        steps.retain(|(_, step)| seen.insert(step.text.sql.clone()));
        let mut requests = Vec::with_capacity(steps.len());
        for (_, step) in &steps {
            requests.push(describe::describe(&self.client, &self.name, &step.text.sql, step.values.len()));
        }
        let answers = transaction::in_order(requests).await;
        let verdict = |at: usize, fault: SqlFault| match fault {
            SqlFault::Rejected(rejection) => Ended::Failed(Failure::Step(at, rejection)),
            SqlFault::Unavailable(unavailable) => Ended::Failed(Failure::Unavailable(unavailable)),
        };
        steps.iter().zip(answers).map(|((at, _), answer)| answer.map_err(|fault| verdict(*at, fault))).collect()
    }

    fn remember(&mut self, described: Vec<Described>) {
        self.described.extend(described.into_iter().map(|described| (described.sql.clone(), Arc::new(described))));
    }

    fn bind(&self, at: usize, step: &Planned) -> Result<block::Bound, Ended> {
        let described = self.described.get(&step.text.sql).ok_or(Ended::Retry)?;
        let values = described.encode(&step.values).map_err(|rejection| Failure::Step(at, rejection))?;
        Ok((Arc::clone(described), values))
    }

    /// The first messages of a transaction. The ledger's row is locked before anything else is tried.
    fn preamble(&self, work: &Work<'_>, reads_sequence: bool) -> Result<Vec<Message>, Failure> {
        let mut messages = Vec::new();
        for guard in work.guards {
            let sql =
                guard.rows.map_or_else(|| guard.sql.to_string(), |rows| transaction::must_change(&guard.sql, rows));
            messages.push(Message {
                sql,
                values: own(&guard.values).map_err(Failure::Whole)?,
                purpose: Purpose::Guard,
            });
        }
        if reads_sequence && !self.direct {
            // Otherwise `lastval()` could return a value that another client of the pool has drawn.
            messages.push(Message { sql: "DISCARD SEQUENCES".to_owned(), values: Vec::new(), purpose: Purpose::Setup });
        }
        Ok(messages)
    }

    /// The whole transaction, ready to be sent without waiting for an answer.
    async fn whole_batch(&mut self, work: &Work<'_>) -> Result<Vec<Message>, Ended> {
        if self.described.len() > DESCRIBED_MAX {
            self.described.clear();
        }
        let mut unknown: Vec<(usize, &Planned)> = work.steps.iter().copied().enumerate().collect();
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
        let bound: Vec<block::Bound> = bound.collect::<Result<_, _>>()?;
        let mut seen = HashSet::new();
        let texts: Vec<&Described> = bound
            .iter()
            .map(|(described, _)| &**described)
            .filter(|text| seen.insert(std::ptr::from_ref(*text)))
            .collect();
        if texts.iter().any(|text| text.outline.verb == StatementKind::Utility) {
            return Err(Ended::Retry);
        }
        let mut messages = self.preamble(work, texts.iter().any(|text| text.outline.reads_sequence))?;
        let recheck = describe::recheck(&self.name, texts.into_iter());
        if self.combines {
            messages.extend(block::combine(bound));
        } else {
            let steps = bound.into_iter().enumerate();
            messages.extend(steps.map(|(at, (described, values))| Message::step(at, &described, values)));
        }
        messages.extend(recheck);
        Ok(messages)
    }

    /// Sends the batch whole. `None` when it has to be sent in segments.
    async fn apply_whole(&mut self, work: &Work<'_>) -> Option<Result<(), Failure>> {
        if self.suspended > 0 {
            self.suspended -= 1;
            return None;
        }
        let ended = match self.whole_batch(work).await {
            Ok(messages) => {
                let ended = transaction::commit(Arc::clone(&self.client), self.begin.clone(), messages).await;
                self.block_failures = if matches!(ended, Err(Ended::Retry)) { self.block_failures + 1 } else { 0 };
                ended
            }
            Err(ended) => Err(ended),
        };
        match ended {
            Ok(()) => Some(Ok(())),
            // The rejection may be due to outdated types.
            Err(Ended::Retry | Ended::Failed(Failure::Step(..))) => None,
            Err(Ended::Failed(failure)) => Some(Err(failure)),
        }
    }

    /// One transaction in segments. With `singly`, each statement is a segment.
    async fn apply_segments(&mut self, work: &Work<'_>, singly: bool) -> Result<(), Ended> {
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
    async fn apply_limited(&mut self, work: &Work<'_>, limit: Duration) -> Result<(), Ended> {
        let setup = |sql: String| Message { sql, values: Vec::new(), purpose: Purpose::Setup };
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
        if let Err(Ended::Failed(Failure::Unavailable(why))) = &result
            && why.kind == UnavailableKind::Timeout
            && clock::instant().duration_since(began).as_millis() >= ms
        {
            result = Err(Failure::Step(0, timeouts::stopped(limit, &why.message)).into());
        }
        self.end(result).await
    }

    async fn run_segment(&mut self, steps: &[&Planned], segment: Range<usize>) -> Result<(), Ended> {
        let steps: Vec<(usize, &Planned)> = segment.map(|at| (at, steps[at])).collect();
        let described = self.describe(steps.clone()).await?;
        self.remember(described);
        let mut messages = Vec::with_capacity(steps.len());
        for (at, step) in &steps {
            let (described, values) = self.bind(*at, step)?;
            messages.push(Message::step(*at, &described, values));
        }
        transaction::run(&self.client, &messages).await?;
        if steps.len() == 1 {
            return Ok(());
        }
        // A trigger or function may have run DDL.
        let is_same =
            |now: &Described| self.described.get(&now.sql).is_some_and(|was| was.fingerprint == now.fingerprint);
        match self.describe(steps).await {
            Ok(described) if described.iter().all(is_same) => Ok(()),
            Ok(_) | Err(Ended::Failed(Failure::Step(..))) => Err(Ended::Retry),
            Err(ended) => Err(ended),
        }
    }
}

/// Why statements that were sent singly did not commit.
fn failure(ended: Ended) -> Failure {
    match ended {
        Ended::Failed(failure) => failure,
        // A single statement is never retried.
        Ended::Retry => Failure::Guard,
    }
}

/// Cuts a batch where DDL is likely: around each utility statement, and around the first use of each query or call.
fn segments(steps: &[&Planned], outlines: &[StatementOutline], singly: bool) -> Vec<Range<usize>> {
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
fn own(values: &[BindValue]) -> Result<Vec<Encoded>, Rejection> {
    values.iter().enumerate().map(|(at, value)| encode(value, &Type::UNKNOWN, at + 1)).collect()
}

/// Integers as integers, and everything else as text.
fn decode(rows: &[Row]) -> Rows {
    let value = |row: &Row, at: usize| match row.try_get::<_, Option<i64>>(at) {
        Ok(number) => number.map_or(BindValue::Null, BindValue::Integer),
        Err(_) => row.try_get::<_, Option<String>>(at).ok().flatten().map_or(BindValue::Null, BindValue::Text),
    };
    rows.iter().map(|row| (0..row.len()).map(|at| value(row, at)).collect()).collect()
}

impl Session for PostgresSession {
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

    fn run_all<'a>(&'a mut self, requests: &'a [Request<'a>]) -> BoxFuture<'a, Result<Vec<Rows>, SqlFault>> {
        Box::pin(async move {
            let (client, mut sent) = (&*self.client, Vec::with_capacity(requests.len()));
            for Request::Query((sql, values)) | Request::Execute((sql, values)) in requests {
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

    fn apply<'a>(&'a mut self, work: &'a Work<'a>) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            if let Some(answer) = self.apply_whole(work).await {
                return answer;
            }
            self.described.clear();
            let mut ended = self.apply_segments(work, false).await;
            if matches!(ended, Err(Ended::Retry)) {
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

    fn apply_within<'a>(&'a mut self, work: &'a Work<'a>, limit: Duration) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move { self.apply_limited(work, limit).await.map_err(failure) })
    }

    fn apply_in_turn<'a>(&'a mut self, works: &'a [Work<'a>]) -> BoxFuture<'a, Result<usize, Unavailable>> {
        Box::pin(async move {
            if self.suspended > 0 {
                return Ok(0);
            }
            let mut in_turn = InTurn::default();
            for (at, work) in works.iter().enumerate() {
                let messages = match in_turn.during(self.whole_batch(work)).await {
                    Ok(messages) => messages,
                    Err(Ended::Failed(Failure::Unavailable(unavailable))) => return Err(unavailable),
                    // What is wrong with it is found, and answered for, when it is tried by itself.
                    Err(_) => break,
                };
                // The last commit syncs all before it.
                let unsynced = if at + 1 == works.len() { "" } else { "; SET LOCAL synchronous_commit = off" };
                in_turn.send(&self.client, format!("{}{unsynced}", self.begin), messages).await;
            }
            let answers = in_turn.answers().await;
            for answer in &answers {
                if let Err(Ended::Failed(Failure::Unavailable(unavailable))) = answer {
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
