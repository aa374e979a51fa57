//! Moves a destination's ledger rows to another name, through a session.
//!
//! Called by the factories of the SQL servers. Invariant: all rows move in one transaction, or none.

use std::time::Duration;

use litepost_core::{RetryHint, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;

use super::claim::run_statements;
use super::engine::late;
use super::ledger::records;
use super::ledger::rename::{pending, writes};
use super::records::none_if_refused;
use super::session::{SqlSession, TransactionFailure, TransactionPlan};
use super::unavailable;
use crate::sink::LedgerSelector;

/// Moves a destination's ledger rows to the name `to` within the deadline, and closes the session.
pub(crate) async fn rename<S: SqlSession>(
    mut session: S,
    from: &LedgerSelector,
    to: &str,
    deadline: Duration,
) -> Result<(), Unavailable> {
    let move_rows = async {
        let rows_to_move_query = pending(from, session.dialect())?;
        match session.query(&rows_to_move_query.sql, &rows_to_move_query.values).await {
            Ok(rows) if !rows.is_empty() => {}
            Err(fault) if !matches!(&fault, SqlFault::Rejected(rejection) if rejection.retry == RetryHint::Hold) => {
                return Err(unavailable(fault));
            }
            // No rows, or no ledger yet: a missing table is a rejection with `Hold`.
            _ => return Ok(()),
        }

        // The table of transaction records is optional. The probes change nothing, and fail unless it is writable.
        let probes = records::probes(session.dialect())?;
        let has_records_table = none_if_refused(run_statements(&mut session, &probes, &[]).await)?.is_some();
        let ledger_writes = writes(from, to, has_records_table, session.dialect())?;
        // A plan's steps are the statements of events, and its guards the writes to the ledger.
        let plan = TransactionPlan { steps: &[], guards: &ledger_writes };
        session.apply(&plan).await.map_err(|failure| match failure {
            TransactionFailure::Unavailable(outage) => outage,
            TransactionFailure::Step(_, rejection) | TransactionFailure::Whole(rejection) => {
                unavailable(SqlFault::Rejected(rejection))
            }
            TransactionFailure::Guard => {
                Unavailable::new(UnavailableKind::Denied, "the destination refused to change the ledger")
            }
        })
    };

    let result = tokio::time::timeout(deadline, move_rows).await.unwrap_or_else(|_| Err(late(deadline)));
    session.close().await;
    result
}
