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
    let args = wire::encode_all(&step.values).map_err(|rejection| TransactionFailure::Step(0, rejection))?;
    let busy = |why: &str| TransactionFailure::Unavailable(Unavailable::new(UnavailableKind::Busy, why));
    let (began, mut stream) = (clock::instant(), HranaStream::default());
    let elapsed = || clock::instant().duration_since(began);
    let locked = timeout(limit / 4, lock(client, &mut stream)).await;
    locked.map_err(|_| busy("the write lock was not granted in time"))?.map_err(TransactionFailure::Unavailable)?;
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
        return Err(TransactionFailure::Step(0, timeouts::stopped(limit, "the server did not answer")));
    };
    // A failure that may be the result's is classified when the statement is applied.
    let answer =
        answer.or_else(|refusal| if refusal.may_be_due_to_result() { Ok(Vec::new()) } else { Err(refusal.why) });
    if answer.map_err(TransactionFailure::Unavailable)?.first().is_some_and(has_timed_out) {
        return Err(TransactionFailure::Step(
            0,
            timeouts::stopped(elapsed(), "the server's transaction timeout was reached"),
        ));
    }
    if elapsed() > limit / 2 { Err(busy("a slow statement finished its trial and will be sent again")) } else { Ok(()) }
}

async fn lock(client: &HranaClient, stream: &mut HranaStream) -> Result<(), Unavailable> {
    let begin = [StreamRequest::Execute { stmt: Stmt::plain("BEGIN IMMEDIATE") }];
    match client.pipeline(stream, &begin).await.map_err(|refusal| refusal.why)?.pop() {
        Some(StreamResult::Error { error }) => {
            Err(errors::unavailable(&HranaError { message: client.clean_text(&error.message), ..error }))
        }
        _ => Ok(()),
    }
}

/// Whether the server ended the transaction while the statement ran.
fn has_timed_out(outcome: &StreamResult) -> bool {
    let is_timeout = |error: &HranaError| errors::unavailable(error).kind == UnavailableKind::Timeout;
    match outcome {
        StreamResult::Error { error } => is_timeout(error),
        StreamResult::Ok { response: StreamResponse::Batch { result } } => {
            matches!(&result.step_errors[..], [None, rest @ ..] if rest.iter().flatten().any(is_timeout))
        }
        StreamResult::Ok { .. } => false,
    }
}
