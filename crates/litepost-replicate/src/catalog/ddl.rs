//! What the pragmas do not report, taken from `CREATE` statements.

use super::tokens::{self, DdlTokenKind, Token};

#[derive(Default)]
pub(super) struct TableText {
    /// One for each column, in order.
    pub(super) columns: Vec<ColumnText>,
    pub(super) checks: Vec<String>,
    /// Whether each foreign key is deferred, in the order of declaration.
    pub(super) deferred: Vec<bool>,
}

#[derive(Default)]
pub(super) struct ColumnText {
    pub(super) collation: Option<String>,
    pub(super) generated: Option<String>,
}

pub(super) struct IndexText {
    /// The expression of each part, without its order and collation.
    pub(super) parts: Vec<String>,
    pub(super) predicate: Option<String>,
}

/// Reads a `CREATE TABLE` statement. The keywords it looks for are reserved, so they are never bare names.
pub(super) fn table(sql: &str) -> TableText {
    let statement = tokens::scan(sql);
    let mut table = TableText::default();
    for definition in list(&statement) {
        let mut column = ColumnText::default();
        for at in 0..definition.len() {
            let (word, rest) = (&definition[at], &definition[at + 1..]);
            let expression = || rest.first().and_then(Token::group).map(|inner| tokens::text(sql, inner));
            if word.is("CHECK") {
                table.checks.extend(expression());
            } else if word.is("AS") {
                column.generated = expression();
            } else if word.is("COLLATE") {
                column.collation = rest.first().map(|name| collation(&name.name())).filter(|name| name != "BINARY");
            } else if word.is("REFERENCES") {
                table.deferred.push(false);
            } else if let (true, Some(deferred)) = (word.is("DEFERRABLE"), table.deferred.last_mut()) {
                let negated = at > 0 && definition[at - 1].is("NOT");
                *deferred = !negated
                    && matches!(rest, [initially, mode, ..] if initially.is("INITIALLY") && mode.is("DEFERRED"));
            }
        }
        let starts_with = |word: &&str| definition.first().is_some_and(|first| first.is(word));
        if !["CONSTRAINT", "PRIMARY", "UNIQUE", "CHECK", "FOREIGN"].iter().any(starts_with) {
            table.columns.push(column);
        }
    }
    table
}

/// Reads a `CREATE INDEX` statement.
pub(super) fn index(sql: &str) -> IndexText {
    let statement = tokens::scan(sql);
    let condition = statement.iter().position(|word| word.is("WHERE"));
    IndexText {
        parts: list(&statement).map(|part| tokens::text(sql, sorted_expression(part))).collect(),
        predicate: condition.map(|at| tokens::text(sql, &statement[at + 1..])),
    }
}

fn sorted_expression<'t, 'a>(part: &'t [Token<'a>]) -> &'t [Token<'a>] {
    let part = match part {
        // After an operator, `asc` and `desc` are columns.
        [.., before, order]
            if (order.is("ASC") || order.is("DESC")) && !matches!(before.kind, DdlTokenKind::Symbol) =>
        {
            &part[..part.len() - 1]
        }
        _ => part,
    };
    match part {
        // After anything longer than a call or parentheses, COLLATE belongs to the last operand.
        [operand @ .., collate, _] if collate.is("COLLATE") && operand.len() <= 2 => operand,
        _ => part,
    }
}

/// The module that a `CREATE VIRTUAL TABLE` statement names, in lower case.
pub(super) fn module(sql: &str) -> String {
    let statement = tokens::scan(sql);
    statement
        .iter()
        .skip_while(|word| !word.is("USING"))
        .nth(1)
        .map(|name| name.name().to_ascii_lowercase())
        .unwrap_or_default()
}

/// Whether the body of a `CREATE TRIGGER` statement inserts into, updates or deletes from `table`.
pub(crate) fn writes_to(sql: &str, table: &str) -> bool {
    let statement = tokens::scan(sql);
    let is_table = |name: &Token<'_>| name.name().eq_ignore_ascii_case(table);
    statement.windows(3).any(|words| {
        let [first, second, third] = words else { return false };
        (is_table(second) && (first.is("INTO") || third.is("SET")))
            || (first.is("DELETE") && second.is("FROM") && is_table(third))
    })
}

/// `expression` without surrounding comments.
pub(super) fn trimmed(expression: &str) -> String {
    tokens::text(expression, &tokens::scan(expression))
}

/// The name of a collation, in upper case if it is built in.
pub(super) fn collation(name: &str) -> String {
    super::COLLATIONS.into_iter().find(|known| known.eq_ignore_ascii_case(name)).unwrap_or(name).to_owned()
}

/// The items between the first parentheses of a statement.
fn list<'t, 'a>(statement: &'t [Token<'a>]) -> impl Iterator<Item = &'t [Token<'a>]> {
    statement.iter().find_map(Token::group).unwrap_or_default().split(|token| token.text == ",")
}
