//! Groups the tokens of SQL by its parentheses.
//!
//! SQLite has already accepted every statement in a schema, so nothing is validated here. A full parser could refuse
//! the syntax of a newer SQLite, and would not keep the text of expressions.

use std::ops::Range;

use litepost_sql::dialect::lexer::{self, TokenKind};

pub(super) enum DdlTokenKind<'a> {
    /// A keyword or a bare name.
    Word,
    /// A name in quotes, backticks or brackets.
    Quoted,
    String,
    /// A number or a BLOB.
    Literal,
    Symbol,
    /// The tokens between a pair of parentheses.
    Group(Vec<Token<'a>>),
}

pub(super) struct Token<'a> {
    pub(super) kind: DdlTokenKind<'a>,
    pub(super) text: &'a str,
    span: Range<usize>,
}

impl<'a> Token<'a> {
    pub(super) fn is_keyword(&self, keyword: &str) -> bool {
        matches!(self.kind, DdlTokenKind::Word) && self.text.eq_ignore_ascii_case(keyword)
    }

    pub(super) fn group(&self) -> Option<&[Token<'a>]> {
        match &self.kind {
            DdlTokenKind::Group(inner) => Some(inner),
            _ => None,
        }
    }

    /// The text without its quotes.
    pub(super) fn unquoted_name(&self) -> String {
        lexer::unquoted(self.text)
    }
}

/// The part of `sql` from the first of `tokens` to the last. It never ends in a comment.
pub(super) fn source_text(sql: &str, tokens: &[Token<'_>]) -> String {
    match (tokens.first(), tokens.last()) {
        (Some(first), Some(last)) => sql[first.span.start..last.span.end].to_owned(),
        _ => String::new(),
    }
}

/// The tokens of `sql`, without comments. Each pair of parentheses becomes one token that holds those inside it.
pub(super) fn tokenize(sql: &str) -> Vec<Token<'_>> {
    // For each unclosed parenthesis: its offset, and the tokens before it.
    let mut open_groups = Vec::new();
    let mut tokens = Vec::new();

    for (start, lexer::Token { kind, text }) in lexer::scan(sql) {
        let end = start + text.len();
        let is_blob_prefix = |previous: &mut Token<'_>| previous.is_keyword("x") && previous.span.end == start;
        let (kind, start) = match kind {
            TokenKind::Symbol if text == "(" => {
                open_groups.push((start, std::mem::take(&mut tokens)));
                continue;
            }
            TokenKind::Symbol if text == ")" => {
                let Some((group_start, outer_tokens)) = open_groups.pop() else { continue };
                let inner_tokens = std::mem::replace(&mut tokens, outer_tokens);
                (DdlTokenKind::Group(inner_tokens), group_start)
            }
            // The lexer splits the BLOB `x'00'` into a word and a string.
            TokenKind::Text if tokens.pop_if(is_blob_prefix).is_some() => (DdlTokenKind::Literal, start - 1),
            TokenKind::Text => (DdlTokenKind::String, start),
            TokenKind::Word => (DdlTokenKind::Word, start),
            TokenKind::Name => (DdlTokenKind::Quoted, start),
            TokenKind::Number => (DdlTokenKind::Literal, start),
            _ => (DdlTokenKind::Symbol, start),
        };
        tokens.push(Token { kind, text: &sql[start..end], span: start..end });
    }
    tokens
}
