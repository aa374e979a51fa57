//! Takes a lane in a SQL destination's ledger, and reads that ledger.
//!
//! Invariant: nothing is written to a ledger that contradicts the outbox, as far as that shows without the log.

use litepost_core::{RetryHint, Unavailable, UnavailableKind};
use litepost_engine::recovery::{self, Ledger, OutboxEvidence};
use litepost_sql::SqlFault;
use litepost_sql::ledger::records::{RecordBounds, probes};
use litepost_sql::ledger::{self, LedgerClaim, LedgerStatement, LedgerStatements};

use super::session::{InternalStatement, QueryRows};
use super::{SchemaConnection, SqlSinkOptions, records, unavailable};
use crate::clock;
use crate::sink::{LedgerSelector, SinkContext};

/// Afterwards no older lease can commit.
pub(crate) async fn claim(
    target: &mut impl SchemaConnection,
    context: &SinkContext,
    options: &SqlSinkOptions,
) -> Result<LedgerClaim, Unavailable> {
    let (statements, outbox, now) =
        (LedgerStatements::new(context, target.dialect()), OutboxEvidence::of_lane(context), clock::wall().0);
    let with_records = read_with_records(target, context, options).await?;
    let has_records = with_records.is_some();
    let before = match with_records {
        Some(ledger) => ledger,
        None => find_or_create(target, context, options).await?,
    };
    recovery::require_no_conflict(context, &before)?;
    let keeps_records = has_records || records::prepare(target, options).await?;
    if before.row(context.epoch, context.generation, context.lane.index).is_none() {
        run(target, &[statements.insert(now)?], &[]).await.map_err(unavailable)?;
    }
    // The claim also syncs a transaction of ours that did not wait for the disk.
    let ends = keeps_records.then(|| RecordBounds::query(context, target.dialect()));
    let queries = ends.into_iter().chain([statements.read(None)]).collect::<Result<Vec<_>, _>>()?;
    let mut answers = run_all(target, &statements.claim()?, &queries).await.map_err(unavailable)?;
    let mut ledger = Ledger::read(&answers.pop().unwrap_or_default());
    recovery::require_no_conflict(context, &ledger)?;

    let own = ledger.row(context.epoch, context.generation, context.lane.index).ok_or_else(ledger::changed)?;
    let watermark = own.mark.watermark();
    let writes = outbox.missing_entries(own).into_iter().map(|entry| statements.add(&entry, now));
    let writes = writes.chain(outbox.inherits_after().map(|_| statements.fence_earlier_epochs()));
    let writes = writes.collect::<Result<Vec<_>, _>>()?;
    if !writes.is_empty() {
        ledger = write_and_read(target, &writes, statements.read(outbox.inherits_after())?).await?;
    }
    if let Some(query) = statements.strays()? {
        LedgerStatements::add_strays(&mut ledger, &target.ask(&query.sql, &query.values).await.map_err(unavailable)?);
    }
    if let Some(query) = statements.read_first_origin()? {
        ledger.of_first_origin = write_and_read(target, &[], query).await?.rows;
    }
    records::read(target, context, &mut ledger).await?;
    let records = match answers.pop().filter(|_| keeps_records) {
        Some(ends) => records::continue_from(target, context, RecordBounds::read(&ends), watermark).await?,
        None => None,
    };
    Ok(LedgerClaim { ledger, records, period_ms: options.retain_ledger_ms })
}

/// Runs the result of [`ledger::LedgerState::take_cleanup`].
pub(crate) async fn clean_up(
    target: &mut impl SchemaConnection,
    context: &SinkContext,
    writes: &[LedgerStatement],
) -> Result<(), Unavailable> {
    if writes.is_empty() {
        return Ok(());
    }
    match run(target, writes, &[]).await.map_err(unavailable) {
        Err(why) if why.kind == UnavailableKind::Denied => {
            tracing::warn!(destination = %context.destination, "cannot delete old rows of the ledger; check the relay's privileges on its tables");
            Ok(())
        }
        done => done.map(drop),
    }
}

/// See [`crate::sink::SinkFactory::whole_ledger`]. It is empty if a table is missing.
pub(crate) async fn read_ledger(
    target: &mut impl SchemaConnection,
    owner: &LedgerSelector,
    with_events: bool,
) -> Result<Ledger, Unavailable> {
    let query = ledger::whole(owner, with_events, target.dialect())?;
    match target.ask(&query.sql, &query.values).await {
        Err(SqlFault::Rejected(r)) if r.retry == RetryHint::Hold => Ok(Ledger::default()),
        rows => Ok(Ledger::read(&rows.map_err(unavailable)?)),
    }
}

/// Reads the ledger in one round trip, if all three tables are usable.
async fn read_with_records(
    target: &mut impl SchemaConnection,
    context: &SinkContext,
    options: &SqlSinkOptions,
) -> Result<Option<Ledger>, Unavailable> {
    if options.retain_ledger_ms == 0 {
        return Ok(None);
    }
    let (probes, query) = (probes(target.dialect())?, ledger::whole(&context.ledger_of(), false, target.dialect())?);
    Ok(records::unless_refused(run(target, &probes, &[query]).await)?.map(|rows| Ledger::read(&rows)))
}

/// Reads the ledger, and creates it if a table is missing.
async fn find_or_create(
    target: &mut impl SchemaConnection,
    context: &SinkContext,
    options: &SqlSinkOptions,
) -> Result<Ledger, Unavailable> {
    let query = ledger::whole(&context.ledger_of(), false, target.dialect())?;
    let rows = match target.ask(&query.sql, &query.values).await {
        Err(SqlFault::Rejected(r)) if r.retry == RetryHint::Hold && options.may_create_ledger() => {
            target.define(ledger::schema(target.dialect())).await.map_err(unavailable)?;
            target.ask(&query.sql, &query.values).await
        }
        Err(SqlFault::Rejected(r)) if r.retry == RetryHint::Hold => {
            let message = format!(
                "the destination has no ledger ({}); set auto_schema = true, or run the SQL from `litepost schema --target {}`",
                r.message, context.destination
            );
            return Err(Unavailable::new(UnavailableKind::Denied, message));
        }
        rows => rows,
    };
    Ok(Ledger::read(&rows.map_err(unavailable)?))
}

async fn write_and_read(
    target: &mut impl SchemaConnection,
    writes: &[LedgerStatement],
    query: LedgerStatement,
) -> Result<Ledger, Unavailable> {
    Ok(Ledger::read(&run(target, writes, &[query]).await.map_err(unavailable)?))
}

/// The last answer of [`run_all`].
pub(super) async fn run(
    target: &mut impl SchemaConnection,
    writes: &[LedgerStatement],
    queries: &[LedgerStatement],
) -> Result<QueryRows, SqlFault> {
    Ok(run_all(target, writes, queries).await?.pop().unwrap_or_default())
}

/// Runs `writes` and then `queries`, in one round trip where the target allows.
async fn run_all(
    target: &mut impl SchemaConnection,
    writes: &[LedgerStatement],
    queries: &[LedgerStatement],
) -> Result<Vec<QueryRows>, SqlFault> {
    let writes = writes.iter().map(|write| InternalStatement::Execute((&write.sql, write.values.clone())));
    let requests: Vec<_> = writes
        .chain(queries.iter().map(|query| InternalStatement::Query((&query.sql, query.values.clone()))))
        .collect();
    target.ask_all(&requests).await
}
