//! SQLite's grammar, by a parser of its own: what the lexer cannot decide.
//!
//! Called by the Hrana sink to tell text that is no SQL from SQL whose table is missing, which the server's error codes
//! do not.

use sqlite3_parser::lexer::sql::Parser;
use sqlite3_parser::{Bump, FallibleIterator as _};

/// Whether `sql` is one statement of SQLite's grammar.
#[must_use]
fn parses(sql: &str) -> bool {
    let bump = Bump::new();
    let mut parser = Parser::new(&bump, sql.as_bytes());
    matches!(parser.next(), Ok(Some(_))) && matches!(parser.next(), Ok(None))
}

/// Parts of SQLite's compile errors that no change of the schema can repair.
const HOPELESS: [&str; 13] = [
    "too many SQL variables",
    "variable number must be between",
    "too many terms in",
    "too many arguments on function",
    "too many columns in",
    "Expression tree is too large",
    "parser stack overflow",
    "wrong number of arguments to function",
    "misuse of ",
    "all VALUES must have the same number of terms",
    "row value misused",
    "parameters are not allowed in",
    "trigger cannot use variables",
];

/// Whether a statement that SQLite refused to compile, with `message`, may compile once the schema has changed.
#[must_use]
pub fn may_compile_later(sql: &str, message: &str) -> bool {
    parses(sql) && !HOPELESS.iter().any(|part| message.contains(part))
}

#[cfg(test)]
mod tests {
    use super::parses;

    #[test]
    fn sql_is_told_from_what_is_none() {
        for sql in ["INSERT INTO nowhere VALUES (?1)", "UPDATE \"t\" SET a = b;", "WITH x AS (SELECT 1) DELETE FROM t"]
        {
            assert!(parses(sql), "{sql}");
        }
        for sql in ["INSRT INTO t VALUES (1)", "INSERT INTO t VALUES (", "", "SELECT 1; SELECT 2"] {
            assert!(!parses(sql), "{sql}");
        }
    }
}
