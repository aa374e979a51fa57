//! Finds out whether a lane can keep [records], and reads those of other epochs.
//!
//! Invariant: a missing table or privilege never stops delivery.

use litepost_core::{BindValue, Unavailable, UnavailableKind};
use litepost_engine::recovery::{Ledger, LoadedRecords, OutboxEvidence};
use litepost_sql::SqlFault;
use litepost_sql::ledger::records::{self, RecordBounds, RecordQueries};
use litepost_sql::ledger::{integer, text};

use super::claim::run_statements;
use super::{SchemaConnection, SqlSinkOptions};
use crate::inspect::InspectionFinding;
use crate::sink::SinkContext;

/// A page of records has about this many bytes of events.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_ROWS_MAX: usize = 10_000;

/// `None` if the target refuses the statement, because the table or a privilege is missing.
pub(super) fn none_if_refused<T>(answer: Result<T, SqlFault>) -> Result<Option<T>, Unavailable> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(SqlFault::Unavailable(outage)) if outage.kind != UnavailableKind::Denied => Err(outage),
        Err(_) => Ok(None),
    }
}

/// Whether the lane can write the optional table that records the events of each transaction. Creates it if necessary.
pub(super) async fn prepare(
    connection: &mut impl SchemaConnection,
    options: &SqlSinkOptions,
) -> Result<bool, Unavailable> {
    let are_records_disabled = options.retain_ledger_ms == 0;
    if are_records_disabled {
        return Ok(false);
    }

    // The probes change nothing, and fail unless the relay may write the table.
    let probes = records::probes(connection.dialect())?;
    let no_queries = &[];
    let is_usable = none_if_refused(run_statements(connection, &probes, no_queries).await)?.is_some();
    if is_usable || !options.may_create_ledger() {
        return Ok(is_usable);
    }

    // Probe again even if the creation is refused, because another lane may have created the table.
    none_if_refused(connection.define(records::schema(connection.dialect())).await)?;
    Ok(none_if_refused(run_statements(connection, &probes, no_queries).await)?.is_some())
}

/// Deletes the transaction records after the lane's `watermark`, which are not its own. Returns `bounds`, its oldest
/// and newest record, unchanged; `None` if the database refuses, and the lane must then write no records.
pub(super) async fn truncate_after_watermark(
    connection: &mut impl SchemaConnection,
    context: &SinkContext,
    bounds: RecordBounds,
    watermark: i64,
) -> Result<Option<RecordBounds>, Unavailable> {
    let no_queries = &[];
    // `delete_foreign` only builds the DELETE, if there is anything to delete.
    match bounds.delete_foreign(context, watermark, connection.dialect())? {
        Some(delete) => Ok(none_if_refused(run_statements(connection, &[delete], no_queries).await)?.map(|_| bounds)),
        None => Ok(Some(bounds)),
    }
}

/// Loads into `ledger` the records of which events each transaction has applied. Recovery wants them for the rows of
/// other epochs that went further than the outbox had recorded.
pub(super) async fn read(
    connection: &mut impl SchemaConnection,
    context: &SinkContext,
    ledger: &mut Ledger,
) -> Result<(), Unavailable> {
    for range in OutboxEvidence::of_lane(context).wanted_records(ledger) {
        let row = &mut ledger.rows[range.row];
        let queries = RecordQueries::new(context, row, range, connection.dialect());
        match read_records_of_row(connection, &queries).await? {
            Some(records) => row.records = records,
            // The table of records is optional, and the database refuses to read it.
            None => break,
        }
    }
    Ok(())
}

/// Loads a ledger row's transaction records, page by page. Each has its position, the previous position and the events
/// that were applied. `None` if the database refuses a query.
async fn read_records_of_row(
    connection: &mut impl SchemaConnection,
    queries: &RecordQueries,
) -> Result<Option<LoadedRecords>, Unavailable> {
    let no_writes = &[];

    // The extent is where the records start, and how many positions they span. Both are NULL if there are none.
    let mut records = LoadedRecords::default();
    let Some(extent) = none_if_refused(run_statements(connection, no_writes, &[queries.extent()?]).await)? else {
        return Ok(None);
    };
    let Some([BindValue::Integer(start_seq), BindValue::Integer(position_count)]) = extent.first().map(Vec::as_slice)
    else {
        return Ok(Some(records));
    };
    records.set_extent(*start_seq, *position_count);

    let mut after_seq = 0;
    let mut page_rows = 16;
    loop {
        let Some(page) =
            none_if_refused(run_statements(connection, no_writes, &[queries.page(after_seq, page_rows)?]).await)?
        else {
            return Ok(None);
        };

        // Starts at 1, because it is a divisor below.
        let mut page_bytes = 1;
        for row in &page {
            let previous_seq = integer(row.get(1));
            let events = text(row.get(2));
            records.add(previous_seq, &events);
            after_seq = integer(row.first());
            page_bytes += events.len();
        }
        if page.len() < page_rows {
            return Ok(Some(records));
        }

        // Aim for `PAGE_BYTES`, but grow at most eightfold.
        page_rows = (page_rows * PAGE_BYTES / page_bytes).clamp(1, PAGE_ROWS_MAX.min(page_rows * 8));
    }
}

/// What `check --connect` reports if the table that records each transaction's events is enabled but unusable. The
/// finding only informs, even with `--strict`, because earlier releases had no such table.
pub(super) async fn inspect(
    connection: &mut impl SchemaConnection,
    options: &SqlSinkOptions,
) -> Result<Option<InspectionFinding>, Unavailable> {
    let table = records::TABLE;
    // There is nothing to report if records are disabled, or if the table can be read.
    if options.retain_ledger_ms == 0
        || none_if_refused(connection.ask(&format!("SELECT 1 FROM {table} WHERE 1 = 0"), &[]).await)?.is_some()
    {
        return Ok(None);
    }

    let ddl = records::schema(connection.dialect()).split_whitespace().collect::<Vec<_>>().join(" ");
    let advice = format!(
        "without it, a restored outbox may leave events to check by hand. Run this, and grant SELECT, INSERT and DELETE on it: {ddl}"
    );
    Ok(Some(if options.may_create_ledger() {
        InspectionFinding::creates(format!("the table {table}, if it may; {advice}"))
    } else {
        InspectionFinding::found(format!("no usable table {table}; {advice}"))
    }))
}
