//! Reads lists, names and parentheses from a statement's tokens.
//!
//! Called by `writes`, `passed` and `outline`. Invariant: any sequence of tokens can be read; what is not understood is skipped.

use super::Dialect;
use super::lexer::{self, Token, TokenKind};

/// A part of a statement, without blanks.
pub(super) type Tokens<'t> = &'t [Token<'t>];

/// Keywords that end a select list or a list of assignments.
pub(super) const LIST_ENDS: [&str; 11] =
    ["FROM", "WHERE", "RETURNING", "ON", "WHEN", "UNION", "EXCEPT", "INTERSECT", "GROUP", "ORDER", "LIMIT"];
/// Keywords that are followed by a name or a value.
const BEFORE_VALUE: [&str; 10] = ["CASE", "WHEN", "THEN", "ELSE", "AND", "OR", "NOT", "BETWEEN", "AS", "SET"];

/// The tokens of `sql` without blanks. A word that can only be a name (`t.from`, `THEN end`) is no keyword.
pub(super) fn read(sql: &str, dialect: Dialect) -> Vec<Token<'_>> {
    let mut tokens = lexer::lex(sql, dialect).unwrap_or_default();
    tokens.retain(|token| !token.is_blank());
    for at in 1..tokens.len() {
        let (before, token) = (tokens[at - 1], tokens[at]);
        let wants_value =
            || before.kind == TokenKind::Symbol && !matches!(before.text, ")" | "]") || is_any(&before, &BEFORE_VALUE);
        if token.kind == TokenKind::Word && (before.text == "." || token.is("END") && wants_value()) {
            tokens[at].kind = TokenKind::Name;
        }
    }
    tokens
}

/// Splits before the first token outside of all brackets and `CASE`s that `is_end`, or that closes an outer bracket.
pub(super) fn until<'t>(tokens: Tokens<'t>, is_end: impl Fn(usize, &Token<'t>) -> bool) -> (Tokens<'t>, Tokens<'t>) {
    let (mut brackets, mut cases) = (0_usize, 0_usize);
    for (at, token) in tokens.iter().enumerate() {
        let closes = matches!(token.text, ")" | "]");
        if brackets == 0 && (closes || cases == 0 && is_end(at, token)) {
            return tokens.split_at(at);
        }
        brackets = brackets + usize::from(matches!(token.text, "(" | "[")) - usize::from(closes);
        if brackets == 0 {
            cases = (cases + usize::from(token.is("CASE"))).saturating_sub(usize::from(token.is("END")));
        }
    }
    (tokens, &[])
}

/// Splits at commas, up to an outer closing bracket or a keyword of `ends`. Returns the items and the remaining tokens.
pub(super) fn list<'t>(mut tokens: Tokens<'t>, ends: &[&str]) -> (Vec<Tokens<'t>>, Tokens<'t>) {
    let mut items = Vec::new();
    loop {
        // `IS DISTINCT FROM` is an operator.
        let is_operator = |at: usize| at > 0 && tokens[at - 1].is("DISTINCT");
        let (item, rest) = until(tokens, |at, token| token.text == "," || is_any(token, ends) && !is_operator(at));
        items.push(item);
        if !starts(rest, ",") {
            return (items, rest);
        }
        tokens = &rest[1..];
    }
}

/// The items of a leading `( … )` or `[ … ]`, and the tokens after it.
pub(super) fn bracketed<'t>(tokens: Tokens<'t>, open: &str) -> Option<(Vec<Tokens<'t>>, Tokens<'t>)> {
    let (items, rest) = list(tokens.get(1..).filter(|_| starts(tokens, open))?, &[]);
    Some((items, rest.get(1..)?))
}

/// The rows of a leading `VALUES` or `SELECT`, and of those that `UNION` adds.
pub(super) fn rows(tokens: Tokens<'_>) -> Vec<Vec<Tokens<'_>>> {
    rows_with(tokens, |_, _| None)
}

/// The same, but `expand` may give the rows of a `SELECT`, from its select list and the tokens after it.
pub(super) fn rows_with<'t>(
    mut tokens: Tokens<'t>,
    expand: impl Fn(&[Tokens<'t>], Tokens<'t>) -> Option<Vec<Vec<Tokens<'t>>>>,
) -> Vec<Vec<Tokens<'t>>> {
    let mut rows = Vec::new();
    loop {
        tokens = after_all(tokens, &["("]);
        if starts(tokens, "WITH") {
            tokens = list(tokens, &["SELECT", "VALUES"]).1;
        }
        if starts(tokens, "VALUES") || starts(tokens, "VALUE") {
            let (items, _) = list(&tokens[1..], &LIST_ENDS);
            rows.extend(items.into_iter().map_while(|item| Some(bracketed(after(item, "ROW", 1), "(")?.0)));
        } else if starts(tokens, "SELECT") {
            let selected = after_all(&tokens[1..], &["ALL", "DISTINCT"]);
            let (row, rest) = list(after_group(selected, "ON"), &LIST_ENDS);
            // The position of an item after `*` is unknown.
            let known = row.iter().copied().take_while(|item| item.last().is_none_or(|last| last.text != "*"));
            rows.extend(expand(&row, rest).unwrap_or_else(|| vec![known.collect()]));
        }
        tokens = after_all(list(tokens, &["UNION"]).1, &[")"]);
        if !starts(tokens, "UNION") {
            return rows;
        }
        tokens = after_all(&tokens[1..], &["ALL", "DISTINCT"]);
    }
}

/// The parts of a leading qualified name, and the tokens after it.
pub(super) fn path(mut tokens: Tokens<'_>) -> (Vec<Token<'_>>, Tokens<'_>) {
    let mut parts = Vec::new();
    while let Some((part, rest)) = tokens.split_first().filter(|(part, _)| is_name(part)) {
        parts.push(*part);
        if !starts(rest, ".") {
            return (parts, rest);
        }
        tokens = &rest[1..];
    }
    (parts, tokens)
}

/// Whether the first token is this keyword or symbol.
pub(super) fn starts(tokens: Tokens<'_>, text: &str) -> bool {
    tokens.first().is_some_and(|first| first.is(text) || first.kind == TokenKind::Symbol && first.text == text)
}

/// Skips `count` tokens if the first is `text`.
pub(super) fn after<'t>(tokens: Tokens<'t>, text: &str, count: usize) -> Tokens<'t> {
    if starts(tokens, text) { tokens.get(count..).unwrap_or(&[]) } else { tokens }
}

/// Skips all leading tokens that are among `texts`.
pub(super) fn after_all<'t>(mut tokens: Tokens<'t>, texts: &[&str]) -> Tokens<'t> {
    while texts.iter().any(|text| starts(tokens, text)) {
        tokens = &tokens[1..];
    }
    tokens
}

/// Skips a leading `word ( … )`.
pub(super) fn after_group<'t>(tokens: Tokens<'t>, word: &str) -> Tokens<'t> {
    let group = tokens.get(1..).filter(|_| starts(tokens, word)).and_then(|rest| bracketed(rest, "("));
    group.map_or(tokens, |(_, rest)| rest)
}

pub(super) fn is_any(token: &Token<'_>, words: &[&str]) -> bool {
    words.iter().any(|word| token.is(word))
}

pub(super) fn is_name(token: &Token<'_>) -> bool {
    matches!(token.kind, TokenKind::Word | TokenKind::Name)
}

/// A name or a string without its quotes.
pub(super) fn unquoted(token: &Token<'_>) -> String {
    lexer::unquoted(token.text)
}
