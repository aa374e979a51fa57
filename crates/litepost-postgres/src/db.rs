//! A blocking handle for the synchronous store traits. It borrows a pooled connection for each transaction.
//!
//! Invariants: no session state is used (no named statements, `SET`, `LISTEN` or session locks), so a pooler in transaction
//! mode works; a lost connection is replaced by the next call outside a transaction, and never inside one.

mod access;
mod batch;
mod connection;
mod pool;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures_util::future::{BoxFuture, join3};
use litepost_core::{Millis, Seq};
use litepost_store::{StoreError, clock};
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{Client, Error, Row, SimpleQueryMessage};

pub(crate) use self::access::DatabaseAccess;
use self::connection::ServerConnection;
pub(crate) use self::pool::ConnectionPurpose;
use self::pool::{BorrowedConnection, SILENT_SERVER_MESSAGE};
use crate::charset::Charset;

/// Opens a connection and spawns its task on the current runtime. The error must contain no secret.
pub type ConnectFn = Arc<dyn Fn() -> BoxFuture<'static, Result<Client, String>> + Send + Sync>;

/// The server ends the transaction if its client is silent, so that a frozen process keeps no lock.
const BEGIN_WRITE: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '5s'";

/// For a transaction that needs no statements before its own.
const NO_SETUP: &str = "";

const CLOSED_MESSAGE: &str = "the connection was closed";

/// A statement parameter, which knows its PostgreSQL type.
pub(crate) trait Param: Sync {
    fn with_type(&self) -> (&(dyn ToSql + Sync), Type);
}

macro_rules! params {
    ($($rust:ty => $postgres:ident,)*) => {$(
        impl Param for $rust {
            fn with_type(&self) -> (&(dyn ToSql + Sync), Type) {
                (self, Type::$postgres)
            }
        }
        impl Param for Option<$rust> {
            fn with_type(&self) -> (&(dyn ToSql + Sync), Type) {
                (self, Type::$postgres)
            }
        }
    )*};
}

params! {
    bool => BOOL,
    i64 => INT8,
    &str => TEXT,
    String => TEXT,
    &[u8] => BYTEA,
    Vec<u8> => BYTEA,
    Vec<i64> => INT8_ARRAY,
    Vec<&str> => TEXT_ARRAY,
    Vec<String> => TEXT_ARRAY,
}

/// The parameters of one statement.
pub(crate) type Params<'a> = &'a [&'a dyn Param];

/// The columns of a row as text.
pub(crate) type TextRow = Vec<Option<String>>;

/// Runs one statement or transaction at a time.
pub(crate) struct Db {
    name: String,
    access: Arc<DatabaseAccess>,
    purpose: ConnectionPurpose,
    /// The connection of the open transaction, unless it is lost.
    loan: RefCell<Option<BorrowedConnection>>,
    in_transaction: Cell<bool>,
    charset: Cell<Option<Charset>>,
    /// Whether [`Db::query_text_row`] tries [`Db::call_in_batch`] first.
    pub(crate) batches_with_other_outboxes: Cell<bool>,
}

impl fmt::Debug for Db {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Db").finish_non_exhaustive()
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        self.access.pool.remove_handle(self.access.login, self.purpose);
    }
}

impl Db {
    /// Creates a handle that borrows a pooled connection for each transaction. Fails if no connection can be had.
    pub(crate) fn open(
        access: &Arc<DatabaseAccess>,
        name: &str,
        purpose: ConnectionPurpose,
    ) -> Result<Self, StoreError> {
        // The pool keeps a login's connections only while it has handles. Dropping the `Db` removes this one.
        access.pool.add_handle(access.login, purpose);
        let db = Self {
            name: name.to_owned(),
            access: Arc::clone(access),
            purpose,
            loan: RefCell::new(None),
            in_transaction: Cell::new(false),
            charset: Cell::new(None),
            batches_with_other_outboxes: Cell::new(false),
        };

        // Borrowing a connection proves that the server can be reached.
        drop(db.borrow_connection("connecting")?);
        Ok(db)
    }

    /// The outbox's name, which holds its address.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn access(&self) -> &DatabaseAccess {
        &self.access
    }

    /// The characters that the database accepts. Only the first call asks the server.
    pub(crate) fn charset(&self) -> Result<Charset, StoreError> {
        if let Some(charset) = self.charset.get() {
            return Ok(charset);
        }

        let is_utf8 = self.query_value("connecting", "SELECT getdatabaseencoding() = 'UTF8'", &[])? == Some(true);
        let charset = if is_utf8 { Charset::Unicode } else { Charset::Ascii };
        self.charset.set(Some(charset));
        Ok(charset)
    }

    /// Whether this process sequences several outboxes through this login.
    pub(crate) fn shares_login_with_other_outboxes(&self) -> bool {
        self.access.pool.sequencer_count(self.access.login) > 1
    }

    /// Makes later transactions use new connections, which may reach a server or get a session that accepts writes.
    pub(crate) fn reconnect(&self) {
        self.access.pool.retire_connections(self.access.login);
    }

    /// Runs a query. `doing` names it in errors.
    pub(crate) fn query(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<Vec<Row>, StoreError> {
        self.query_atomically(doing, NO_SETUP, sql, params)
    }

    /// Runs `setup` and one statement as a transaction, in one round trip. The server does not wait for this client in between,
    /// so a slow or frozen client prolongs no lock. After an error the transaction may have been committed.
    pub(crate) fn query_atomically(
        &self,
        doing: &'static str,
        setup: &str,
        sql: &str,
        params: Params<'_>,
    ) -> Result<Vec<Row>, StoreError> {
        self.run_statement(doing, setup, async |connection| {
            connection.client.query_typed(&connection.with_tag(sql), &typed_params(params)).await
        })
    }

    /// The first row of a query.
    pub(crate) fn query_first(
        &self,
        doing: &'static str,
        sql: &str,
        params: Params<'_>,
    ) -> Result<Option<Row>, StoreError> {
        Ok(self.query(doing, sql, params)?.into_iter().next())
    }

    /// The first column of the first row; `None` if there is no row or the value is NULL.
    pub(crate) fn query_value<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: Params<'_>,
    ) -> Result<Option<T>, StoreError>
    where
        T: for<'a> FromSql<'a>,
    {
        self.query_first(doing, sql, params)?.map_or(Ok(None), |row| row.column(0))
    }

    /// Visits the rows of a query until `visit` breaks, with a bounded number in memory. Needs a transaction.
    pub(crate) fn for_each_row(
        &self,
        doing: &'static str,
        sql: &str,
        params: Params<'_>,
        mut visit: impl FnMut(&Row) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<(), StoreError> {
        self.execute(doing, &format!("DECLARE litepost_rows NO SCROLL CURSOR FOR {sql}"), params)?;

        // Many callers want only the first rows, so pages start small and grow.
        let mut page_size = 16;
        'pages: loop {
            let rows = self.query(doing, &format!("FETCH {page_size} FROM litepost_rows"), &[])?;
            for row in &rows {
                if visit(row)?.is_break() {
                    break 'pages;
                }
            }
            if rows.len() < page_size {
                break;
            }
            page_size = (page_size * 8).min(4096);
        }

        self.execute_batch(doing, "CLOSE litepost_rows")
    }

    /// Runs a statement, and returns the number of rows that it changed.
    pub(crate) fn execute(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<u64, StoreError> {
        self.run_statement(doing, NO_SETUP, async |connection| {
            connection.client.execute_typed(&connection.with_tag(sql), &typed_params(params)).await
        })
    }

    /// Runs statements without parameters.
    pub(crate) fn execute_batch(&self, doing: &'static str, sql: &str) -> Result<(), StoreError> {
        let sql = self.with_transaction_setup(sql);
        self.send_and_wait(doing, async |connection| connection.client.batch_execute(&connection.with_tag(&sql)).await)
    }

    /// Runs one statement, and returns its first row as text. Outside a transaction, the server commits without waiting for
    /// this client, so a frozen client keeps no lock.
    pub(crate) fn query_text_row(&self, doing: &'static str, sql: &str) -> Result<TextRow, StoreError> {
        let is_batched = self.batches_with_other_outboxes.get() && !self.in_transaction.get();
        if is_batched && let Some(row) = self.call_in_batch(doing, sql) {
            return Ok(row);
        }

        // After a failed batch, the statement runs alone.
        Ok(self.query_text_rows(doing, sql)?.into_iter().next().unwrap_or_default())
    }

    fn query_text_rows(&self, doing: &'static str, sql: &str) -> Result<Vec<TextRow>, StoreError> {
        let sql = self.with_transaction_setup(sql);
        let messages = self.send_and_wait(doing, async |connection| {
            connection.client.simple_query(&connection.with_tag(&sql)).await
        })?;

        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|index| row.get(index).map(str::to_owned)).collect())
            }
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Begins a read-only transaction with one snapshot.
    pub(crate) fn begin_read_only(&self, doing: &'static str) -> Result<Tx<'_>, StoreError> {
        self.begin_transaction(doing, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", NO_SETUP)
    }

    /// Begins a transaction in which each statement sees all earlier commits.
    pub(crate) fn begin_read_write(&self, doing: &'static str) -> Result<Tx<'_>, StoreError> {
        self.begin_read_write_with(doing, NO_SETUP)
    }

    /// As [`Db::begin_read_write`], and runs `setup` in the same round trip.
    pub(crate) fn begin_read_write_with(&self, doing: &'static str, setup: &str) -> Result<Tx<'_>, StoreError> {
        self.begin_transaction(doing, BEGIN_WRITE, setup)
    }

    /// A handle for reads in the caller's transaction, which stays open when the handle is dropped.
    pub(crate) fn join_transaction(&self, doing: &'static str) -> Tx<'_> {
        Tx { db: self, doing, is_joined: true }
    }

    fn begin_transaction(&self, doing: &'static str, begin_sql: &str, setup: &str) -> Result<Tx<'_>, StoreError> {
        let loan = self.borrow_connection(doing)?;
        self.loan.replace(Some(loan));
        self.in_transaction.set(true);

        // Created first, so that its drop rolls back if the statements below fail.
        let tx = Tx { db: self, doing, is_joined: false };
        self.execute_batch(doing, &format!("{begin_sql}; {}; {setup}", self.access.settings_sql()))?;
        Ok(tx)
    }

    /// Gives the connection back, for use by others if the transaction has certainly ended.
    fn end_transaction(&self, has_ended: bool) {
        self.in_transaction.set(false);
        if let Some(mut loan) = self.loan.take() {
            loan.is_reusable = has_ended;
        }
    }

    /// Outside a transaction, puts the isolation level and the settings before `sql`. They apply to it because the
    /// server runs the statements of one message as a transaction.
    fn with_transaction_setup(&self, sql: &str) -> String {
        if self.in_transaction.get() {
            return sql.to_owned();
        }
        format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {}; {sql}", self.access.settings_sql())
    }

    /// Runs a statement in the open transaction, or else after `setup` in one of its own.
    fn run_statement<T>(
        &self,
        doing: &'static str,
        setup: &str,
        send: impl AsyncFnOnce(&ServerConnection) -> Result<T, Error>,
    ) -> Result<T, StoreError> {
        if self.in_transaction.get() {
            return self.send_and_wait(doing, send);
        }

        self.send_and_wait(doing, async |connection| {
            let begin_sql = connection.with_tag(&format!("{BEGIN_WRITE}; {}; {setup}", self.access.settings_sql()));
            // The first poll of each future sends its request. After a failure, COMMIT rolls back.
            let (begin_result, answer, commit_result) = join3(
                connection.client.batch_execute(&begin_sql),
                send(connection),
                connection.client.batch_execute(&connection.with_tag("COMMIT")),
            )
            .await;
            begin_result.and(answer).and_then(|answer| commit_result.map(|()| answer))
        })
    }

    /// Takes the open transaction's connection, or outside a transaction one from the pool.
    fn borrow_connection(&self, doing: &'static str) -> Result<BorrowedConnection, StoreError> {
        if self.in_transaction.get() {
            return self.loan.take().ok_or_else(|| unavailable(doing, CLOSED_MESSAGE));
        }
        let DatabaseAccess { pool, login, connect, .. } = &*self.access;
        pool.lend_connection(*login, self.purpose, connect).map_err(|reason| unavailable(doing, reason))
    }

    /// Runs `send` on a borrowed connection, and blocks until the server answers or the connection is lost.
    fn send_and_wait<T>(
        &self,
        doing: &'static str,
        send: impl AsyncFnOnce(&ServerConnection) -> Result<T, Error>,
    ) -> Result<T, StoreError> {
        let mut loan = self.borrow_connection(doing)?;
        // An early return must not put the connection back into the pool.
        loan.is_reusable = false;
        let connection = loan.connection.as_ref().ok_or_else(|| unavailable(doing, CLOSED_MESSAGE))?;

        let sent_at = clock::instant();
        let Some(answer) = connection.wait_for_answer(&self.access.pool, &self.access.connect, send(connection)) else {
            return Err(unavailable(doing, SILENT_SERVER_MESSAGE));
        };

        let error = answer.as_ref().err();
        match error.and_then(Error::code) {
            // A new connection may reach a server that accepts writes.
            Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => self.reconnect(),
            Some(&SqlState::LOCK_NOT_AVAILABLE) => self.access.note_lock_timeout(sent_at),
            _ => {}
        }

        // An open transaction keeps its connection. Otherwise dropping the loan returns it.
        if self.in_transaction.get() {
            self.loan.replace(Some(loan));
        } else {
            loan.is_reusable = error.is_none_or(leaves_session_usable);
        }
        answer.map_err(|error| store_error(doing, &error))
    }
}

/// Whether the server refused only the statement, as opposed to a fatal error or a failed connection.
fn leaves_session_usable(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| error.parsed_severity() == Some(Severity::Error))
}

/// An open transaction, which is rolled back when dropped. Its statements run through the [`Db`].
pub(crate) struct Tx<'a> {
    db: &'a Db,
    doing: &'static str,
    /// See [`Db::join_transaction`].
    is_joined: bool,
}

impl Tx<'_> {
    pub(crate) fn commit(self) -> Result<(), StoreError> {
        // A plain COMMIT of a failed transaction reports success. The SELECT before it fails instead.
        self.db.execute_batch(self.doing, "SELECT; COMMIT")?;

        let has_ended = true;
        self.db.end_transaction(has_ended);
        Ok(())
    }
}

impl std::ops::Deref for Tx<'_> {
    type Target = Db;

    fn deref(&self) -> &Db {
        self.db
    }
}

impl Drop for Tx<'_> {
    fn drop(&mut self) {
        if !self.is_joined && self.db.in_transaction.get() {
            let has_ended = self.db.execute_batch(self.doing, "ROLLBACK").is_ok();
            self.db.end_transaction(has_ended);
        }
    }
}

/// Reads columns without panicking on an unexpected type.
pub(crate) trait RowColumns {
    fn column<'a, T: FromSql<'a>>(&'a self, index: usize) -> Result<T, StoreError>;

    fn seq(&self, index: usize) -> Result<Seq, StoreError> {
        self.column(index).map(Seq)
    }

    fn optional_seq(&self, index: usize) -> Result<Option<Seq>, StoreError> {
        Ok(self.column::<Option<i64>>(index)?.map(Seq))
    }

    fn millis(&self, index: usize) -> Result<Millis, StoreError> {
        self.column(index).map(Millis)
    }

    fn optional_millis(&self, index: usize) -> Result<Option<Millis>, StoreError> {
        Ok(self.column::<Option<i64>>(index)?.map(Millis))
    }

    fn lane(&self, index: usize) -> Result<u32, StoreError> {
        let lane: i64 = self.column(index)?;
        lane.try_into().map_err(|_| StoreError::BadState { table: "litepost_cursor", column: "lane" })
    }
}

impl RowColumns for Row {
    fn column<'a, T: FromSql<'a>>(&'a self, index: usize) -> Result<T, StoreError> {
        self.try_get(index)
            .map_err(|error| StoreError::Server { doing: "reading a row", message: describe_error(&error) })
    }
}

pub(crate) fn typed_params(params: Params<'_>) -> Vec<(&(dyn ToSql + Sync), Type)> {
    params.iter().map(|param| param.with_type()).collect()
}

fn unavailable(doing: &'static str, reason: impl fmt::Display) -> StoreError {
    StoreError::Unavailable { doing, reason: reason.to_string() }
}

fn describe_error(error: &Error) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

/// Converts a driver error. Uses only the server's primary message, because the detail may quote a row.
pub(crate) fn store_error(doing: &'static str, error: &Error) -> StoreError {
    let Some(server_error) = error.as_db_error() else { return unavailable(doing, describe_error(error)) };

    match server_error.code() {
        &SqlState::UNDEFINED_TABLE => StoreError::NotMigrated,
        // A migration's own message, which begins with "litepost:", is kept: it names what was locked.
        &SqlState::LOCK_NOT_AVAILABLE if !server_error.message().starts_with("litepost:") => {
            StoreError::Locked { doing }
        }
        &SqlState::IDLE_IN_TRANSACTION_SESSION_TIMEOUT | &SqlState::READ_ONLY_SQL_TRANSACTION => {
            unavailable(doing, server_error.message())
        }
        // Connection, rollback, resource, lock and shutdown errors.
        code if ["08", "40", "53", "55P03", "57", "58"].iter().any(|class| code.code().starts_with(class)) => {
            unavailable(doing, server_error.message())
        }
        _ => StoreError::Server { doing, message: server_error.message().to_owned() },
    }
}
