//! Finds out whether a lane can keep [records], and reads those of other epochs.
//!
//! Invariant: a missing table or privilege never stops delivery.

use litepost_core::{BindValue, Unavailable, UnavailableKind};
use litepost_engine::recovery::{Ledger, LoadedRecords, OutboxEvidence};
use litepost_sql::SqlFault;
use litepost_sql::ledger::records::{self, RecordBounds, RecordQueries};
use litepost_sql::ledger::{integer, text};

use super::claim::run;
use super::{SchemaConnection, SqlSinkOptions};
use crate::inspect::InspectionFinding;
use crate::sink::SinkContext;

/// A page of records has about this many bytes of events, and at most this many rows.
const PAGE: (usize, usize) = (1 << 20, 10_000);

/// `None` if the target refuses the statement, because the table or a privilege is missing.
pub(super) fn unless_refused<T>(answer: Result<T, SqlFault>) -> Result<Option<T>, Unavailable> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(SqlFault::Unavailable(why)) if why.kind != UnavailableKind::Denied => Err(why),
        Err(_) => Ok(None),
    }
}

/// Whether the lane can keep records. Creates the table if necessary.
pub(super) async fn prepare(target: &mut impl SchemaConnection, options: &SqlSinkOptions) -> Result<bool, Unavailable> {
    if options.retain_ledger_ms == 0 {
        return Ok(false);
    }
    let probes = records::probes(target.dialect())?;
    let is_usable = unless_refused(run(target, &probes, &[]).await)?.is_some();
    if is_usable || !options.may_create_ledger() {
        return Ok(is_usable);
    }
    // If it fails, another lane may have created the table.
    unless_refused(target.define(records::schema(target.dialect())).await)?;
    Ok(unless_refused(run(target, &probes, &[]).await)?.is_some())
}

/// Deletes the records beyond `watermark`. `None` if that is refused, and the lane must keep none.
pub(super) async fn continue_from(
    target: &mut impl SchemaConnection,
    context: &SinkContext,
    kept: RecordBounds,
    watermark: i64,
) -> Result<Option<RecordBounds>, Unavailable> {
    match kept.delete_foreign(context, watermark, target.dialect())? {
        Some(delete) => Ok(unless_refused(run(target, &[delete], &[]).await)?.map(|_| kept)),
        None => Ok(Some(kept)),
    }
}

/// Adds the records that the lane needs to `ledger`.
pub(super) async fn read(
    target: &mut impl SchemaConnection,
    context: &SinkContext,
    ledger: &mut Ledger,
) -> Result<(), Unavailable> {
    for wanted in OutboxEvidence::of_lane(context).wanted_records(ledger) {
        let row = &mut ledger.rows[wanted.row];
        let reading = RecordQueries::new(context, row, wanted, target.dialect());
        match read_row(target, &reading).await? {
            Some(records) => row.records = records,
            None => break,
        }
    }
    Ok(())
}

async fn read_row(
    target: &mut impl SchemaConnection,
    reading: &RecordQueries,
) -> Result<Option<LoadedRecords>, Unavailable> {
    let (mut records, mut after, mut limit) = (LoadedRecords::default(), 0, 16);
    let Some(extent) = unless_refused(run(target, &[], &[reading.extent()?]).await)? else { return Ok(None) };
    let Some([BindValue::Integer(first), BindValue::Integer(positions)]) = extent.first().map(Vec::as_slice) else {
        return Ok(Some(records));
    };
    records.set_extent(*first, *positions);
    loop {
        let Some(page) = unless_refused(run(target, &[], &[reading.page(after, limit)?]).await)? else {
            return Ok(None);
        };
        let mut bytes = 1;
        for row in &page {
            let events = text(row.get(2));
            records.add(integer(row.get(1)), &events);
            (after, bytes) = (integer(row.first()), bytes + events.len());
        }
        if page.len() < limit {
            return Ok(Some(records));
        }
        limit = (limit * PAGE.0 / bytes).clamp(1, PAGE.1.min(limit * 8));
    }
}

/// What `check --connect` says about the table. It is no weakness that `--strict` refuses, because earlier releases had none.
pub(super) async fn inspect(
    target: &mut impl SchemaConnection,
    options: &SqlSinkOptions,
) -> Result<Option<InspectionFinding>, Unavailable> {
    let table = records::TABLE;
    if options.retain_ledger_ms == 0
        || unless_refused(target.ask(&format!("SELECT 1 FROM {table} WHERE 1 = 0"), &[]).await)?.is_some()
    {
        return Ok(None);
    }
    let ddl = records::schema(target.dialect()).split_whitespace().collect::<Vec<_>>().join(" ");
    let advice = format!(
        "without it, a restored outbox may leave events to check by hand. Run this, and grant SELECT, INSERT and DELETE on it: {ddl}"
    );
    Ok(Some(if options.may_create_ledger() {
        InspectionFinding::creates(format!("the table {table}, if it may; {advice}"))
    } else {
        InspectionFinding::found(format!("no usable table {table}; {advice}"))
    }))
}
