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
const KEYWORDS_BEFORE_VALUE: [&str; 10] = ["CASE", "WHEN", "THEN", "ELSE", "AND", "OR", "NOT", "BETWEEN", "AS", "SET"];

/// The tokens of `sql` without blanks. A word that can only be a name (`t.from`, `THEN end`) is no keyword.
pub(super) fn tokenize(sql: &str, dialect: Dialect) -> Vec<Token<'_>> {
    let mut tokens = lexer::lex(sql, dialect).unwrap_or_default();
    tokens.retain(|token| !token.is_blank());

    for index in 1..tokens.len() {
        let previous = tokens[index - 1];
        let token = tokens[index];
        let expects_value = || {
            previous.kind == TokenKind::Symbol && !matches!(previous.text, ")" | "]")
                || is_any_keyword(&previous, &KEYWORDS_BEFORE_VALUE)
        };

        // Only a `Word` is ever taken for a keyword.
        if token.kind == TokenKind::Word && (previous.text == "." || token.is("END") && expects_value()) {
            tokens[index].kind = TokenKind::Name;
        }
    }
    tokens
}

/// Splits before the first token outside of all brackets and `CASE`s that `is_end`, or that closes an outer bracket.
pub(super) fn split_before<'t>(
    tokens: Tokens<'t>,
    is_end: impl Fn(usize, &Token<'t>) -> bool,
) -> (Tokens<'t>, Tokens<'t>) {
    let mut bracket_depth = 0_usize;
    let mut case_depth = 0_usize;

    for (index, token) in tokens.iter().enumerate() {
        let closes_bracket = matches!(token.text, ")" | "]");
        if bracket_depth == 0 && (closes_bracket || case_depth == 0 && is_end(index, token)) {
            return tokens.split_at(index);
        }

        let opens_bracket = matches!(token.text, "(" | "[");
        bracket_depth = bracket_depth + usize::from(opens_bracket) - usize::from(closes_bracket);
        if bracket_depth == 0 {
            case_depth = (case_depth + usize::from(token.is("CASE"))).saturating_sub(usize::from(token.is("END")));
        }
    }
    (tokens, &[])
}

/// Splits at commas, up to an outer closing bracket or one of `end_keywords`. Returns the items and the remaining
/// tokens.
pub(super) fn split_list<'t>(mut tokens: Tokens<'t>, end_keywords: &[&str]) -> (Vec<Tokens<'t>>, Tokens<'t>) {
    let mut items = Vec::new();
    loop {
        // The `FROM` of the operator `IS DISTINCT FROM` does not end the list.
        let follows_distinct = |index: usize| index > 0 && tokens[index - 1].is("DISTINCT");
        let (item, rest) = split_before(tokens, |index, token| {
            token.text == "," || is_any_keyword(token, end_keywords) && !follows_distinct(index)
        });
        items.push(item);

        if !starts_with(rest, ",") {
            return (items, rest);
        }
        tokens = &rest[1..];
    }
}

/// The items of a leading `( … )` or `[ … ]`, and the tokens after it.
pub(super) fn split_bracketed_list<'t>(
    tokens: Tokens<'t>,
    opening_bracket: &str,
) -> Option<(Vec<Tokens<'t>>, Tokens<'t>)> {
    let after_opening_bracket = tokens.get(1..).filter(|_| starts_with(tokens, opening_bracket))?;
    let (items, from_closing_bracket) = split_list(after_opening_bracket, &[]);
    Some((items, from_closing_bracket.get(1..)?))
}

/// The rows of a leading `VALUES` or `SELECT`, and of those that `UNION` adds.
pub(super) fn parse_rows(tokens: Tokens<'_>) -> Vec<Vec<Tokens<'_>>> {
    parse_rows_with(tokens, |_select_list, _rest| None)
}

/// The rows of a leading `VALUES` or `SELECT`, and of those that `UNION` adds. A `SELECT` has one row, its select list,
/// unless `expand_select` returns other rows for that list and the tokens after it.
pub(super) fn parse_rows_with<'t>(
    mut tokens: Tokens<'t>,
    expand_select: impl Fn(&[Tokens<'t>], Tokens<'t>) -> Option<Vec<Vec<Tokens<'t>>>>,
) -> Vec<Vec<Tokens<'t>>> {
    let mut rows = Vec::new();
    loop {
        tokens = skip_leading(tokens, &["("]);
        if starts_with(tokens, "WITH") {
            (_, tokens) = split_list(tokens, &["SELECT", "VALUES"]);
        }

        if starts_with(tokens, "VALUES") || starts_with(tokens, "VALUE") {
            let (items, _) = split_list(&tokens[1..], &LIST_ENDS);
            rows.extend(items.into_iter().map_while(|item| {
                let (values, _) = split_bracketed_list(skip_if_starts_with(item, "ROW", 1), "(")?;
                Some(values)
            }));
        } else if starts_with(tokens, "SELECT") {
            let after_quantifier = skip_leading(&tokens[1..], &["ALL", "DISTINCT"]);
            let after_distinct_on = skip_bracketed_clause(after_quantifier, "ON");
            let (select_list, rest) = split_list(after_distinct_on, &LIST_ENDS);

            // The position of an item after `*` is unknown.
            let items_before_star =
                select_list.iter().copied().take_while(|item| item.last().is_none_or(|last| last.text != "*"));
            rows.extend(expand_select(&select_list, rest).unwrap_or_else(|| vec![items_before_star.collect()]));
        }

        let (_, after_query) = split_list(tokens, &["UNION"]);
        tokens = skip_leading(after_query, &[")"]);
        if !starts_with(tokens, "UNION") {
            return rows;
        }
        tokens = skip_leading(&tokens[1..], &["ALL", "DISTINCT"]);
    }
}

/// The parts of a leading qualified name, and the tokens after it.
pub(super) fn split_qualified_name(mut tokens: Tokens<'_>) -> (Vec<Token<'_>>, Tokens<'_>) {
    let mut parts = Vec::new();
    while let Some((part, rest)) = tokens.split_first().filter(|(part, _)| is_name(part)) {
        parts.push(*part);
        if !starts_with(rest, ".") {
            return (parts, rest);
        }
        tokens = &rest[1..];
    }
    (parts, tokens)
}

/// Whether the first token is this keyword or symbol.
pub(super) fn starts_with(tokens: Tokens<'_>, text: &str) -> bool {
    tokens.first().is_some_and(|first| first.is(text) || first.kind == TokenKind::Symbol && first.text == text)
}

/// Skips `count` tokens if the first is `text`.
pub(super) fn skip_if_starts_with<'t>(tokens: Tokens<'t>, text: &str, count: usize) -> Tokens<'t> {
    if starts_with(tokens, text) { tokens.get(count..).unwrap_or(&[]) } else { tokens }
}

/// Skips all leading tokens that are among `texts`.
pub(super) fn skip_leading<'t>(mut tokens: Tokens<'t>, texts: &[&str]) -> Tokens<'t> {
    while texts.iter().any(|text| starts_with(tokens, text)) {
        tokens = &tokens[1..];
    }
    tokens
}

/// Skips a leading `keyword ( … )`.
pub(super) fn skip_bracketed_clause<'t>(tokens: Tokens<'t>, keyword: &str) -> Tokens<'t> {
    let list_and_rest =
        tokens.get(1..).filter(|_| starts_with(tokens, keyword)).and_then(|rest| split_bracketed_list(rest, "("));
    list_and_rest.map_or(tokens, |(_, rest)| rest)
}

pub(super) fn is_any_keyword(token: &Token<'_>, keywords: &[&str]) -> bool {
    keywords.iter().any(|keyword| token.is(keyword))
}

/// Whether the token can be an identifier, either bare (`Word`) or quoted (`Name`).
pub(super) fn is_name(token: &Token<'_>) -> bool {
    matches!(token.kind, TokenKind::Word | TokenKind::Name)
}

/// A name or a string without its quotes.
pub(super) fn unquoted(token: &Token<'_>) -> String {
    lexer::unquoted(token.text)
}
