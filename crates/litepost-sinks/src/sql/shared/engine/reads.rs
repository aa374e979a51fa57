//! Reads a ledger without changing it.

use std::time::Duration;

use litepost_core::{RetryHint, Unavailable, Value};
use litepost_sql::Fault;
use litepost_sql::ledger::{self, Guard, integer, text};
use litepost_store::lineage::Signature;
use litepost_store::out_of_order::Stamp;

use super::{Session, late, unavailable};
use crate::sink::{LedgerOf, LedgerRow};

/// What the ledger remembers of an outbox file, without changing anything; nothing when there is no ledger yet.
pub(crate) async fn look<S: Session>(
    mut session: S,
    who: &LedgerOf,
    deadline: Duration,
) -> Result<Vec<LedgerRow>, Unavailable> {
    let looked = async {
        // Either table may be missing: a crash can come between the two.
        let mut answers = [Vec::new(), Vec::new()];
        for (answer, (sql, values)) in answers.iter_mut().zip(ledger::look(who, session.dialect())?) {
            *answer = match session.query(&sql, &values).await {
                Ok(rows) => rows,
                Err(Fault::Rejected(r)) if r.retry == RetryHint::Hold => return Ok(Vec::new()),
                Err(fault) => return Err(unavailable(fault)),
            };
        }
        let [lanes, events] = answers;
        let lane = |value: Option<&Value>| u32::try_from(integer(value)).unwrap_or(u32::MAX);
        let row = |row: &Vec<Value>| LedgerRow {
            generation: integer(row.first()),
            lane: lane(row.get(1)),
            seq: integer(row.get(2)),
            token: integer(row.get(3)),
            hash: text(row.get(4)),
            events: Vec::new(),
        };
        let mut found: Vec<LedgerRow> = lanes.iter().map(row).collect();
        for event in events {
            let of = (integer(event.first()), lane(event.get(1)));
            if let Some(row) = found.iter_mut().find(|row| (row.generation, row.lane) == of) {
                row.events.push((integer(event.get(2)), text(event.get(3))));
            }
        }
        Ok(found)
    };
    let looked = tokio::time::timeout(deadline, looked).await.unwrap_or_else(|_| Err(late(deadline)));
    session.close().await;
    looked
}

/// See [`crate::sink::SinkFactory::signatures`].
pub(crate) async fn signatures<S: Session>(
    mut session: S,
    who: &LedgerOf,
    deadline: Duration,
) -> Result<Vec<Signature>, Unavailable> {
    let found = tokio::time::timeout(deadline, read_signatures(&mut session, who)).await;
    session.close().await;
    found.unwrap_or_else(|_| Err(late(deadline)))
}

/// See [`crate::sink::SinkFactory::stamps`].
pub(crate) async fn stamps<S: Session>(
    mut session: S,
    who: &LedgerOf,
    deadline: Duration,
) -> Result<Vec<Stamp>, Unavailable> {
    let found = tokio::time::timeout(deadline, read_stamps(&mut session, who)).await;
    session.close().await;
    found.unwrap_or_else(|_| Err(late(deadline)))
}

pub(super) async fn read_signatures<S: Session>(
    session: &mut S,
    who: &LedgerOf,
) -> Result<Vec<Signature>, Unavailable> {
    let query = ledger::signatures::query(who, session.dialect())?;
    Ok(ledger::signatures::read(&rows(session, &query).await?))
}

pub(super) async fn read_stamps<S: Session>(session: &mut S, who: &LedgerOf) -> Result<Vec<Stamp>, Unavailable> {
    let query = ledger::stamps::query(who, session.dialect())?;
    Ok(ledger::stamps::read(&rows(session, &query).await?))
}

/// No rows if there is no ledger yet.
async fn rows<S: Session>(session: &mut S, query: &Guard) -> Result<Vec<Vec<Value>>, Unavailable> {
    match session.query(&query.sql, &query.values).await {
        Err(Fault::Rejected(r)) if r.retry == RetryHint::Hold => Ok(Vec::new()),
        rows => rows.map_err(unavailable),
    }
}
