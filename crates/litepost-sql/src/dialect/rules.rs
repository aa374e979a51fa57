//! Which statements may be delivered: those that can neither end the batch's transaction nor outlive it in the session.
//!
//! Called by `translate`. Invariant: whatever passes here runs inside the transaction that also writes the ledger row,
//! so both commit or neither does.

use super::lexer::{self, Token, TokenKind};
use super::{Dialect, DialectError};

const TRANSACTION: &str = "it would end the transaction that commits the batch together with its ledger row";
const SESSION: &str = "it changes the session or the database file instead of rows";
const IMPLICIT: &str = "it causes an implicit commit in MySQL, so it cannot be applied exactly once; run it manually";
const TEMPORARY: &str = "a temporary object and its data would be lost when the relay's connection closes";
const PROTOCOL: &str = "it requires a separate wire protocol";

/// The statement's own tokens: blank ones and trailing semicolons removed. Exactly one statement, and an allowed one.
pub(super) fn single<'t, 'a>(tokens: &'t [Token<'a>], dialect: Dialect) -> Result<Vec<&'t Token<'a>>, DialectError> {
    let mut statement: Vec<&Token<'_>> = Vec::with_capacity(tokens.len());
    let mut ended = false;
    for token in tokens.iter().filter(|t| !t.is_blank()) {
        match token.kind {
            TokenKind::Semicolon => ended = !statement.is_empty(),
            _ if ended => return Err(DialectError::Several),
            _ => statement.push(token),
        }
    }
    let verb = statement.iter().find(|t| t.text != "(").ok_or(DialectError::Empty)?;
    let word = verb.text.to_ascii_uppercase();
    let temporary = !matches!(dialect, Dialect::MySql(_)) && word == "CREATE" && is_temporary(&statement, dialect);
    match refusal(&word, dialect).or(temporary.then_some(TEMPORARY)) {
        Some(why) => Err(DialectError::Refused { verb: word, dialect: dialect.name(), why }),
        None => Ok(statement),
    }
}

/// Makes the semicolons in the body of a `CREATE TRIGGER` ordinary symbols. As in `sqlite3_complete`, it ends at the first `; END`.
pub(super) fn join_trigger_body(tokens: &mut [Token<'_>]) {
    let mut words = tokens.iter().filter(|t| !t.is_blank() && t.kind != TokenKind::Semicolon);
    if !(words.next().is_some_and(|t| t.is("CREATE"))
        && words.find(|t| !t.is("TEMP") && !t.is("TEMPORARY")).is_some_and(|t| t.is("TRIGGER")))
    {
        return;
    }
    let words = tokens.iter_mut().filter(|t| !t.is_blank());
    let mut statement: Vec<_> = words.skip_while(|t| t.kind == TokenKind::Semicolon).collect();
    let end = statement.windows(2).position(|pair| pair[0].kind == TokenKind::Semicolon && pair[1].is("END"));
    for token in statement.iter_mut().take(end.map_or(0, |at| at + 1)).filter(|t| t.kind == TokenKind::Semicolon) {
        token.kind = TokenKind::Symbol;
    }
}

/// The relay's own tables in a target. What is applied there is known from them alone.
const OWN_TABLES: [&str; 4] =
    ["litepost_ledger", "litepost_ledger_event", "litepost_relay_applied", "litepost_outbox_seq"];

/// The relay's own table that the statement names, if it names one.
pub fn own_table(sql: &str, dialect: Dialect) -> Option<&'static str> {
    let tokens = lexer::lex(sql, dialect).ok()?;
    let named = tokens.iter().filter(|t| matches!(t.kind, TokenKind::Word | TokenKind::Name));
    let mut names = named.map(|t| t.text.trim_matches(['"', '`', '[', ']']));
    names.find_map(|name| OWN_TABLES.into_iter().find(|own| own.eq_ignore_ascii_case(name)))
}

/// Whether a CREATE makes something temporary. (MySQL takes no CREATE.)
fn is_temporary(statement: &[&Token<'_>], dialect: Dialect) -> bool {
    let before = ["OR", "REPLACE", "GLOBAL", "LOCAL"];
    let mut words = statement.iter().skip(1).skip_while(|t| before.iter().any(|word| t.is(word)));
    words.next().is_some_and(|t| t.is("TEMP") || t.is("TEMPORARY"))
        || (dialect == Dialect::Sqlite && is_in_temp_schema(statement))
}

/// Whether a CREATE names its object `temp.name`.
fn is_in_temp_schema(statement: &[&Token<'_>]) -> bool {
    let before = ["CREATE", "UNIQUE", "VIRTUAL", "TABLE", "VIEW", "INDEX", "TRIGGER", "IF", "NOT", "EXISTS"];
    let mut name = statement.iter().skip_while(|t| before.iter().any(|word| t.is(word)));
    name.next().is_some_and(|t| t.text.trim_matches(['"', '`', '\'', '[', ']']).eq_ignore_ascii_case("temp"))
        && name.next().is_some_and(|t| t.text == ".")
}

fn refusal(verb: &str, dialect: Dialect) -> Option<&'static str> {
    match verb {
        "BEGIN" | "START" | "COMMIT" | "END" | "ROLLBACK" | "ABORT" | "SAVEPOINT" | "RELEASE" | "XA" => {
            Some(TRANSACTION)
        }
        "PREPARE" | "EXECUTE" | "DEALLOCATE" | "SET" | "RESET" | "DISCARD" | "USE" | "PRAGMA" | "ATTACH" | "DETACH"
        | "LISTEN" | "UNLISTEN" | "DECLARE" | "FETCH" | "MOVE" | "CLOSE" | "VACUUM" | "LOAD" | "EXPLAIN" => {
            Some(SESSION)
        }
        "COPY" => Some(PROTOCOL),
        // MySQL has many statements that commit by themselves, and more with each release: name what does not.
        _ if matches!(dialect, Dialect::MySql(_)) => {
            let safe = ["INSERT", "REPLACE", "UPDATE", "DELETE", "WITH", "SELECT", "VALUES", "DO"];
            (!safe.contains(&verb)).then_some(IMPLICIT)
        }
        _ => None,
    }
}
