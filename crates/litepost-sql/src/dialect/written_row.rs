//! The values that a row holds after a single-row INSERT or an UPDATE has written it.
//!
//! Called by `sinks::sql::takeover` to recognise a row that sqloutbox wrote. Invariant: a column is listed only if its value
//! is a bind parameter alone; names are returned as the statement spells them.

use super::Dialect;
use super::lexer::{self, Token, TokenKind};

/// Words that end an UPDATE's SET or WHERE clause.
const CLAUSES: [&str; 5] = ["FROM", "WHERE", "RETURNING", "ORDER", "LIMIT"];

/// The row that a statement writes.
#[derive(Debug, PartialEq, Eq)]
pub struct WrittenRow {
    /// The table, with its quotes and schema.
    pub table: String,
    /// Each column with the index of its parameter, from 0.
    pub columns: Vec<(String, usize)>,
    /// Whether the statement is an UPDATE.
    pub is_update: bool,
    /// Whether it has `OR REPLACE`.
    pub replaces: bool,
}

/// A token outside all parentheses has depth 0, and so have the outermost parentheses.
struct NestedToken<'a> {
    token: Token<'a>,
    depth: usize,
    parameter: Option<usize>,
}

/// Reads `sql`, whose parameters are in the dialect's form.
pub fn written_row(sql: &str, dialect: Dialect) -> Option<WrittenRow> {
    let parts = parts(sql, dialect)?;
    let (verb, mut rest) = parts.split_first()?;
    let (is_update, mut replaces) = (verb.token.is("UPDATE"), false);
    if rest.first()?.token.is("OR") {
        replaces = rest.get(1)?.token.is("REPLACE");
        rest = rest.get(2..)?;
    }
    if verb.token.is("INSERT") {
        rest = rest.get(rest.iter().position(|part| part.token.is("INTO"))? + 1..)?;
    } else if !is_update {
        return None;
    }
    let qualifiers = rest.chunks_exact(2).take_while(|pair| pair[1].token.text == ".").count();
    let (name, rest) = rest.split_at_checked(2 * qualifiers + 1)?;
    if !name.iter().step_by(2).all(is_name) {
        return None;
    }
    let columns = if verb.token.is("INSERT") { inserted(rest)? } else { updated(rest)? };
    Some(WrittenRow { table: name.iter().map(|part| part.token.text).collect(), columns, is_update, replaces })
}

fn parts(sql: &str, dialect: Dialect) -> Option<Vec<NestedToken<'_>>> {
    let (mut depth, mut anonymous, mut parts) = (0_usize, 0.., Vec::new());
    for token in lexer::lex(sql, dialect).ok()?.into_iter().filter(|token| !token.is_blank()) {
        let parameter = match token.kind {
            TokenKind::Anonymous if dialect != Dialect::Postgres => anonymous.next(),
            TokenKind::Numbered => token.text.get(1..)?.parse::<usize>().ok()?.checked_sub(1),
            _ => None,
        };
        depth = depth.checked_sub(usize::from(token.text == ")"))?;
        parts.push(NestedToken { token, depth, parameter });
        depth += usize::from(token.text == "(");
    }
    Some(parts)
}

fn is_name(part: &NestedToken<'_>) -> bool {
    matches!(part.token.kind, TokenKind::Word | TokenKind::Name)
}

/// Reads `(a, b) VALUES (?, ?)`.
fn inserted(parts: &[NestedToken<'_>]) -> Option<Vec<(String, usize)>> {
    let mut lists = parts.split(|part| part.depth == 0).filter(|list| !list.is_empty());
    let (names, values) = (lists.next()?, lists.next()?);
    parts.iter().find(|part| part.depth == 0 && part.token.is("VALUES"))?;
    let comma = |part: &NestedToken<'_>| part.depth == 1 && part.token.text == ",";
    let pairs = names.split(comma).zip(values.split(comma)).filter_map(|pair| match pair {
        ([name], [value]) if is_name(name) => Some((name.token.text.to_owned(), value.parameter?)),
        _ => None,
    });
    Some(pairs.collect())
}

/// Reads `SET a = ? WHERE b = ? AND c = ?`. The row still matches the conditions on columns that were not assigned.
fn updated(parts: &[NestedToken<'_>]) -> Option<Vec<(String, usize)>> {
    let set = clause(parts, "SET")?;
    let mut columns: Vec<_> =
        set.split(|part| part.depth == 0 && part.token.text == ",").filter_map(equality).collect();
    let joins = clause(parts, "FROM").is_some();
    let only_and =
        |filter: &&[NestedToken<'_>]| !joins && !filter.iter().any(|part| part.depth == 0 && part.token.is("OR"));
    if let Some(filter) = clause(parts, "WHERE").filter(only_and) {
        let conditions = filter.split(|part| part.depth == 0 && part.token.is("AND")).filter_map(equality);
        let assigns = |name: &str| {
            set.windows(2).any(|pair| pair[0].token.text.eq_ignore_ascii_case(name) && pair[1].token.text == "=")
        };
        columns.extend(conditions.filter(|(name, _)| !assigns(name)));
    }
    Some(columns)
}

fn clause<'p, 'a>(parts: &'p [NestedToken<'a>], word: &str) -> Option<&'p [NestedToken<'a>]> {
    let rest = parts.get(parts.iter().position(|part| part.depth == 0 && part.token.is(word))? + 1..)?;
    rest.split(|part| part.depth == 0 && CLAUSES.iter().any(|end| part.token.is(end))).next()
}

fn equality(parts: &[NestedToken<'_>]) -> Option<(String, usize)> {
    match parts {
        [name, sign, value] if is_name(name) && sign.token.text == "=" => {
            Some((name.token.text.to_owned(), value.parameter?))
        }
        _ => None,
    }
}
