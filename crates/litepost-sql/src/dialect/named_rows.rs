//! Reads which rows an INSERT, UPDATE or DELETE names by their values.
//!
//! Invariant: a column is listed only if it equals a parameter or a literal alone, in every row that the statement affects.

use litepost_core::BindValue;

use super::Dialect;
use super::lexer::{Token, TokenKind};
use super::tokens::{
    Tokens, is_any_keyword, is_name, skip_if_starts_with, skip_leading, split_before, split_bracketed_list, split_list,
    split_qualified_name, starts_with, tokenize, unquoted,
};

/// The words that end a SET or WHERE clause.
const CLAUSE_ENDS: [&str; 5] = ["FROM", "WHERE", "RETURNING", "ORDER", "LIMIT"];
/// MySQL's modifiers after the verb.
const MODIFIERS: [&str; 4] = ["LOW_PRIORITY", "HIGH_PRIORITY", "QUICK", "IGNORE"];

/// A statement of one table.
#[derive(Debug, PartialEq)]
pub struct NamedRows {
    /// The table as the statement spells it, with its quotes and schema.
    pub table: String,
    /// The same without quotes and schema.
    pub table_name: String,
    /// What it does.
    pub change: RowChange,
}

/// What a statement does to the rows that it names.
#[derive(Debug, PartialEq)]
pub enum RowChange {
    /// `INSERT … VALUES`.
    Insert {
        /// `None` if the statement lists none.
        columns: Option<Vec<String>>,
        /// `None` stands for an expression.
        rows: Vec<Vec<Option<RowValue>>>,
        /// Whether it changes a row that exists already.
        is_upsert: bool,
        /// Whether it succeeds if the row exists.
        accepts_conflict: bool,
    },
    /// An UPDATE, with the columns that it sets to a value.
    Update(RowConditions, Vec<ColumnValue>),
    /// A DELETE.
    Delete(RowConditions),
}

/// The equalities that a WHERE clause requires.
#[derive(Debug, PartialEq)]
pub struct RowConditions {
    /// Those that every row satisfies.
    pub equalities: Vec<ColumnValue>,
    /// The values of one `IN` list, of which each row satisfies one. This or `equalities` is not empty.
    pub alternatives: Vec<ColumnValue>,
    /// Whether it requires nothing else.
    pub is_complete: bool,
}

/// `column = value`.
#[derive(Debug, PartialEq)]
pub struct ColumnValue {
    /// The column as the statement spells it.
    pub column: String,
    /// Its value.
    pub value: RowValue,
}

/// A value in a statement's text.
#[derive(Debug, PartialEq)]
pub enum RowValue {
    /// The index of a parameter, from 0.
    Parameter(usize),
    /// A number or a string.
    Literal(BindValue),
}

impl RowValue {
    /// The value, if the statement's parameters are `values`.
    #[must_use]
    pub fn resolve<'a>(&'a self, values: &'a [BindValue]) -> Option<&'a BindValue> {
        match self {
            Self::Parameter(index) => values.get(*index),
            Self::Literal(value) => Some(value),
        }
    }
}

/// `None` unless `sql` is an `INSERT … VALUES`, or an UPDATE or DELETE of one table with an equality in its WHERE. Its parameters
/// are in the dialect's form.
#[must_use]
pub fn named_rows(sql: &str, dialect: Dialect) -> Option<NamedRows> {
    let tokens = tokenize(sql, dialect);
    let parser = RowParser { all_tokens: &tokens };
    let (verb, rest) = tokens.split_first()?;

    let replaces = verb.is("REPLACE") || (starts_with(rest, "OR") && rest.get(1)?.is("REPLACE"));
    let ignores = rest.iter().take(2).any(|token| token.is("IGNORE"));
    let rest = skip_leading(skip_leading(skip_if_starts_with(rest, "OR", 2), &MODIFIERS), &["INTO", "FROM", "ONLY"]);
    let (name_parts, rest) = split_qualified_name(rest);
    let rest = skip_alias(rest);

    let change = if verb.is("INSERT") || verb.is("REPLACE") {
        parser.parse_insert(rest, replaces, ignores)?
    } else if verb.is("UPDATE") && starts_with(rest, "SET") {
        let (assignments, rest) = split_list(&rest[1..], &CLAUSE_ENDS);
        let assignments = assignments.into_iter().filter_map(|assignment| parser.parse_equality(assignment)).collect();
        RowChange::Update(parser.parse_conditions(rest)?, assignments)
    } else if verb.is("DELETE") {
        RowChange::Delete(parser.parse_conditions(rest)?)
    } else {
        return None;
    };

    let table = name_parts.iter().map(|part| part.text).collect::<Vec<_>>().join(".");
    Some(NamedRows { table, table_name: unquoted(name_parts.last()?), change })
}

fn skip_alias(tokens: Tokens<'_>) -> Tokens<'_> {
    match tokens {
        [keyword, _alias, rest @ ..] if keyword.is("AS") => rest,
        [alias, next, ..] if is_name(alias) && is_any_keyword(next, &["SET", "WHERE"]) => &tokens[1..],
        _ => tokens,
    }
}

struct RowParser<'t> {
    all_tokens: Tokens<'t>,
}

impl<'t> RowParser<'t> {
    fn parse_insert(&self, tokens: Tokens<'t>, replaces: bool, ignores: bool) -> Option<RowChange> {
        let (columns, rest) = match split_bracketed_list(tokens, "(") {
            Some((names, rest)) => (Some(names.into_iter().map(parse_column).collect::<Option<_>>()?), rest),
            None => (None, tokens),
        };
        let (keyword, rest) = rest.split_first()?;
        if !is_any_keyword(keyword, &["VALUES", "VALUE"]) {
            return None;
        }

        let (rows, rest) = split_list(rest, &["ON", "AS", "RETURNING"]);
        let parse_row = |row| {
            let (values, _) = split_bracketed_list(row, "(")?;
            Some(values.into_iter().map(|value| self.parse_value(value)).collect())
        };
        let rows = rows.into_iter().map(parse_row).collect::<Option<_>>()?;
        let has_word = |word| rest.iter().any(|token| token.is(word));
        let is_upsert = replaces || has_word("UPDATE");
        Some(RowChange::Insert {
            columns,
            rows,
            is_upsert,
            accepts_conflict: is_upsert || ignores || has_word("CONFLICT"),
        })
    }

    /// Parses a leading WHERE clause.
    fn parse_conditions(&self, tokens: Tokens<'t>) -> Option<RowConditions> {
        let after_where = tokens.get(1..).filter(|_| starts_with(tokens, "WHERE"))?;
        let (mut clause, _) =
            split_before(after_where, |_, token| token.text == ";" || is_any_keyword(token, &CLAUSE_ENDS));
        let (_, from_alternative) = split_before(clause, |_, token| is_any_keyword(token, &["OR", "XOR"]));
        if !from_alternative.is_empty() {
            return None;
        }

        let mut conditions = RowConditions { equalities: Vec::new(), alternatives: Vec::new(), is_complete: true };
        while !clause.is_empty() {
            let (condition, rest) = split_before(clause, |_, token| token.is("AND"));
            if let Some(equality) = self.parse_equality(condition) {
                conditions.equalities.push(equality);
            } else if let Some(alternatives) = self.parse_list(condition).filter(|_| conditions.alternatives.is_empty())
            {
                conditions.alternatives = alternatives;
            } else {
                conditions.is_complete = false;
            }
            clause = rest.get(1..).unwrap_or_default();
        }
        (!conditions.equalities.is_empty() || !conditions.alternatives.is_empty()).then_some(conditions)
    }

    /// Parses `column IN (value, …)`.
    fn parse_list(&self, tokens: Tokens<'t>) -> Option<Vec<ColumnValue>> {
        let (column, from_keyword) = split_before(tokens, |_, token| token.is("IN"));
        let (values, []) = split_bracketed_list(from_keyword.get(1..)?, "(")? else { return None };

        let column = parse_column(column)?;
        values
            .into_iter()
            .map(|value| Some(ColumnValue { column: column.clone(), value: self.parse_value(value)? }))
            .collect()
    }

    fn parse_equality(&self, tokens: Tokens<'t>) -> Option<ColumnValue> {
        if let Some((inner, [])) = split_bracketed_list(tokens, "(") {
            return self.parse_equality(inner.first().filter(|_| inner.len() == 1)?);
        }

        let (left, from_operator) = split_before(tokens, |_, token| token.text == "=");
        let right = skip_leading(from_operator, &["="]);
        let pair = |column, value| Some(ColumnValue { column: parse_column(column)?, value: self.parse_value(value)? });
        pair(left, right).or_else(|| pair(right, left))
    }

    /// Parses a parameter or a literal, which may be cast.
    fn parse_value(&self, tokens: Tokens<'t>) -> Option<RowValue> {
        match tokens {
            [cast, rest @ ..] if cast.is("CAST") => {
                let (arguments, []) = split_bracketed_list(rest, "(")? else { return None };
                self.parse_value(split_before(arguments.first()?, |_, token| token.is("AS")).0)
            }
            [value, cast @ .., type_name]
                if is_name(type_name) && cast.iter().map(|token| token.text).collect::<String>() == "::" =>
            {
                self.parse_token(value)
            }
            [sign, number] if sign.text == "-" && number.kind == TokenKind::Number => {
                Some(parse_number(&format!("-{}", number.text)))
            }
            [value] => self.parse_token(value),
            _ => None,
        }
    }

    fn parse_token(&self, token: &Token<'t>) -> Option<RowValue> {
        match token.kind {
            TokenKind::Numbered => {
                Some(RowValue::Parameter(token.text.get(1..)?.parse::<usize>().ok()?.checked_sub(1)?))
            }
            TokenKind::Anonymous => {
                let earlier_tokens = self.all_tokens.iter().take_while(|other| !std::ptr::eq(other.text, token.text));
                Some(RowValue::Parameter(earlier_tokens.filter(|other| other.kind == TokenKind::Anonymous).count()))
            }
            TokenKind::Number => Some(parse_number(token.text)),
            // Escapes differ between dialects.
            TokenKind::Text if token.text.starts_with('\'') && !token.text.contains('\\') => {
                Some(RowValue::Literal(BindValue::Text(unquoted(token))))
            }
            _ => None,
        }
    }
}

fn parse_column(tokens: Tokens<'_>) -> Option<String> {
    let (parts, []) = split_qualified_name(tokens) else { return None };
    Some(parts.last()?.text.to_owned())
}

fn parse_number(text: &str) -> RowValue {
    RowValue::Literal(text.parse().map_or_else(|_| BindValue::Decimal(text.to_owned()), BindValue::Integer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dialect::MYSQL;

    fn describe(sql: &str, dialect: Dialect) -> Option<String> {
        let value = |value: &RowValue| match value {
            RowValue::Parameter(index) => format!("#{index}"),
            RowValue::Literal(literal) => format!("{literal:?}"),
        };
        let list = |pairs: &[ColumnValue]| {
            pairs.iter().map(|pair| format!("{}={}", pair.column, value(&pair.value))).collect::<Vec<_>>().join(" ")
        };
        let conditions = |clause: &RowConditions| {
            let alternatives =
                clause.alternatives.first().map_or_default(|_| format!("[{}]", list(&clause.alternatives)));
            list(&clause.equalities) + &alternatives + if clause.is_complete { "" } else { " …" }
        };

        let NamedRows { table, change, .. } = named_rows(sql, dialect)?;
        Some(match change {
            RowChange::Insert { columns, rows, is_upsert, accepts_conflict } => {
                let row = |row: &Vec<Option<RowValue>>| {
                    row.iter().map(|one| one.as_ref().map_or("?".to_owned(), value)).collect::<Vec<_>>().join(" ")
                };
                let rows = rows.iter().map(row).collect::<Vec<_>>().join(", ");
                format!(
                    "{} {table} ({}) {rows}",
                    if is_upsert {
                        "upsert"
                    } else if accepts_conflict {
                        "ignore"
                    } else {
                        "insert"
                    },
                    columns.unwrap_or_default().join(" ")
                )
            }
            RowChange::Update(clause, assignments) => {
                format!("update {table} {} where {}", list(&assignments), conditions(&clause))
            }
            RowChange::Delete(clause) => format!("delete {table} where {}", conditions(&clause)),
        })
    }

    #[test]
    fn rows_are_named_only_by_parameters_and_literals() {
        use Dialect::{Postgres, Sqlite};

        for (dialect, sql, expected) in [
            (Sqlite, "INSERT INTO t VALUES (?1, 'a', 1 + 1)", Some("insert t () #0 Text(\"a\") ?")),
            (
                Sqlite,
                "insert or ignore into main.\"T\" (a) values (-1), (?2)",
                Some("ignore main.\"T\" (a) Integer(-1), #1"),
            ),
            (Sqlite, "INSERT OR REPLACE INTO t (a) VALUES (?1)", Some("upsert t (a) #0")),
            (Sqlite, "INSERT INTO t (a) SELECT 1", None),
            (
                Postgres,
                "INSERT INTO t (a) VALUES ($1::uuid) ON CONFLICT (a) DO UPDATE SET b = 1",
                Some("upsert t (a) #0"),
            ),
            (Postgres, "INSERT INTO t (a) VALUES ($1) ON CONFLICT DO NOTHING", Some("ignore t (a) #0")),
            (MYSQL, "REPLACE INTO `t` (a, b) VALUES (?, ?)", Some("upsert `t` (a b) #0 #1")),
            (MYSQL, "UPDATE t SET n = n + ?, s = ? WHERE t.id = ? LIMIT 1", Some("update t s=#1 where id=#2")),
            (
                Postgres,
                "UPDATE t o SET s = 1 WHERE (CAST($1 AS int) = o.id) AND n >= 2",
                Some("update t s=Integer(1) where id=#0 …"),
            ),
            (Postgres, "UPDATE t SET s = 1 FROM u WHERE id = 1", None),
            (Sqlite, "DELETE FROM t WHERE a == ?1 AND b = 1.5", Some("delete t where a=#0 b=Decimal(\"1.5\")")),
            (Sqlite, "DELETE FROM t WHERE a = ?1 AND (b = 1 OR c = 2)", Some("delete t where a=#0 …")),
            (Sqlite, "DELETE FROM t WHERE a = ?1 OR b = 1", None),
            (Sqlite, "DELETE FROM t WHERE a = ?1 + 1 AND a != 2 AND NOT b = 1", None),
            (Sqlite, "DELETE FROM t WHERE t.a IN (?1, ?2) AND b = ?3", Some("delete t where b=#2[a=#0 a=#1]")),
            (Sqlite, "DELETE FROM t WHERE a NOT IN (?1) AND b IN (SELECT 1)", None),
            (Sqlite, "DELETE FROM t", None),
        ] {
            assert_eq!(describe(sql, dialect).as_deref(), expected, "{sql}");
        }
    }
}
