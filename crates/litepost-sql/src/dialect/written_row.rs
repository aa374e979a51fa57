//! The values that a row holds after a single-row INSERT or an UPDATE has written it.
//!
//! Called by `sinks::sql::takeover` to recognise a row that sqloutbox wrote. Invariant: a column is listed only if its value
//! is a bind parameter alone; names are returned as the statement spells them.

use super::Dialect;
use super::lexer::{self, Token, TokenKind};

/// Words that end an UPDATE's SET or WHERE clause.
const CLAUSE_END_KEYWORDS: [&str; 5] = ["FROM", "WHERE", "RETURNING", "ORDER", "LIMIT"];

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

/// The table that an `INSERT … VALUES` or an UPDATE writes, and the columns that then hold a parameter's value. Only an
/// INSERT's first row is read. `None` for any other statement. The parameters of `sql` are in the dialect's form.
pub fn written_row(sql: &str, dialect: Dialect) -> Option<WrittenRow> {
    let tokens = tokenize_with_depth(sql, dialect)?;
    let (verb, mut rest) = tokens.split_first()?;
    let is_update = verb.token.is("UPDATE");

    let mut replaces = false;
    if rest.first()?.token.is("OR") {
        replaces = rest.get(1)?.token.is("REPLACE");
        rest = rest.get(2..)?;
    }
    if verb.token.is("INSERT") {
        let into_index = rest.iter().position(|nested| nested.token.is("INTO"))?;
        rest = rest.get(into_index + 1..)?;
    } else if !is_update {
        return None;
    }

    // In `schema.table`, names and dots alternate.
    let qualifier_count = rest.as_chunks::<2>().0.iter().take_while(|pair| pair[1].token.text == ".").count();
    let (table_name, rest) = rest.split_at_checked(2 * qualifier_count + 1)?;
    if !table_name.iter().step_by(2).all(is_name) {
        return None;
    }

    let columns = if verb.token.is("INSERT") { parse_inserted_columns(rest)? } else { parse_updated_columns(rest)? };
    Some(WrittenRow {
        table: table_name.iter().map(|nested| nested.token.text).collect(),
        columns,
        is_update,
        replaces,
    })
}

/// The tokens of `sql` without blanks, each with its depth in parentheses and, for a parameter, its index from 0.
fn tokenize_with_depth(sql: &str, dialect: Dialect) -> Option<Vec<NestedToken<'_>>> {
    let mut depth = 0_usize;
    let mut anonymous_indexes = 0..;
    let mut tokens = Vec::new();

    for token in lexer::lex(sql, dialect).ok()?.into_iter().filter(|token| !token.is_blank()) {
        let parameter = match token.kind {
            // A bare `?`. In PostgreSQL that is an operator.
            TokenKind::Anonymous if dialect != Dialect::Postgres => anonymous_indexes.next(),
            // `?1` or `$1`.
            TokenKind::Numbered => token.text.get(1..)?.parse::<usize>().ok()?.checked_sub(1),
            _ => None,
        };

        // A parenthesis has the depth of the tokens around its pair.
        depth = depth.checked_sub(usize::from(token.text == ")"))?;
        tokens.push(NestedToken { token, depth, parameter });
        depth += usize::from(token.text == "(");
    }
    Some(tokens)
}

fn is_name(nested: &NestedToken<'_>) -> bool {
    matches!(nested.token.kind, TokenKind::Word | TokenKind::Name)
}

/// Parses `(a, b) VALUES (?, ?)` into the columns whose value is a parameter, each with that parameter's index.
fn parse_inserted_columns(tokens: &[NestedToken<'_>]) -> Option<Vec<(String, usize)>> {
    // Splitting at the top-level tokens leaves the contents of the parentheses.
    let mut lists = tokens.split(|nested| nested.depth == 0).filter(|list| !list.is_empty());
    let names = lists.next()?;
    let values = lists.next()?;
    // Without `VALUES`, the second list is not a row.
    tokens.iter().find(|nested| nested.depth == 0 && nested.token.is("VALUES"))?;

    let is_list_comma = |nested: &NestedToken<'_>| nested.depth == 1 && nested.token.text == ",";
    let columns = names.split(is_list_comma).zip(values.split(is_list_comma)).filter_map(|pair| match pair {
        ([name], [value]) if is_name(name) => Some((name.token.text.to_owned(), value.parameter?)),
        _ => None,
    });
    Some(columns.collect())
}

/// Parses `SET a = ? WHERE b = ? AND c = ?` into columns, each with its parameter's index. The row still matches the
/// conditions on columns that were not assigned.
fn parse_updated_columns(tokens: &[NestedToken<'_>]) -> Option<Vec<(String, usize)>> {
    let set_clause = find_clause(tokens, "SET")?;
    let mut columns: Vec<_> =
        set_clause.split(|nested| nested.depth == 0 && nested.token.text == ",").filter_map(parse_equality).collect();

    let has_joins = find_clause(tokens, "FROM").is_some();
    let is_plain_conjunction = |where_clause: &&[NestedToken<'_>]| {
        !has_joins && !where_clause.iter().any(|nested| nested.depth == 0 && nested.token.is("OR"))
    };
    if let Some(where_clause) = find_clause(tokens, "WHERE").filter(is_plain_conjunction) {
        let conditions =
            where_clause.split(|nested| nested.depth == 0 && nested.token.is("AND")).filter_map(parse_equality);
        let is_assigned = |name: &str| {
            set_clause.windows(2).any(|pair| pair[0].token.text.eq_ignore_ascii_case(name) && pair[1].token.text == "=")
        };
        columns.extend(conditions.filter(|(name, _)| !is_assigned(name)));
    }
    Some(columns)
}

/// The tokens between the top-level `keyword` and the next clause.
fn find_clause<'p, 'a>(tokens: &'p [NestedToken<'a>], keyword: &str) -> Option<&'p [NestedToken<'a>]> {
    let keyword_index = tokens.iter().position(|nested| nested.depth == 0 && nested.token.is(keyword))?;
    let rest = tokens.get(keyword_index + 1..)?;
    rest.split(|nested| nested.depth == 0 && CLAUSE_END_KEYWORDS.iter().any(|end| nested.token.is(end))).next()
}

/// Parses `column = ?` into the column's name and the parameter's index.
fn parse_equality(tokens: &[NestedToken<'_>]) -> Option<(String, usize)> {
    match tokens {
        [name, operator, value] if is_name(name) && operator.token.text == "=" => {
            Some((name.token.text.to_owned(), value.parameter?))
        }
        _ => None,
    }
}
