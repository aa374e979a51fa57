//! A transaction that is sent whole, its end included, and several of them one behind the other.
//!
//! Called by the session. A server far away answers once for all of it, and works on one transaction while the next is on its
//! way. Invariants: what must hold for a commit is checked by the server itself, in a statement that fails otherwise, so no
//! answer is needed in between; a COMMIT is sent only behind messages that were all sent, and where no ledger would tell that
//! it was carried out, only when all are answered. Of transactions in turn each checks that the ledger stands where the one
//! before has left it: after one that fails no other commits. A crash of the server may undo them until the last one is synced,
//! which syncs all before it.

use std::fmt::Write as _;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{BoxFuture, MaybeDone, join, join_all, maybe_done};
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use futures_util::{FutureExt as _, Stream as _};
use litepost_sql::SqlFault;
use litepost_sql::postgres::{errors, vanished};
use litepost_store::postgres_settings::LIFT_TRANSACTION_TIMEOUT;
pub(super) use litepost_store::quote::postgres_literal as literal;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error};

use super::describe::DescribedStatement;
use super::types::{EncodedValue, typed};
use crate::sql::shared::TransactionFailure;

/// The cursor from which a `DO` block reads its values.
pub(super) const INPUT: &str = "litepost input";

/// SQL to execute as the unnamed statement.
pub(super) struct QueryMessage {
    pub(super) sql: String,
    pub(super) values: Vec<EncodedValue>,
    pub(super) purpose: QueryPurpose,
}

impl QueryMessage {
    /// The statement of step `at`.
    pub(super) fn step(at: usize, described: &DescribedStatement, values: Vec<EncodedValue>) -> Self {
        Self { sql: described.sql.clone(), values, purpose: QueryPurpose::Step(at) }
    }

    /// A `DO` block takes no parameters, so it fetches `input` from a cursor.
    pub(super) fn block(sql: String, input: Vec<Option<String>>, purpose: QueryPurpose) -> [Self; 2] {
        let declare = format!("DECLARE \"{INPUT}\" NO SCROLL CURSOR FOR SELECT $1");
        [
            Self { sql: declare, values: vec![EncodedValue::Array(input)], purpose },
            Self { sql, values: Vec::new(), purpose },
        ]
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QueryPurpose {
    /// This step.
    Step(usize),
    /// A PL/pgSQL block: many steps, or the check of their types.
    Block,
    /// The ledger's write; fails unless the ledger is as it was left.
    Guard,
    /// Any other statement of the sink's own.
    Setup,
}

/// Why a transaction did not commit.
pub(super) enum TransactionAbort {
    Failed(TransactionFailure),
    /// The statements must be described again and sent in smaller pieces.
    Retry,
}

impl From<TransactionFailure> for TransactionAbort {
    fn from(failure: TransactionFailure) -> Self {
        Self::Failed(failure)
    }
}

/// The same write, which fails (division by zero) unless it changes so many rows.
pub(super) fn must_change(write: &str, rows: u64) -> String {
    format!("WITH changed AS ({write} RETURNING 1) SELECT 1 / (count(*) = {rows})::int FROM changed")
}

/// `items` in the text form of an array.
pub(super) fn quoted_array(items: &[String]) -> String {
    let quoted = items.iter().map(|item| format!("\"{}\"", item.replace('\\', r"\\").replace('"', "\\\"")));
    format!("{{{}}}", quoted.collect::<Vec<_>>().join(","))
}

/// Statements that apply the URL's `settings` until the transaction ends.
pub(super) fn local(settings: &[(String, String)]) -> String {
    let set = |(name, value): &(String, String)| {
        [" SELECT pg_catalog.set_config(", &literal(name), ", ", &literal(value), ", true);"].concat()
    };
    settings.iter().map(set).collect()
}

/// Begins a transaction with the sink's settings, all local to it, on top of the URL's `settings`.
///
/// Commits must survive a crash of the server. A transaction whose relay has vanished must release its locks. A temporary table
/// must not hide the table that statements mean.
pub(super) fn begin(settings: &[(String, String)], timeout: Duration, read_only: bool) -> String {
    let mut sql = format!("BEGIN ISOLATION LEVEL READ COMMITTED{};", if read_only { " READ ONLY" } else { "" });
    sql.push_str(&local(settings));
    sql.push_str(LIFT_TRANSACTION_TIMEOUT);
    let (ms, detect) = (timeout.as_millis(), vanished::detect(timeout));
    // Writing into a String cannot fail.
    let _ = write!(
        sql,
        " SET LOCAL standard_conforming_strings = on; SET LOCAL client_min_messages = error; SET LOCAL TimeZone = 'UTC'; \
         SET LOCAL statement_timeout = {ms}; SET LOCAL lock_timeout = {ms}; SET LOCAL idle_in_transaction_session_timeout = {ms}; \
         {detect} SELECT set_config('search_path', concat_ws(', ', nullif(current_setting('search_path'), ''), 'pg_temp'), true), \
         CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END"
    );
    sql
}

/// Runs the messages in one transaction and commits it. After an error nothing of it stands.
pub(super) async fn commit(
    client: Arc<Client>,
    begin: String,
    messages: Vec<QueryMessage>,
) -> Result<(), TransactionAbort> {
    let begin = client.batch_execute(&begin).map(|begun| begun.map(|()| 0)).boxed();
    let sent = messages.iter().map(|message| send(&client, message).boxed());
    let mut parts: Vec<MaybeDone<_>> = std::iter::once(begin).chain(sent).map(maybe_done).collect();
    // Polled for the first time each is sent, or says why it cannot be; no answer is waited for.
    poll_fn(|context| {
        for part in &mut parts {
            let _ = Pin::new(part).poll(context);
        }
        Poll::Ready(())
    })
    .await;
    if !messages.iter().any(|message| message.purpose == QueryPurpose::Guard) {
        // Given up in the middle, it must not commit behind our back and then be repeated.
        join_all(parts.iter_mut()).await;
    }
    let failed = parts.iter().any(|part| matches!(part, MaybeDone::Done(Err(_))));
    let end = client.batch_execute(if failed { "ROLLBACK" } else { "COMMIT" });
    let ((), ended) = join(join_all(parts.iter_mut()).map(drop), end).await;
    let mut answers = parts.iter_mut().map(|part| Pin::new(part).take_output());
    if let Some(Some(Err(error))) = answers.next() {
        return Err(whole(&errors::sort(&error)).into());
    }
    for (message, answer) in messages.iter().zip(answers) {
        if let Some(Err(error)) = answer {
            return Err(verdict(message, &error));
        }
    }
    // In a transaction that has failed it is answered as if nothing was wrong: that was seen above.
    ended.map_err(|error| whole(&errors::sort(&error)).into())
}

/// Pipelines the messages in the open transaction and waits for all answers.
pub(super) async fn run(client: &Client, messages: &[QueryMessage]) -> Result<(), TransactionAbort> {
    let answers = in_order(messages.iter().map(|message| send(client, message)).collect()).await;
    messages.iter().zip(answers).try_for_each(|(message, answer)| answer.map(drop).map_err(|e| verdict(message, &e)))
}

/// Awaits all requests. The driver sends each when it is first polled, so the first poll is in their order.
pub(super) async fn in_order<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    let mut parts: Vec<_> = requests.into_iter().map(|request| Box::pin(maybe_done(request))).collect();
    poll_fn(|context| {
        for part in &mut parts {
            let _ = part.as_mut().poll(context);
        }
        Poll::Ready(())
    })
    .await;
    join_all(parts.iter_mut()).await;
    parts.iter_mut().filter_map(|part| part.as_mut().take_output()).collect()
}

async fn send(client: &Client, message: &QueryMessage) -> Result<u64, Error> {
    client.execute_typed(&message.sql, &typed(&message.values)).await
}

/// What an error means for the transaction.
fn verdict(message: &QueryMessage, error: &Error) -> TransactionAbort {
    match (message.purpose, errors::sort(error)) {
        (QueryPurpose::Block, SqlFault::Rejected(_)) => TransactionAbort::Retry,
        (QueryPurpose::Step(step), SqlFault::Rejected(rejection)) => TransactionFailure::Step(step, rejection).into(),
        (QueryPurpose::Guard, _) if error.code() == Some(&SqlState::DIVISION_BY_ZERO) => {
            TransactionFailure::Guard.into()
        }
        (_, fault) => whole(&fault).into(),
    }
}

pub(super) fn whole(fault: &SqlFault) -> TransactionFailure {
    match fault {
        SqlFault::Rejected(r) => TransactionFailure::Whole(r.clone()),
        SqlFault::Unavailable(u) => TransactionFailure::Unavailable(u.clone()),
    }
}

/// Transactions that were sent and are not all answered.
#[derive(Default)]
pub(super) struct PipelinedTransactions {
    answering: FuturesOrdered<BoxFuture<'static, Result<(), TransactionAbort>>>,
    answers: Vec<Result<(), TransactionAbort>>,
}

impl PipelinedTransactions {
    /// Sends one more.
    pub(super) async fn send(&mut self, client: &Arc<Client>, begin: String, messages: Vec<QueryMessage>) {
        let mut transaction = commit(Arc::clone(client), begin, messages).boxed();
        // It has to be sent now, before anything else is.
        let answer = poll_fn(|context| Poll::Ready(transaction.as_mut().poll(context))).await;
        let transaction = match answer {
            Poll::Ready(answer) => std::future::ready(answer).boxed(),
            Poll::Pending => transaction,
        };
        self.answering.push_back(transaction);
        // The driver is a task of its own, which runs on this thread next, and sends it only then.
        self.during(tokio::task::yield_now()).await;
    }

    /// Does something else meanwhile. Answers are taken all the while: the driver reads no others before.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        poll_fn(|context| {
            while let Poll::Ready(Some(answer)) = Pin::new(&mut self.answering).poll_next(context) {
                self.answers.push(answer);
            }
            work.as_mut().poll(context)
        })
        .await
    }

    /// All answers, in turn.
    pub(super) async fn answers(mut self) -> Vec<Result<(), TransactionAbort>> {
        while let Some(answer) = self.answering.next().await {
            self.answers.push(answer);
        }
        self.answers
    }
}
