//! Finds out whether a statement runs longer than a limit, on a server that has no request to stop it.
//!
//! Called by the session for a trial. The statement runs on a stream of its own that already holds the write lock, so none of its
//! time is a lock wait. Invariant: no COMMIT is ever sent on that stream, so an abandoned statement changes nothing.

use std::time::Duration;

use litepost_core::{Unavailable, UnavailableKind};
use litepost_sql::libsql::client::{HranaClient, HranaStream};
use litepost_sql::libsql::errors;
use litepost_sql::libsql::wire::{
    self, BatchStep, HranaError, StepCondition, Stmt, StmtBatch, StreamRequest, StreamResponse, StreamResult,
};
use tokio::time::timeout;

use crate::clock;
use crate::sql::shared::{PlannedStatement, TransactionFailure, timeouts};

/// Runs `step` and rolls it back. `Ok` if there is enough time left to apply it.
pub(super) async fn dry_run(
    client: &HranaClient,
    step: &PlannedStatement,
    limit: Duration,
) -> Result<(), TransactionFailure> {
    const STEP_INDEX: usize = 0;

    let args = wire::encode_all(&step.values).map_err(|rejection| TransactionFailure::Step(STEP_INDEX, rejection))?;
    let busy = |message: &str| TransactionFailure::Unavailable(Unavailable::new(UnavailableKind::Busy, message));
    let started_at = clock::instant();
    let mut stream = HranaStream::default();
    let elapsed = || clock::instant().duration_since(started_at);

    // Take the lock first, so that none of the statement's time is a lock wait.
    let lock_result = timeout(limit / 4, acquire_write_lock(client, &mut stream)).await;
    lock_result
        .map_err(|_| busy("the write lock was not granted in time"))?
        .map_err(TransactionFailure::Unavailable)?;

    let steps = vec![
        // Starts a transaction if the server has ended the first one.
        BatchStep { condition: None, stmt: Stmt::plain("SAVEPOINT litepost_trial") },
        BatchStep {
            condition: Some(StepCondition::Ok { step: 0 }),
            stmt: Stmt { args, ..Stmt::plain(&step.text.sql) },
        },
        BatchStep { condition: None, stmt: Stmt::plain("ROLLBACK") },
    ];
    let requests = [StreamRequest::Batch { batch: StmtBatch { steps } }, StreamRequest::Close];
    // sqld interrupts a statement when its request is dropped.
    let Ok(answer) = timeout(limit.saturating_sub(elapsed()), client.pipeline(&mut stream, &requests)).await else {
        return Err(TransactionFailure::Step(STEP_INDEX, timeouts::stopped(limit, "the server did not answer")));
    };

    // A failure that the statement's result may have caused is classified when the statement is applied.
    let results = match answer {
        Ok(results) => results,
        Err(refusal) if refusal.may_be_due_to_result() => Vec::new(),
        Err(refusal) => return Err(TransactionFailure::Unavailable(refusal.why)),
    };
    if results.first().is_some_and(has_timed_out) {
        let rejection = timeouts::stopped(elapsed(), "the server's transaction timeout was reached");
        return Err(TransactionFailure::Step(STEP_INDEX, rejection));
    }

    // The statement must now run a second time to be applied.
    if elapsed() > limit / 2 { Err(busy("a slow statement finished its trial and will be sent again")) } else { Ok(()) }
}

async fn acquire_write_lock(client: &HranaClient, stream: &mut HranaStream) -> Result<(), Unavailable> {
    let begin = [StreamRequest::Execute { stmt: Stmt::plain("BEGIN IMMEDIATE") }];
    match client.pipeline(stream, &begin).await.map_err(|refusal| refusal.why)?.pop() {
        Some(StreamResult::Error { error }) => {
            Err(errors::unavailable(&HranaError { message: client.clean_text(&error.message), ..error }))
        }
        _ => Ok(()),
    }
}

/// Whether the server ended the transaction while the statement ran.
fn has_timed_out(stream_result: &StreamResult) -> bool {
    let is_timeout = |error: &HranaError| errors::unavailable(error).kind == UnavailableKind::Timeout;
    match stream_result {
        StreamResult::Error { error } => is_timeout(error),
        StreamResult::Ok { response: StreamResponse::Batch { result } } => {
            // The first step, the savepoint, must have succeeded. Otherwise the statement never ran.
            let [None, later_errors @ ..] = &result.step_errors[..] else { return false };
            later_errors.iter().flatten().any(is_timeout)
        }
        StreamResult::Ok { .. } => false,
    }
}
