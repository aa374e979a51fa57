//! Translates SQLite's expressions for PostgreSQL and MySQL.
//!
//! Only operators and functions that mean the same on both sides are translated. The server then checks the types.

use litepost_sql::dialect::Dialect;
use rusqlite::Connection;

use super::TableCutoverPlanner;
use crate::destination::layout::ColumnLayout;
use crate::destination::session::stored;
use crate::destination::tokens::{self, Token};
use crate::destination::value::{Affinity, ColumnCodec, TypeKind};
use crate::table::Column;

const KEYWORDS: [&str; 14] =
    ["and", "or", "not", "is", "null", "in", "between", "case", "when", "then", "else", "end", "true", "false"];
const ARITHMETIC: [&str; 4] = ["+", "-", "*", "/"];

/// `sql` in the target's dialect; `None` if it uses anything that may behave differently there.
pub(super) fn translate(context: &TableCutoverPlanner<'_>, sql: &str) -> Option<String> {
    let (engine, tokens) = (context.engine, tokens::split(sql));
    let is_postgres = engine.dialect == Dialect::Postgres;
    let has_arithmetic = tokens.iter().any(|token| ARITHMETIC.iter().any(|symbol| token.is(symbol)));
    let mut out: Vec<String> = Vec::new();
    let mut after_boolean = false;
    for (at, token) in tokens.iter().enumerate() {
        let next_is = |text: &str| tokens.get(at + 1).is_some_and(|next| next.is(text));
        let word = match token {
            Token::Word(word) if KEYWORDS.iter().any(|keyword| token.is(keyword)) => {
                after_boolean &= token.is("in") || token.is("not");
                word.to_ascii_uppercase()
            }
            Token::Word(name) | Token::Name(name) if next_is("(") => match name.to_ascii_lowercase().as_str() {
                name @ ("lower" | "upper" | "abs" | "coalesce" | "nullif" | "trim" | "replace") => name.to_owned(),
                "ifnull" => "coalesce".into(),
                "length" => "char_length".into(),
                "json_valid" if !is_postgres => "json_valid".into(),
                _ => return None,
            },
            // The table's name before a column.
            Token::Word(_) | Token::Name(_) if next_is(".") => continue,
            Token::Word(name) | Token::Name(name) => {
                let (_, field) = context.layout.find(name).filter(|(column, _)| column.collation.is_none())?;
                after_boolean = field.codec.kind == TypeKind::Boolean;
                engine.quote(&field.name)
            }
            Token::Text(text) => engine.text(text),
            Token::Number(digits) if after_boolean && is_postgres && matches!(digits.as_str(), "0" | "1") => {
                format!("'{digits}'")
            }
            Token::Number(digits) => digits.parse::<f64>().ok().map(|_| digits.clone())?,
            Token::Symbol(symbol) => match symbol.as_str() {
                "." if at > 0 && tokens[at - 1].name().is_some() && tokens.get(at + 1)?.name().is_some() => continue,
                "==" => "=".into(),
                "=" | "<>" | "!=" | "<" | "<=" | ">" | ">=" | "+" | "-" | "*" | "(" | ")" | "," => symbol.clone(),
                // MySQL divides integers with a fraction, and reads `||` as OR. In PostgreSQL `||` binds less tightly.
                "/" if is_postgres => symbol.clone(),
                "||" if is_postgres && !has_arithmetic => symbol.clone(),
                _ => return None,
            },
        };
        let joins = matches!(word.as_str(), ")" | ",")
            || out.last().is_none_or(|last| last == "(")
            || (word == "("
                && tokens[at - 1].name().is_some()
                && !KEYWORDS.iter().any(|keyword| tokens[at - 1].is(keyword)));
        out.extend((!joins).then(|| " ".to_owned()));
        out.push(word);
    }
    Some(out.concat())
}

/// The column's default in the target's dialect.
pub(super) fn default(context: &TableCutoverPlanner<'_>, column: &Column, field: &ColumnLayout) -> Option<String> {
    let sql = column.default.as_deref()?;
    let tokens = tokens::split(sql);
    let is_constant =
        |token: &Token| token.name().is_none() || ["true", "false", "null", "x"].iter().any(|word| token.is(word));
    // SQLite takes a single name for text here.
    let is_word = matches!(&tokens[..], [Token::Name(_)])
        || matches!(&tokens[..], [Token::Word(word)] if !word.to_ascii_lowercase().starts_with("current_"));
    if !is_word && !tokens.iter().all(is_constant) {
        return clock(context.engine.dialect, &tokens, field.codec.kind).map(str::to_owned);
    }
    // The column's affinity decides what is stored: in a REAL column, '0.5' is a number.
    let declared = match Affinity::of(&column.declared) {
        Affinity::Integer | Affinity::Numeric => "NUMERIC",
        Affinity::Real => "REAL",
        Affinity::Text => "TEXT",
        Affinity::None => "",
    };
    let (db, sql) = (Connection::open_in_memory().ok()?, if is_word { sql.to_owned() } else { format!("({sql}\n)") });
    db.execute_batch(&format!("CREATE TABLE t (c {declared} DEFAULT {sql}\n); INSERT INTO t DEFAULT VALUES")).ok()?;
    let value = db.query_row("SELECT c FROM t", [], |row| row.get_ref(0).map(stored)).ok()?;
    let mut codec: ColumnCodec = field.codec.clone();
    codec.converts = true;
    Some(context.engine.literal(&codec.encode(&value).ok()?))
}

/// The current time in UTC, for SQLite's ways to ask for it.
fn clock(dialect: Dialect, tokens: &[Token], kind: TypeKind) -> Option<&'static str> {
    let words = tokens.iter().filter_map(|token| match token {
        Token::Word(word) | Token::Text(word) | Token::Number(word) => Some(word.to_ascii_lowercase()),
        _ => None,
    });
    let words = words.collect::<Vec<_>>().join(" ");
    let is_now = matches!(words.as_str(), "current_timestamp" | "datetime now" | "datetime");
    let is_millis = words == "cast round julianday now 2440587.5 86400000.0 as integer";
    let is_precise =
        is_millis || (words.starts_with("strftime %y-%m-%d") && words.contains("%h:%m:%") && words.ends_with(" now"));
    let is_today = matches!(words.as_str(), "current_date" | "date now" | "date");
    let is_epoch =
        matches!(words.as_str(), "unixepoch" | "unixepoch now" | "strftime %s now" | "cast strftime %s now as integer");
    let (postgres, mysql) = match kind {
        TypeKind::Timestamp { zoned: true, .. } if is_now || is_precise => ("now()", "now(6)"),
        TypeKind::Timestamp { .. } if is_now || is_precise => ("now() AT TIME ZONE 'UTC'", "utc_timestamp(6)"),
        TypeKind::Text { .. } if is_now => {
            ("to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS')", "utc_timestamp()")
        }
        TypeKind::Text { .. } if is_today => ("to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD')", "utc_date()"),
        TypeKind::Date if is_today => ("(now() AT TIME ZONE 'UTC')::date", "utc_date()"),
        TypeKind::Time(_) if words == "current_time" => ("(now() AT TIME ZONE 'UTC')::time", "utc_time()"),
        TypeKind::Integer { .. } if is_epoch => ("floor(extract(epoch FROM now()))", "unix_timestamp()"),
        _ => return None,
    };
    Some(if dialect == Dialect::Postgres { postgres } else { mysql })
}
