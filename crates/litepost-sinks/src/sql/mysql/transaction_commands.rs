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
use mysql_async::{Conn, Error, Row, Value as MySqlValue};

/// For `as_sql`: a quote is doubled, and not escaped with a backslash.
const NO_BACKSLASH_ESCAPES: bool = true;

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
            text => MySqlValue::from(ledger::text(Some(text))).as_sql(modes.no_backslash_escapes),
        });

        // Each `?` is replaced by its literal, and the commit follows the last piece of SQL.
        let parts = write.sql.split('?').zip(literals.chain([format!("; {commit}")]));
        Some(parts.flat_map(|(sql, literal)| [sql.to_owned(), literal]).collect())
    }

    /// The statement that makes lock waits fail well before `limit`, until the transaction ends. `None` if `limit` is too short for
    /// that: MySQL waits for at least a second, and notices the end up to a second late.
    pub(super) fn lock_timeout_sql(&self, limit: Duration) -> Option<String> {
        let lock_wait_secs = u8::from(limit > Duration::from_millis(2_200));
        let set_lock_timeouts =
            format!("SET SESSION innodb_lock_wait_timeout = {lock_wait_secs}, lock_wait_timeout = {lock_wait_secs}");
        if self.is_mariadb {
            // MariaDB can also stop the statement itself, just after the limit.
            Some(format!("{set_lock_timeouts}, max_statement_time = {:.3}", limit.as_secs_f64() * 1.02 + 0.001))
        } else {
            (lock_wait_secs > 0).then_some(set_lock_timeouts)
        }
    }
}

/// The server's properties, read from a new connection.
#[derive(Debug)]
pub(super) struct ServerInfo {
    pub(super) commands: TransactionCommands,
    pub(super) modes: MySqlModes,
    pub(super) version: String,
    pub(super) max_allowed_packet: u64,
    /// Whether the handshake came from the connection that executes statements. A multiplexing proxy makes its own.
    pub(super) is_direct: bool,
}

impl ServerInfo {
    /// Reads the connection's settings and changes none. A transaction may wait, or be silent, for `timeout_secs`.
    pub(super) async fn read(conn: &mut Conn, timeout_secs: u64) -> Result<Self, Error> {
        let properties_query =
            "SELECT @@sql_mode, @@max_allowed_packet, version(), connection_id() + 0, @@collation_database";
        let properties: Option<(String, u64, String, u64, String)> = conn.query_first(properties_query).await?;
        let (sql_mode, max_allowed_packet, version, connection_id, collation) = properties.unwrap_or_default();
        // A multiplexing proxy announces an id of its own in the handshake.
        let is_direct = connection_id == u64::from(conn.id());

        // Strict, so that a value is stored as it is or refused. The replacement drops the comma after an empty mode.
        let strict_mode = format!("'{sql_mode},STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION'").replace("',", "'");
        let allow_empty_strings = sql_mode
            .contains("EMPTY_STRING_IS_NULL")
            .then(|| format!("SET SESSION sql_mode = {}", strict_mode.replace("EMPTY_STRING_IS_NULL,", "")));
        let mut settings = vec![("sql_mode", strict_mode), ("time_zone", "'+00:00'".into())];

        // A relay that has vanished must not hold its locks for hours. MySQL has one timeout for all silence.
        let is_mariadb = version.contains("MariaDB");
        let timeout_variables: &[&str] = if is_mariadb {
            &["innodb_lock_wait_timeout", "lock_wait_timeout", "max_statement_time", "idle_write_transaction_timeout"]
        } else {
            &["innodb_lock_wait_timeout", "lock_wait_timeout", "wait_timeout"]
        };
        settings.extend(timeout_variables.iter().map(|name| (*name, timeout_secs.to_string())));

        // `init_connect` may override what the handshake asks for.
        settings.extend(["character_set_client", "character_set_results"].map(|name| (name, "'utf8mb4'".into())));
        // Text that a statement computes has this collation, and cannot be compared with a column that has another.
        let collation = if collation.starts_with("utf8mb4_") { collation.as_str() } else { "utf8mb4_general_ci" };
        settings.push(("collation_connection", MySqlValue::from(collation).as_sql(NO_BACKSLASH_ESCAPES)));

        // Each transaction applies the settings, and restores their original values before it ends.
        let names: Vec<String> = settings.iter().map(|(name, _)| format!("@@{name}")).collect();
        let original_row: Option<Row> = conn.query_first(format!("SELECT {}", names.join(", "))).await?;
        let mut apply_settings = Vec::new();
        let mut restore_settings = Vec::new();
        for ((name, required_value), original_value) in settings.iter().zip(original_row.map_or_default(Row::unwrap)) {
            let original_value = to_sql_literal(&original_value);
            let is_unchanged_charset = required_value.starts_with("'utf8mb4") && *required_value == original_value;
            if !is_unchanged_charset {
                apply_settings.push(format!("{name} = {required_value}"));
                restore_settings.push(format!("{name} = {original_value}"));
            }
        }
        let [apply_settings, restore_settings] =
            [apply_settings, restore_settings].map(|assignments| format!("SET SESSION {}", assignments.join(", ")));

        // Some proxies take no two statements in one message.
        let allows_multi_statements = is_direct && server_accepts(conn, "DO 0; DO 0").await?;
        let to_messages = |first: &str, second: &str| {
            if allows_multi_statements {
                vec![format!("{first}; {second}")]
            } else {
                vec![first.to_owned(), second.to_owned()]
            }
        };
        let commands = TransactionCommands {
            begin: to_messages("START TRANSACTION", &apply_settings),
            commit: to_messages(&restore_settings, "COMMIT"),
            rollback: to_messages(&restore_settings, "ROLLBACK"),
            allow_empty_strings,
            is_mariadb,
        };
        Ok(Self { commands, modes: MySqlModes::parse(&sql_mode), version, max_allowed_packet, is_direct })
    }
}

/// A variable's value as SQL. The text protocol returns numbers as text, and a numeric variable accepts no string.
fn to_sql_literal(value: &MySqlValue) -> String {
    match value {
        MySqlValue::Bytes(bytes)
            if !bytes.is_empty() && bytes.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.') =>
        {
            String::from_utf8_lossy(bytes).into_owned()
        }
        other => other.as_sql(NO_BACKSLASH_ESCAPES),
    }
}

/// Whether the server executes `sql`. Fails only if the connection does.
async fn server_accepts(conn: &mut Conn, sql: &str) -> Result<bool, Error> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(true),
        Err(Error::Server(_)) => Ok(false),
        Err(error) => Err(error),
    }
}
