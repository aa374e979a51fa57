//! Translates SQLite's expressions for PostgreSQL and MySQL.
//!
//! Only operators and functions that mean the same on both sides are translated. The server then checks the types.

use litepost_sql::dialect::Dialect;
use rusqlite::Connection;

use super::{TableCutoverPlanner, computed_default};
use crate::destination::dialect::ServerProfile;
use crate::destination::layout::ColumnLayout;
use crate::destination::session::to_source_value;
use crate::destination::tokens::{self, Token};
use crate::destination::value::{Affinity, ColumnCodec, TypeKind};
use crate::table::Column;

const KEYWORDS: [&str; 14] =
    ["and", "or", "not", "is", "null", "in", "between", "case", "when", "then", "else", "end", "true", "false"];
const ARITHMETIC: [&str; 4] = ["+", "-", "*", "/"];

/// `sql` in the target's dialect; `None` if it uses anything that may behave differently there.
pub(super) fn translate(planner: &TableCutoverPlanner<'_>, sql: &str) -> Option<String> {
    let server = planner.server;
    let tokens = tokens::tokenize(sql);
    let is_postgres = server.dialect == Dialect::Postgres;
    let has_arithmetic = tokens.iter().any(|token| ARITHMETIC.iter().any(|symbol| token.is(symbol)));

    let mut pieces: Vec<String> = Vec::new();
    let mut follows_boolean_column = false;
    for (index, token) in tokens.iter().enumerate() {
        let next_is = |text: &str| tokens.get(index + 1).is_some_and(|next| next.is(text));
        let translation = match token {
            Token::Word(word) if KEYWORDS.iter().any(|keyword| token.is(keyword)) => {
                // The numbers in `flag NOT IN (0, 1)` are still compared with the column.
                follows_boolean_column &= token.is("in") || token.is("not");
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
                // The target's column lacks the source's collation, so it would compare differently.
                let (_, target_column) =
                    planner.layout.find_column(name).filter(|(column, _)| column.collation.is_none())?;
                follows_boolean_column = target_column.codec.kind == TypeKind::Boolean;
                server.quote(&target_column.name)
            }
            Token::Text(text) => server.text_literal(text),
            // PostgreSQL compares a boolean with '0' or '1', but not with a number.
            Token::Number(digits) if follows_boolean_column && is_postgres && matches!(digits.as_str(), "0" | "1") => {
                format!("'{digits}'")
            }
            Token::Number(digits) => digits.parse::<f64>().ok().map(|_| digits.clone())?,
            Token::Symbol(symbol) => match symbol.as_str() {
                "." if index > 0 && tokens[index - 1].name().is_some() && tokens.get(index + 1)?.name().is_some() => {
                    continue;
                }
                "==" => "=".into(),
                "=" | "<>" | "!=" | "<" | "<=" | ">" | ">=" | "+" | "-" | "*" | "(" | ")" | "," => symbol.clone(),
                // MySQL divides integers with a fraction, and reads `||` as OR. In PostgreSQL `||` binds less tightly.
                "/" if is_postgres => symbol.clone(),
                "||" if is_postgres && !has_arithmetic => symbol.clone(),
                _ => return None,
            },
        };

        let opens_function_call = translation == "("
            && !pieces.is_empty()
            && tokens[index - 1].name().is_some()
            && !KEYWORDS.iter().any(|keyword| tokens[index - 1].is(keyword));
        let needs_no_space = matches!(translation.as_str(), ")" | ",")
            || pieces.last().is_none_or(|last| last == "(")
            || opens_function_call;
        if !needs_no_space {
            pieces.push(" ".to_owned());
        }
        pieces.push(translation);
    }
    Some(pieces.concat())
}

/// The column's default in the target's dialect; `None` if it has none, or none that can be translated.
pub(super) fn translate_default(
    server: &ServerProfile,
    column: &Column,
    target_column: &ColumnLayout,
) -> Option<String> {
    let sql = column.default.as_deref()?;
    let tokens = tokens::tokenize(sql);
    // `x` starts a BLOB literal.
    let is_constant =
        |token: &Token| token.name().is_none() || ["true", "false", "null", "x"].iter().any(|word| token.is(word));
    // SQLite takes a single name for text here.
    let is_single_name = matches!(&tokens[..], [Token::Name(_)])
        || matches!(&tokens[..], [Token::Word(word)] if !word.to_ascii_lowercase().starts_with("current_"));
    if !is_single_name && !tokens.iter().all(is_constant) {
        return computed_default::translate(server, &tokens, target_column.codec.kind);
    }

    // Let SQLite evaluate the constant. The column's affinity decides what is stored: in a REAL column, '0.5' is a
    // number.
    let affinity_type = match Affinity::of(&column.declared) {
        Affinity::Integer | Affinity::Numeric => "NUMERIC",
        Affinity::Real => "REAL",
        Affinity::Text => "TEXT",
        Affinity::None => "",
    };
    let db = Connection::open_in_memory().ok()?;
    // The line breaks end any `--` comment in the default.
    let sql = if is_single_name { sql.to_owned() } else { format!("({sql}\n)") };
    db.execute_batch(&format!("CREATE TABLE t (c {affinity_type} DEFAULT {sql}\n); INSERT INTO t DEFAULT VALUES"))
        .ok()?;
    let value = db.query_row("SELECT c FROM t", [], |row| row.get_ref(0).map(to_source_value)).ok()?;

    let mut codec: ColumnCodec = target_column.codec.clone();
    // Let a number become text, or text a number, as the target's type requires.
    codec.allows_coercion = true;
    Some(server.literal(&codec.encode(&value).ok()?))
}
