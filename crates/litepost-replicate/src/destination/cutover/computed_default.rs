//! Translates the defaults that ask SQLite for the current time or for random digits.
//!
//! Invariant: the target computes a value of the same form and unit, in UTC.

use litepost_sql::dialect::Dialect;

use crate::destination::dialect::ServerProfile;
use crate::destination::tokens::Token;
use crate::destination::value::TypeKind;

const DATE_FORMAT: &str = "%Y-%m-%d";
const TIME_FORMAT: &str = "%H:%M:%S";

/// What a default computes.
enum ComputedValue {
    /// The current time, in a format of `strftime`.
    Formatted(String),
    /// The current time as a whole number, with its SQL for PostgreSQL and MySQL.
    Integer([&'static str; 2]),
    Real([&'static str; 2]),
    RandomHex {
        bytes: u8,
        is_lowercase: bool,
    },
}

/// The default `tokens` in the target's dialect, for a column of this kind; `None` if it has no equivalent.
pub(super) fn translate(server: &ServerProfile, tokens: &[Token], kind: TypeKind) -> Option<String> {
    use ComputedValue::{Formatted, Integer, RandomHex, Real};

    let is_postgres = server.dialect == Dialect::Postgres;
    let [postgres_sql, mysql_sql] = match (recognise(tokens)?, kind) {
        (Formatted(format), TypeKind::Text { .. }) if is_postgres => return format_in_postgres(server, &format),
        (Formatted(format), TypeKind::Text { .. }) => return format_in_mysql(server, &format),
        (RandomHex { bytes, is_lowercase }, TypeKind::Text { .. }) => {
            return Some(random_hex(is_postgres, bytes, is_lowercase));
        }
        (Formatted(format), TypeKind::Date) if format == DATE_FORMAT => {
            ["(now() AT TIME ZONE 'UTC')::date", "utc_date()"]
        }
        (Formatted(format), TypeKind::Time(_)) if format == TIME_FORMAT => {
            ["(now() AT TIME ZONE 'UTC')::time", "utc_time()"]
        }
        (Formatted(format), TypeKind::Timestamp { has_time_zone: false, .. }) if format == DATE_FORMAT => {
            ["date_trunc('day', now() AT TIME ZONE 'UTC')", "timestamp(utc_date())"]
        }
        (Formatted(format), TypeKind::Timestamp { .. }) if format == DATE_FORMAT => {
            ["date_trunc('day', now(), 'UTC')", "from_unixtime(unix_timestamp() DIV 86400 * 86400)"]
        }
        (Formatted(format), _) if !(format.starts_with(DATE_FORMAT) && format.contains("%H:%M:%")) => return None,
        (Formatted(_) | Integer(_) | Real(_), TypeKind::Timestamp { has_time_zone: true, .. }) => ["now()", "now(6)"],
        (Formatted(_) | Integer(_) | Real(_), TypeKind::Timestamp { .. }) => {
            ["now() AT TIME ZONE 'UTC'", "utc_timestamp(6)"]
        }
        (Integer(sql), TypeKind::Integer { .. } | TypeKind::Text { .. })
        | (Integer(sql) | Real(sql), TypeKind::Double | TypeKind::Decimal(_)) => sql,
        _ => return None,
    };
    Some(if is_postgres { postgres_sql } else { mysql_sql }.to_owned())
}

fn recognise(tokens: &[Token]) -> Option<ComputedValue> {
    use ComputedValue::{Formatted, Integer, RandomHex, Real};

    // Without parentheses, commas and the optional 'now', `strftime('%s', 'now') * 1000` is `strftime %s * 1000`.
    let to_word = |token: &Token| match token {
        Token::Symbol(symbol) => Some(symbol.clone()).filter(|symbol| !"(),".contains(symbol.as_str())),
        Token::Text(text) | Token::Name(text) if text.contains('%') => Some(text.clone()),
        Token::Word(word) | Token::Text(word) | Token::Name(word) => {
            Some(word.to_ascii_lowercase().replace("subsecond", "subsec")).filter(|word| word != "now")
        }
        Token::Number(digits) => Some(digits.trim_end_matches(".0").to_owned()),
    };
    let words: Vec<String> = tokens.iter().filter_map(to_word).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();

    let (words, is_cast) = match words[..] {
        ["cast", "round", ref inner @ .., "as", "integer" | "int"]
        | ["cast", ref inner @ .., "as", "integer" | "int"] => (inner, true),
        ["cast", ref inner @ .., "as", "integer" | "int", "*", "1000"] if matches!(inner, ["strftime", "%s"]) => {
            (&["unixepoch", "*", "1000"][..], true)
        }
        _ => (&words[..], false),
    };
    let random_hex = |bytes: &str, is_lowercase| {
        bytes.parse().ok().filter(|bytes| (1..=32).contains(bytes)).map(|bytes| RandomHex { bytes, is_lowercase })
    };

    Some(match *words {
        ["unixepoch"] | ["strftime", "%s"] => Integer(["floor(extract(epoch FROM now()))", "unix_timestamp()"]),
        ["unixepoch", "*", "1000"] | ["strftime", "%s", "*", "1000"] => {
            Integer(["floor(extract(epoch FROM now())) * 1000", "unix_timestamp() * 1000"])
        }
        // 2440587.5 is the Julian day of the Unix epoch.
        ["unixepoch", "subsec", "*", "1000"] | ["julianday", "-", "2440587.5", "*", "86400000"] => Integer([
            "floor(extract(epoch FROM now()) * 1000)",
            "timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) DIV 1000",
        ]),
        _ if is_cast => return None,
        ["unixepoch", "subsec"] => Real([
            "floor(extract(epoch FROM now()) * 1000) / 1000",
            "timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) / 1e6",
        ]),
        ["julianday"] => Real([
            "extract(epoch FROM now())::float8 / 86400 + 2440587.5",
            "timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) / 864e8 + 2440587.5",
        ]),
        ["current_timestamp" | "datetime"] => Formatted(format!("{DATE_FORMAT} {TIME_FORMAT}")),
        ["datetime", "subsec"] => Formatted(format!("{DATE_FORMAT} %H:%M:%f")),
        ["current_date" | "date"] => Formatted(DATE_FORMAT.to_owned()),
        ["current_time" | "time"] => Formatted(TIME_FORMAT.to_owned()),
        ["strftime", format] if format.contains('%') => Formatted(format.to_owned()),
        ["lower", "hex", "randomblob", bytes] => random_hex(bytes, true)?,
        ["hex", "randomblob", bytes] => random_hex(bytes, false)?,
        _ => return None,
    })
}

/// Rewrites a format of `strftime`, given the target's patterns for `%Y %m %d %H %M %S %f` and its form of a literal.
fn rewrite_format(format: &str, patterns: [&str; 7], escape: impl Fn(char) -> String) -> Option<String> {
    let mut rewritten = String::new();
    let mut characters = format.chars();
    while let Some(character) = characters.next() {
        if character == '%' {
            rewritten.push_str(patterns["YmdHMSf".find(characters.next()?)?]);
        } else {
            rewritten.push_str(&escape(character));
        }
    }
    Some(rewritten)
}

fn format_in_postgres(server: &ServerProfile, format: &str) -> Option<String> {
    let escape = |character| match character {
        '-' | ':' | ' ' => character.to_string(),
        '"' | '\\' => format!("\"\\{character}\""),
        _ => format!("\"{character}\""),
    };
    let pattern = rewrite_format(format, ["YYYY", "MM", "DD", "HH24", "MI", "SS", "SS.MS"], escape)?;
    Some(format!("to_char(now() AT TIME ZONE 'UTC', {})", server.text_literal(&pattern)))
}

fn format_in_mysql(server: &ServerProfile, format: &str) -> Option<String> {
    let pattern = rewrite_format(format, ["%Y", "%m", "%d", "%H", "%i", "%s", "%s.%f"], String::from)?;

    // MySQL's own `%f` has six digits.
    let format_part = |part: &str| match part {
        "" => "''".to_owned(),
        _ => format!("date_format(utc_timestamp(3), {})", server.text_literal(part)),
    };
    let parts: Vec<String> = pattern.split("%f").map(format_part).collect();
    Some(format!("concat({})", parts.join(", left(date_format(utc_timestamp(3), '%f'), 3), ")))
}

fn random_hex(is_postgres: bool, bytes: u8, is_lowercase: bool) -> String {
    let case_function = if is_lowercase { "lower" } else { "upper" };
    if !is_postgres {
        return format!("{case_function}(hex(random_bytes({bytes})))");
    }

    // Without an extension, PostgreSQL has secure random bytes only in UUIDs, some of whose bits are fixed.
    let random_bytes = ["uuid_send(gen_random_uuid())"; 3].join(" || ");
    format!("{case_function}(left(encode(sha256({random_bytes}), 'hex'), {}))", 2 * bytes)
}
