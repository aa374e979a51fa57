//! Takes a lane in a SQL destination's ledger, and reads that ledger.
//!
//! Invariant: nothing is written to a ledger that contradicts the outbox, as far as that shows without the log.

use litepost_core::{RetryHint, Unavailable, UnavailableKind, hint};
use litepost_engine::recovery::{self, Ledger, OutboxEvidence};
use litepost_sql::SqlFault;
use litepost_sql::ledger::records::{RecordBounds, probes};
use litepost_sql::ledger::{self, LedgerClaim, LedgerStatement, LedgerStatements};

use super::session::{InternalStatement, QueryRows};
use super::{SchemaConnection, SqlSinkOptions, records, unavailable};
use crate::clock;
use crate::sink::{LedgerSelector, SinkContext};

/// For [`ledger::whole`]'s argument `with_events`.
const WITHOUT_EVENTS: bool = false;
/// For [`run_statements`], when it only writes.
const NO_QUERIES: &[LedgerStatement] = &[];
/// For [`write_and_read`], when it only reads.
const NO_WRITES: &[LedgerStatement] = &[];

/// Takes the lane in the destination's ledger, and reads that ledger. Afterwards no older lease can commit.
pub(crate) async fn claim(
    connection: &mut impl SchemaConnection,
    context: &SinkContext,
    options: &SqlSinkOptions,
) -> Result<LedgerClaim, Unavailable> {
    let statements = LedgerStatements::new(context, connection.dialect());
    let outbox = OutboxEvidence::of_lane(context);
    let now_ms = clock::wall().0;

    // Read first, so that nothing is written to a ledger that contradicts the outbox.
    let ledger_with_records = read_with_records(connection, context, options).await?;
    let has_records_table = ledger_with_records.is_some();
    let ledger_before_claim = match ledger_with_records {
        Some(ledger) => ledger,
        None => read_or_create_ledger(connection, context, options).await?,
    };
    recovery::require_no_conflict(context, &ledger_before_claim)?;

    // Create what is missing: the optional table with a record of each applied transaction, and the lane's row.
    let keeps_records = has_records_table || records::prepare(connection, options).await?;
    if ledger_before_claim.row(context.epoch, context.generation, context.lane.index).is_none() {
        run_statements(connection, &[statements.insert(now_ms)?], NO_QUERIES).await.map_err(unavailable)?;
    }

    // Claim the row and read the ledger again. The claim also syncs a transaction of ours that did not wait for the
    // disk. The ledger's rows are the last answer, and the records' bounds the one before it.
    let bounds_query = keeps_records.then(|| RecordBounds::query(context, connection.dialect()));
    let without_other_epochs = None;
    let queries =
        bounds_query.into_iter().chain([statements.read(without_other_epochs)]).collect::<Result<Vec<_>, _>>()?;
    let mut answers = run_all(connection, &statements.claim()?, &queries).await.map_err(unavailable)?;
    let mut ledger = Ledger::read(&answers.pop().unwrap_or_default());
    recovery::require_no_conflict(context, &ledger)?;

    // Add the entries that the lane's row lacks. If earlier epochs matter, fence their relays and read their rows.
    let lane_row = ledger.row(context.epoch, context.generation, context.lane.index).ok_or_else(ledger::changed)?;
    let watermark = lane_row.mark.watermark();
    let writes = outbox.missing_entries(lane_row).into_iter().map(|entry| statements.add(&entry, now_ms));
    let writes = writes.chain(outbox.inherits_after().map(|_| statements.fence_earlier_epochs()));
    let writes = writes.collect::<Result<Vec<_>, _>>()?;
    if !writes.is_empty() {
        ledger = write_and_read(connection, &writes, statements.read(outbox.inherits_after())?).await?;
    }

    // Load the remaining evidence of applied events: from rows that a repair has lost track of (strays), from the
    // outbox's first origin, and from the records.
    if let Some(query) = statements.strays()? {
        let stray_rows = connection.ask(&query.sql, &query.values).await.map_err(unavailable)?;
        LedgerStatements::add_strays(&mut ledger, &stray_rows);
    }
    if let Some(query) = statements.read_first_origin()? {
        ledger.of_first_origin = write_and_read(connection, NO_WRITES, query).await?.rows;
    }
    records::read(connection, context, &mut ledger).await?;

    let records = match answers.pop().filter(|_| keeps_records) {
        Some(bounds_rows) => {
            records::truncate_after_watermark(connection, context, RecordBounds::read(&bounds_rows), watermark).await?
        }
        None => None,
    };
    Ok(LedgerClaim { ledger, records, period_ms: options.retain_ledger_ms })
}

/// Deletes old ledger rows with the `writes` from [`ledger::LedgerState::take_cleanup`]. A refusal is only logged.
pub(crate) async fn clean_up(
    connection: &mut impl SchemaConnection,
    context: &SinkContext,
    writes: &[LedgerStatement],
) -> Result<(), Unavailable> {
    if writes.is_empty() {
        return Ok(());
    }

    match run_statements(connection, writes, NO_QUERIES).await.map_err(unavailable) {
        Err(outage) if outage.kind == UnavailableKind::Denied => {
            tracing::warn!(destination = %context.destination, "cannot delete old rows of the ledger; check the relay's privileges on its tables");
            Ok(())
        }
        result => result.map(drop),
    }
}

/// See [`crate::sink::LedgerAccess::read`]. It is empty if a table is missing.
pub(crate) async fn read_ledger(
    connection: &mut impl SchemaConnection,
    selector: &LedgerSelector,
    with_events: bool,
) -> Result<Ledger, Unavailable> {
    let query = ledger::whole(selector, with_events, connection.dialect())?;
    match connection.ask(&query.sql, &query.values).await {
        // A missing table is a rejection that holds.
        Err(SqlFault::Rejected(rejection)) if rejection.retry == RetryHint::Hold => Ok(Ledger::default()),
        rows => Ok(Ledger::read(&rows.map_err(unavailable)?)),
    }
}

/// Reads the ledger, and checks its optional table of transaction records in the same round trip. `None` if records are
/// disabled, or if that table or one of the ledger's own two is unusable.
async fn read_with_records(
    connection: &mut impl SchemaConnection,
    context: &SinkContext,
    options: &SqlSinkOptions,
) -> Result<Option<Ledger>, Unavailable> {
    if options.retain_ledger_ms == 0 {
        return Ok(None);
    }

    // The probes change nothing, and fail unless the relay may write the table of records.
    let probes = probes(connection.dialect())?;
    let query = ledger::whole(&context.ledger_of(), WITHOUT_EVENTS, connection.dialect())?;
    let rows = records::none_if_refused(run_statements(connection, &probes, &[query]).await)?;
    Ok(rows.map(|rows| Ledger::read(&rows)))
}

/// Reads the ledger, and creates it if a table is missing.
async fn read_or_create_ledger(
    connection: &mut impl SchemaConnection,
    context: &SinkContext,
    options: &SqlSinkOptions,
) -> Result<Ledger, Unavailable> {
    let query = ledger::whole(&context.ledger_of(), WITHOUT_EVENTS, connection.dialect())?;
    let rows = match connection.ask(&query.sql, &query.values).await {
        // A missing table is a rejection that holds.
        Err(SqlFault::Rejected(rejection)) if rejection.retry == RetryHint::Hold && options.may_create_ledger() => {
            connection.define(ledger::schema(connection.dialect())).await.map_err(unavailable)?;
            connection.ask(&query.sql, &query.values).await
        }
        Err(SqlFault::Rejected(rejection)) if rejection.retry == RetryHint::Hold => {
            let message = format!("the destination has no ledger ({})", rejection.message);
            let hint = hint!(
                "; set auto_schema = true, or run the SQL from `litepost schema --target {}`",
                context.destination
            );
            return Err(Unavailable::new(UnavailableKind::Denied, message).with_hint(hint));
        }
        rows => rows,
    };
    Ok(Ledger::read(&rows.map_err(unavailable)?))
}

/// Runs `writes`, and then reads the ledger with `query`.
async fn write_and_read(
    connection: &mut impl SchemaConnection,
    writes: &[LedgerStatement],
    query: LedgerStatement,
) -> Result<Ledger, Unavailable> {
    Ok(Ledger::read(&run_statements(connection, writes, &[query]).await.map_err(unavailable)?))
}

/// Runs `writes` and then `queries`, and returns the rows of the last statement.
pub(super) async fn run_statements(
    connection: &mut impl SchemaConnection,
    writes: &[LedgerStatement],
    queries: &[LedgerStatement],
) -> Result<QueryRows, SqlFault> {
    Ok(run_all(connection, writes, queries).await?.pop().unwrap_or_default())
}

/// Runs `writes` and then `queries`, in one round trip where the target allows.
async fn run_all(
    connection: &mut impl SchemaConnection,
    writes: &[LedgerStatement],
    queries: &[LedgerStatement],
) -> Result<Vec<QueryRows>, SqlFault> {
    let writes = writes.iter().map(|write| InternalStatement::Execute((&write.sql, write.values.clone())));
    let queries = queries.iter().map(|query| InternalStatement::Query((&query.sql, query.values.clone())));
    let requests: Vec<_> = writes.chain(queries).collect();
    connection.ask_all(&requests).await
}
