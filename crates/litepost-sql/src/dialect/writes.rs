//! The tables that a statement writes, and the columns that its parameters are stored in.
//!
//! Called by `translate` and `outline`, on text that `translate` has written. The sinks refuse a value that its column would
//! change. Invariant: a parameter is listed only where it reaches its column unchanged (see `passed`).

use std::ops::Range;

use super::lexer::Token;
use super::passed::{ExpressionParser, PassedParameter, skip_optional};
use super::tokens::{
    LIST_ENDS, Tokens, is_any_keyword, is_name, parse_rows, skip_bracketed_clause, skip_if_starts_with, skip_leading,
    split_before, split_bracketed_list, split_list, split_qualified_name, starts_with, unquoted,
};
use super::{ColumnRef, Dialect, Operand, derived};

/// Words between the verb and the table, in MySQL and SQLite.
const MODIFIERS: [&str; 5] = ["LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "IGNORE", "INTO"];
/// Keywords that can follow a table of an UPDATE, and are no alias.
const KEYWORDS_AFTER_TABLE: [&str; 13] = [
    "SET",
    "JOIN",
    "STRAIGHT_JOIN",
    "INNER",
    "CROSS",
    "LEFT",
    "RIGHT",
    "NATURAL",
    "ON",
    "USING",
    "USE",
    "FORCE",
    "IGNORE",
];

/// The maximum number of a statement's `FROM` clauses that are searched for tables.
const FROM_CLAUSES_MAX: usize = 64;

/// An empty range of indexes into [`StatementWrites::tables`].
const NO_TABLES: Range<usize> = 0..0;
/// The field path of a value that fills its whole column.
const NO_FIELDS: &[ColumnRef] = &[];

/// What a statement stores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatementWrites {
    /// Includes the tables that a MySQL statement only reads, if their columns can decide the type of a stored value.
    pub tables: Vec<TableRef>,
    /// The parameters that it stores unchanged.
    pub stores: Vec<StoredParameter>,
}

/// A table, as a statement names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRef {
    /// With its quotes.
    pub written: String,
    /// Its parts without quotes: the table, or the schema and the table.
    pub path: Vec<String>,
    alias: Option<String>,
}

/// A parameter that is stored unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredParameter {
    /// The parameter.
    pub value: PassedParameter,
    /// Indexes into [`StatementWrites::tables`], of which the first that has the column is meant. Empty for an argument of a procedure.
    pub tables: Range<usize>,
    /// The column that receives it.
    pub column: ColumnRef,
}

impl StatementWrites {
    /// Finds a statement's tables and stored parameters. `normalize_name` gives a column's name as the caller compares
    /// it.
    pub(super) fn parse(tokens: Tokens<'_>, dialect: Dialect, normalize_name: fn(&Token<'_>) -> String) -> Self {
        let expression_parser = ExpressionParser::new(tokens, dialect);
        let mut parser = WritesParser {
            dialect,
            normalize_name,
            expression_parser,
            writes: Self::default(),
            current_tables: NO_TABLES,
        };

        if starts_with(tokens, "CALL") {
            let (_procedure, arguments) = split_qualified_name(&tokens[1..]);
            parser.parse_call_arguments(arguments);
        } else {
            parser.parse_statement(tokens);
            // A column that decides a stored value's type may belong to a table that is only read.
            if matches!(dialect, Dialect::MySql(_)) && parser.writes.has_column_operands() {
                parser.parse_from_clauses(tokens);
            }
        }
        parser.writes
    }

    /// Whether the type of some stored parameter depends on a column, as in `coalesce(?, price)`.
    fn has_column_operands(&self) -> bool {
        let is_column = |operand: &Operand| matches!(operand, Operand::Column(_));
        self.stores.iter().any(|stored_parameter| stored_parameter.value.operands.iter().any(is_column))
    }

    /// The tables that may get a parameter, or decide its type.
    pub fn targets(&self) -> impl Iterator<Item = &TableRef> {
        let any_may_decide_type = self.tables.len() > 1 && self.has_column_operands();
        let is_target = move |index: &usize| {
            any_may_decide_type || self.stores.iter().any(|parameter| parameter.tables.contains(index))
        };
        (0..self.tables.len()).filter(is_target).map(|index| &self.tables[index])
    }
}

struct WritesParser {
    dialect: Dialect,
    normalize_name: fn(&Token<'_>) -> String,
    expression_parser: ExpressionParser,
    writes: StatementWrites,
    /// The tables of the last INSERT, UPDATE or MERGE.
    current_tables: Range<usize>,
}

impl WritesParser {
    /// Records the tables and stored parameters of every write in the statement.
    fn parse_statement(&mut self, tokens: Tokens<'_>) {
        let is_postgres = self.dialect == Dialect::Postgres;
        for (index, token) in tokens.iter().enumerate() {
            let rest = &tokens[index + 1..];
            let follows = |text: &str| index > 0 && starts_with(&tokens[index - 1..], text);

            // Only PostgreSQL writes inside WITH. Elsewhere these words are also functions and columns.
            let is_in_verb_position = if is_postgres {
                if token.is("UPDATE") { rest.first().is_some_and(is_name) } else { starts_with(rest, "INTO") }
            } else {
                (index == 0 || follows(")")) && self.writes.tables.is_empty()
            };

            if token.is("INSERT") && is_postgres && follows("THEN") {
                // A MERGE's `WHEN NOT MATCHED THEN INSERT`, whose table is known.
                self.parse_insert(rest);
            } else if is_in_verb_position && is_any_keyword(token, &["INSERT", "REPLACE", "MERGE"]) {
                let rest = self.parse_target_table(rest);
                if !token.is("MERGE") {
                    let clause_token_count = 2;
                    let after_alias = skip_if_starts_with(rest, "AS", clause_token_count);
                    self.parse_insert(after_alias);
                }
            } else if token.is("UPDATE") && (follows("DO") || follows("THEN") || follows("FOR")) {
                // The table is known, and any assignments follow `SET`.
            } else if token.is("UPDATE") && follows("KEY") {
                // MySQL's `ON DUPLICATE KEY UPDATE` has no `SET`. PostgreSQL's `FOR NO KEY UPDATE` only locks.
                if !is_postgres {
                    self.parse_assignments(rest);
                }
            } else if token.is("UPDATE") && is_in_verb_position {
                let rest = self.parse_target_table(rest);
                self.parse_joined_tables(rest);
            } else if token.is("SET") && !follows("CHARACTER") && !self.current_tables.is_empty() {
                self.parse_assignments(rest);
            }
        }
    }

    /// Starts a new range of current tables with the one after a verb. Returns the tokens from its alias on.
    fn parse_target_table<'t>(&mut self, tokens: Tokens<'t>) -> Tokens<'t> {
        self.current_tables = self.writes.tables.len()..self.writes.tables.len();

        let after_modifiers = match self.dialect {
            Dialect::Postgres => skip_leading(tokens, &["INTO", "ONLY"]),
            // SQLite's conflict clause has two tokens, as in `OR REPLACE`.
            _ => skip_leading(skip_if_starts_with(tokens, "OR", 2), &MODIFIERS),
        };
        self.parse_table(after_modifiers)
    }

    /// Adds the leading table to the current tables, and returns the tokens from its alias on. For a subquery, adds
    /// nothing and returns the tokens from its opening bracket on.
    fn parse_table<'t>(&mut self, tokens: Tokens<'t>) -> Tokens<'t> {
        let after_brackets = skip_leading(tokens, &["("]);
        let is_query = ["SELECT", "WITH", "VALUES", "TABLE"].iter().any(|keyword| starts_with(after_brackets, keyword));
        if is_query && after_brackets.len() < tokens.len() {
            let last_bracket_index = tokens.len() - after_brackets.len() - 1;
            return &tokens[last_bracket_index..];
        }

        let (name_parts, rest) = split_qualified_name(after_brackets);
        let rest = skip_bracketed_clause(rest, "PARTITION");
        // A third part can only name the current database.
        let name_parts = &name_parts[name_parts.len().saturating_sub(2)..];

        if !name_parts.is_empty() {
            let alias = skip_optional(rest, "AS")
                .first()
                .filter(|alias| is_name(alias) && !is_any_keyword(alias, &KEYWORDS_AFTER_TABLE));
            self.writes.tables.push(TableRef {
                written: name_parts.iter().map(|part| part.text).collect::<Vec<_>>().join("."),
                path: name_parts.iter().map(unquoted).collect(),
                alias: alias.map(unquoted),
            });
            self.current_tables.end += 1;
        }
        rest
    }

    /// Records each table that follows a comma or a join, up to `SET`, as in a MySQL UPDATE of several tables.
    fn parse_joined_tables(&mut self, mut tokens: Tokens<'_>) {
        loop {
            let is_separator =
                |_, token: &Token<'_>| token.text == "," || is_any_keyword(token, &["SET", "JOIN", "STRAIGHT_JOIN"]);
            let (skipped_tokens, rest) = split_before(tokens, is_separator);

            // `FOR JOIN` is part of an index hint.
            let is_index_hint = skipped_tokens.last().is_some_and(|last| last.is("FOR"));
            tokens = match rest.split_first() {
                // `split_before` also stops at the bracket that closes a nested join, which no table follows.
                Some((separator, rest)) if separator.text == ")" || is_index_hint => rest,
                Some((separator, rest)) if !separator.is("SET") => self.parse_table(rest),
                _ => return,
            };
        }
    }

    /// Reads the tables of every `FROM`.
    fn parse_from_clauses(&mut self, tokens: Tokens<'_>) {
        for (index, _) in tokens.iter().enumerate().filter(|(_, token)| token.is("FROM")).take(FROM_CLAUSES_MAX) {
            let end_keywords = ["WHERE", "GROUP", "HAVING", "ORDER", "LIMIT", "UNION", "DUPLICATE", "SET"];
            let (from_clause, _) = split_before(&tokens[index + 1..], |_, token| is_any_keyword(token, &end_keywords));

            let rest = self.parse_table(from_clause);
            self.parse_joined_tables(rest);
        }
    }

    /// Records the parameters that an INSERT stores, given the tokens after its table.
    fn parse_insert(&mut self, mut tokens: Tokens<'_>) {
        let mut target_columns = Vec::new();
        let starts_with_query = skip_leading(tokens, &["("])
            .first()
            .is_some_and(|next| is_any_keyword(next, &["SELECT", "VALUES", "WITH"]));
        if !starts_with_query && let Some((column_list, rest)) = split_bracketed_list(tokens, "(") {
            target_columns = column_list;
            tokens = rest;
        }

        // The clause has three tokens, as in `OVERRIDING SYSTEM VALUE`.
        let source = skip_if_starts_with(tokens, "OVERRIDING", 3);
        let depth = 0;
        let rows = derived::resolve_rows(source, depth);

        // The rows of a query are converted to common types; those of a plain VALUES are not.
        let is_plain_values = starts_with(source, "VALUES") || starts_with(source, "VALUE");
        let rows_sharing_types = if is_plain_values { 1 } else { rows.len().max(1) };
        for rows in rows.chunks(rows_sharing_types) {
            let column_count = rows.iter().map(Vec::len).max().unwrap_or(0);
            for column_index in 0..column_count {
                let mut values: Vec<Tokens<'_>> =
                    rows.iter().filter_map(|row| row.get(column_index).copied()).collect();
                // An item of the select list is the same for every row of its subquery.
                values.dedup_by(|a, b| std::ptr::eq(*a, *b));

                if let Some(target) = target_columns.get(column_index) {
                    self.record_assignment(target, &values);
                } else {
                    let column = ColumnRef::At(column_index);
                    self.record_stored_parameters(self.current_tables.clone(), &column, NO_FIELDS, &values);
                }
            }
        }
    }

    /// Records the parameters that a list of `column = value` or `(columns) = row` stores.
    fn parse_assignments(&mut self, tokens: Tokens<'_>) {
        let (assignments, _) = split_list(tokens, &LIST_ENDS);
        for assignment in assignments {
            let (target, from_equals_sign) = split_before(assignment, |_, token| token.text == "=");
            let Some(value) = from_equals_sign.get(1..) else { continue };
            let Some((targets, _)) = split_bracketed_list(target, "(") else {
                self.record_assignment(target, &[value]);
                continue;
            };

            // Several columns get their values from a subquery, or else from `[ROW] (…)`.
            let mut rows = parse_rows(value);
            if rows.is_empty() {
                let row_constructor = split_bracketed_list(skip_optional(value, "ROW"), "(");
                rows.extend(row_constructor.map(|(values, _)| values));
            }
            for (target, value) in rows.into_iter().flat_map(|row| targets.iter().zip(row)) {
                self.record_assignment(target, &[value]);
            }
        }
    }

    /// Records the parameters that `values` store in `target`. PostgreSQL reads the target `a.b` as a field of the
    /// column `a`, the others as a column of the table `a`.
    fn record_assignment(&mut self, target: Tokens<'_>, values: &[Tokens<'_>]) {
        // Subscripts are left out, so `a[1].b` becomes `a.b`.
        let (mut names, mut rest) = split_qualified_name(target);
        while let Some((_, after_subscript)) = split_bracketed_list(rest, "[") {
            let (field_names, after_names) = split_qualified_name(skip_optional(after_subscript, "."));
            names.extend(field_names);
            rest = after_names;
        }
        let names: Vec<String> = names.iter().map(self.normalize_name).collect();

        if self.dialect == Dialect::Postgres {
            let names: Vec<ColumnRef> = names.into_iter().map(ColumnRef::Named).collect();
            if let Some((column, fields)) = names.split_first() {
                self.record_stored_parameters(self.current_tables.clone(), column, fields, values);
            }
        } else if let Some((column, qualifier)) = names.split_last() {
            let tables = self.resolve_qualifier(qualifier);
            self.record_stored_parameters(tables, &ColumnRef::Named(column.clone()), NO_FIELDS, values);
        }
    }

    /// The indexes of the current tables that a column's `qualifier` can mean.
    fn resolve_qualifier(&self, qualifier: &[String]) -> Range<usize> {
        if qualifier.is_empty() || self.current_tables.len() == 1 {
            return self.current_tables.clone();
        }

        let find_table = |names_match: fn(&str, &str) -> bool| {
            self.current_tables.clone().find(|&index| {
                let TableRef { path, alias, .. } = &self.writes.tables[index];
                // Compare from right to left: the table, or its alias if it has one, and then the schema.
                let names = alias.iter().chain(path.iter().rev().skip(usize::from(alias.is_some())));
                names.zip(qualifier.iter().rev()).all(|(name, part)| names_match(name, part))
            })
        };

        // Whether case matters is a setting of the server's, so an exact match is preferred but not required.
        let table_index = find_table(|name, part| name == part).or_else(|| find_table(str::eq_ignore_ascii_case));
        table_index.map_or(NO_TABLES, |index| index..index + 1)
    }

    /// Records the parameters that a CALL passes, as if the procedure's arguments were columns.
    fn parse_call_arguments(&mut self, tokens: Tokens<'_>) {
        let arguments = split_bracketed_list(tokens, "(").map_or_default(|(items, _)| items);
        for (index, argument) in arguments.into_iter().enumerate() {
            match argument {
                // `name => value` or `name := value`.
                [name, first, second, value @ ..] if matches!((first.text, second.text), ("=", ">") | (":", "=")) => {
                    let column = ColumnRef::Named((self.normalize_name)(name));
                    self.record_stored_parameters(NO_TABLES, &column, NO_FIELDS, &[value]);
                }
                _ => self.record_stored_parameters(NO_TABLES, &ColumnRef::At(index), NO_FIELDS, &[argument]),
            }
        }
    }

    /// Records each parameter that `expressions` pass unchanged into `column`. `fields` is the path to the assigned
    /// field of a composite column; a `ROW(…)` around the parameter extends it.
    fn record_stored_parameters(
        &mut self,
        tables: Range<usize>,
        column: &ColumnRef,
        fields: &[ColumnRef],
        expressions: &[Tokens<'_>],
    ) {
        for mut value in self.expression_parser.find_passed_parameters(expressions) {
            value.fields = [fields, &value.fields].concat();
            self.writes.stores.push(StoredParameter { value, tables: tables.clone(), column: column.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dialect::{MySqlModes, tokens};

    const MYSQL: Dialect = Dialect::MySql(MySqlModes { ansi_quotes: false, no_backslash_escapes: false });

    fn stores(sql: &str, dialect: Dialect) -> String {
        let writes = StatementWrites::parse(&tokens::tokenize(sql, dialect), dialect, unquoted);
        let shown = writes.stores.iter().map(|store| {
            let tables: Vec<&str> = writes.tables[store.tables.clone()].iter().map(|table| &*table.written).collect();
            let columns = [&store.column].into_iter().chain(&store.value.fields).map(|column| match column {
                ColumnRef::Named(name) => format!(".{name}"),
                ColumnRef::At(place) => format!("#{place}"),
            });
            format!("{}:{}{}", store.value.parameter + 1, tables.join("|"), columns.collect::<String>())
        });
        shown.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn mysql_columns_are_found_among_joined_tables() {
        for (sql, expected) in [
            ("UPDATE a JOIN b ON a.id = b.id AND a.n = ? SET b.x = ?, a.y := ?, z = ?", "2:b.x 3:a.y 4:a|b.z"),
            ("UPDATE IGNORE a AS b, s.b `a` SET a.x = ?, b.x = ?", "1:s.b.x 2:a.x"),
            ("UPDATE s.t, r.t SET r.t.x = ?, s.t.x = ?", "1:r.t.x 2:s.t.x"),
            ("UPDATE (a, b PARTITION (p) c) LEFT JOIN (d JOIN e USING (id, n)) ON f(1, 2) SET x = ?", "1:a|b|d|e.x"),
            ("UPDATE (SELECT ? n FROM u, v) d STRAIGHT_JOIN a USE INDEX FOR JOIN (i) SET x = ?", "2:a.x"),
            ("WITH w AS (SELECT replace(a, ?, '')) UPDATE w, a SET a.set = ?, a.y = @v", "2:a.set"),
        ] {
            assert_eq!(stores(sql, MYSQL), expected, "{sql}");
        }
    }

    #[test]
    fn choices_are_followed_and_computations_are_not() {
        for (value, expected) in [
            ("coalesce(?, (ifnull(v, ?)))", "1:t.v 2:t.v"),
            ("nullif(?, ?)", "1:t.v"),
            ("if(?, ?, ?)", "2:t.v 3:t.v"),
            ("CASE ? WHEN ? THEN ? WHEN end THEN CASE WHEN ? THEN ? END ELSE ? END", "3:t.v 5:t.v 6:t.v"),
            ("f(start, end), w = (SELECT ? FROM u WHERE ?)", "1:t.w"),
            ("CASE WHEN a THEN ? END * 2, w = coalesce(?, 0) + 1, x = (?) * (?), y = ? ISNULL", ""),
            ("coalesce(round(?, 2), -?, ? + 1)", ""),
        ] {
            assert_eq!(stores(&format!("UPDATE t SET v = {value}"), MYSQL), expected, "{value}");
        }
    }

    #[test]
    fn columns_of_a_subquery_are_followed() {
        for (query, expected) in [
            ("SELECT * FROM (SELECT ?, ? b) s WHERE NOT EXISTS (SELECT ?)", "1:t#0 2:t#1"),
            ("SELECT ?, s.* FROM (SELECT * FROM (SELECT ? UNION SELECT ?) r) AS s", "1:t#0 2:t#1 3:t#1"),
            ("SELECT b, s.a AS c, u.a, a + 1 FROM (SELECT ? a, ? AS b) s, u", "2:t#0 1:t#1"),
            ("SELECT b FROM (VALUES (?, ?), (?, ?)) v (a, b)", "2:t#0 4:t#0"),
            ("SELECT a FROM (SELECT b AS a, a AS b FROM (SELECT ? a, ? b) r) s", "2:t#0"),
            ("SELECT * FROM (SELECT ? a, ? b) s JOIN u USING (b)", ""),
            ("SELECT u.* FROM (SELECT ?) s, u", ""),
        ] {
            assert_eq!(stores(&format!("INSERT INTO t {query}"), MYSQL), expected, "{query}");
        }
    }

    #[test]
    fn postgres_fields_and_elements_are_followed() {
        for (sql, expected) in [
            ("UPDATE t SET a.b.c = $1, d[$2][n + 1] = $3, e[1].f = $4, g[1:2] = $5", "1:t.a.b.c 3:t.d 4:t.e.f 5:t.g"),
            ("INSERT INTO t (a.b, c[1]) VALUES ($1, $2)", "1:t.a.b 2:t.c"),
            (
                "UPDATE t SET a.b = ROW($1, (1, $2)), c = ARRAY[[$3, 0]], d = ifnull($4, 0)",
                "1:t.a.b#0 2:t.a.b#1#1 3:t.c",
            ),
        ] {
            assert_eq!(stores(sql, Dialect::Postgres), expected, "{sql}");
        }
    }
}
