//! Names and text inside SQL that litepost generates.

/// `name` as an identifier of SQLite or PostgreSQL.
#[must_use]
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// `text` as a string literal in which a backslash has no meaning, as in SQLite.
#[must_use]
pub fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// `text` as a string literal of PostgreSQL, whatever `standard_conforming_strings` is.
#[must_use]
pub fn postgres_literal(text: &str) -> String {
    format!("E{}", literal(&text.replace('\\', r"\\")))
}
