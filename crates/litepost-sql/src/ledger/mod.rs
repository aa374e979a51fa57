//! The SQL of the ledger, in which a destination records what has been applied and who may apply.
//!
//! `litepost_engine::recovery` defines what the rows mean. Every statement stands here once, in SQLite's form of parameters, and is
//! translated for the target. Invariants: a position is in the ledger if and only if its statement is committed; the token never falls.

pub mod records;
pub mod rename;
mod state;
mod statements;

use std::sync::Arc;

use litepost_core::{BindValue, Unavailable, UnavailableKind};
pub use litepost_engine::recovery::{integer, text};

pub use self::state::{LedgerClaim, LedgerState};
pub use self::statements::{LedgerStatements, whole};
use crate::dialect::{ArgumentShape, Dialect, translate};

/// The ledger's tables.
pub const TABLES: [&str; 2] = ["litepost_ledger", "litepost_ledger_event"];

/// The DDL that drops them. litepost never runs it.
pub const DROP: &str = "DROP TABLE IF EXISTS litepost_relay_applied;\nDROP TABLE IF EXISTS litepost_ledger_event;\nDROP TABLE IF EXISTS litepost_ledger;\n";

const POSTGRES: &str = include_str!("postgres.sql");
const MYSQL: &str = include_str!("mysql.sql");
const SQLITE: &str = include_str!("sqlite.sql");

/// The DDL of the ledger's tables; it changes nothing that is there.
#[must_use]
pub fn schema(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Sqlite => SQLITE,
        Dialect::Postgres => POSTGRES,
        Dialect::MySql(_) => MYSQL,
    }
}

/// The same with the table of [`records`].
#[must_use]
pub const fn schema_with_records(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Sqlite => concat!(include_str!("sqlite.sql"), include_str!("sqlite_records.sql")),
        Dialect::Postgres => concat!(include_str!("postgres.sql"), include_str!("postgres_records.sql")),
        Dialect::MySql(_) => concat!(include_str!("mysql.sql"), include_str!("mysql_records.sql")),
    }
}

/// A write to the ledger, with the number of rows that it must change.
#[derive(Clone, Debug)]
pub struct LedgerStatement {
    /// In the target's dialect.
    pub sql: Arc<str>,
    /// Its values.
    pub values: Vec<BindValue>,
    /// How many rows it must change; any other number undoes the transaction.
    pub rows: Option<u64>,
}

/// A statement in the target's dialect, and which value each of its parameters takes: MySQL has a parameter per mark,
/// so `?5` may stand for several.
#[derive(Clone, Debug)]
struct LedgerSql {
    sql: Arc<str>,
    order: Arc<[usize]>,
}

impl LedgerSql {
    fn new(sql: &str, values: usize, dialect: Dialect) -> Result<Self, Unavailable> {
        match translate(sql, &ArgumentShape::Positional(values), dialect) {
            Ok(translated) => Ok(Self { sql: translated.sql.into(), order: translated.order.into() }),
            Err(e) => Err(Unavailable::new(UnavailableKind::Server, format!("invalid ledger statement: {e}"))),
        }
    }

    fn guard(&self, values: &[BindValue], rows: Option<u64>) -> LedgerStatement {
        let values = self.order.iter().filter_map(|&from| values.get(from).cloned()).collect();
        LedgerStatement { sql: Arc::clone(&self.sql), values, rows }
    }
}

/// A statement that runs once, and may change any number of rows.
fn once(sql: &str, values: &[BindValue], dialect: Dialect) -> Result<LedgerStatement, Unavailable> {
    Ok(LedgerSql::new(sql, values.len(), dialect)?.guard(values, None))
}

/// The lane's row is not as this connection left it.
#[must_use]
pub fn changed() -> Unavailable {
    Unavailable::new(UnavailableKind::Busy, "the ledger changed since it was read; it will be read again")
}
