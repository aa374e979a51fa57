//! What sqld checks before it executes a request, and how a replica reports its primary's errors.
//!
//! Called by the engine. Follows `libsql-server/src/hrana` and `query_analysis.rs` of tursodatabase/libsql. Invariant:
//! a request that fails a check executes nothing.

use sqlite3_parser::lexer::sql::Parser;
use sqlite3_parser::{Bump, FallibleIterator as _};

use super::wire::Error;

/// The longest SQL text that a stream stores, in bytes.
pub(crate) const STORED_BYTES_MAX: usize = 5_000;

/// The code of an error that sqld answers with HTTP 400 for the whole pipeline. It also closes the stream.
pub(crate) const PROTOCOL: &str = "PROTOCOL";

/// Tables that sqld lets nobody write.
const RESERVED: [&str; 3] = ["_litestream_seq", "_litestream_lock", "libsql_wasm_func_table"];

/// Accepts exactly one statement that sqld supports.
pub(crate) fn parse(sql: &str) -> Result<(), Error> {
    let refused = |why: String| Error::new("SQL_PARSE_ERROR", format!("SQL string could not be parsed: {why}"));
    let bump = Bump::new();
    let mut parser = Parser::new(&bump, sql.as_bytes());
    if parser.next().map_err(|e| refused(e.to_string()))?.is_none() {
        return Err(Error::new("SQL_NO_STATEMENT", "SQL string does not contain any statement"));
    }
    let words = words(sql);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let reserved = writes(sql) && words.iter().any(|word| RESERVED.contains(word));
    if reserved || matches!(words[..], ["vacuum" | "analyze", ..] | ["create", "temp" | "temporary", ..]) {
        return Err(refused(format!("unsupported statement: {sql}")));
    }
    if !matches!(parser.next(), Ok(None)) {
        return Err(Error::new("SQL_MANY_STATEMENTS", "SQL string contains more than one statement"));
    }
    Ok(())
}

/// Whether a statement needs write permission.
pub(crate) fn writes(sql: &str) -> bool {
    let verbs = ["insert", "replace", "update", "delete", "create", "alter", "drop", "reindex"];
    words(sql).first().is_some_and(|verb| verbs.contains(&verb.as_str()))
}

/// The first words of a statement, in lower case.
fn words(sql: &str) -> Vec<String> {
    let words = sql.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    words.take(4).map(str::to_lowercase).collect()
}

/// A replica keeps only the message of its primary's error.
pub(crate) fn proxied(error: &Error) -> Error {
    let message = ["SQLite error: ", "SQL input error: "].iter().find_map(|prefix| error.message.strip_prefix(prefix));
    let message = message.unwrap_or(&error.message);
    Error::new("PROXY_ERROR", format!("error executing a request on the primary: {message}"))
}
