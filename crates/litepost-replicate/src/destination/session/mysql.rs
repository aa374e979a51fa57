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
    BlockingRuntime, StepFault, TargetSession, TransactionStep, flag, integer, silence_limit, text, time_limit,
};
use crate::Error;
use crate::destination::dialect::ServerProfile;
use crate::table::{SourceRow, SourceValue};

/// Foreign keys are off because rows arrive table by table, and because their actions have already run in the source.
const SETTINGS: &str = "SET NAMES utf8mb4, time_zone = '+00:00', autocommit = 1, foreign_key_checks = 0,
    sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,NO_ENGINE_SUBSTITUTION', sql_select_limit = 18446744073709551615,
    sql_safe_updates = 0, lock_wait_timeout = 20";
/// MySQL's name for that setting, and MariaDB's.
const REQUIRES_KEY: &str =
    "SHOW VARIABLES WHERE variable_name IN ('sql_require_primary_key', 'innodb_force_primary_key')";
/// Warnings about deprecated syntax and about the binary log.
const HARMLESS: [i64; 3] = [1287, 1592, 1681];

pub(in crate::destination) struct MySqlSession {
    conn: Conn,
    runtime: BlockingRuntime,
    engine: ServerProfile,
    timeout: Duration,
    timeout_factor: u32,
    in_transaction: bool,
}

impl MySqlSession {
    pub(in crate::destination) fn connect(server: &Database) -> Result<Self, Error> {
        let runtime = BlockingRuntime::new()?;
        let conn =
            runtime.wait(server.limits.connect, async { server.url.connect().await.map_err(|error| fault(&error)) })?;
        let engine = ServerProfile::new(MYSQL);
        let mut session =
            Self { conn, runtime, engine, timeout: server.limits.batch, timeout_factor: 1, in_transaction: false };
        session.query(SETTINGS)?;
        let row = session
            .query("SELECT @@version, @@max_allowed_packet, @@lower_case_table_names, @@collation_database")?
            .pop()
            .unwrap_or_default();
        session.engine.collation = "utf8mb4_0900_bin";
        if text(&row, 0).contains("MariaDB") {
            (session.engine.is_mariadb, session.engine.collation) = (true, "utf8mb4_nopad_bin");
            let seconds = silence_limit(session.timeout).as_secs();
            session.query(&format!("SET idle_transaction_timeout = {seconds}, max_statement_time = 0"))?;
        }
        session.engine.statement_max = usize::try_from(integer(&row, 1)).unwrap_or(0).saturating_sub(1024);
        session.engine.folds_tables = flag(&row, 2);
        session.engine.requires_key = session.query(REQUIRES_KEY)?.iter().any(|row| text(row, 1) == "ON");
        if text(&row, 3).starts_with("utf8mb4_") {
            session.query("SET collation_connection = @@collation_database")?;
        }
        Ok(session)
    }

    /// MySQL has one timeout for all silence, so it is shortened only while a transaction is open.
    fn set_in_transaction(&mut self, in_transaction: bool) -> Result<(), StepFault> {
        self.in_transaction = in_transaction;
        if self.engine.is_mariadb {
            return Ok(());
        }
        let seconds = if in_transaction { silence_limit(self.timeout).as_secs().to_string() } else { "DEFAULT".into() };
        self.query(&format!("SET wait_timeout = {seconds}")).map(drop)
    }
}

fn fault(error: &mysql_async::Error) -> StepFault {
    errors::sort(error).into()
}

async fn rows(conn: &mut Conn, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
    let rows: Vec<mysql_async::Row> = conn.query(sql).await.map_err(|error| fault(&error))?;
    let field = |value| match value {
        Some(mysql_async::Value::Bytes(bytes)) => SourceValue::Text(bytes),
        _ => SourceValue::Null,
    };
    Ok(rows.into_iter().map(|row| row.unwrap_raw().into_iter().map(field).collect()).collect())
}

async fn execute(conn: &mut Conn, step: &TransactionStep) -> Result<(), StepFault> {
    rows(conn, &step.sql()).await?;
    match step {
        TransactionStep::Guard { .. } if conn.affected_rows() != 1 => Err(StepFault::Moved),
        TransactionStep::Rows(_) if conn.get_warnings() > 0 => {
            match rows(conn, "SHOW WARNINGS").await?.iter().find(|row| !HARMLESS.contains(&integer(row, 1))) {
                Some(row) => Err(Rejection::new(text(row, 1), text(row, 2)).into()),
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

impl TargetSession for MySqlSession {
    fn engine(&self) -> &ServerProfile {
        &self.engine
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        self.runtime.wait(self.timeout, rows(&mut self.conn, sql))
    }

    fn run(&mut self, steps: &[TransactionStep], commit: bool) -> Result<(), StepFault> {
        if !self.in_transaction {
            self.set_in_transaction(true)?;
            self.query("START TRANSACTION")?;
        }
        for step in steps {
            let limit = time_limit(std::slice::from_ref(step), self.timeout * self.timeout_factor);
            self.runtime.wait(limit, execute(&mut self.conn, step))?;
        }
        if commit {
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
        self.runtime.wait(super::WHOLE_TABLE, rows(&mut self.conn, "ROLLBACK"))?;
        self.set_in_transaction(false)
    }
}
