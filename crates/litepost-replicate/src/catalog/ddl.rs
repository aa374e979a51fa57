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
pub(super) fn parse_create_table(sql: &str) -> TableText {
    let statement = tokens::tokenize(sql);
    let mut table = TableText::default();

    for definition in parenthesized_items(&statement) {
        let mut column = ColumnText::default();
        for position in 0..definition.len() {
            let word = &definition[position];
            let following = &definition[position + 1..];
            let next_parenthesized_text =
                || following.first().and_then(Token::group).map(|inner| tokens::source_text(sql, inner));

            if word.is_keyword("CHECK") {
                table.checks.extend(next_parenthesized_text());
            } else if word.is_keyword("AS") {
                column.generated = next_parenthesized_text();
            } else if word.is_keyword("COLLATE") {
                column.collation = following
                    .first()
                    .map(|name| normalize_collation(&name.unquoted_name()))
                    .filter(|name| name != "BINARY");
            } else if word.is_keyword("REFERENCES") {
                // One flag for each foreign key; a later DEFERRABLE clause can set it.
                table.deferred.push(false);
            } else if word.is_keyword("DEFERRABLE")
                && let Some(is_deferred) = table.deferred.last_mut()
            {
                let is_negated = position > 0 && definition[position - 1].is_keyword("NOT");
                *is_deferred = !is_negated
                    && matches!(following, [initially, mode, ..]
                        if initially.is_keyword("INITIALLY") && mode.is_keyword("DEFERRED"));
            }
        }

        let starts_with_keyword = |word: &&str| definition.first().is_some_and(|first| first.is_keyword(word));
        let is_table_constraint =
            ["CONSTRAINT", "PRIMARY", "UNIQUE", "CHECK", "FOREIGN"].iter().any(starts_with_keyword);
        if !is_table_constraint {
            table.columns.push(column);
        }
    }
    table
}

/// Reads a `CREATE INDEX` statement.
pub(super) fn parse_create_index(sql: &str) -> IndexText {
    let statement = tokens::tokenize(sql);
    let where_position = statement.iter().position(|word| word.is_keyword("WHERE"));
    IndexText {
        parts: parenthesized_items(&statement)
            .map(|part| tokens::source_text(sql, strip_order_and_collation(part)))
            .collect(),
        predicate: where_position.map(|position| tokens::source_text(sql, &statement[position + 1..])),
    }
}

/// The expression of an index part, without a trailing `ASC`, `DESC` or `COLLATE name`.
fn strip_order_and_collation<'t, 'a>(part: &'t [Token<'a>]) -> &'t [Token<'a>] {
    let part = match part {
        // After an operator, `asc` and `desc` are columns.
        [.., previous, order]
            if (order.is_keyword("ASC") || order.is_keyword("DESC"))
                && !matches!(previous.kind, DdlTokenKind::Symbol) =>
        {
            &part[..part.len() - 1]
        }
        _ => part,
    };

    match part {
        // After anything longer than a call or parentheses, COLLATE belongs to the last operand.
        [operand @ .., collate, _] if collate.is_keyword("COLLATE") && operand.len() <= 2 => operand,
        _ => part,
    }
}

/// The module that a `CREATE VIRTUAL TABLE` statement names, in lower case.
pub(super) fn virtual_table_module(sql: &str) -> String {
    let statement = tokens::tokenize(sql);
    statement
        .iter()
        .skip_while(|word| !word.is_keyword("USING"))
        .nth(1)
        .map_or_default(|name| name.unquoted_name().to_ascii_lowercase())
}

/// Whether the body of a `CREATE TRIGGER` statement inserts into, updates or deletes from `table`.
pub(crate) fn trigger_writes_to(sql: &str, table: &str) -> bool {
    let statement = tokens::tokenize(sql);
    let is_table = |name: &Token<'_>| name.unquoted_name().eq_ignore_ascii_case(table);
    statement.windows(3).any(|words| {
        let [first, second, third] = words else { return false };
        (is_table(second) && (first.is_keyword("INTO") || third.is_keyword("SET")))
            || (first.is_keyword("DELETE") && second.is_keyword("FROM") && is_table(third))
    })
}

/// `expression` without surrounding comments.
pub(super) fn trim_comments(expression: &str) -> String {
    tokens::source_text(expression, &tokens::tokenize(expression))
}

/// The name of a collation, in upper case if it is built in.
pub(super) fn normalize_collation(name: &str) -> String {
    super::BUILTIN_COLLATIONS.into_iter().find(|builtin| builtin.eq_ignore_ascii_case(name)).unwrap_or(name).to_owned()
}

/// The items between the first parentheses of a statement.
fn parenthesized_items<'t, 'a>(statement: &'t [Token<'a>]) -> impl Iterator<Item = &'t [Token<'a>]> {
    statement.iter().find_map(Token::group).unwrap_or_default().split(|token| token.text == ",")
}
