//! Decides whether a database's JSON type accepts a payload. Each accepts less than the JSON grammar.

use litepost_sql::dialect::Dialect;

use crate::shared::media_type::is_json;

/// SQLite's limit, which also fits PostgreSQL's stack.
const DEPTH_MAX: usize = 1_000;
/// MariaDB's limit; MySQL's is higher.
const MYSQL_DEPTH_MAX: usize = 31;
/// With the exponent's range, this keeps a number within PostgreSQL's `numeric`.
const NUMBER_BYTES_MAX: usize = 1_000;

/// Whether `text` is JSON that the database can store and query.
pub(super) fn is_readable(text: &str, dialect: Dialect) -> bool {
    if !is_json(text) {
        return false;
    }

    let depth_max = if matches!(dialect, Dialect::MySql(_)) { MYSQL_DEPTH_MAX } else { DEPTH_MAX };
    let mut rest = text;
    let mut depth = 0_usize;

    // Only strings contain characters beyond ASCII.
    while let Some(first_byte) = rest.bytes().next() {
        let token_len = match first_byte {
            b'"' => string_len(rest),
            b'-' | b'0'..=b'9' => rest.find(|c: char| !"+-.eE0123456789".contains(c)).unwrap_or(rest.len()),
            _ => 1,
        };
        let (token, after_token) = rest.split_at(token_len);

        match first_byte {
            b'[' | b'{' if depth == depth_max => return false,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b'"' if !is_readable_string(token, dialect) => return false,
            b'-' | b'0'..=b'9' if !is_readable_number(token) => return false,
            _ => {}
        }
        rest = after_token;
    }
    true
}

/// The length of the string at the start of `text`, with its quotes.
fn string_len(text: &str) -> usize {
    let mut index = 1;
    while let Some(byte) = text.as_bytes().get(index) {
        match byte {
            b'"' => return index + 1,
            b'\\' => index += 2,
            _ => index += 1,
        }
    }
    text.len()
}

/// No database reads an unpaired surrogate, and PostgreSQL reads no NUL.
fn is_readable_string(token: &str, dialect: Dialect) -> bool {
    !token.contains("\\u")
        || serde_json::from_str::<String>(token).is_ok_and(|text| dialect != Dialect::Postgres || !text.contains('\0'))
}

/// Whether the number is within the range of a 64-bit float, and not too long for PostgreSQL's `numeric`.
fn is_readable_number(token: &str) -> bool {
    const F64_EXPONENTS: std::ops::RangeInclusive<i32> = -324..=308;

    let exponent = token.split_once(['e', 'E']).map_or(Ok(0), |(_, exponent)| exponent.parse::<i32>());
    token.len() <= NUMBER_BYTES_MAX
        && exponent.is_ok_and(|exponent| F64_EXPONENTS.contains(&exponent))
        && token.parse::<f64>().is_ok_and(f64::is_finite)
}
