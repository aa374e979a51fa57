//! MySQL and MariaDB.
//!
//! Invariant: rows are written in strict mode and UTC, and a warning about a value counts as an error.

use std::time::Duration;

use litepost_core::Rejection;
use litepost_sql::dialect::MYSQL;
use litepost_sql::mysql::{Database, errors};
use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;

use super::{
    BlockingRuntime, StepFault, TargetSession, TransactionStep, bool_at, idle_transaction_timeout, integer_at, text_at,
    timeout_for_steps,
};
use crate::Error;
use crate::destination::dialect::ServerProfile;
use crate::table::{SourceRow, SourceValue};

/// Foreign keys are off because rows arrive table by table, and because their actions have already run in the source.
const SESSION_SETTINGS_SQL: &str = "SET NAMES utf8mb4, time_zone = '+00:00', autocommit = 1, foreign_key_checks = 0,
    sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,NO_ENGINE_SUBSTITUTION', sql_select_limit = 18446744073709551615,
    sql_safe_updates = 0, lock_wait_timeout = 20";
/// MySQL and MariaDB have different names for the setting.
const REQUIRES_PRIMARY_KEY_QUERY: &str =
    "SHOW VARIABLES WHERE variable_name IN ('sql_require_primary_key', 'innodb_force_primary_key')";
/// Warnings about deprecated syntax and about the binary log.
const HARMLESS_WARNING_CODES: [i64; 3] = [1287, 1592, 1681];

pub(in crate::destination) struct MySqlSession {
    conn: Conn,
    runtime: BlockingRuntime,
    server: ServerProfile,
    timeout: Duration,
    timeout_factor: u32,
    in_transaction: bool,
}

impl MySqlSession {
    /// Connects, applies the session's settings, and reads the server's variant and limits.
    pub(in crate::destination) fn connect(database: &Database) -> Result<Self, Error> {
        let runtime = BlockingRuntime::new()?;
        let conn = runtime.block_on(database.limits.connect, async {
            database.url.connect().await.map_err(|error| to_step_fault(&error))
        })?;
        let server = ServerProfile::new(MYSQL);
        let mut session =
            Self { conn, runtime, server, timeout: database.limits.batch, timeout_factor: 1, in_transaction: false };
        session.query(SESSION_SETTINGS_SQL)?;

        let row = session
            .query("SELECT @@version, @@max_allowed_packet, @@lower_case_table_names, @@collation_database")?
            .pop()
            .unwrap_or_default();
        // Both collations compare bytes and respect trailing spaces, as SQLite does.
        session.server.collation = "utf8mb4_0900_bin";
        if text_at(&row, 0).contains("MariaDB") {
            session.server.is_mariadb = true;
            session.server.collation = "utf8mb4_nopad_bin";
            let seconds = idle_transaction_timeout(session.timeout).as_secs();
            session.query(&format!("SET idle_transaction_timeout = {seconds}, max_statement_time = 0"))?;
        }

        let max_packet_bytes = usize::try_from(integer_at(&row, 1)).unwrap_or(0);
        let packet_margin_bytes = 1024;
        session.server.max_statement_bytes = max_packet_bytes.saturating_sub(packet_margin_bytes);
        session.server.ignores_table_name_case = bool_at(&row, 2);
        session.server.requires_primary_key =
            session.query(REQUIRES_PRIMARY_KEY_QUERY)?.iter().any(|row| text_at(row, 1) == "ON");

        // Give literals the database's collation, if that belongs to the session's character set.
        let database_collation = text_at(&row, 3);
        if database_collation.starts_with("utf8mb4_") {
            session.query("SET collation_connection = @@collation_database")?;
        }
        Ok(session)
    }

    /// MySQL has one idle timeout, so it is shortened only while a transaction is open. MariaDB has a separate one for
    /// transactions, which is set when connecting.
    fn set_in_transaction(&mut self, in_transaction: bool) -> Result<(), StepFault> {
        self.in_transaction = in_transaction;
        if self.server.is_mariadb {
            return Ok(());
        }

        let seconds = if in_transaction {
            idle_transaction_timeout(self.timeout).as_secs().to_string()
        } else {
            "DEFAULT".into()
        };
        self.query(&format!("SET wait_timeout = {seconds}")).map(drop)
    }
}

fn to_step_fault(error: &mysql_async::Error) -> StepFault {
    errors::sort(error).into()
}

async fn query_rows(conn: &mut Conn, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
    let rows: Vec<mysql_async::Row> = conn.query(sql).await.map_err(|error| to_step_fault(&error))?;
    let to_value = |value| match value {
        Some(mysql_async::Value::Bytes(bytes)) => SourceValue::Text(bytes),
        _ => SourceValue::Null,
    };
    Ok(rows.into_iter().map(|row| row.unwrap_raw().into_iter().map(to_value).collect()).collect())
}

/// Runs one step. A guard must match exactly one row, and a warning about a written value counts as an error.
async fn execute_step(conn: &mut Conn, step: &TransactionStep) -> Result<(), StepFault> {
    query_rows(conn, &step.sql()).await?;

    match step {
        TransactionStep::Guard { .. } if conn.affected_rows() != 1 => Err(StepFault::GuardFailed),
        TransactionStep::Rows(_) if conn.get_warnings() > 0 => {
            // The columns are: level, code, message.
            match query_rows(conn, "SHOW WARNINGS")
                .await?
                .iter()
                .find(|row| !HARMLESS_WARNING_CODES.contains(&integer_at(row, 1)))
            {
                Some(row) => Err(Rejection::new(text_at(row, 1), text_at(row, 2)).into()),
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

impl TargetSession for MySqlSession {
    fn server(&self) -> &ServerProfile {
        &self.server
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        self.runtime.block_on(self.timeout, query_rows(&mut self.conn, sql))
    }

    fn run(&mut self, steps: &[TransactionStep], should_commit: bool) -> Result<(), StepFault> {
        if !self.in_transaction {
            self.set_in_transaction(true)?;
            self.query("START TRANSACTION")?;
        }

        for step in steps {
            let timeout = timeout_for_steps(std::slice::from_ref(step), self.timeout * self.timeout_factor);
            self.runtime.block_on(timeout, execute_step(&mut self.conn, step))?;
        }

        if should_commit {
            self.query("COMMIT")?;
            self.set_in_transaction(false)?;
        }
        Ok(())
    }

    fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    fn rollback(&mut self) -> Result<(), StepFault> {
        self.in_transaction = false;
        self.runtime.block_on(super::WHOLE_TABLE_TIMEOUT, query_rows(&mut self.conn, "ROLLBACK"))?;
        self.set_in_transaction(false)
    }
}
