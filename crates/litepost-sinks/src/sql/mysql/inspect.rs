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
const READ_ONLY: [u16; 5] = [1290, 1792, 1836, 1874, 3989];
/// No privilege on the database, the table or the column.
const DENIED: [u16; 3] = [1044, 1142, 1143];
const NO_SUCH_TABLE: u16 = 1146;

/// What would keep a relay from writing.
pub(super) async fn writes(conn: &mut Conn, options: &SqlSinkOptions) -> Result<Vec<InspectionFinding>, Unavailable> {
    let grant = "grant the privilege to the user in connection.url";
    let nothing = conn.query_drop("UPDATE litepost_ledger SET token = token WHERE 1 = 0").await;
    let mut statements = Vec::new();
    match refusal(nothing)? {
        Some((code, message)) if READ_ONLY.contains(&code) => {
            return Ok(vec![InspectionFinding::broken(
                message,
                "point connection.url at the primary, or make it writable",
            )]);
        }
        _ if !options.keeps_ledger() => {}
        Some((code, message)) if DENIED.contains(&code) => return Ok(vec![InspectionFinding::broken(message, grant)]),
        Some((NO_SUCH_TABLE, _)) if options.may_create_ledger() => {
            statements.extend(ledger::schema(DIALECT).split_terminator(";\n").map(str::to_owned));
        }
        _ => {}
    }
    if options.keeps_ledger() {
        statements.extend(ledger::TABLES.map(|table| format!("INSERT INTO {table} () VALUES ()")));
        statements.push("DELETE FROM litepost_ledger_event".into());
    }
    let mut found = Vec::new();
    for sql in statements {
        found.extend(denied(conn, &sql).await?.map(|message| InspectionFinding::broken(message, grant)));
    }
    for table in options.tables().filter_map(|table| DIALECT.quote_path(table).ok()) {
        // The privilege on the table is checked before the column is looked up.
        let update = format!("UPDATE {table} SET litepost_probe = 0");
        let mut refusals = Vec::new();
        for sql in [format!("INSERT INTO {table} () VALUES ()"), update, format!("DELETE FROM {table}")] {
            refusals.extend(denied(conn, &sql).await?);
        }
        if let [first, _, _] = &refusals[..] {
            found.push(InspectionFinding::broken(format!("no statement can write to {table}: {first}"), grant));
        }
    }
    Ok(found)
}

/// The server's message if the user has no privilege on the statement's table.
async fn denied(conn: &mut Conn, sql: &str) -> Result<Option<String>, Unavailable> {
    let refused = refusal(conn.prep(sql).await.map(drop))?;
    Ok(refused.filter(|(code, _)| DENIED[..2].contains(code)).map(|(_, message)| message))
}

/// The server's error number and message; an error if the connection failed.
fn refusal(result: Result<(), Error>) -> Result<Option<(u16, String)>, Unavailable> {
    match result {
        Ok(()) => Ok(None),
        Err(Error::Server(e)) => Ok(Some((e.code, format!("{} ({})", e.message, e.code)))),
        Err(other) => match errors::sort(&other) {
            SqlFault::Unavailable(why) => Err(why),
            SqlFault::Rejected(_) => Ok(None),
        },
    }
}
