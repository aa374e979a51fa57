//! Splits SQL into tokens and parenthesised groups.
//!
//! SQLite has already accepted every statement in a schema, so nothing is validated here. A full parser could refuse
//! the syntax of a newer SQLite, and would not keep the text of expressions.

use std::ops::Range;

pub(super) enum Kind<'a> {
    /// A keyword or a bare name.
    Word,
    /// A name in quotes, backticks or brackets.
    Quoted,
    String,
    /// A number or a BLOB.
    Literal,
    Symbol,
    /// What stands between a pair of parentheses.
    Group(Vec<Token<'a>>),
}

pub(super) struct Token<'a> {
    pub(super) kind: Kind<'a>,
    pub(super) text: &'a str,
    span: Range<usize>,
}

impl<'a> Token<'a> {
    pub(super) fn is(&self, keyword: &str) -> bool {
        matches!(self.kind, Kind::Word) && self.text.eq_ignore_ascii_case(keyword)
    }

    pub(super) fn group(&self) -> Option<&[Token<'a>]> {
        match &self.kind {
            Kind::Group(inner) => Some(inner),
            _ => None,
        }
    }

    /// The text without its quotes.
    pub(super) fn name(&self) -> String {
        if !matches!(self.kind, Kind::Quoted | Kind::String) {
            return self.text.to_owned();
        }
        let inner = self.text.get(1..self.text.len() - 1).unwrap_or_default();
        match &self.text[..1] {
            "[" => inner.to_owned(),
            quote => inner.replace(&quote.repeat(2), quote),
        }
    }
}

/// The part of `sql` from the first of `tokens` to the last. It never ends in a comment.
pub(super) fn text(sql: &str, tokens: &[Token<'_>]) -> String {
    match (tokens.first(), tokens.last()) {
        (Some(first), Some(last)) => sql[first.span.start..last.span.end].to_owned(),
        _ => String::new(),
    }
}

/// The tokens of `sql`, without comments.
pub(super) fn scan(sql: &str) -> Vec<Token<'_>> {
    let mut open = Vec::new();
    let mut tokens = Vec::new();
    let mut start = 0;
    while start < sql.len() {
        let (kind, length) = next(&sql.as_bytes()[start..]);
        let end = start + length;
        let text = &sql[start..end];
        if text == "(" {
            open.push((start, std::mem::take(&mut tokens)));
        } else if text == ")" {
            if let Some((opened, outer)) = open.pop() {
                let inner = std::mem::replace(&mut tokens, outer);
                tokens.push(Token { kind: Kind::Group(inner), text: &sql[opened..end], span: opened..end });
            }
        } else if let Some(kind) = kind {
            tokens.push(Token { kind, text, span: start..end });
        }
        start = end;
    }
    tokens
}

/// The kind and length of the first token; no kind for white space and comments.
fn next<'a>(rest: &[u8]) -> (Option<Kind<'a>>, usize) {
    let in_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || !byte.is_ascii();
    match rest {
        [b'-', b'-', tail @ ..] => (None, 2 + through(tail, b"\n")),
        [b'/', b'*', tail @ ..] => (None, 2 + through(tail, b"*/")),
        [b'[', ..] => (Some(Kind::Quoted), through(rest, b"]")),
        [b'"' | b'`', ..] => (Some(Kind::Quoted), quoted(rest)),
        [b'\'', ..] => (Some(Kind::String), quoted(rest)),
        [b'x' | b'X', b'\'', ..] => (Some(Kind::Literal), 1 + quoted(&rest[1..])),
        [b'0'..=b'9', ..] => {
            (Some(Kind::Literal), rest.iter().take_while(|byte| in_word(**byte) || **byte == b'.').count())
        }
        [first, ..] if first.is_ascii_whitespace() => (None, 1),
        [first, ..] if in_word(*first) => (Some(Kind::Word), rest.iter().take_while(|byte| in_word(**byte)).count()),
        _ => (Some(Kind::Symbol), 1),
    }
}

/// The length up to and including `end`, or all of it.
fn through(rest: &[u8], end: &[u8]) -> usize {
    rest.windows(end.len()).position(|window| window == end).map_or(rest.len(), |at| at + end.len())
}

/// The length of a quoted token, in which a doubled quote stands for itself.
fn quoted(rest: &[u8]) -> usize {
    let mut length = 0;
    while rest.get(length) == rest.first() {
        length += 1 + through(&rest[length + 1..], &rest[..1]);
    }
    length
}
