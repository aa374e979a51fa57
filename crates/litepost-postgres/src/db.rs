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
use self::pool::{BorrowedConnection, SILENT};

/// Opens a connection and spawns its task on the current runtime. The error must contain no secret.
pub type ConnectFn = Arc<dyn Fn() -> BoxFuture<'static, Result<Client, String>> + Send + Sync>;

/// The server ends the transaction if its client is silent, so that a frozen process keeps no lock.
const BEGIN_WRITE: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '5s'";

const CLOSED: &str = "the connection was closed";

/// A statement parameter, which knows its PostgreSQL type.
pub(crate) trait Param: Sync {
    fn typed(&self) -> (&(dyn ToSql + Sync), Type);
}

macro_rules! params {
    ($($rust:ty => $postgres:ident,)*) => {$(
        impl Param for $rust {
            fn typed(&self) -> (&(dyn ToSql + Sync), Type) {
                (self, Type::$postgres)
            }
        }
        impl Param for Option<$rust> {
            fn typed(&self) -> (&(dyn ToSql + Sync), Type) {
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
    /// Whether [`Db::call`] tries [`Db::call_in_batch`] first.
    pub(crate) batches_calls: Cell<bool>,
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
    /// Fails if no connection can be had.
    pub(crate) fn open(
        access: &Arc<DatabaseAccess>,
        name: &str,
        purpose: ConnectionPurpose,
    ) -> Result<Self, StoreError> {
        access.pool.add_handle(access.login, purpose);
        let db = Self {
            name: name.to_owned(),
            access: Arc::clone(access),
            purpose,
            loan: RefCell::new(None),
            in_transaction: Cell::new(false),
            batches_calls: Cell::new(false),
        };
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

    /// Whether this process sequences several outboxes through this login.
    pub(crate) fn has_neighbours(&self) -> bool {
        self.access.pool.sequencers(self.access.login) > 1
    }

    /// Makes later transactions use new connections, which may reach a server or get a session that accepts writes.
    pub(crate) fn reconnect(&self) {
        self.access.pool.retire(self.access.login);
    }

    /// Runs a query. `doing` names it in errors.
    pub(crate) fn query(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<Vec<Row>, StoreError> {
        self.atomically(doing, "", sql, params)
    }

    /// Runs `setup` and one statement as a transaction, in one round trip. The server does not wait for this client in between,
    /// so a slow or frozen client prolongs no lock. After an error the transaction may have been committed.
    pub(crate) fn atomically(
        &self,
        doing: &'static str,
        setup: &str,
        sql: &str,
        params: Params<'_>,
    ) -> Result<Vec<Row>, StoreError> {
        self.statement(doing, setup, async |on| on.client.query_typed(&on.tagged(sql), &typed(params)).await)
    }

    /// The first row of a query.
    pub(crate) fn first(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<Option<Row>, StoreError> {
        Ok(self.query(doing, sql, params)?.into_iter().next())
    }

    /// The first column of the first row; `None` if there is no row or the value is NULL.
    pub(crate) fn value<T>(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<Option<T>, StoreError>
    where
        T: for<'a> FromSql<'a>,
    {
        self.first(doing, sql, params)?.map_or(Ok(None), |row| row.column(0))
    }

    /// Visits the rows of a query until `visit` breaks, with a bounded number in memory. Needs a transaction.
    pub(crate) fn each(
        &self,
        doing: &'static str,
        sql: &str,
        params: Params<'_>,
        mut visit: impl FnMut(&Row) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<(), StoreError> {
        self.execute(doing, &format!("DECLARE litepost_rows NO SCROLL CURSOR FOR {sql}"), params)?;
        // Many callers want only the first rows.
        let mut page = 16;
        'pages: loop {
            let rows = self.query(doing, &format!("FETCH {page} FROM litepost_rows"), &[])?;
            for row in &rows {
                if visit(row)?.is_break() {
                    break 'pages;
                }
            }
            if rows.len() < page {
                break;
            }
            page = (page * 8).min(4096);
        }
        self.batch(doing, "CLOSE litepost_rows")
    }

    /// Runs a statement, and returns the number of rows that it changed.
    pub(crate) fn execute(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<u64, StoreError> {
        self.statement(doing, "", async |on| on.client.execute_typed(&on.tagged(sql), &typed(params)).await)
    }

    /// Runs statements without parameters.
    pub(crate) fn batch(&self, doing: &'static str, sql: &str) -> Result<(), StoreError> {
        let sql = self.as_transaction(sql);
        self.run(doing, async |on| on.client.batch_execute(&on.tagged(&sql)).await)
    }

    /// Runs one statement, and returns its first row as text. Outside a transaction, the server commits without waiting for
    /// this client, so a frozen client keeps no lock.
    pub(crate) fn call(&self, doing: &'static str, sql: &str) -> Result<TextRow, StoreError> {
        let is_batched = self.batches_calls.get() && !self.in_transaction.get();
        match is_batched.then(|| self.call_in_batch(doing, sql)).flatten() {
            Some(row) => Ok(row),
            None => Ok(self.text_rows(doing, sql)?.into_iter().next().unwrap_or_default()),
        }
    }

    fn text_rows(&self, doing: &'static str, sql: &str) -> Result<Vec<TextRow>, StoreError> {
        let sql = self.as_transaction(sql);
        let messages = self.run(doing, async |on| on.client.simple_query(&on.tagged(&sql)).await)?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some((0..row.len()).map(|at| row.get(at).map(str::to_owned)).collect()),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Begins a read-only transaction with one snapshot.
    pub(crate) fn read(&self, doing: &'static str) -> Result<Tx<'_>, StoreError> {
        self.begin(doing, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "")
    }

    /// Begins a transaction in which each statement sees all earlier commits.
    pub(crate) fn write(&self, doing: &'static str) -> Result<Tx<'_>, StoreError> {
        self.write_with(doing, "")
    }

    /// As [`Db::write`], and runs `setup` in the same round trip.
    pub(crate) fn write_with(&self, doing: &'static str, setup: &str) -> Result<Tx<'_>, StoreError> {
        self.begin(doing, BEGIN_WRITE, setup)
    }

    /// A handle for reads in the caller's transaction, which stays open when the handle is dropped.
    pub(crate) fn join(&self, doing: &'static str) -> Tx<'_> {
        Tx { db: self, doing, is_joined: true }
    }

    fn begin(&self, doing: &'static str, begin: &str, setup: &str) -> Result<Tx<'_>, StoreError> {
        self.loan.replace(Some(self.borrow_connection(doing)?));
        self.in_transaction.set(true);
        let tx = Tx { db: self, doing, is_joined: false };
        self.batch(doing, &format!("{begin}; {}; {setup}", self.access.settings()))?;
        Ok(tx)
    }

    /// Gives the connection back, for use by others if the transaction has certainly ended.
    fn end(&self, has_ended: bool) {
        self.in_transaction.set(false);
        if let Some(mut loan) = self.loan.take() {
            loan.is_reusable = has_ended;
        }
    }

    /// The server runs the statements of one message as a transaction.
    fn as_transaction(&self, sql: &str) -> String {
        if self.in_transaction.get() {
            return sql.to_owned();
        }
        format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {}; {sql}", self.access.settings())
    }

    /// Runs a statement in the open transaction, or else after `setup` in one of its own.
    fn statement<T>(
        &self,
        doing: &'static str,
        setup: &str,
        send: impl AsyncFnOnce(&ServerConnection) -> Result<T, Error>,
    ) -> Result<T, StoreError> {
        if self.in_transaction.get() {
            return self.run(doing, send);
        }
        self.run(doing, async |on| {
            let begin = on.tagged(&format!("{BEGIN_WRITE}; {}; {setup}", self.access.settings()));
            // The first poll of each future sends its request. After a failure, COMMIT rolls back.
            let (begun, answer, committed) =
                join3(on.client.batch_execute(&begin), send(on), on.client.batch_execute(&on.tagged("COMMIT"))).await;
            begun.and(answer).and_then(|answer| committed.map(|()| answer))
        })
    }

    fn borrow_connection(&self, doing: &'static str) -> Result<BorrowedConnection, StoreError> {
        if self.in_transaction.get() {
            return self.loan.take().ok_or_else(|| unavailable(doing, CLOSED));
        }
        let DatabaseAccess { pool, login, connect, .. } = &*self.access;
        pool.lend(*login, self.purpose, connect).map_err(|reason| unavailable(doing, reason))
    }

    fn run<T>(
        &self,
        doing: &'static str,
        send: impl AsyncFnOnce(&ServerConnection) -> Result<T, Error>,
    ) -> Result<T, StoreError> {
        let mut loan = self.borrow_connection(doing)?;
        loan.is_reusable = false;
        let connection = loan.connection.as_ref().ok_or_else(|| unavailable(doing, CLOSED))?;
        let sent_at = clock::instant();
        let Some(answer) = connection.wait(&self.access.pool, &self.access.connect, send(connection)) else {
            return Err(unavailable(doing, SILENT));
        };
        let error = answer.as_ref().err();
        match error.and_then(Error::code) {
            Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => self.reconnect(),
            Some(&SqlState::LOCK_NOT_AVAILABLE) => self.access.note_lock_timeout(sent_at),
            _ => {}
        }
        if self.in_transaction.get() {
            self.loan.replace(Some(loan));
        } else {
            loan.is_reusable = error.is_none_or(leaves_session_usable);
        }
        answer.map_err(|error| store_error(doing, &error))
    }
}

fn leaves_session_usable(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| error.parsed_severity() == Some(Severity::Error))
}

/// An open transaction, which is rolled back when dropped. Its statements run through the [`Db`].
pub(crate) struct Tx<'a> {
    db: &'a Db,
    doing: &'static str,
    /// See [`Db::join`].
    is_joined: bool,
}

impl Tx<'_> {
    pub(crate) fn commit(self) -> Result<(), StoreError> {
        // A plain COMMIT of a failed transaction reports success.
        self.db.batch(self.doing, "SELECT; COMMIT")?;
        self.db.end(true);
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
            self.db.end(self.db.batch(self.doing, "ROLLBACK").is_ok());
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
        self.try_get(index).map_err(|error| StoreError::Server { doing: "reading a row", message: describe(&error) })
    }
}

pub(crate) fn typed(params: Params<'_>) -> Vec<(&(dyn ToSql + Sync), Type)> {
    params.iter().map(|param| param.typed()).collect()
}

fn unavailable(doing: &'static str, reason: impl fmt::Display) -> StoreError {
    StoreError::Unavailable { doing, reason: reason.to_string() }
}

fn describe(error: &Error) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

/// Uses only the server's primary message, because the detail may quote a row.
pub(crate) fn store_error(doing: &'static str, error: &Error) -> StoreError {
    let Some(refusal) = error.as_db_error() else { return unavailable(doing, describe(error)) };
    match refusal.code() {
        &SqlState::UNDEFINED_TABLE => StoreError::NotMigrated,
        // A migration says itself what it has waited for.
        &SqlState::LOCK_NOT_AVAILABLE if !refusal.message().starts_with("litepost:") => StoreError::Locked { doing },
        &SqlState::IDLE_IN_TRANSACTION_SESSION_TIMEOUT | &SqlState::READ_ONLY_SQL_TRANSACTION => {
            unavailable(doing, refusal.message())
        }
        // Connection, rollback, resource, lock and shutdown errors.
        code if ["08", "40", "53", "55P03", "57", "58"].iter().any(|class| code.code().starts_with(class)) => {
            unavailable(doing, refusal.message())
        }
        _ => StoreError::Server { doing, message: refusal.message().to_owned() },
    }
}
