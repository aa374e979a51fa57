//! `dedupe = "outbox_seq"` in a SQLite file: the shared preparation of a table, over a connection that blocks.
//!
//! Called by the target inside its transaction, before an event speaks. Invariant: what is prepared in a transaction
//! that rolls back is forgotten by the caller.

use std::future::ready;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::{BindValue, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;
use litepost_sql::dialect::Dialect;
use litepost_sql::sqlite::errors::{self};
use rusqlite::Connection;

use super::{bind, ledger};
use crate::sql::shared::{
    EventsTable, InternalStatement, OutboxSeqNumbering, PlannedStatement, QueryRows, SchemaConnection, TakeoverVerdict,
    UnconfirmedHeader,
};

/// A connection whose futures are ready at once.
pub(super) struct BlockingConnection<'a>(pub(super) &'a Connection);

impl BlockingConnection<'_> {
    fn run(&self, sql: &str, values: &[BindValue]) -> Result<Vec<Vec<BindValue>>, SqlFault> {
        let mut statement = self.0.prepare(sql).map_err(|e| errors::compiling(&e, sql))?;
        for (at, value) in values.iter().enumerate() {
            if let Ok(value) = bind::to_sql(value, at + 1) {
                statement.raw_bind_parameter(at + 1, value)?;
            }
        }
        statement
            .raw_query()
            .mapped(ledger::values)
            .collect::<Result<_, _>>()
            .map_err(|e| errors::running(self.0, &e, sql))
    }
}

impl SchemaConnection for BlockingConnection<'_> {
    fn dialect(&self) -> Dialect {
        Dialect::Sqlite
    }

    fn ask<'a>(
        &'a mut self,
        sql: &'a str,
        values: &'a [BindValue],
    ) -> BoxFuture<'a, Result<Vec<Vec<BindValue>>, SqlFault>> {
        Box::pin(ready(self.run(sql, values)))
    }

    fn tell<'a>(&'a mut self, sql: &'a str, values: &'a [BindValue]) -> BoxFuture<'a, Result<(), SqlFault>> {
        Box::pin(ready(self.run(sql, values).map(|_| ())))
    }

    fn ask_all<'a>(
        &'a mut self,
        requests: &'a [InternalStatement<'a>],
    ) -> BoxFuture<'a, Result<Vec<QueryRows>, SqlFault>> {
        let run =
            |(InternalStatement::Query((sql, values)) | InternalStatement::Execute((sql, values))): &InternalStatement<'_>| self.run(sql, values);
        Box::pin(ready(requests.iter().map(run).collect()))
    }

    fn define(&mut self, ddl: &'static str) -> BoxFuture<'_, Result<(), SqlFault>> {
        Box::pin(ready(self.0.execute_batch(ddl).map_err(|e| errors::classify(&e))))
    }
}

/// Makes `table` ready, unless it is.
pub(super) fn prepare(
    db: &Connection,
    numbers: &mut OutboxSeqNumbering,
    table: &str,
    auto_schema: bool,
) -> Result<(), SqlFault> {
    if numbers.is_ready(table) {
        return Ok(());
    }
    finish(numbers.prepare(&mut BlockingConnection(db), table, auto_schema)).map_err(SqlFault::Unavailable)?
}

/// Creates or checks the events table, if there is one.
pub(super) fn prepare_events_table(db: &Connection, table: Option<&EventsTable>) -> Result<(), Unavailable> {
    let Some(table) = table else { return Ok(()) };
    finish(table.prepare(&mut BlockingConnection(db)))?
}

/// Whether sqloutbox has already applied the statement.
pub(super) fn was_applied(
    db: &Connection,
    numbers: &mut OutboxSeqNumbering,
    event: &UnconfirmedHeader,
    planned: &PlannedStatement,
) -> Result<bool, SqlFault> {
    match finish(numbers.takeover.check(&mut BlockingConnection(db), event, planned))
        .map_err(SqlFault::Unavailable)??
    {
        TakeoverVerdict::Pending => Ok(false),
        TakeoverVerdict::Applied => Ok(true),
        TakeoverVerdict::Ambiguous(rejection) => Err(SqlFault::Rejected(rejection)),
    }
}

/// The result of queries over [`BlockingConnection`].
pub(super) fn finish<T>(queries: impl Future<Output = T>) -> Result<T, Unavailable> {
    queries.now_or_never().ok_or_else(|| Unavailable::new(UnavailableKind::Server, "a SQLite query did not end"))
}
