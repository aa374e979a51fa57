//! The tables that a statement writes, and the columns that its parameters are stored in.
//!
//! Called by `translate` and `outline`, on text that `translate` has written. The sinks refuse a value that its column would
//! change. Invariant: a parameter is listed only where it reaches its column unchanged (see `passed`).

use std::ops::Range;

use super::lexer::Token;
use super::passed::{ExpressionParser, PassedParameter};
use super::tokens::{
    LIST_ENDS, Tokens, after, after_all, after_group, bracketed, is_any, is_name, list, path, rows, starts, unquoted,
    until,
};
use super::{ColumnRef, Dialect, Operand, derived};

/// Words between the verb and the table, in MySQL and SQLite.
const MODIFIERS: [&str; 5] = ["LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "IGNORE", "INTO"];
/// Keywords that can follow a table of an UPDATE, and are no alias.
const AFTER_TABLE: [&str; 13] = [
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

/// So many `FROM` clauses of a statement are searched for tables.
const FROMS_MAX: usize = 64;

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
    /// Reads a statement. `name` gives a column's name as the caller compares it.
    pub(super) fn read(tokens: Tokens<'_>, dialect: Dialect, name: fn(&Token<'_>) -> String) -> Self {
        let expressions = ExpressionParser::new(tokens, dialect);
        let mut reader = WritesParser { dialect, name, expressions, writes: Self::default(), current: 0..0 };
        if starts(tokens, "CALL") {
            reader.call(path(&tokens[1..]).1);
        } else {
            reader.statement(tokens);
            if matches!(dialect, Dialect::MySql(_)) && reader.writes.has_column_operands() {
                reader.read_tables(tokens);
            }
        }
        reader.writes
    }

    fn has_column_operands(&self) -> bool {
        let is_column = |operand: &Operand| matches!(operand, Operand::Column(_));
        self.stores.iter().any(|store| store.value.operands.iter().any(is_column))
    }

    /// The tables that may get a parameter, or decide its type.
    pub fn targets(&self) -> impl Iterator<Item = &TableRef> {
        let all = self.tables.len() > 1 && self.has_column_operands();
        let is_target = move |at: &usize| all || self.stores.iter().any(|store| store.tables.contains(at));
        (0..self.tables.len()).filter(is_target).map(|at| &self.tables[at])
    }
}

struct WritesParser {
    dialect: Dialect,
    name: fn(&Token<'_>) -> String,
    expressions: ExpressionParser,
    writes: StatementWrites,
    /// The tables of the last INSERT, UPDATE or MERGE.
    current: Range<usize>,
}

impl WritesParser {
    fn statement(&mut self, tokens: Tokens<'_>) {
        let is_postgres = self.dialect == Dialect::Postgres;
        for (at, token) in tokens.iter().enumerate() {
            let rest = &tokens[at + 1..];
            let follows = |text: &str| at > 0 && starts(&tokens[at - 1..], text);
            // Only PostgreSQL writes inside WITH. Elsewhere these words are also functions and columns.
            let is_verb = if is_postgres {
                if token.is("UPDATE") { rest.first().is_some_and(is_name) } else { starts(rest, "INTO") }
            } else {
                (at == 0 || follows(")")) && self.writes.tables.is_empty()
            };
            if token.is("INSERT") && is_postgres && follows("THEN") {
                self.insert(rest);
            } else if is_verb && is_any(token, &["INSERT", "REPLACE", "MERGE"]) {
                let rest = self.first_table(rest);
                if !token.is("MERGE") {
                    self.insert(after(rest, "AS", 2));
                }
            } else if token.is("UPDATE") && (follows("DO") || follows("THEN") || follows("FOR")) {
                // The table is known, and any assignments follow `SET`.
            } else if token.is("UPDATE") && follows("KEY") {
                if !is_postgres {
                    self.assignments(rest);
                }
            } else if token.is("UPDATE") && is_verb {
                let rest = self.first_table(rest);
                self.joined_tables(rest);
            } else if token.is("SET") && !follows("CHARACTER") && !self.current.is_empty() {
                self.assignments(rest);
            }
        }
    }

    fn first_table<'t>(&mut self, tokens: Tokens<'t>) -> Tokens<'t> {
        self.current = self.writes.tables.len()..self.writes.tables.len();
        self.table(match self.dialect {
            Dialect::Postgres => after_all(tokens, &["INTO", "ONLY"]),
            _ => after_all(after(tokens, "OR", 2), &MODIFIERS),
        })
    }

    /// Reads a table's name, and returns the tokens from its alias on. A subquery is skipped.
    fn table<'t>(&mut self, tokens: Tokens<'t>) -> Tokens<'t> {
        let inner = after_all(tokens, &["("]);
        if ["SELECT", "WITH", "VALUES", "TABLE"].iter().any(|word| starts(inner, word)) && inner.len() < tokens.len() {
            return &tokens[tokens.len() - inner.len() - 1..];
        }
        let (parts, rest) = path(inner);
        let rest = after_group(rest, "PARTITION");
        // A third part can only name the current database.
        let parts = &parts[parts.len().saturating_sub(2)..];
        if !parts.is_empty() {
            let alias = after(rest, "AS", 1).first().filter(|alias| is_name(alias) && !is_any(alias, &AFTER_TABLE));
            self.writes.tables.push(TableRef {
                written: parts.iter().map(|part| part.text).collect::<Vec<_>>().join("."),
                path: parts.iter().map(unquoted).collect(),
                alias: alias.map(unquoted),
            });
            self.current.end += 1;
        }
        rest
    }

    /// Reads the other tables of a MySQL UPDATE.
    fn joined_tables(&mut self, mut tokens: Tokens<'_>) {
        loop {
            let is_end = |_, token: &Token<'_>| token.text == "," || is_any(token, &["SET", "JOIN", "STRAIGHT_JOIN"]);
            let (before, rest) = until(tokens, is_end);
            // `FOR JOIN` is part of an index hint.
            let is_hint = before.last().is_some_and(|last| last.is("FOR"));
            tokens = match rest.split_first() {
                Some((end, rest)) if end.text == ")" || is_hint => rest,
                Some((end, rest)) if !end.is("SET") => self.table(rest),
                _ => return,
            };
        }
    }

    /// Reads the tables of every `FROM`.
    fn read_tables(&mut self, tokens: Tokens<'_>) {
        for (at, _) in tokens.iter().enumerate().filter(|(_, token)| token.is("FROM")).take(FROMS_MAX) {
            let ends = ["WHERE", "GROUP", "HAVING", "ORDER", "LIMIT", "UNION", "DUPLICATE", "SET"];
            let rest = self.table(until(&tokens[at + 1..], |_, token| is_any(token, &ends)).0);
            self.joined_tables(rest);
        }
    }

    fn insert(&mut self, mut tokens: Tokens<'_>) {
        let mut targets = Vec::new();
        if !after_all(tokens, &["("]).first().is_some_and(|next| is_any(next, &["SELECT", "VALUES", "WITH"]))
            && let Some((items, rest)) = bracketed(tokens, "(")
        {
            (targets, tokens) = (items, rest);
        }
        let source = after(tokens, "OVERRIDING", 3);
        let rows = derived::rows(source, 0);
        // The rows of a query are converted to common types; those of a plain VALUES are not.
        let together = if starts(source, "VALUES") || starts(source, "VALUE") { 1 } else { rows.len().max(1) };
        for rows in rows.chunks(together) {
            for place in 0..rows.iter().map(Vec::len).max().unwrap_or(0) {
                let mut values: Vec<Tokens<'_>> = rows.iter().filter_map(|row| row.get(place).copied()).collect();
                // An item of the select list is the same for every row of its subquery.
                values.dedup_by(|a, b| std::ptr::eq(*a, *b));
                match targets.get(place) {
                    Some(target) => self.assign(target, &values),
                    None => self.store(self.current.clone(), &ColumnRef::At(place), &[], &values),
                }
            }
        }
    }

    fn assignments(&mut self, tokens: Tokens<'_>) {
        for item in list(tokens, &LIST_ENDS).0 {
            let (target, value) = until(item, |_, token| token.text == "=");
            let Some(value) = value.get(1..) else { continue };
            let Some((targets, _)) = bracketed(target, "(") else {
                self.assign(target, &[value]);
                continue;
            };
            let mut rows = rows(value);
            if rows.is_empty() {
                rows.extend(bracketed(after(value, "ROW", 1), "(").map(|(values, _)| values));
            }
            for (target, value) in rows.into_iter().flat_map(|row| targets.iter().zip(row)) {
                self.assign(target, &[value]);
            }
        }
    }

    /// PostgreSQL reads `a.b` as a field of the column `a`, the others as a column of the table `a`.
    fn assign(&mut self, target: Tokens<'_>, values: &[Tokens<'_>]) {
        let (mut names, mut rest) = path(target);
        while let Some((_, after_subscript)) = bracketed(rest, "[") {
            let (more, after_names) = path(after(after_subscript, ".", 1));
            names.extend(more);
            rest = after_names;
        }
        let names: Vec<String> = names.iter().map(self.name).collect();
        if self.dialect == Dialect::Postgres {
            let names: Vec<ColumnRef> = names.into_iter().map(ColumnRef::Named).collect();
            if let Some((column, fields)) = names.split_first() {
                self.store(self.current.clone(), column, fields, values);
            }
        } else if let Some((column, qualifier)) = names.split_last() {
            self.store(self.qualified(qualifier), &ColumnRef::Named(column.clone()), &[], values);
        }
    }

    /// The tables that `qualifier` can mean. Whether case matters is a setting of the server's.
    fn qualified(&self, qualifier: &[String]) -> Range<usize> {
        if qualifier.is_empty() || self.current.len() == 1 {
            return self.current.clone();
        }
        let find = |is_same: fn(&str, &str) -> bool| {
            self.current.clone().find(|&at| {
                let TableRef { path, alias, .. } = &self.writes.tables[at];
                let names = alias.iter().chain(path.iter().rev().skip(usize::from(alias.is_some())));
                names.zip(qualifier.iter().rev()).all(|(name, part)| is_same(name, part))
            })
        };
        find(|a, b| a == b).or_else(|| find(str::eq_ignore_ascii_case)).map_or(0..0, |at| at..at + 1)
    }

    fn call(&mut self, tokens: Tokens<'_>) {
        for (place, item) in bracketed(tokens, "(").map(|(items, _)| items).unwrap_or_default().into_iter().enumerate()
        {
            match item {
                [name, first, second, value @ ..] if matches!((first.text, second.text), ("=", ">") | (":", "=")) => {
                    self.store(0..0, &ColumnRef::Named((self.name)(name)), &[], &[value]);
                }
                _ => self.store(0..0, &ColumnRef::At(place), &[], &[item]),
            }
        }
    }

    fn store(&mut self, tables: Range<usize>, column: &ColumnRef, fields: &[ColumnRef], values: &[Tokens<'_>]) {
        for mut value in self.expressions.passed(values) {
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
        let writes = StatementWrites::read(&tokens::read(sql, dialect), dialect, unquoted);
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
