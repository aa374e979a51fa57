//! SQLite's SQL as a flat list of tokens, for comparing and translating expressions.

use litepost_sql::dialect::lexer::{self, TokenKind, unquoted};

/// One token, without its quotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    /// A keyword or an unquoted name.
    Word(String),
    /// A quoted name.
    Name(String),
    Text(String),
    Number(String),
    Symbol(String),
}

impl Token {
    /// Whether this is the keyword or symbol `text`.
    pub(super) fn is(&self, text: &str) -> bool {
        matches!(self, Self::Word(token_text) | Self::Symbol(token_text) if token_text.eq_ignore_ascii_case(text))
    }

    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::Word(name) | Self::Name(name) => Some(name),
            _ => None,
        }
    }
}

/// The tokens of `sql`, which SQLite has accepted. Comments are left out.
pub(super) fn tokenize(sql: &str) -> Vec<Token> {
    let convert_token = |(_, token): (usize, lexer::Token<'_>)| match token.kind {
        TokenKind::Word => Token::Word(token.text.into()),
        TokenKind::Name => Token::Name(unquoted(token.text)),
        TokenKind::Text => Token::Text(unquoted(token.text)),
        TokenKind::Number => Token::Number(token.text.into()),
        _ => Token::Symbol(token.text.into()),
    };
    lexer::scan(sql).into_iter().map(convert_token).collect()
}

/// What the parenthesis at the start of `tokens` encloses.
pub(super) fn inside_parentheses(tokens: &[Token]) -> Option<&[Token]> {
    tokens.first().filter(|token| token.is("("))?;

    let mut depth = 0_i32;
    let end = tokens.iter().position(|token| {
        depth += i32::from(token.is("(")) - i32::from(token.is(")"));
        depth == 0
    })?;
    Some(&tokens[1..end])
}
