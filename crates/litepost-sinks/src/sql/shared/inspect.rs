//! A look at a SQL target: what a relay would create there, what is missing, what is weaker than the promise.
//!
//! Called by the SQL sinks' `inspect`. Invariant: only queries are sent; nothing is claimed, created or locked.

use std::time::Duration;

use litepost_core::{BindValue, RetryHint, Unavailable, hint};
use litepost_engine::recovery::{Ledger, LedgerConflict, OutboxEvidence, decide};
use litepost_sql::SqlFault;
use litepost_sql::dialect::{Dialect, ORIGIN_COLUMN, SEQ_COLUMN};
use litepost_store::LaneError;

use super::engine::late;
use super::ledger;
use super::options::SqlSinkOptions;
use super::outbox_seq::{self, SchemaConnection};
use super::session::SqlSession;
use super::unavailable;
use crate::inspect::InspectionFinding;
use crate::sink::SinkContext;

/// Looks through a session that is used for nothing else, within the deadline, and closes it.
pub(crate) async fn inspect<S: SqlSession>(
    mut session: S,
    context: &SinkContext,
    options: &SqlSinkOptions,
    deadline: Duration,
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let looked = tokio::time::timeout(deadline, findings(&mut session, context, options)).await;
    session.close().await;
    looked.unwrap_or_else(|_| Err(late(deadline)))
}

/// What is found.
pub(crate) async fn findings(
    target: &mut impl SchemaConnection,
    context: &SinkContext,
    options: &SqlSinkOptions,
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let mut found = Vec::new();
    if options.keeps_ledger() {
        ledger_of(target, context, options, &mut found).await?;
    } else {
        found.push(InspectionFinding::weaker(
            "dedupe = \"none\": a crash repeats the statements sent since the cursor was last saved",
            "set dedupe = \"ledger\" to apply every statement exactly once",
        ));
    }
    durability(target, &mut found).await?;
    if let Some(table) = options.rows(target.dialect(), context)? {
        found.push(table.inspect(target).await?);
    }
    for table in options.tables() {
        table_of(target, table, options, &mut found).await?;
    }
    Ok(found)
}

async fn ledger_of(
    target: &mut impl SchemaConnection,
    context: &SinkContext,
    options: &SqlSinkOptions,
    found: &mut Vec<InspectionFinding>,
) -> Result<(), Unavailable> {
    let mut missing = Vec::new();
    for table in ledger::TABLES {
        if !exists(target, table).await? {
            missing.push(table);
        }
    }
    let records = super::records::inspect(target, options).await?;
    if !missing.is_empty() {
        missing.extend(records.map(|_| ledger::records::TABLE));
        found.push(if options.may_create_ledger() {
            InspectionFinding::creates(format!("the ledger: {}", missing.join(", ")))
        } else {
            InspectionFinding::broken(
                format!("the destination has no ledger ({} missing), and auto_schema = false", missing.join(", ")),
                hint!("run the SQL from `litepost schema --target {}`, or set auto_schema = true", context.destination),
            )
        });
        return Ok(());
    }
    found.extend(records);
    let query = ledger::whole(&context.ledger_of(), false, target.dialect())?;
    match target.ask(&query.sql, &query.values).await {
        Ok(rows) => {
            // The other conflicts depend on the outbox's history, which a look does not have.
            let is_about_lanes = |conflict: &LedgerConflict| {
                matches!(conflict, LedgerConflict::OtherLanes { .. } | LedgerConflict::NewerLanes { .. })
            };
            let conflicts = decide(&OutboxEvidence::of_lane(context), &Ledger::read(&rows), None).conflicts();
            found.extend(
                conflicts
                    .into_iter()
                    .find(is_about_lanes)
                    .map(|conflict| InspectionFinding::broken(LaneError::from(conflict.error(context)).encode(), "")),
            );
        }
        Err(SqlFault::Rejected(r)) => found.push(InspectionFinding::broken(
            format!("the destination's ledger does not have the schema that this version expects: {}", r.message),
            hint!("compare it with the output of `litepost schema --target {}`", context.destination),
        )),
        Err(fault) => return Err(unavailable(fault)),
    }
    Ok(())
}

/// A server that forgets what it has confirmed.
async fn durability(target: &mut impl SchemaConnection, found: &mut Vec<InspectionFinding>) -> Result<(), Unavailable> {
    let (sql, weak, what, hint): (_, &[&str], _, _) = match target.dialect() {
        Dialect::Postgres => (
            "SELECT current_setting('fsync')",
            &["off"],
            "the server runs with fsync = off: a host crash may lose acknowledged statements",
            "set fsync = on in postgresql.conf",
        ),
        Dialect::MySql(_) => (
            "SELECT CAST(@@global.innodb_flush_log_at_trx_commit AS CHAR)",
            &["0", "2"],
            "the server runs with innodb_flush_log_at_trx_commit other than 1: a crash may lose acknowledged \
             statements",
            "set innodb_flush_log_at_trx_commit = 1",
        ),
        Dialect::Sqlite => return Ok(()),
    };
    // Not every server shows its settings to everybody.
    match target.ask(sql, &[]).await.ok().as_ref().and_then(|rows| rows.first()?.first()) {
        Some(BindValue::Text(value)) if weak.contains(&value.as_str()) => {
            found.push(InspectionFinding::weaker(what, hint));
        }
        Some(BindValue::Text(_)) => {}
        _ => found.push(InspectionFinding::found(
            "whether the server syncs its commits was not checked: it does not show that setting",
        )),
    }
    Ok(())
}

async fn table_of(
    target: &mut impl SchemaConnection,
    table: &str,
    options: &SqlSinkOptions,
    found: &mut Vec<InspectionFinding>,
) -> Result<(), Unavailable> {
    if !exists(target, table).await? {
        found.push(InspectionFinding::broken(
            format!("the destination has no table {table}: its statements stay pending until it exists"),
            "create it, or remove it from tables",
        ));
        return Ok(());
    }
    let Some(auto_schema) = options.outbox_seq(table) else { return Ok(()) };
    let columns = match outbox_seq::columns(target, table).await {
        Ok(columns) => columns,
        Err(fault) => return Err(unavailable(fault)),
    };
    let missing: Vec<&str> =
        [SEQ_COLUMN, ORIGIN_COLUMN].into_iter().filter(|name| !columns.iter().any(|c| c == name)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let what = format!("the table {table}: the columns {} and an index on them", missing.join(", "));
    found.push(if auto_schema {
        InspectionFinding::changes(what)
    } else {
        InspectionFinding::broken(
            format!("dedupe = \"outbox_seq\" requires a change to {what}, but auto_schema = false"),
            "add them (docs/switch-to-litepost/outbox-seq.md has the SQL), or set auto_schema = true",
        )
    });
    Ok(())
}

/// Whether statements that name `table` find one.
async fn exists(target: &mut impl SchemaConnection, table: &str) -> Result<bool, Unavailable> {
    let dialect = target.dialect();
    if dialect == Dialect::Sqlite {
        let sql = "SELECT 1 FROM sqlite_master WHERE type IN ('table', 'view') AND name = ?1 COLLATE NOCASE";
        return Ok(!target.ask(sql, &[BindValue::Text(table.to_owned())]).await.map_err(unavailable)?.is_empty());
    }
    let mut names = vec![dialect.quote(table), dialect.quote_path(table)];
    if dialect == Dialect::Postgres {
        // Unquoted, PostgreSQL's names are lower case.
        names.push(dialect.quote_path(&table.to_lowercase()));
    }
    for name in names.into_iter().flatten() {
        match target.ask(&format!("SELECT 1 FROM {name} WHERE 1 = 0"), &[]).await {
            Ok(_) => return Ok(true),
            Err(SqlFault::Rejected(r)) if r.retry == RetryHint::Hold => {}
            Err(fault) => return Err(unavailable(fault)),
        }
    }
    Ok(false)
}
