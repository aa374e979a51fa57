//! `dedupe = "outbox_seq"`: what a table needs to carry the numbers of events, and where an outbox's numbers begin.
//!
//! Called by the engine (and by the sqlite sink) before the first statement of a table, again until it works. A number
//! is `base + seq` of the event; `base` is the largest number that the table held when this outbox came to it, written
//! down in the target before anything is inserted. Invariants: an outbox's base never changes; nothing is ever dropped;
//! without the column, the index and the base no row is inserted.

use std::collections::HashMap;

use futures_util::future::BoxFuture;
use litepost_core::{BindValue, Rejection, Unavailable, UnavailableKind};
use litepost_engine::WriterHandle;
use litepost_sql::SqlFault;
use litepost_sql::dialect::{ArgumentShape, Dialect, ORIGIN_COLUMN, SEQ_COLUMN, translate};

use super::session::{InternalStatement, QueryRows, SqlSession};
use super::takeover::SqloutboxTakeover;
use crate::sink::SinkContext;

/// The operations needed to prepare a table. SQLite's connection stays on its own thread and need not be [`Send`].
pub(crate) trait SchemaConnection {
    /// How the target reads SQL.
    fn dialect(&self) -> Dialect;
    /// Runs a query; integers come back as integers, everything else as text.
    fn ask<'a>(
        &'a mut self,
        sql: &'a str,
        values: &'a [BindValue],
    ) -> BoxFuture<'a, Result<Vec<Vec<BindValue>>, SqlFault>>;
    /// Runs a statement.
    fn tell<'a>(&'a mut self, sql: &'a str, values: &'a [BindValue]) -> BoxFuture<'a, Result<(), SqlFault>>;
    /// See [`SqlSession::run_all`].
    fn ask_all<'a>(
        &'a mut self,
        requests: &'a [InternalStatement<'a>],
    ) -> BoxFuture<'a, Result<Vec<QueryRows>, SqlFault>>;
    /// See [`SqlSession::create`].
    fn define(&mut self, ddl: &'static str) -> BoxFuture<'_, Result<(), SqlFault>>;
}

impl<S: SqlSession> SchemaConnection for S {
    fn dialect(&self) -> Dialect {
        SqlSession::dialect(self)
    }

    fn ask<'a>(
        &'a mut self,
        sql: &'a str,
        values: &'a [BindValue],
    ) -> BoxFuture<'a, Result<Vec<Vec<BindValue>>, SqlFault>> {
        self.query(sql, values)
    }

    fn tell<'a>(&'a mut self, sql: &'a str, values: &'a [BindValue]) -> BoxFuture<'a, Result<(), SqlFault>> {
        Box::pin(async move { self.execute(sql, values).await.map(|_| ()) })
    }

    fn ask_all<'a>(
        &'a mut self,
        requests: &'a [InternalStatement<'a>],
    ) -> BoxFuture<'a, Result<Vec<QueryRows>, SqlFault>> {
        self.run_all(requests)
    }

    fn define(&mut self, ddl: &'static str) -> BoxFuture<'_, Result<(), SqlFault>> {
        self.create(ddl)
    }
}

/// The tables that are ready, and the numbers of their events.
#[derive(Clone, Debug)]
pub(crate) struct OutboxSeqNumbering {
    /// Whose numbers they are: the outbox file and its incarnation.
    origin: String,
    bases: HashMap<String, i64>,
    writer: Option<WriterHandle>,
    /// The numbers that sqloutbox has written.
    pub(crate) takeover: SqloutboxTakeover,
}

impl OutboxSeqNumbering {
    pub(crate) fn new(context: &SinkContext) -> Self {
        Self {
            origin: format!("{}:{}", context.origin, context.epoch),
            bases: HashMap::new(),
            writer: context.writer.clone(),
            takeover: SqloutboxTakeover::default(),
        }
    }

    pub(crate) fn is_ready(&self, table: &str) -> bool {
        self.bases.contains_key(table)
    }

    /// Something is missing after all: prepare it again.
    pub(crate) fn forget(&mut self, table: &str) {
        self.bases.remove(table);
    }

    /// The two values of an event: origin and number.
    pub(crate) fn values(&self, table: &str, seq: i64) -> Option<Result<[BindValue; 2], Rejection>> {
        let base = *self.bases.get(table)?;
        Some(match base.checked_add(seq) {
            Some(number) => Ok([BindValue::Text(self.origin.clone()), BindValue::Integer(number)]),
            None => {
                Err(Rejection::never("outbox_seq", format!("{table}: the sequence numbers above {base} are exhausted")))
            }
        })
    }

    /// Sees to column, index and base of `table`. [`SqlFault::Rejected`] holds: something must be added to the target.
    pub(crate) async fn prepare(
        &mut self,
        target: &mut impl SchemaConnection,
        table: &str,
        auto_schema: bool,
    ) -> Result<(), SqlFault> {
        let names = QuotedTableNames::of(target.dialect(), table)?;
        let (names, columns) = find_columns(target, names).await?;
        complete(target, &names, columns, auto_schema).await?;
        self.sole_owner(target, &names).await?;
        let base = self.base(target, &names, auto_schema).await?;
        if let Some(writer) = &self.writer {
            writer.record_base(table, base);
        }
        self.bases.insert(table.to_owned(), base);
        Ok(())
    }

    /// sqloutbox's own index knows one outbox only: with two, the numbers of one are in the way of the other's.
    async fn sole_owner(&self, target: &mut impl SchemaConnection, names: &QuotedTableNames) -> Result<(), SqlFault> {
        let index = format!("idx_{}_outbox_seq", names.table);
        let there = target.ask(names.find_index(), &[BindValue::Text(index.clone())]).await?;
        if there.is_empty() {
            return Ok(());
        }
        let sql = names.others()?;
        let others = target.ask(&sql, &[BindValue::Text(self.origin.clone())]).await?;
        if others.is_empty() {
            return Ok(());
        }
        let drop = format!("DROP INDEX {}", names.dialect.quote(&index).unwrap_or(index));
        Err(hold(format!(
            "several outboxes insert into {}, but sqloutbox's unique index on {SEQ_COLUMN} alone makes their numbers \
             collide; the index on {ORIGIN_COLUMN} and {SEQ_COLUMN} replaces it, so run: {drop}",
            names.table
        )))
    }

    async fn base(
        &self,
        target: &mut impl SchemaConnection,
        names: &QuotedTableNames,
        auto_schema: bool,
    ) -> Result<i64, SqlFault> {
        let (read, seed) = (names.read_base()?, names.seed()?);
        let who = [BindValue::Text(self.origin.clone()), BindValue::Text(names.table.clone())];
        let mut rows = match target.ask(&read, &who).await {
            Err(SqlFault::Rejected(_)) if auto_schema => {
                let refused = |fault| holding(fault, "cannot create the table litepost_outbox_seq");
                target.tell(CREATE, &[]).await.map_err(refused)?;
                Vec::new()
            }
            Err(SqlFault::Rejected(_)) => {
                return Err(hold(format!(
                    "the destination has no table litepost_outbox_seq; set auto_schema = true, or run: {CREATE}"
                )));
            }
            answer => answer?,
        };
        if rows.is_empty() {
            target
                .tell(&seed, &who)
                .await
                .map_err(|fault| holding(fault, "cannot record the first sequence number"))?;
            rows = target.ask(&read, &who).await?;
        }
        match rows.first().and_then(|row| row.first()) {
            Some(BindValue::Integer(base)) => Ok(*base),
            _ => Err(SqlFault::Unavailable(Unavailable::new(
                UnavailableKind::Busy,
                format!("the first sequence number of {} was recorded but cannot be found", names.table),
            ))),
        }
    }
}

/// The columns of `table`; an error when it does not exist.
pub(super) async fn columns(target: &mut impl SchemaConnection, table: &str) -> Result<Vec<String>, SqlFault> {
    let names = QuotedTableNames::of(target.dialect(), table)?;
    Ok(find_columns(target, names).await?.1)
}

async fn find_columns(
    target: &mut impl SchemaConnection,
    names: QuotedTableNames,
) -> Result<(QuotedTableNames, Vec<String>), SqlFault> {
    let found = read_columns(target, &names).await?;
    if !found.is_empty() {
        return Ok((names, found));
    }
    // Unquoted, PostgreSQL's names are lower case.
    let folded = QuotedTableNames::of(names.dialect, &names.table.to_lowercase())?;
    if names.dialect == Dialect::Postgres && folded.table != names.table {
        let found = read_columns(target, &folded).await?;
        if !found.is_empty() {
            return Ok((folded, found));
        }
    }
    Err(hold(format!("the table {} does not exist in the destination", names.table)))
}

/// Adds what is missing, with consent.
async fn complete(
    target: &mut impl SchemaConnection,
    names: &QuotedTableNames,
    mut columns: Vec<String>,
    auto_schema: bool,
) -> Result<(), SqlFault> {
    let has = |columns: &[String], name: &str| columns.iter().any(|c| c == name);
    for (column, ddl) in [(SEQ_COLUMN, names.add_seq()), (ORIGIN_COLUMN, names.add_origin())] {
        if has(&columns, column) {
            continue;
        }
        if !auto_schema {
            return Err(hold(format!(
                "the table {} has no column {column}; set auto_schema = true, or run: {ddl}",
                names.table
            )));
        }
        if let Err(fault) = target.tell(&ddl, &[]).await {
            // Another lane may have been faster.
            columns = read_columns(target, names).await?;
            if !has(&columns, column) {
                return Err(holding(fault, &format!("the column {column} cannot be added")));
            }
        }
    }
    let index = BindValue::Text(names.index());
    if auto_schema && target.ask(names.find_index(), std::slice::from_ref(&index)).await?.is_empty() {
        let ddl = names.add_index();
        target.tell(&ddl, &[]).await.map_err(|fault| holding(fault, "cannot create the index on outbox_seq"))?;
    }
    Ok(())
}

const CREATE: &str = "CREATE TABLE IF NOT EXISTS litepost_outbox_seq (origin TEXT NOT NULL, table_name TEXT NOT NULL, \
     base BIGINT NOT NULL, PRIMARY KEY (origin, table_name))";

async fn read_columns(target: &mut impl SchemaConnection, names: &QuotedTableNames) -> Result<Vec<String>, SqlFault> {
    let (sql, value) = match names.dialect {
        Dialect::Postgres => (
            "SELECT lower(attname::text) FROM pg_attribute
             WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped",
            names.quoted.clone(),
        ),
        _ => ("SELECT lower(name) FROM pragma_table_info(?1)", names.table.clone()),
    };
    let rows = target.ask(sql, &[BindValue::Text(value)]).await?;
    let name = |row: Vec<BindValue>| match row.into_iter().next() {
        Some(BindValue::Text(name)) => Some(name),
        _ => None,
    };
    Ok(rows.into_iter().filter_map(name).collect())
}

fn hold(message: String) -> SqlFault {
    SqlFault::Rejected(Rejection::hold("outbox_seq", message))
}

/// A refusal of DDL waits for somebody to change the target; no event is at fault.
fn holding(fault: SqlFault, what: &str) -> SqlFault {
    match fault {
        SqlFault::Rejected(r) => SqlFault::Rejected(Rejection::hold(r.code, format!("{what}: {}", r.message))),
        fault @ SqlFault::Unavailable(_) => fault,
    }
}

/// The names of one table, for one dialect.
#[derive(Clone, Debug)]
struct QuotedTableNames {
    dialect: Dialect,
    table: String,
    quoted: String,
}

impl QuotedTableNames {
    fn of(dialect: Dialect, table: &str) -> Result<Self, SqlFault> {
        let quoted =
            dialect.quote(table).map_err(|e| SqlFault::Rejected(Rejection::never("outbox_seq", e.to_string())))?;
        Ok(Self { dialect, table: table.to_owned(), quoted })
    }

    fn add_seq(&self) -> String {
        let kind = if self.dialect == Dialect::Postgres { "BIGINT" } else { "INTEGER" };
        format!("ALTER TABLE {} ADD COLUMN {SEQ_COLUMN} {kind} NOT NULL DEFAULT 0", self.quoted)
    }

    fn add_origin(&self) -> String {
        format!("ALTER TABLE {} ADD COLUMN {ORIGIN_COLUMN} TEXT NOT NULL DEFAULT ''", self.quoted)
    }

    fn add_index(&self) -> String {
        let name = self.index();
        let index = self.dialect.quote(&name).unwrap_or(name);
        format!(
            "CREATE UNIQUE INDEX IF NOT EXISTS {index} ON {} ({ORIGIN_COLUMN}, {SEQ_COLUMN}) WHERE {SEQ_COLUMN} != 0",
            self.quoted
        )
    }

    /// The name of our index.
    fn index(&self) -> String {
        format!("idx_{}_outbox_origin_seq", self.table)
    }

    fn find_index(&self) -> &'static str {
        match self.dialect {
            Dialect::Postgres => "SELECT 1::bigint FROM pg_class WHERE relkind = 'i' AND relname::text = $1",
            _ => "SELECT 1 FROM sqlite_master WHERE type = 'index' AND name = ?1",
        }
    }

    fn others(&self) -> Result<String, SqlFault> {
        self.written(
            &format!(
                "SELECT {SEQ_COLUMN} FROM {} WHERE {SEQ_COLUMN} != 0 AND {ORIGIN_COLUMN} NOT IN ('', ?1) LIMIT 1",
                self.quoted
            ),
            1,
        )
    }

    fn read_base(&self) -> Result<String, SqlFault> {
        self.written("SELECT base FROM litepost_outbox_seq WHERE origin = ?1 AND table_name = ?2", 2)
    }

    fn seed(&self) -> Result<String, SqlFault> {
        self.written(
            &format!(
                "INSERT INTO litepost_outbox_seq (origin, table_name, base)
                 SELECT CAST(?1 AS TEXT), CAST(?2 AS TEXT), coalesce(max({SEQ_COLUMN}), 0) FROM {} WHERE true
                 ON CONFLICT (origin, table_name) DO NOTHING",
                self.quoted
            ),
            2,
        )
    }

    fn written(&self, sql: &str, values: usize) -> Result<String, SqlFault> {
        let translated = translate(sql, &ArgumentShape::Positional(values), self.dialect);
        translated.map(|t| t.sql).map_err(|e| SqlFault::Rejected(Rejection::never("outbox_seq", e.to_string())))
    }
}
