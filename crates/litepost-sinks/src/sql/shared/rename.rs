//! Moves a destination's ledger rows to another name, through a session.
//!
//! Called by the factories of the SQL servers. Invariant: all rows move in one transaction, or none.

use std::time::Duration;

use litepost_core::{RetryHint, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;

use super::claim::run;
use super::engine::late;
use super::ledger::records;
use super::ledger::rename::{pending, writes};
use super::records::unless_refused;
use super::session::{SqlSession, TransactionFailure, TransactionPlan};
use super::unavailable;
use crate::sink::LedgerSelector;

/// Moves the rows within the deadline, and closes the session.
pub(crate) async fn rename<S: SqlSession>(
    mut session: S,
    from: &LedgerSelector,
    to: &str,
    deadline: Duration,
) -> Result<(), Unavailable> {
    let moved = async {
        let query = pending(from, session.dialect())?;
        match session.query(&query.sql, &query.values).await {
            Ok(rows) if !rows.is_empty() => {}
            Err(fault) if !matches!(&fault, SqlFault::Rejected(r) if r.retry == RetryHint::Hold) => {
                return Err(unavailable(fault));
            }
            // No rows, or no ledger yet.
            _ => return Ok(()),
        }
        let probes = records::probes(session.dialect())?;
        let with_records = unless_refused(run(&mut session, &probes, &[]).await)?.is_some();
        let guards = writes(from, to, with_records, session.dialect())?;
        session.apply(&TransactionPlan { steps: &[], guards: &guards }).await.map_err(|failure| match failure {
            TransactionFailure::Unavailable(why) => why,
            TransactionFailure::Step(_, refused) | TransactionFailure::Whole(refused) => {
                unavailable(SqlFault::Rejected(refused))
            }
            TransactionFailure::Guard => {
                Unavailable::new(UnavailableKind::Denied, "the destination refused to change the ledger")
            }
        })
    };
    let moved = tokio::time::timeout(deadline, moved).await.unwrap_or_else(|_| Err(late(deadline)));
    session.close().await;
    moved
}
