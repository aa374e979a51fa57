//! Which column a bind parameter goes into, where the statement says so plainly.
//!
//! Called by `translate`; used by the PostgreSQL and MySQL sinks, which refuse a value that its column would change.
//! Invariant: a parameter inside any expression is not named here, since what becomes of it is the statement's business.

use super::lexer::{Kind, Token};

/// Parameters that are stored as they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assigned {
    /// The table's name as written.
    pub written: String,
    /// Its parts without quotes: the table, or the schema and the table.
    pub path: Vec<String>,
    /// A parameter's index (from 0) and its column.
    pub columns: Vec<(usize, Column)>,
}

/// A column of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Column {
    /// By its name, without quotes.
    Named(String),
    /// By its place, from 0: an INSERT without column names.
    At(usize),
}

/// Words between the verb and the table.
const MODIFIERS: [&str; 6] = ["LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "IGNORE", "INTO", "ONLY"];

/// Words that end a list of assignments or of selected values.
const ENDS: [&str; 9] = ["WHERE", "FROM", "ORDER", "LIMIT", "RETURNING", "ON", "AS", "UNION", "GROUP"];

/// Reads the `VALUES`, `SELECT` list and `SET` clauses of an INSERT, an upsert or an UPDATE; `index` gives each
/// parameter token's index.
pub(super) fn find(tokens: &[&Token<'_>], index: &[usize]) -> Option<Assigned> {
    let mut reader = Reader { tokens, at: 0, index, seen: 0 };
    if reader.take_word("WITH") {
        reader.skip_to(&["INSERT", "REPLACE", "UPDATE", "SELECT", "DELETE"])?;
    }
    let verb = reader.next().filter(|verb| verb.is("INSERT") || verb.is("REPLACE") || verb.is("UPDATE"))?;
    if reader.take_word("OR") {
        reader.next()?;
    }
    while MODIFIERS.iter().any(|word| reader.take_word(word)) {}
    let (written, path) = reader.table()?;
    if reader.take_word("PARTITION") && reader.take_symbol("(") {
        reader.list()?;
    }
    let mut columns = Vec::new();
    if verb.is("UPDATE") {
        if !reader.peek()?.is("SET") {
            // An alias, or something that is none.
            reader.take_word("AS");
            reader.name()?;
        }
        reader.take_word("SET").then_some(())?;
        reader.assignments(&mut columns);
    } else {
        if reader.take_word("AS") {
            reader.name()?;
        }
        if reader.take_word("SET") {
            reader.assignments(&mut columns);
        } else {
            columns = reader.rows()?;
        }
        // ON DUPLICATE KEY UPDATE, and each ON CONFLICT ... DO UPDATE SET.
        while reader.skip_to(&["UPDATE"]).is_some() {
            reader.next();
            reader.take_word("SET");
            reader.assignments(&mut columns);
        }
    }
    (!columns.is_empty()).then_some(Assigned { written, path, columns })
}

struct Reader<'t, 'a> {
    tokens: &'t [&'t Token<'a>],
    at: usize,
    index: &'t [usize],
    /// Parameters passed so far.
    seen: usize,
}

impl<'t, 'a> Reader<'t, 'a> {
    fn peek(&self) -> Option<&'t Token<'a>> {
        self.tokens.get(self.at).copied()
    }

    fn next(&mut self) -> Option<&'t Token<'a>> {
        let token = self.peek()?;
        self.at += 1;
        self.seen += usize::from(is_parameter(token));
        Some(token)
    }

    fn take_word(&mut self, word: &str) -> bool {
        let there = self.peek().is_some_and(|t| t.is(word));
        self.at += usize::from(there);
        there
    }

    fn take_symbol(&mut self, symbol: &str) -> bool {
        let there = self.peek().is_some_and(|t| t.text == symbol);
        self.at += usize::from(there);
        there
    }

    fn name(&mut self) -> Option<(&'a str, String)> {
        let token = self.peek().filter(|t| matches!(t.kind, Kind::Word | Kind::Name))?;
        self.at += 1;
        Some((token.text, unquoted(token)))
    }

    fn table(&mut self) -> Option<(String, Vec<String>)> {
        let (text, name) = self.name()?;
        let (mut written, mut path) = (text.to_owned(), vec![name]);
        while self.take_symbol(".") {
            let (text, name) = self.name()?;
            written = format!("{written}.{text}");
            path.push(name);
        }
        Some((written, path))
    }

    /// Moves to the next of `words` that is outside of all parentheses.
    fn skip_to(&mut self, words: &[&str]) -> Option<()> {
        while self.item(words)?.1.is_some() {}
        self.peek().map(|_| ())
    }

    /// Reads `a, b)`.
    fn names(&mut self) -> Option<Vec<String>> {
        let mut names = Vec::new();
        while !self.take_symbol(")") {
            names.push(self.table()?.1.pop()?);
            self.take_symbol(",");
        }
        Some(names)
    }

    /// Reads `?, 1 + ?)`: for each value, the parameter that is all of it.
    fn list(&mut self) -> Option<Vec<Option<usize>>> {
        let mut values = Vec::new();
        loop {
            let (alone, end) = self.item(&[])?;
            values.push(alone);
            if end? == ")" {
                return Some(values);
            }
        }
    }

    /// Reads the values of a SELECT. Behind a `*` their places are unknown.
    fn selected(&mut self) -> Option<Vec<Option<usize>>> {
        let mut values = Vec::new();
        loop {
            let (alone, mut end) = self.item(&ENDS)?;
            let last = self.at.checked_sub(1 + usize::from(end.is_some())).and_then(|at| self.tokens.get(at));
            if last.is_some_and(|token| token.text == "*") {
                return Some(values);
            }
            values.push(alone);
            if end.is_none() && self.take_word("AS") {
                end = self.item(&ENDS)?.1;
            }
            if end != Some(",") {
                return Some(values);
            }
        }
    }

    fn rows(&mut self) -> Option<Vec<(usize, Column)>> {
        let names = if self.take_symbol("(") { self.names()? } else { Vec::new() };
        if self.take_word("OVERRIDING") {
            // SYSTEM VALUE or USER VALUE
            self.at += 2;
        }
        let mut rows = Vec::new();
        if self.take_word("SELECT") {
            self.take_word("DISTINCT");
            rows.push(self.selected()?);
        } else if self.take_word("VALUES") || self.take_word("VALUE") {
            while rows.is_empty() || self.take_symbol(",") {
                self.take_word("ROW");
                self.take_symbol("(").then_some(())?;
                rows.push(self.list()?);
            }
        }
        let column = |place: usize| names.get(place).map_or(Column::At(place), |name| Column::Named(name.clone()));
        let values = rows.into_iter().flat_map(|row| row.into_iter().enumerate());
        Some(values.filter_map(|(place, alone)| Some((alone?, column(place)))).collect())
    }

    /// Reads `a = ?, (b, c) = (?, ?)` into `columns`, as far as it is understood.
    fn assignments(&mut self, columns: &mut Vec<(usize, Column)>) -> Option<()> {
        loop {
            let several = self.take_symbol("(");
            let names = if several { self.names()? } else { vec![self.table()?.1.pop()?] };
            self.take_symbol("=").then_some(())?;
            let is_row = several && {
                self.take_word("ROW");
                self.take_symbol("(")
            };
            let row = if is_row { Some(self.list()?) } else { None };
            let (alone, end) = self.item(&ENDS)?;
            let values = row.unwrap_or_else(|| vec![alone]);
            columns.extend(values.into_iter().zip(names).filter_map(|(at, name)| Some((at?, Column::Named(name)))));
            if end != Some(",") {
                return Some(());
            }
        }
    }

    /// Reads up to and including a `,` or `)` outside of any parentheses, up to a word of `ends`, or up to the end. The
    /// index of the parameter that was all there was, and what has ended it.
    fn item(&mut self, ends: &[&str]) -> Option<(Option<usize>, Option<&'a str>)> {
        let (mut depth, mut tokens, mut alone) = (0_usize, 0, None);
        loop {
            let Some(token) = self.peek() else { return Some((alone.filter(|_| tokens == 1), None)) };
            if depth == 0 && ends.iter().any(|end| token.is(end)) {
                return Some((alone.filter(|_| tokens == 1), None));
            }
            if is_parameter(token) {
                alone = self.index.get(self.seen).copied();
            }
            self.next()?;
            match token.text {
                "," | ")" if depth == 0 && token.kind == Kind::Symbol => {
                    return Some((alone.filter(|_| tokens == 1), Some(token.text)));
                }
                "(" => depth += 1,
                ")" => depth = depth.saturating_sub(1),
                _ => tokens += 1,
            }
        }
    }
}

fn is_parameter(token: &Token<'_>) -> bool {
    matches!(token.kind, Kind::Anonymous | Kind::Numbered | Kind::Named)
}

fn unquoted(token: &Token<'_>) -> String {
    if token.kind == Kind::Word {
        return token.text.to_owned();
    }
    let quote = token.text.get(..1).unwrap_or("");
    let inner = token.text.get(1..token.text.len().saturating_sub(1)).unwrap_or("");
    inner.replace(&quote.repeat(2), quote)
}

#[cfg(test)]
mod tests {
    use crate::dialect::{Arguments, Column, Dialect, MySqlModes, translate};

    fn assigned(sql: &str, values: usize, dialect: Dialect) -> String {
        let translated = translate(sql, &Arguments::Positional(values), dialect).unwrap();
        let Some(assigned) = translated.assigned else { return "-".into() };
        let columns = assigned.columns.iter().map(|(at, column)| match column {
            Column::Named(name) => format!("{at}:{name}"),
            Column::At(place) => format!("{at}:#{place}"),
        });
        format!("{} {}", assigned.path.join("/"), columns.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_parameter_that_stands_alone_is_its_columns() {
        let mysql = Dialect::MySql(MySqlModes::default());
        for (sql, values, expected) in [
            ("INSERT INTO stock VALUES (?, ?, abs(?))", 3, "stock 0:#0 1:#1"),
            ("INSERT INTO s.stock (a, b) VALUES (?, ?), (?, 1 + ?)", 4, "s/stock 0:a 1:b 2:a"),
            ("INSERT INTO stock (a) VALUES (?) ON CONFLICT (a) DO UPDATE SET a = ?", 2, "stock 0:a 1:a"),
            ("UPDATE stock SET a = ?, b = b + ?, c = ? WHERE d = ?", 4, "stock 0:a 2:c"),
            ("UPDATE stock AS s SET a = (SELECT ?), b = ?", 2, "stock 1:b"),
            ("UPDATE stock SET a = round(?, 2) RETURNING a", 1, "-"),
            ("DELETE FROM stock WHERE a = ?", 1, "-"),
            ("INSERT INTO stock SELECT ?, ? AS b, ? + 1, t.*, ? FROM t", 4, "stock 0:#0 1:#1"),
            ("WITH w AS (SELECT ?) INSERT INTO stock VALUES ((?))", 2, "stock 1:#0"),
            ("INSERT IGNORE stock SET a = ?, b = ? ON DUPLICATE KEY UPDATE c = ?", 3, "stock 0:a 1:b 2:c"),
            ("INSERT INTO stock VALUES ROW(?) AS n ON DUPLICATE KEY UPDATE a = n.a + ?, b = ?", 3, "stock 0:#0 2:b"),
            ("INSERT INTO stock AS s (a) VALUES (1) ON CONFLICT (a) DO UPDATE SET b = ? WHERE c = ?", 2, "stock 0:b"),
            ("UPDATE OR IGNORE stock SET (a, b) = (?, ?), c = ?", 3, "stock 0:a 1:b 2:c"),
            ("UPDATE stock SET a = b IS DISTINCT FROM ?", 1, "-"),
        ] {
            assert_eq!(assigned(sql, values, Dialect::Postgres), expected, "{sql}");
            assert_eq!(assigned(sql, values, mysql), expected, "{sql}");
        }
        // The same value twice, by number: MySQL has a parameter for each.
        let twice = "INSERT INTO \"st\"\"ock\" (b, a) VALUES (?1, ?1)";
        assert_eq!(assigned(twice, 1, Dialect::Postgres), "st\"ock 0:b 0:a");
        assert_eq!(assigned("INSERT INTO `st``ock` (b, a) VALUES (?1, ?1)", 1, mysql), "st`ock 0:b 1:a");
    }
}
