//! What a driver has to offer so that the engine can deliver through it.

use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{BindValue, Rejection, Unavailable};
use litepost_sql::SqlFault;
use litepost_sql::dialect::Dialect;

use super::LedgerStatement;
use super::plan::PlannedStatement;

/// One connection.
pub(crate) trait SqlSession: Send {
    /// How the target reads SQL, as found at connect.
    fn dialect(&self) -> Dialect;

    /// Whether [`LedgerStatement::rows`] is checked before the commit. Without it, guards must fail by themselves.
    fn counts_rows(&self) -> bool {
        true
    }

    /// Whether `ON CONFLICT` can name a partial index.
    fn targets_partial_indexes(&self) -> bool {
        true
    }

    /// Runs the DDL of the ledger.
    fn create(&mut self, ddl: &'static str) -> BoxFuture<'_, Result<(), SqlFault>>;

    /// Runs one query by itself. Integers come back as integers, everything else as text.
    fn query<'a>(
        &'a mut self,
        sql: &'a str,
        values: &'a [BindValue],
    ) -> BoxFuture<'a, Result<Vec<Vec<BindValue>>, SqlFault>>;

    /// Runs one statement by itself; how many rows it changed.
    fn execute<'a>(&'a mut self, sql: &'a str, values: &'a [BindValue]) -> BoxFuture<'a, Result<u64, SqlFault>>;

    /// Runs `requests` in order up to the first that fails, and returns the rows of each. A session that can do so sends them in one
    /// round trip and one transaction.
    fn run_all<'a>(
        &'a mut self,
        requests: &'a [InternalStatement<'a>],
    ) -> BoxFuture<'a, Result<Vec<QueryRows>, SqlFault>> {
        Box::pin(async move {
            let mut answers = Vec::with_capacity(requests.len());
            for request in requests {
                answers.push(match request {
                    InternalStatement::Query((sql, values)) => self.query(sql, values).await?,
                    InternalStatement::Execute((sql, values)) => self.execute(sql, values).await.map(|_| Vec::new())?,
                });
            }
            Ok(answers)
        })
    }

    /// Runs all steps and all guards in one transaction, and commits it. On a failure other than
    /// [`TransactionFailure::Unavailable`] everything is undone and the session is as before.
    fn apply<'a>(&'a mut self, work: &'a TransactionPlan<'a>) -> BoxFuture<'a, Result<(), TransactionFailure>>;

    /// Does the same with one step, which is stopped or abandoned after `limit` and then rejected with
    /// [`super::timeouts::stopped`]. A lock wait must fail as `Busy` instead.
    fn apply_within<'a>(
        &'a mut self,
        work: &'a TransactionPlan<'a>,
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), TransactionFailure>>;

    /// Does the same with several, and need not wait for one to send the next. Each has guards that fail unless the one before
    /// has committed. Returns how many have, from the first one on; what has not is undone, and is to be tried by itself. Unless
    /// it is all of them, a crash of the target may still undo them, until the next commit. The default leaves all to that.
    fn apply_in_turn<'a>(&'a mut self, _works: &'a [TransactionPlan<'a>]) -> BoxFuture<'a, Result<usize, Unavailable>> {
        Box::pin(async { Ok(0) })
    }

    /// Closes the connection cleanly.
    fn close(&mut self) -> BoxFuture<'_, ()>;
}

pub(crate) type QueryRows = Vec<Vec<BindValue>>;

/// One of the sink's own statements, with its values.
#[derive(Clone, Debug)]
pub(crate) enum InternalStatement<'a> {
    Query((&'a str, Vec<BindValue>)),
    Execute((&'a str, Vec<BindValue>)),
}

#[derive(Debug)]
pub(crate) struct TransactionPlan<'a> {
    /// The events' statements, in order.
    pub(crate) steps: &'a [&'a PlannedStatement],
    /// The ledger's writes.
    pub(crate) guards: &'a [LedgerStatement],
}

#[derive(Debug)]
pub(crate) enum TransactionFailure {
    /// This step was refused; everything is undone.
    Step(usize, Rejection),
    /// Something was refused without saying which step did it (a deferred constraint at the commit); all undone.
    Whole(Rejection),
    /// A guard failed: the ledger is not as it was left. Everything is undone.
    Guard,
    /// The target cannot be used. Whether the transaction is committed is not known; the ledger will tell.
    Unavailable(Unavailable),
}
