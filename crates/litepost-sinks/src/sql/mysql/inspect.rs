//! Finds out whether the server would accept the relay's writes.
//!
//! Called by the factory's `inspect`. Invariant: nothing is changed. Statements are only prepared, which checks the
//! privileges, except for one UPDATE that matches no row.

use litepost_core::Unavailable;
use litepost_sql::dialect::{Dialect, MySqlModes};
use litepost_sql::mysql::errors;
use litepost_sql::{SqlFault, ledger};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Error};

use crate::inspect::InspectionFinding;
use crate::sql::shared::SqlSinkOptions;

const DIALECT: Dialect = Dialect::MySql(MySqlModes { ansi_quotes: false, no_backslash_escapes: false });

/// The server, the transaction, InnoDB or the database is read-only.
const READ_ONLY_CODES: [u16; 5] = [1290, 1792, 1836, 1874, 3989];
/// No privilege on the database, the table or the column.
const DENIED_CODES: [u16; 3] = [1044, 1142, 1143];
const NO_SUCH_TABLE: u16 = 1146;

/// Reports what would keep a relay from writing: a read-only server, or missing privileges.
pub(super) async fn check_write_access(
    conn: &mut Conn,
    options: &SqlSinkOptions,
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let grant_hint = "grant the privilege to the user in connection.url";

    // An UPDATE that matches no row shows whether the server is writable, and whether the ledger exists.
    let no_op_update = conn.query_drop("UPDATE litepost_ledger SET token = token WHERE 1 = 0").await;
    let mut ledger_probes = Vec::new();
    match to_server_error(no_op_update)? {
        Some((code, message)) if READ_ONLY_CODES.contains(&code) => {
            return Ok(vec![InspectionFinding::broken(
                message,
                "point connection.url at the primary, or make it writable",
            )]);
        }
        _ if !options.keeps_ledger() => {}
        Some((code, message)) if DENIED_CODES.contains(&code) => {
            return Ok(vec![InspectionFinding::broken(message, grant_hint)]);
        }
        Some((NO_SUCH_TABLE, _)) if options.may_create_ledger() => {
            ledger_probes.extend(ledger::schema(DIALECT).split_terminator(";\n").map(str::to_owned));
        }
        _ => {}
    }

    // The probes are only prepared, which checks their privileges.
    if options.keeps_ledger() {
        ledger_probes.extend(ledger::TABLES.map(|table| format!("INSERT INTO {table} () VALUES ()")));
        ledger_probes.push("DELETE FROM litepost_ledger_event".into());
    }
    let mut findings = Vec::new();
    for sql in ledger_probes {
        findings
            .extend(probe_privilege(conn, &sql).await?.map(|message| InspectionFinding::broken(message, grant_hint)));
    }

    // A table is reported only if INSERT, UPDATE and DELETE are all denied.
    for table in options.tables().filter_map(|table| DIALECT.quote_path(table).ok()) {
        // The privilege on the table is checked before the column is looked up.
        let update = format!("UPDATE {table} SET litepost_probe = 0");
        let mut denials = Vec::new();
        for sql in [format!("INSERT INTO {table} () VALUES ()"), update, format!("DELETE FROM {table}")] {
            denials.extend(probe_privilege(conn, &sql).await?);
        }
        if let [insert_denial, _, _] = &denials[..] {
            findings.push(InspectionFinding::broken(
                format!("no statement can write to {table}: {insert_denial}"),
                grant_hint,
            ));
        }
    }
    Ok(findings)
}

/// Prepares `sql`. Returns the server's message if the user has no privilege on the statement's database or table.
async fn probe_privilege(conn: &mut Conn, sql: &str) -> Result<Option<String>, Unavailable> {
    let server_error = to_server_error(conn.prep(sql).await.map(drop))?;

    // The third code is for a single column.
    let database_and_table_codes = &DENIED_CODES[..2];
    Ok(server_error.filter(|(code, _)| database_and_table_codes.contains(code)).map(|(_, message)| message))
}

/// The number and message of the error that the server sent; `None` if it sent none. Fails if the connection did.
fn to_server_error(result: Result<(), Error>) -> Result<Option<(u16, String)>, Unavailable> {
    match result {
        Ok(()) => Ok(None),
        Err(Error::Server(error)) => Ok(Some((error.code, format!("{} ({})", error.message, error.code)))),
        Err(driver_error) => match errors::sort(&driver_error) {
            SqlFault::Unavailable(outage) => Err(outage),
            SqlFault::Rejected(_) => Ok(None),
        },
    }
}
