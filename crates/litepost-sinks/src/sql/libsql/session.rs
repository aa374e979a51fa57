//! A session over Hrana, on a stream that is kept as long as the server keeps it.
//!
//! Made by the factory, driven by `sinks::sql`. Invariants: a transaction's statements are all in the request that begins it, so
//! none runs outside it if the stream is lost; COMMIT runs only when every statement and the ledger's fence have succeeded.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{BindValue, Rejection, RetryHint, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;
use litepost_sql::dialect::{Dialect, may_compile_later};
use litepost_sql::libsql::client::{HranaClient, HranaHttpError, HranaStream};
use litepost_sql::libsql::wire::{
    self, BatchResult, HranaError, Stmt, StmtResult, StreamRequest, StreamResponse, StreamResult,
};
use litepost_sql::libsql::{errors, proxied};

use super::request::{self, BatchStatement, TransactionPart, build_requests, texts_worth_storing, unstored_texts};
use super::time_limit;
use crate::sql::shared::affinity::{self, AffinityChecks};
use crate::sql::shared::{SqlSession, TransactionFailure, TransactionPlan};

/// Changes no row, but needs the permission to write.
const WRITE_NOTHING: &str = "UPDATE litepost_ledger SET token = token WHERE 0";
/// Finds a trigger that raises the message `?1`.
const RAISED: &str =
    "SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND instr(sql, replace(?1, char(39), char(39, 39))) > 0";

/// A server may put one prefix before SQLite's message. "no such column" is left out, because the value of a full-text
/// query causes it too.
fn is_about_missing_table(message: &str) -> bool {
    let lacks_inserted_column = |part: &str| part.starts_with("table ") && part.contains(" has no column named ");
    message.split(": ").take(2).any(|part| part == "no such table" || lacks_inserted_column(part))
}

pub(crate) struct HranaSession {
    client: HranaClient,
    stream: HranaStream,
    /// Whether SQL texts are stored on the server. Off once it has refused to store one.
    stores: bool,
    allows_affinity: bool,
}

/// Why a transaction did not commit, by the batch's own items.
enum BatchFailure {
    /// This item failed.
    Item(usize, Rejection),
    /// No single item is known to be at fault.
    Other(TransactionFailure),
}

impl BatchFailure {
    /// Asks for a batch of fewer `events`, or rejects the only one.
    fn fewer(rejection: Rejection, events: usize) -> Self {
        Self::Other(if events == 1 {
            TransactionFailure::Step(0, rejection)
        } else {
            TransactionFailure::Whole(rejection)
        })
    }
}

impl From<Unavailable> for BatchFailure {
    fn from(why: Unavailable) -> Self {
        Self::Other(TransactionFailure::Unavailable(why))
    }
}

impl HranaSession {
    pub(super) fn new(client: HranaClient, allows_affinity: bool) -> Self {
        Self { allows_affinity, stores: client.is_whole(), client, stream: HranaStream::default() }
    }

    /// Why the server would refuse every write, if it would. Changes nothing.
    pub(super) async fn refuses_writes(&mut self) -> Option<Unavailable> {
        match self.run(WRITE_NOTHING, &[], false).await {
            Err(SqlFault::Unavailable(why)) if why.kind != UnavailableKind::Busy => Some(why),
            _ => None,
        }
    }

    /// One pipeline on the kept stream. If the server no longer knows the stream, the same requests go out once more on a
    /// new one, where a lone COMMIT fails. `build` is told which texts the stream has stored.
    async fn send<'a, F>(&mut self, build: F) -> Result<Vec<StreamResult>, HranaHttpError>
    where
        F: Fn(&HashMap<String, i32>) -> Vec<StreamRequest<'a>>,
    {
        let had_baton = self.stream.baton.is_some();
        let requests = build(&self.stream.stored);
        match self.client.pipeline(&mut self.stream, &requests).await {
            Err(refusal) if had_baton && refusal.is_lost_stream() => {
                self.stream = HranaStream::default();
                self.client.pipeline(&mut self.stream, &build(&HashMap::new())).await
            }
            Err(refusal) => {
                self.stream = HranaStream::default();
                Err(refusal)
            }
            answer => answer,
        }
    }

    /// Ends the stream, and on the server what it may still hold.
    async fn end_stream(&mut self) {
        if self.stream.baton.is_some() {
            // A server that cannot hear it lets the stream expire.
            let _ = self.client.pipeline(&mut self.stream, &[StreamRequest::Close]).await;
        }
        self.stream = HranaStream::default();
    }

    async fn run(&mut self, sql: &str, values: &[BindValue], want_rows: bool) -> Result<StmtResult, SqlFault> {
        let args = wire::encode_all(values).map_err(SqlFault::Rejected)?;
        // A replica answers from its own copy, which can lack the stream's own writes, unless a transaction is open.
        let on_primary = want_rows && self.client.is_whole();
        let plain = |sql| StreamRequest::Execute { stmt: Stmt::plain(sql) };
        let sent = self.send(|_| {
            let request = StreamRequest::Execute { stmt: Stmt { args: args.clone(), want_rows, ..Stmt::plain(sql) } };
            if on_primary { vec![plain("BEGIN"), request, plain("ROLLBACK")] } else { vec![request] }
        });
        let mut outcomes = sent.await.map_err(|refusal| SqlFault::Unavailable(refusal.why))?.into_iter();
        if on_primary && let Some(StreamResult::Error { error }) = outcomes.next() {
            return Err(SqlFault::Unavailable(errors::unavailable(&self.clean(&error))));
        }
        match outcomes.next() {
            Some(StreamResult::Ok { response: StreamResponse::Execute { result } }) => Ok(result),
            Some(StreamResult::Error { error }) => Err(self.classify_failure(&error, sql).await),
            _ => Err(SqlFault::Unavailable(unfitting())),
        }
    }

    /// If the error code is ambiguous, asks the server to compile the statement. If it compiles, its values were at
    /// fault; otherwise the SQL is invalid, or an object is missing.
    async fn classify_failure(&mut self, error: &HranaError, sql: &str) -> SqlFault {
        let error = self.clean(error);
        match errors::by_code(&error) {
            Some(fault) => fault,
            None => self
                .explain(errors::rejection(&error), sql)
                .await
                .map_or_else(SqlFault::Unavailable, SqlFault::Rejected),
        }
    }

    /// Decides what an error without a useful code means for the event.
    async fn explain(&mut self, rejection: Rejection, sql: &str) -> Result<Rejection, Unavailable> {
        let retry = if !self.compiles(sql).await? {
            if may_compile_later(sql, &rejection.message) { RetryHint::Hold } else { RetryHint::Never }
        } else if rejection.code == proxied::CODE && !self.is_raised(proxied::message(&rejection.message)).await? {
            // The primary may have a fault of its own.
            RetryHint::Hold
        } else if rejection.code != proxied::CODE && is_about_missing_table(&rejection.message) {
            // The table or its column was created between the statement and the question.
            RetryHint::Hold
        } else {
            RetryHint::Policy
        };
        Ok(Rejection { retry, ..rejection })
    }

    /// Whether `message` is that of a `RAISE` in a trigger.
    async fn is_raised(&mut self, message: &str) -> Result<bool, Unavailable> {
        let sent = self.send(|_| {
            let args = vec![wire::HranaValue::Text { value: message.to_owned() }];
            vec![StreamRequest::Execute { stmt: Stmt { args, want_rows: true, ..Stmt::plain(RAISED) } }]
        });
        let found = sent.await.map_err(|refusal| refusal.why)?.into_iter().next();
        let Some(StreamResult::Ok { response: StreamResponse::Execute { result } }) = found else { return Ok(false) };
        Ok(!message.is_empty() && !result.rows.is_empty())
    }

    async fn compiles(&mut self, sql: &str) -> Result<bool, Unavailable> {
        let explain = format!("EXPLAIN {sql}");
        let whole = self.client.is_whole();
        let sent = self.send(|_| {
            vec![if whole {
                StreamRequest::Describe { sql }
            } else {
                // What it prints is of no interest; that it can is.
                StreamRequest::Execute { stmt: Stmt::plain(&explain) }
            }]
        });
        match sent.await.map_err(|refusal| refusal.why)?.into_iter().next() {
            Some(StreamResult::Ok { .. }) => Ok(true),
            Some(StreamResult::Error { error }) => match errors::by_code(&error) {
                Some(SqlFault::Unavailable(u)) => Err(u),
                _ => Ok(false),
            },
            None => Err(unfitting()),
        }
    }

    /// Commits `items`, of which `events` are events.
    ///
    /// sqld returns rows even if they are not wanted, and a result can fail on its way after the primary has run the whole
    /// request. So if there may be rows, COMMIT is sent only once they have arrived.
    async fn transaction(&mut self, items: &[BatchStatement<'_>], events: usize) -> Result<(), BatchFailure> {
        if events > 0 && self.client.is_whole() && request::may_return_rows(items) {
            self.batch(TransactionPart::Statements, items, events).await?;
            return self.batch(TransactionPart::Commit, &[], 0).await;
        }
        self.batch(TransactionPart::Whole, items, events).await
    }

    /// Sends one part of a transaction: each step on the success of the one before, and ROLLBACK after a failure.
    async fn batch(
        &mut self,
        part: TransactionPart,
        items: &[BatchStatement<'_>],
        events: usize,
    ) -> Result<(), BatchFailure> {
        let texts = if self.stores { texts_worth_storing(items) } else { Vec::new() };
        if !request::has_room(&texts, &self.stream.stored) {
            self.end_stream().await;
        }
        let sent = self.send(|stored| build_requests(part, items, &texts, stored)).await;
        let last = match sent {
            // A server with lower limits has not stored a text, and refuses the batch that refers to it.
            Err(refusal) if refusal.status == Some(400) && !texts.is_empty() => None,
            Ok(answer) if answer.iter().rev().skip(1).any(|outcome| matches!(outcome, StreamResult::Error { .. })) => {
                None
            }
            // Fewer statements may fit; one alone that does not never will.
            Err(refusal) if refusal.status == Some(413) => {
                return Err(BatchFailure::Other(TransactionFailure::Whole(Rejection::never(
                    "413",
                    refusal.why.message,
                ))));
            }
            Err(refusal) if part == TransactionPart::Statements && refusal.may_be_due_to_result() => {
                return Err(self.without_result(refusal, events).await);
            }
            Err(refusal) => return Err(refusal.why.into()),
            Ok(mut answer) => answer.pop(),
        };
        let Some(last) = last else {
            self.end_stream().await;
            self.stores = false;
            return Box::pin(self.batch(part, items, events)).await;
        };
        if self.stream.baton.is_some() {
            for (sql, id) in unstored_texts(&texts, &self.stream.stored) {
                self.stream.stored.insert(sql.to_owned(), id);
            }
        }
        let steps = items.len() + 3;
        match last {
            StreamResult::Ok { response: StreamResponse::Batch { result } }
                if result.step_results.len() == steps && result.step_errors.len() == steps =>
            {
                self.check_batch_result(&result, part, items, events).await
            }
            StreamResult::Ok { .. } => Err(unfitting().into()),
            StreamResult::Error { error } => {
                // The batch may have left its transaction open.
                self.end_stream().await;
                Err(self.refused_whole(&error, part, items, events).await)
            }
        }
    }

    /// Decides whether the results of uncommitted statements, or the server, caused `refusal`.
    async fn without_result(&mut self, refusal: HranaHttpError, events: usize) -> BatchFailure {
        let (code, message) = (refusal.status.unwrap_or_default().to_string(), refusal.why.message);
        if message.contains("utf-8") {
            return BatchFailure::fewer(Rejection::new(code, message), events);
        }
        // A replica reports a result that it cannot pass on like the loss of its primary. Neither costs an attempt.
        self.refuses_writes()
            .await
            .map_or_else(|| BatchFailure::fewer(Rejection::hold(code, message), events), BatchFailure::from)
    }

    /// Explains an error that the server reports for the whole batch.
    async fn refused_whole(
        &mut self,
        error: &HranaError,
        part: TransactionPart,
        items: &[BatchStatement<'_>],
        events: usize,
    ) -> BatchFailure {
        let error = &self.clean(error);
        if let Some(rejection) = errors::too_much(error, events, part == TransactionPart::Statements) {
            return BatchFailure::fewer(rejection, events);
        }
        match errors::by_code(error) {
            Some(SqlFault::Rejected(_)) => {
                self.find_unparsed(items).await.unwrap_or_else(|| errors::unavailable(error).into())
            }
            _ => errors::unavailable(error).into(),
        }
    }

    /// sqld parses every statement before it runs any, and does not say which one it refuses. This has each distinct
    /// text parsed by itself, in one pipeline.
    async fn find_unparsed(&mut self, items: &[BatchStatement<'_>]) -> Option<BatchFailure> {
        let mut seen = HashSet::new();
        let distinct: Vec<usize> = (0..items.len()).filter(|&at| seen.insert(items[at].sql)).collect();
        let sent = self.send(|_| distinct.iter().map(|&at| request::parse_only(items[at].sql)).collect()).await;
        sent.ok()?.iter().zip(distinct).find_map(|(outcome, at)| match outcome {
            StreamResult::Error { error } => match errors::by_code(&self.clean(error)) {
                Some(SqlFault::Rejected(rejection)) => Some(BatchFailure::Item(at, rejection)),
                _ => None,
            },
            StreamResult::Ok { .. } => None,
        })
    }

    fn clean(&self, error: &HranaError) -> HranaError {
        HranaError { message: self.client.clean_text(&error.message), code: error.code.clone() }
    }

    async fn check_batch_result(
        &mut self,
        result: &BatchResult,
        part: TransactionPart,
        items: &[BatchStatement<'_>],
        events: usize,
    ) -> Result<(), BatchFailure> {
        let failed = |at: usize| result.step_errors.get(at).and_then(Option::as_ref);
        let ran = |at: usize| result.step_results.get(at).is_some_and(Option::is_some);
        let (commit, rollback) = (items.len() + 1, items.len() + 2);
        if ran(commit) && (0..commit).all(&ran) {
            return Ok(());
        }
        if failed(rollback).is_some() {
            // Either the statement has ended the transaction itself, or the connection is in a bad way.
            self.end_stream().await;
        }
        let Some((at, error)) = (0..=commit).find_map(|at| Some((at, self.clean(failed(at)?)))) else {
            return Err(unfitting().into());
        };
        if at == 0 {
            return Err(errors::unavailable(&error).into());
        }
        if let Some(rejection) = errors::too_much(&error, events, part == TransactionPart::Statements) {
            return Err(BatchFailure::fewer(rejection, events));
        }
        if let Some(item) = items.get(at - 1) {
            return Err(match self.classify_failure(&error, item.sql).await {
                SqlFault::Unavailable(u) => u.into(),
                SqlFault::Rejected(r) => BatchFailure::Item(at - 1, r),
            });
        }
        Err(match errors::by_code(&error) {
            // Deferred constraints speak here.
            Some(SqlFault::Rejected(r)) => BatchFailure::Other(TransactionFailure::Whole(r)),
            // A server without SQLite's codes: as with its statements, the events are taken to be wrong.
            None if !self.client.is_whole() => {
                BatchFailure::Other(TransactionFailure::Whole(errors::rejection(&error)))
            }
            _ => errors::unavailable(&error).into(),
        })
    }
}

fn unfitting() -> Unavailable {
    Unavailable::new(UnavailableKind::Server, "the server's response does not match the request")
}

impl SqlSession for HranaSession {
    fn dialect(&self) -> Dialect {
        Dialect::Sqlite
    }

    /// The transaction commits before anybody has seen its counts: the ledger's fence fails by itself.
    fn counts_rows(&self) -> bool {
        false
    }

    /// tursodb cannot. It is recognised by the parts of the protocol that it lacks.
    fn targets_partial_indexes(&self) -> bool {
        self.client.is_whole()
    }

    fn create(&mut self, ddl: &'static str) -> BoxFuture<'_, Result<(), SqlFault>> {
        Box::pin(async move {
            // In one transaction: half a ledger would be taken for a whole one.
            let statements = ddl.split(';').map(str::trim).filter(|sql| !sql.is_empty());
            let items: Vec<BatchStatement<'_>> =
                statements.map(|sql| BatchStatement { sql, args: Vec::new(), is_recurring: false }).collect();
            self.transaction(&items, 0).await.map_err(|stop| match stop {
                BatchFailure::Item(_, r)
                | BatchFailure::Other(TransactionFailure::Step(_, r) | TransactionFailure::Whole(r)) => {
                    SqlFault::Rejected(r)
                }
                BatchFailure::Other(TransactionFailure::Unavailable(u)) => SqlFault::Unavailable(u),
                BatchFailure::Other(TransactionFailure::Guard) => SqlFault::Unavailable(unfitting()),
            })
        })
    }

    fn query<'a>(
        &'a mut self,
        sql: &'a str,
        values: &'a [BindValue],
    ) -> BoxFuture<'a, Result<Vec<Vec<BindValue>>, SqlFault>> {
        Box::pin(async move {
            let result = self.run(sql, values, true).await?;
            Ok(result.rows.into_iter().map(|row| row.into_iter().map(wire::decode).collect()).collect())
        })
    }

    fn execute<'a>(&'a mut self, sql: &'a str, values: &'a [BindValue]) -> BoxFuture<'a, Result<u64, SqlFault>> {
        Box::pin(async move { Ok(self.run(sql, values, false).await?.affected_row_count) })
    }

    fn apply<'a>(&'a mut self, work: &'a TransactionPlan<'a>) -> BoxFuture<'a, Result<(), TransactionFailure>> {
        Box::pin(async move {
            let mut items = Vec::with_capacity(work.steps.len() + work.guards.len());
            // For each item before the ledger's: its step, and the step's error if the item is a check of a value.
            let mut owners: Vec<(usize, Option<Rejection>)> = Vec::with_capacity(work.steps.len());
            let mut affinities = AffinityChecks::default();
            for (at, step) in work.steps.iter().enumerate() {
                let encode =
                    |values: &[BindValue]| wire::encode_all(values).map_err(|r| TransactionFailure::Step(at, r));
                for check in if self.allows_affinity { Vec::new() } else { affinities.new_checks_for(step) } {
                    items.push(BatchStatement {
                        sql: affinity::CHECK,
                        args: encode(&check.values)?,
                        is_recurring: true,
                    });
                    owners.push((at, Some(check.rejection)));
                }
                affinities.note_statement(&step.text.sql);
                items.push(BatchStatement { sql: &step.text.sql, args: encode(&step.values)?, is_recurring: false });
                owners.push((at, None));
            }
            for guard in work.guards {
                let args = wire::encode_all(&guard.values).map_err(TransactionFailure::Whole)?;
                items.push(BatchStatement { sql: &guard.sql, args, is_recurring: true });
            }
            self.transaction(&items, work.steps.len()).await.map_err(|stop| match stop {
                BatchFailure::Item(item, error) => match owners.into_iter().nth(item) {
                    Some((at, None)) => TransactionFailure::Step(at, error),
                    Some((at, Some(verdict))) if affinity::is_verdict(&error.message) => {
                        TransactionFailure::Step(at, verdict)
                    }
                    // The column's type cannot be read: the value is not written, and the event is not at fault.
                    Some((at, Some(_))) => TransactionFailure::Step(at, Rejection { retry: RetryHint::Hold, ..error }),
                    None => TransactionFailure::Guard,
                },
                BatchFailure::Other(failure) => failure,
            })
        })
    }

    fn apply_within<'a>(
        &'a mut self,
        work: &'a TransactionPlan<'a>,
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), TransactionFailure>> {
        Box::pin(async move {
            // Without streams, the write lock cannot be taken before the statement is sent.
            if let ([step], true) = (work.steps, self.client.is_whole()) {
                time_limit::dry_run(&self.client, step, limit).await?;
            }
            self.apply(work).await
        })
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.end_stream())
    }
}
