//! One connection to MySQL or MariaDB: joins equal INSERTs, runs a batch with its ledger in one transaction.
//!
//! Called by the engine. Invariant: a failed statement never leaves its transaction open or half committed; a value
//! that the server could not even receive is the event's fault and not the connection's.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{BindValue, Rejection, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;
use litepost_sql::dialect::{Dialect, MySqlModes, TableRef};
use litepost_sql::mysql::{MySqlUrl, errors};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Params, Value as My};

use super::compound::CompoundStatementWriter;
use super::prepared::PreparedStatementCache;
use super::tables::{self, TableCache};
use super::time_limit::{TimedResult, TransactionTimeLimit};
use super::transaction_commands::{ServerInfo, TransactionCommands};
use super::{ignore, types};
use crate::sql::shared::{PlannedStatement, SqlSession, TransactionFailure, TransactionPlan, timeouts};

/// Rows of a joined statement, largest first; the driver keeps each prepared.
const ROWS: [usize; 4] = [128, 32, 8, 2];
/// Fewer rows than this are no worse off among the statements of one message.
const ROWS_OF_THEIR_OWN: usize = 8;
/// The protocol counts parameters in 16 bits.
const PARAMETERS_MAX: usize = 16_384;
/// A joined statement stays below the smallest `max_allowed_packet` in use.
const JOINED_BYTES_MAX: usize = 512 * 1_024;

pub(super) struct MySqlSession {
    conn: Option<Conn>,
    url: MySqlUrl,
    batch_timeout: Duration,
    brackets: TransactionCommands,
    modes: MySqlModes,
    /// `max_allowed_packet`: what one statement with its values may take.
    packet_bytes_max: usize,
    /// `combine_statements`.
    combines: bool,
    /// Sends many statements at once, where the server can.
    compound: Option<CompoundStatementWriter>,
    tables: TableCache,
    prepared: PreparedStatementCache,
}

/// How often a transaction is begun again because a table's definition is new.
const DEFINITIONS_MAX: usize = 4;
/// What a packet holds beside values and text.
const PACKET_OVERHEAD_BYTES: usize = 1_024;

impl MySqlSession {
    /// Connects, and changes nothing in the session.
    pub(super) async fn connect(url: &MySqlUrl, batch_timeout: Duration, combines: bool) -> Result<Self, Unavailable> {
        let refused = |e: &mysql_async::Error| match errors::sort(e) {
            SqlFault::Unavailable(u) => u,
            SqlFault::Rejected(r) => Unavailable::new(UnavailableKind::Denied, format!("{} ({})", r.message, r.code)),
        };
        let mut conn = url.connect().await.map_err(|e| refused(&e))?;
        let server = ServerInfo::read(&mut conn, batch_timeout.as_secs().max(1)).await.map_err(|e| refused(&e))?;
        let packet = usize::try_from(server.max_allowed_packet).unwrap_or(usize::MAX);
        Ok(Self {
            conn: Some(conn),
            url: url.clone(),
            batch_timeout,
            brackets: server.commands,
            modes: server.modes,
            packet_bytes_max: packet.saturating_sub(PACKET_OVERHEAD_BYTES),
            combines,
            // Its statements are prepared by name, and stay in the server's session.
            compound: CompoundStatementWriter::of(&server.version, server.modes.no_backslash_escapes)
                .filter(|_| server.is_direct),
            tables: TableCache::default(),
            prepared: PreparedStatementCache::default(),
        })
    }

    /// A table among `names` whose engine knows no transactions, with its engine.
    pub(super) async fn without_rollback(&mut self, names: &[BindValue]) -> Result<Option<(String, String)>, SqlFault> {
        let places = vec!["?"; names.len()].join(", ");
        let sql = format!(
            "SELECT t.table_name, t.engine FROM information_schema.tables t JOIN information_schema.engines e ON e.engine = t.engine
             WHERE t.table_schema = DATABASE() AND e.transactions <> 'YES' AND t.table_name IN ({places})"
        );
        let rows = self.query(&sql, names).await?;
        let text = |value: Option<&BindValue>| match value {
            Some(BindValue::Text(text)) => text.clone(),
            _ => String::new(),
        };
        Ok(rows.first().map(|row| (text(row.first()), text(row.get(1)))))
    }

    /// What the server would not even receive is refused here: there it would cost the connection, again and again.
    fn must_fit(&self, step: &PlannedStatement) -> Result<(), Rejection> {
        let bytes = step.text.sql.len() + step.values.iter().map(weight).sum::<usize>();
        if bytes <= self.packet_bytes_max {
            return Ok(());
        }
        let message = format!(
            "the statement and its values have {bytes} bytes; the server accepts at most {} (max_allowed_packet)",
            self.packet_bytes_max
        );
        Err(Rejection::new("1153", message))
    }

    /// Refuses what the server would not take, or would change without a word.
    fn check(&mut self, step: &PlannedStatement) -> Result<(), Rejection> {
        self.must_fit(step)?;
        self.tables.check(step, self.brackets.is_mariadb)
    }

    pub(super) fn conn(&mut self) -> Result<&mut Conn, SqlFault> {
        self.conn.as_mut().ok_or_else(closed)
    }

    /// Executes steps from `at` on with one message; how many they were, if it was worth it. Which of them it was that failed
    /// is not known, and the first is named.
    async fn send_together(
        &mut self,
        steps: &[&PlannedStatement],
        at: usize,
    ) -> Result<Option<usize>, TransactionFailure> {
        let few = (at..steps.len()).take_while(|&next| next == at || run_length(steps, next) < ROWS_OF_THEIR_OWN);
        let bytes_max = self.packet_bytes_max.min(JOINED_BYTES_MAX);
        let message = self.compound.as_ref().and_then(|c| c.write(few.map(|next| steps[next]), bytes_max));
        let Some((sql, count)) = message else { return Ok(None) };
        for (index, step) in steps[at..at + count].iter().enumerate() {
            self.check(step).map_err(|r| TransactionFailure::Step(at + index, r))?;
        }
        if let Err(error) = self.conn().map_err(whole)?.query_drop(sql).await {
            if CompoundStatementWriter::is_not_taken(&error) {
                self.compound = None;
                return Err(TransactionFailure::Step(at, Rejection::hold("compound", error.to_string())));
            }
            return Err(of_step(errors::of_statement(&error), at));
        }
        Ok(Some(count))
    }

    /// All steps and guards, without begin and commit. With `join`, runs of equal INSERTs are joined, and others sent
    /// together.
    async fn run(&mut self, work: &TransactionPlan<'_>, join: bool) -> Result<(), TransactionFailure> {
        let steps = work.steps;
        let join = join && !steps.iter().any(|s| s.text.reads_last_id);
        let mut at = 0;
        while let Some(first) = steps.get(at) {
            let rows = if join { run_length(steps, at) } else { 1 };
            if join
                && rows < ROWS_OF_THEIR_OWN
                && let Some(sent) = self.send_together(steps, at).await?
            {
                at += sent;
                continue;
            }
            let mut values = Vec::with_capacity(rows * first.values.len());
            for (row, step) in steps.iter().skip(at).take(rows).enumerate() {
                self.check(step).map_err(|r| TransactionFailure::Step(at + row, r))?;
                values.extend(encode_all(&step.values).map_err(|r| TransactionFailure::Step(at + row, r))?);
            }
            let joined =
                first.text.insert.as_ref().filter(|_| rows > 1).map(|s| s.with_rows(rows, |out, _| out.push('?')));
            let sql = joined.as_deref().unwrap_or(&first.text.sql);
            self.prepare(sql, first, &values).await.map_err(|fault| of_step(fault, at))?;
            self.exec(sql, values).await.map_err(|fault| of_step(fault, at))?;
            let conn = self.conn().map_err(whole)?;
            if conn.get_warnings() > 0 && ignore::may_have_ignore(&first.text.sql) {
                ignore::reject_changed_values(conn, rows > 1).await.map_err(|fault| of_step(fault, at))?;
            }
            at += rows;
        }
        for guard in work.guards {
            let values = encode_all(&guard.values).map_err(TransactionFailure::Whole)?;
            let changed = self.exec(&guard.sql, values).await.map_err(whole)?;
            if guard.rows.is_some_and(|rows| rows != changed) {
                return Err(TransactionFailure::Guard);
            }
        }
        Ok(())
    }

    /// Only a direct MariaDB keeps statements across transactions.
    async fn prepare(&mut self, sql: &str, step: &PlannedStatement, values: &[My]) -> Result<(), SqlFault> {
        let Some(conn) = &mut self.conn else { return Err(closed()) };
        if self.compound.is_none() {
            let statement = self.prepared.prepare(conn, sql, step, values).await?;
            self.tables.check_spelling(step, statement.params()).map_err(SqlFault::Rejected)?;
        }
        Ok(())
    }

    async fn exec(&mut self, sql: &str, values: Vec<My>) -> Result<u64, SqlFault> {
        let params = if values.is_empty() { Params::Empty } else { Params::Positional(values) };
        let conn = self.conn()?;
        conn.exec_drop(sql, params).await.map_err(|e| errors::of_statement(&e))?;
        Ok(conn.affected_rows())
    }

    /// One transaction, begun again for as long as a table turns out to have changed.
    async fn transaction(
        &mut self,
        work: &TransactionPlan<'_>,
        join: bool,
        limit: Option<Duration>,
    ) -> Result<(), TransactionFailure> {
        let written = tables::target_tables(work.steps);
        // The record travels with the commit, so that it costs no round trip.
        let record = work.guards.last().filter(|last| last.is_record());
        let commit = record.and_then(|record| self.brackets.commit_after(record, self.modes));
        let work = &TransactionPlan {
            steps: work.steps,
            guards: &work.guards[..work.guards.len() - usize::from(commit.is_some())],
        };
        for _ in 0..DEFINITIONS_MAX {
            self.begin().await.map_err(whole)?;
            let ran = match limit {
                Some(limit) => self.run_limited(work, &written, limit).await,
                None => self.run_checked(work, &written, join).await,
            };
            if let Ok(false) = ran {
                self.bracket(|b| &b.rollback).await.map_err(whole)?;
                self.begin().await.map_err(whole)?;
                let Some(conn) = &mut self.conn else { return Err(whole(closed())) };
                let learnt = self.tables.read_missing_columns(conn, &written).await;
                self.end(learnt.map_err(TransactionFailure::Unavailable), whole).await?;
                continue;
            }
            let (Ok(_), Some(commit)) = (&ran, &commit) else { return self.end(ran.map(drop), whole).await };
            let Err(error) = self.conn().map_err(whole)?.query_drop(commit.as_str()).await else { return Ok(()) };
            return self.end(Err(whole(errors::sort(&error))), whole).await;
        }
        Err(TransactionFailure::Unavailable(Unavailable::new(
            UnavailableKind::Busy,
            "a table's definition keeps changing",
        )))
    }

    /// Everything between begin and commit; `false` if it must be undone because a table is not as it was known.
    async fn run_checked(
        &mut self,
        work: &TransactionPlan<'_>,
        written: &[&TableRef],
        join: bool,
    ) -> Result<bool, TransactionFailure> {
        if !self.are_current(written).await? {
            return Ok(false);
        }
        self.tables.require_rollback_support(work)?;
        if let (true, Some(compound), Some(conn)) = (join, &mut self.compound, &mut self.conn) {
            compound.prepare(conn, work.steps).await.map_err(whole)?;
        }
        let ran = self.run(work, join).await;
        let Some(conn) = &mut self.conn else { return Err(whole(closed())) };
        let are_typed = self.prepared.close(conn, ran.is_ok()).await.map_err(whole);
        Ok(ran.and(are_typed)? && self.are_current(written).await?)
    }

    /// The same under a time limit. What reaches it is undone even if it reports success, as an interrupted `SLEEP()` does.
    async fn run_limited(
        &mut self,
        work: &TransactionPlan<'_>,
        written: &[&TableRef],
        time: Duration,
    ) -> Result<bool, TransactionFailure> {
        let (url, settings) = (self.url.clone(), self.brackets.lock_timeout_sql(time));
        let conn = self.conn().map_err(whole)?;
        if let Some(settings) = &settings {
            conn.query_drop(settings.as_str()).await.map_err(|e| whole(errors::sort(&e)))?;
        }
        let limit = TransactionTimeLimit::new(conn, url, time).await;
        let stopped = |cause: &str| Err(TransactionFailure::Step(0, timeouts::stopped(time, cause)));
        let (answer, was_running) = match limit.enforce(self.run_checked(work, written, false)).await {
            // 3024 is MySQL's `max_execution_time`, which may be shorter.
            TimedResult::InTime(Err(TransactionFailure::Unavailable(why))) if why.message.ends_with("(3024)") => {
                return stopped(&why.message);
            }
            TimedResult::InTime(ran) => return ran,
            TimedResult::Late { answer, was_running } => (answer, was_running),
        };
        if answer.is_none() {
            // COMMIT was not sent, so the server rolls back when the statement ends.
            self.conn = None;
        }
        match answer {
            Some(Err(TransactionFailure::Unavailable(why))) if why.kind != UnavailableKind::Timeout => {
                Err(TransactionFailure::Unavailable(why))
            }
            _ if settings.is_none() && !was_running => {
                let message = "the statement timed out and may have been waiting for a lock";
                Err(TransactionFailure::Unavailable(Unavailable::new(UnavailableKind::Busy, message)))
            }
            Some(Err(TransactionFailure::Unavailable(why))) => stopped(&why.message),
            Some(_) => stopped("it was interrupted"),
            None => stopped("its connection was closed"),
        }
    }

    async fn are_current(&mut self, written: &[&TableRef]) -> Result<bool, TransactionFailure> {
        let Some(conn) = &mut self.conn else { return Err(whole(closed())) };
        self.tables.are_current(conn, written).await.map_err(TransactionFailure::Unavailable)
    }

    /// Commits the open transaction if `done` is a success, and rolls it back otherwise, also after a refused COMMIT.
    async fn end<T: Send, E: Send>(&mut self, done: Result<T, E>, error: fn(SqlFault) -> E) -> Result<T, E> {
        let ended = match done {
            Ok(value) => self.bracket(|b| &b.commit).await.map(|()| value).map_err(error),
            failed => failed,
        };
        if ended.is_err()
            && let Err(fault) = self.bracket(|b| &b.rollback).await
        {
            // The transaction may still be open: the connection must not be used again.
            self.conn = None;
            tracing::debug!(?fault, "cannot roll back");
        }
        ended
    }

    async fn bracket(&mut self, which: impl Fn(&TransactionCommands) -> &Vec<String> + Send) -> Result<(), SqlFault> {
        let Some(conn) = &mut self.conn else { return Err(closed()) };
        for message in which(&self.brackets) {
            conn.query_drop(message.as_str()).await.map_err(|e| errors::sort(&e))?;
        }
        Ok(())
    }

    /// Begins a transaction. No event is at fault if that fails.
    async fn begin(&mut self) -> Result<(), SqlFault> {
        self.bracket(|b| &b.begin).await.map_err(|fault| SqlFault::Unavailable(crate::sql::shared::unavailable(fault)))
    }
}

fn closed() -> SqlFault {
    SqlFault::Unavailable(Unavailable::new(UnavailableKind::Connect, "the connection is closed"))
}

fn of_step(fault: SqlFault, at: usize) -> TransactionFailure {
    match fault {
        SqlFault::Rejected(r) => TransactionFailure::Step(at, r),
        SqlFault::Unavailable(u) => TransactionFailure::Unavailable(u),
    }
}

fn whole(fault: SqlFault) -> TransactionFailure {
    match fault {
        SqlFault::Rejected(r) => TransactionFailure::Whole(r),
        SqlFault::Unavailable(u) => TransactionFailure::Unavailable(u),
    }
}

fn encode_all(values: &[BindValue]) -> Result<Vec<My>, Rejection> {
    values.iter().enumerate().map(|(at, value)| types::encode(value, at + 1)).collect()
}

/// How many steps from `at` on are the same plain INSERT and fit one statement.
fn run_length(steps: &[&PlannedStatement], at: usize) -> usize {
    let Some(first) = steps.get(at).filter(|s| s.text.insert.is_some()) else { return 1 };
    let params = first.values.len().max(1);
    let (mut run, mut bytes) = (0, 0);
    for step in steps.iter().skip(at).take(ROWS[0].min(PARAMETERS_MAX / params)) {
        bytes += step.values.iter().map(weight).sum::<usize>();
        if !Arc::ptr_eq(&step.text, &first.text) || (run > 0 && bytes > JOINED_BYTES_MAX) {
            break;
        }
        run += 1;
    }
    ROWS.into_iter().find(|&size| size <= run).unwrap_or(1)
}

fn weight(value: &BindValue) -> usize {
    match value {
        BindValue::Text(t)
        | BindValue::Decimal(t)
        | BindValue::Timestamp(t)
        | BindValue::Uuid(t)
        | BindValue::Json(t) => t.len() + 9,
        BindValue::Blob(bytes) => bytes.len() + 9,
        _ => 9,
    }
}

impl SqlSession for MySqlSession {
    fn dialect(&self) -> Dialect {
        Dialect::MySql(self.modes)
    }

    fn create(&mut self, ddl: &'static str) -> BoxFuture<'_, Result<(), SqlFault>> {
        Box::pin(async move { self.conn()?.query_drop(ddl).await.map_err(|e| errors::sort(&e)) })
    }

    fn query<'a>(
        &'a mut self,
        sql: &'a str,
        values: &'a [BindValue],
    ) -> BoxFuture<'a, Result<Vec<Vec<BindValue>>, SqlFault>> {
        Box::pin(async move {
            let params = Params::Positional(encode_all(values).map_err(SqlFault::Rejected)?);
            self.begin().await?;
            let rows = self.conn()?.exec(sql, params).await.map(types::decode).map_err(|e| errors::sort(&e));
            self.end(rows, |fault| fault).await
        })
    }

    fn execute<'a>(&'a mut self, sql: &'a str, values: &'a [BindValue]) -> BoxFuture<'a, Result<u64, SqlFault>> {
        Box::pin(async move {
            let values = encode_all(values).map_err(SqlFault::Rejected)?;
            self.begin().await?;
            let changed = async {
                // A new lane's ledger row has an empty hash.
                if let Some(setting) = self.brackets.allow_empty_strings.clone() {
                    self.conn()?.query_drop(setting).await.map_err(|e| errors::sort(&e))?;
                }
                self.exec(sql, values).await
            };
            let changed = changed.await;
            self.end(changed, |fault| fault).await
        })
    }

    fn apply<'a>(&'a mut self, work: &'a TransactionPlan<'a>) -> BoxFuture<'a, Result<(), TransactionFailure>> {
        Box::pin(async move {
            let answer = match self.transaction(work, self.combines, None).await {
                // Which statement it was, or which row of a joined one, is found by sending them one by one.
                Err(TransactionFailure::Step(..)) if self.combines => self.transaction(work, false, None).await,
                answer => answer,
            };
            if let (
                Some(compound),
                Some(conn),
                Err(TransactionFailure::Step(..) | TransactionFailure::Whole(_) | TransactionFailure::Guard),
            ) = (&mut self.compound, &mut self.conn, &answer)
            {
                // What cannot be told now is told by the next batch.
                let _ = compound.forget(conn).await;
            }
            answer
        })
    }

    fn apply_within<'a>(
        &'a mut self,
        work: &'a TransactionPlan<'a>,
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), TransactionFailure>> {
        Box::pin(async move {
            let answer = self.transaction(work, false, Some(limit)).await;
            if self.conn.is_none() && matches!(answer, Err(TransactionFailure::Step(..))) {
                let reopened = Self::connect(&self.url, self.batch_timeout, self.combines).await;
                *self = reopened.map_err(TransactionFailure::Unavailable)?;
            }
            answer
        })
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(conn) = self.conn.take() {
                // The server notices a closed socket too; a good-bye that fails costs nothing.
                let _ = conn.disconnect().await;
            }
        })
    }
}
