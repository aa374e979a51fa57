//! Names and text inside the SQL and URLs that litepost generates.

/// `name` as an identifier of SQLite or PostgreSQL.
#[must_use]
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// `text` as the value of a URL's parameter.
#[must_use]
pub fn url_value(text: &str) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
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
