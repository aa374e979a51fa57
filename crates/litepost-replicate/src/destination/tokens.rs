//! Splits SQLite's SQL into tokens.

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
        matches!(self, Self::Word(own) | Self::Symbol(own) if own.eq_ignore_ascii_case(text))
    }

    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::Word(name) | Self::Name(name) => Some(name),
            _ => None,
        }
    }
}

/// The tokens of `sql`, which SQLite has accepted. Comments are left out.
pub(super) fn split(sql: &str) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut rest = sql.trim_start();
    while let Some(first) = rest.chars().next() {
        let until = |end: &str| rest[2..].find(end).map_or(rest.len(), |at| at + 2 + end.len());
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii();
        let (token, length) = match first {
            '-' if rest.starts_with("--") => (None, until("\n")),
            '/' if rest.starts_with("/*") => (None, until("*/")),
            '\'' | '"' | '`' | '[' => {
                let (text, length) = quoted(rest, if first == '[' { ']' } else { first });
                (Some(if first == '\'' { Token::Text(text) } else { Token::Name(text) }), length)
            }
            '0'..='9' => {
                let length = rest.find(|c| !is_word(c) && c != '.').unwrap_or(rest.len());
                (Some(Token::Number(rest[..length].into())), length)
            }
            _ if is_word(first) => {
                let length = rest.find(|c| !is_word(c)).unwrap_or(rest.len());
                (Some(Token::Word(rest[..length].into())), length)
            }
            _ => {
                let pairs = ["<=", ">=", "<>", "!=", "==", "||", "->", "<<", ">>"];
                let length = if pairs.iter().any(|pair| rest.starts_with(pair)) { 2 } else { 1 };
                (Some(Token::Symbol(rest[..length].into())), length)
            }
        };
        tokens.extend(token);
        rest = rest[length..].trim_start();
    }
    tokens
}

/// The content of the quoted token at the start of `sql`, and the token's length.
fn quoted(sql: &str, close: char) -> (String, usize) {
    let mut text = String::new();
    let mut chars = sql.char_indices().skip(1).peekable();
    while let Some((at, c)) = chars.next() {
        if c == close && (close == ']' || chars.next_if(|(_, next)| *next == close).is_none()) {
            return (text, at + 1);
        }
        text.push(c);
    }
    (text, sql.len())
}

/// What the parenthesis at the start of `tokens` encloses.
pub(super) fn enclosed(tokens: &[Token]) -> Option<&[Token]> {
    tokens.first().filter(|token| token.is("("))?;
    let mut depth = 0_i32;
    let end = tokens.iter().position(|token| {
        depth += i32::from(token.is("(")) - i32::from(token.is(")"));
        depth == 0
    })?;
    Some(&tokens[1..end])
}
