//! Begins and ends transactions, with the session settings that delivery needs.
//!
//! Called by the session. A multiplexing proxy may give each transaction another server connection. Invariant: the
//! settings are made after START TRANSACTION and put back before COMMIT or ROLLBACK, so none is relied on, or left
//! behind, between two transactions.

use std::time::Duration;

use litepost_core::BindValue;
use litepost_sql::dialect::MySqlModes;
use litepost_sql::ledger::{self, LedgerStatement};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Error, Row, Value as My};

/// The messages that begin and end a transaction on one connection.
#[derive(Debug)]
pub(super) struct TransactionCommands {
    pub(super) begin: Vec<String>,
    pub(super) commit: Vec<String>,
    pub(super) rollback: Vec<String>,
    /// Turns `EMPTY_STRING_IS_NULL` off until the transaction ends; `None` if it is off already.
    pub(super) allow_empty_strings: Option<String>,
    pub(super) is_mariadb: bool,
}

impl TransactionCommands {
    /// One message that runs `write` and commits; `None` if the connection takes one statement per message.
    pub(super) fn commit_after(&self, write: &LedgerStatement, modes: MySqlModes) -> Option<String> {
        let [commit] = &self.commit[..] else { return None };
        let literals = write.values.iter().map(|value| match value {
            BindValue::Integer(number) => number.to_string(),
            text => My::from(ledger::text(Some(text))).as_sql(modes.no_backslash_escapes),
        });
        let parts = write.sql.split('?').zip(literals.chain([format!("; {commit}")]));
        Some(parts.flat_map(|(sql, literal)| [sql.to_owned(), literal]).collect())
    }

    /// The statement that makes lock waits fail well before `limit`, until the transaction ends. `None` if `limit` is too short for
    /// that: MySQL waits for at least a second, and notices the end up to a second late.
    pub(super) fn limited(&self, limit: Duration) -> Option<String> {
        let seconds = u8::from(limit > Duration::from_millis(2_200));
        let locks = format!("SET SESSION innodb_lock_wait_timeout = {seconds}, lock_wait_timeout = {seconds}");
        if self.is_mariadb {
            Some(format!("{locks}, max_statement_time = {:.3}", limit.as_secs_f64() * 1.02 + 0.001))
        } else {
            (seconds > 0).then_some(locks)
        }
    }
}

/// The server's properties, read from a new connection.
#[derive(Debug)]
pub(super) struct ServerInfo {
    pub(super) brackets: TransactionCommands,
    pub(super) modes: MySqlModes,
    pub(super) version: String,
    pub(super) max_allowed_packet: u64,
    /// Whether the handshake came from the connection that executes statements. A multiplexing proxy makes its own.
    pub(super) is_direct: bool,
}

impl ServerInfo {
    /// Reads the connection's settings and changes none. A transaction may wait, or be silent, for `seconds`.
    pub(super) async fn ask(conn: &mut Conn, seconds: u64) -> Result<Self, Error> {
        let facts = "SELECT @@sql_mode, @@max_allowed_packet, version(), connection_id() + 0, @@collation_database";
        let found: Option<(String, u64, String, u64, String)> = conn.query_first(facts).await?;
        let (mode, max_allowed_packet, version, id, collation) = found.unwrap_or_default();
        let is_direct = id == u64::from(conn.id());
        // Strict, so that a value is stored as it is or refused.
        let strict = format!("'{mode},STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION'").replace("',", "'");
        let allow_empty_strings = mode
            .contains("EMPTY_STRING_IS_NULL")
            .then(|| format!("SET SESSION sql_mode = {}", strict.replace("EMPTY_STRING_IS_NULL,", "")));
        let mut settings = vec![("sql_mode", strict), ("time_zone", "'+00:00'".into())];
        // A relay that has vanished must not hold its locks for hours. MySQL has one timeout for all silence.
        let is_mariadb = version.contains("MariaDB");
        let timeouts: &[&str] = if is_mariadb {
            &["innodb_lock_wait_timeout", "lock_wait_timeout", "max_statement_time", "idle_write_transaction_timeout"]
        } else {
            &["innodb_lock_wait_timeout", "lock_wait_timeout", "wait_timeout"]
        };
        settings.extend(timeouts.iter().map(|name| (*name, seconds.to_string())));
        // `init_connect` may override what the handshake asks for.
        settings.extend(["character_set_client", "character_set_results"].map(|name| (name, "'utf8mb4'".into())));
        // Text that a statement computes has this collation, and cannot be compared with a column that has another.
        let collation = if collation.starts_with("utf8mb4_") { collation.as_str() } else { "utf8mb4_general_ci" };
        settings.push(("collation_connection", My::from(collation).as_sql(true)));
        let names: Vec<String> = settings.iter().map(|(name, _)| format!("@@{name}")).collect();
        let before: Option<Row> = conn.query_first(format!("SELECT {}", names.join(", "))).await?;
        let (mut set, mut reset) = (Vec::new(), Vec::new());
        for ((name, ours), theirs) in settings.iter().zip(before.map(Row::unwrap).unwrap_or_default()) {
            let theirs = literal(&theirs);
            if !(ours.starts_with("'utf8mb4") && *ours == theirs) {
                set.push(format!("{name} = {ours}"));
                reset.push(format!("{name} = {theirs}"));
            }
        }
        let [set, reset] = [set, reset].map(|list| format!("SET SESSION {}", list.join(", ")));
        // Some proxies take no two statements in one message.
        let joined = is_direct && accepts(conn, "DO 0; DO 0").await?;
        let messages = |first: &str, second: &str| {
            if joined { vec![format!("{first}; {second}")] } else { vec![first.to_owned(), second.to_owned()] }
        };
        let brackets = TransactionCommands {
            begin: messages("START TRANSACTION", &set),
            commit: messages(&reset, "COMMIT"),
            rollback: messages(&reset, "ROLLBACK"),
            allow_empty_strings,
            is_mariadb,
        };
        Ok(Self { brackets, modes: MySqlModes::parse(&mode), version, max_allowed_packet, is_direct })
    }
}

/// A variable's value as SQL. The text protocol returns numbers as text, and a numeric variable accepts no string.
fn literal(value: &My) -> String {
    match value {
        My::Bytes(bytes) if !bytes.is_empty() && bytes.iter().all(|b| b.is_ascii_digit() || *b == b'.') => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        other => other.as_sql(true),
    }
}

/// Whether the server executes it; an error is one of the connection.
async fn accepts(conn: &mut Conn, sql: &str) -> Result<bool, Error> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(true),
        Err(Error::Server(_)) => Ok(false),
        Err(error) => Err(error),
    }
}
