//! The outline of a PostgreSQL statement: its kind, and the columns that its parameters are stored in.
//!
//! Called by the PostgreSQL sink, on text that `translate` has written. Invariant: a parameter is listed only where it reaches
//! its column unchanged. The result of any other expression is the statement's responsibility.

use super::lexer::{self, Kind, Token};
use super::{Column, Dialect};

/// What a statement does, as far as its text shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    /// INSERT, UPDATE, DELETE or MERGE.
    Write,
    /// SELECT, VALUES or TABLE, usually for the functions that it calls.
    Query,
    /// CALL.
    Call,
    /// DDL and everything else.
    Utility,
}

/// A parameter that is stored unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Store {
    /// The parameter's index, from 0.
    pub(crate) parameter: usize,
    /// An index into [`Outline::tables`]; `None` for an argument of [`Outline::procedure`].
    pub(crate) table: Option<usize>,
    /// Names are folded as the server folds them.
    pub(crate) column: Column,
}

/// What the sink needs to know about a statement's text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outline {
    pub(crate) verb: Verb,
    pub(crate) returns_rows: bool,
    /// Whether it calls `lastval` or `currval`, which read session state.
    pub(crate) reads_sequence: bool,
    /// Whether it uses the name `found`, which PL/pgSQL declares.
    pub(crate) names_found: bool,
    /// The tables that it writes, as written.
    pub(crate) tables: Vec<String>,
    /// The procedure that it calls, without its schema.
    pub(crate) procedure: Option<String>,
    pub(crate) stores: Vec<Store>,
}

type Tokens<'t> = &'t [Token<'t>];

const WRITES: [&str; 4] = ["INSERT", "UPDATE", "DELETE", "MERGE"];
const QUERIES: [&str; 3] = ["SELECT", "VALUES", "TABLE"];
/// Keywords that end a select list or a list of assignments.
const LIST_ENDS: [&str; 11] =
    ["FROM", "WHERE", "RETURNING", "ON", "WHEN", "UNION", "EXCEPT", "INTERSECT", "GROUP", "ORDER", "LIMIT"];
/// Parentheses and `COALESCE` are followed to this depth.
const NESTING_MAX: usize = 8;

impl Outline {
    /// Reads `sql`.
    pub(crate) fn of(sql: &str) -> Self {
        let mut tokens = lexer::lex(sql, Dialect::Postgres).unwrap_or_default();
        tokens.retain(|token| !token.is_blank());
        let names = |wanted: &str| tokens.iter().any(|token| is_name(token) && folded(token) == wanted);
        let (verb, returns_rows) = verb(&tokens);
        let mut outline = Self {
            verb,
            returns_rows,
            reads_sequence: names("lastval") || names("currval"),
            names_found: names("found"),
            tables: Vec::new(),
            procedure: None,
            stores: Vec::new(),
        };
        match verb {
            Verb::Write | Verb::Query => outline.read_writes(&tokens),
            Verb::Call => outline.read_call(&tokens[1..]),
            Verb::Utility => {}
        }
        outline
    }

    /// A `SET`, and the `INSERT` of a `MERGE`, belong to the table that was named last.
    fn read_writes(&mut self, tokens: Tokens<'_>) {
        for (at, token) in tokens.iter().enumerate() {
            let rest = &tokens[at + 1..];
            let is_clause = at > 0 && is_any(&tokens[at - 1], &["DO", "THEN", "FOR", "KEY"]);
            if token.is("INSERT") && is_clause {
                self.read_insert(rest);
            } else if is_any(token, &["INSERT", "MERGE"]) && rest.first().is_some_and(|next| next.is("INTO")) {
                let rest = self.read_table(&rest[1..]);
                if token.is("INSERT") {
                    self.read_insert(after(rest, "AS", 2));
                }
            } else if token.is("UPDATE") && !is_clause && rest.first().is_some_and(is_name) {
                self.read_table(rest);
            } else if token.is("SET") {
                self.read_assignments(rest);
            }
        }
    }

    fn read_table<'t>(&mut self, tokens: Tokens<'t>) -> Tokens<'t> {
        let (path, rest) = path(after(tokens, "ONLY", 1));
        // A third part can only name the current database.
        let parts: Vec<&str> = path.iter().skip(path.len().saturating_sub(2)).map(|part| part.text).collect();
        if !parts.is_empty() {
            self.tables.push(parts.join("."));
        }
        rest
    }

    fn read_insert(&mut self, mut tokens: Tokens<'_>) {
        let mut names = Vec::new();
        if !tokens.get(1).is_some_and(|next| is_any(next, &["SELECT", "VALUES"]))
            && let Some((items, rest)) = parenthesised(tokens)
        {
            (names, tokens) = (items, rest);
        }
        tokens = after(tokens, "OVERRIDING", 3);
        while tokens.first().is_some_and(|first| first.text == "(") {
            tokens = &tokens[1..];
        }
        let mut rows = Vec::new();
        if tokens.first().is_some_and(|first| first.is("VALUES")) {
            while let Some((row, rest)) = parenthesised(&tokens[1..]) {
                rows.push(row);
                tokens = rest;
                if rest.first().is_none_or(|next| next.text != ",") {
                    break;
                }
            }
        }
        while tokens.first().is_some_and(|first| first.is("SELECT")) {
            let (row, rest) = list(after(&tokens[1..], "DISTINCT", 1), &LIST_ENDS);
            // The position of an item after `*` is unknown.
            rows.push(row.into_iter().take_while(|item| item.last().is_none_or(|last| last.text != "*")).collect());
            tokens = after(after(rest, "UNION", 1), "ALL", 1);
        }
        for (place, item) in rows.iter().flat_map(|row| row.iter().enumerate()) {
            let name = names.get(place).and_then(|name| name.first());
            let column = name.map_or(Column::At(place), |name| Column::Named(folded(name)));
            self.store(item, &column, 0);
        }
    }

    fn read_assignments(&mut self, tokens: Tokens<'_>) {
        for item in list(tokens, &LIST_ENDS).0 {
            let Some(equals) = item.iter().position(|token| token.text == "=") else { continue };
            let (target, value) = (&item[..equals], &item[equals + 1..]);
            let (targets, values) = match (parenthesised(target), parenthesised(after(value, "ROW", 1))) {
                (Some((targets, _)), Some((values, _))) => (targets, values),
                _ => (vec![target], vec![value]),
            };
            for (target, value) in targets.into_iter().zip(values) {
                if let [name] = target {
                    self.store(value, &Column::Named(folded(name)), 0);
                }
            }
        }
    }

    fn read_call(&mut self, tokens: Tokens<'_>) {
        let (path, rest) = path(tokens);
        self.procedure = path.last().map(folded);
        for (place, item) in parenthesised(rest).map(|(items, _)| items).unwrap_or_default().into_iter().enumerate() {
            match item {
                [name, first, second, value @ ..] if matches!((first.text, second.text), ("=", ">") | (":", "=")) => {
                    self.store(value, &Column::Named(folded(name)), 0);
                }
                _ => self.store(item, &Column::At(place), 0),
            }
        }
    }

    /// Records the parameters that `value` passes on unchanged.
    fn store(&mut self, value: Tokens<'_>, column: &Column, depth: usize) {
        let is_alias =
            |rest: Tokens<'_>| matches!(after(rest, "AS", 1), [] | [Token { kind: Kind::Word | Kind::Name, .. }]);
        match value {
            [first, rest @ ..] if first.kind == Kind::Numbered && is_alias(rest) => {
                let parameter = first.text[1..].parse::<usize>().ok().and_then(|number| number.checked_sub(1));
                let table = self.tables.len().checked_sub(1);
                self.stores.extend(parameter.map(|parameter| Store { parameter, table, column: column.clone() }));
            }
            _ if depth < NESTING_MAX => {
                if let Some((items, rest)) = parenthesised(after(value, "COALESCE", 1))
                    && is_alias(rest)
                {
                    for item in items {
                        self.store(item, column, depth + 1);
                    }
                }
            }
            _ => {}
        }
    }
}

/// The main verb, which follows any `WITH` queries, and whether the statement returns rows.
fn verb(tokens: Tokens<'_>) -> (Verb, bool) {
    let mut depth = 0_usize;
    let outer: Vec<&Token<'_>> = tokens
        .iter()
        .filter(|token| {
            depth = (depth + usize::from(token.text == "(")).saturating_sub(usize::from(token.text == ")"));
            depth == 0
        })
        .collect();
    let has = |word: &str| outer.iter().any(|token| token.is(word));
    let main = match tokens.first() {
        Some(first) if first.text == "(" => return (Verb::Query, true),
        Some(first) if first.is("WITH") => {
            outer.iter().copied().find(|token| is_any(token, &WRITES) || is_any(token, &QUERIES))
        }
        first => first,
    };
    match main {
        Some(main) if is_any(main, &WRITES) => (Verb::Write, has("RETURNING")),
        // SELECT INTO creates a table.
        Some(main) if is_any(main, &QUERIES) && !has("INTO") => (Verb::Query, true),
        Some(main) if main.is("CALL") => (Verb::Call, false),
        _ => (Verb::Utility, false),
    }
}

/// Splits at commas, up to an unmatched `)` or a keyword of `ends`. Returns the items and the remaining tokens.
fn list<'t>(tokens: Tokens<'t>, ends: &[&str]) -> (Vec<Tokens<'t>>, Tokens<'t>) {
    let (mut items, mut start, mut depth, mut end) = (Vec::new(), 0, 0_usize, tokens.len());
    for (at, token) in tokens.iter().enumerate() {
        // `IS DISTINCT FROM` is an operator.
        let ends_here = is_any(token, ends) && !(at > 0 && tokens[at - 1].is("DISTINCT"));
        if depth == 0 && (token.text == ")" || ends_here) {
            end = at;
            break;
        } else if matches!(token.text, "(" | "[") || token.is("CASE") {
            depth += 1;
        } else if matches!(token.text, ")" | "]") || token.is("END") {
            depth = depth.saturating_sub(1);
        } else if depth == 0 && token.text == "," {
            items.push(&tokens[start..at]);
            start = at + 1;
        }
    }
    items.push(&tokens[start..end]);
    (items, &tokens[end..])
}

/// The items of a leading `( … )`, and the tokens after it.
fn parenthesised(tokens: Tokens<'_>) -> Option<(Vec<Tokens<'_>>, Tokens<'_>)> {
    let (_, inner) = tokens.split_first().filter(|(first, _)| first.text == "(")?;
    let (items, rest) = list(inner, &[]);
    Some((items, rest.get(1..)?))
}

/// The parts of a leading qualified name, and the tokens after it.
fn path(mut tokens: Tokens<'_>) -> (Vec<Token<'_>>, Tokens<'_>) {
    let mut parts = Vec::new();
    while let Some((part, rest)) = tokens.split_first().filter(|(part, _)| is_name(part)) {
        parts.push(*part);
        match rest.split_first() {
            Some((dot, rest)) if dot.text == "." => tokens = rest,
            _ => return (parts, rest),
        }
    }
    (parts, tokens)
}

/// Skips `count` tokens if the first is the keyword `word`.
fn after<'t>(tokens: Tokens<'t>, word: &str, count: usize) -> Tokens<'t> {
    if tokens.first().is_some_and(|first| first.is(word)) { tokens.get(count..).unwrap_or(&[]) } else { tokens }
}

fn is_any(token: &Token<'_>, words: &[&str]) -> bool {
    words.iter().any(|word| token.is(word))
}

fn is_name(token: &Token<'_>) -> bool {
    matches!(token.kind, Kind::Word | Kind::Name)
}

fn folded(name: &Token<'_>) -> String {
    match name.text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => name.text.to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stores(sql: &str) -> String {
        let outline = Outline::of(sql);
        let shown = outline.stores.iter().map(|store| {
            let owner = store.table.map_or(outline.procedure.as_ref(), |table| outline.tables.get(table)).unwrap();
            match &store.column {
                Column::Named(name) => format!("{}:{owner}.{name}", store.parameter + 1),
                Column::At(place) => format!("{}:{owner}#{place}", store.parameter + 1),
            }
        });
        shown.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn stored_parameters_are_found_in_every_form_of_write() {
        for (sql, expected) in [
            ("INSERT INTO t VALUES ($1, abs($2), ARRAY[1, 2], $3), ($4)", "1:t#0 3:t#3 4:t#0"),
            ("INSERT INTO s.t AS x (A, \"B\") OVERRIDING SYSTEM VALUE VALUES ($1, ($2))", "1:s.t.a 2:s.t.B"),
            ("INSERT INTO t (a) VALUES ($1) ON CONFLICT (a) DO UPDATE SET b = $2 WHERE c = $3", "1:t.a 2:t.b"),
            ("INSERT INTO t (a, b) SELECT $1, $2 AS b UNION ALL SELECT 1, $3 WHERE $4", "1:t.a 2:t.b 3:t.b"),
            ("INSERT INTO t (SELECT $1, u.*, $2 FROM u)", "1:t#0"),
            ("UPDATE ONLY t x SET (a, b) = ($1, $2), c = coalesce($3, c), d = $4::date", "1:t.a 2:t.b 3:t.c"),
            ("UPDATE t SET a = CASE WHEN $1 THEN 1 END, b = c IS DISTINCT FROM $2, d = $3 FROM u", "3:t.d"),
            ("WITH w AS (UPDATE u SET a = $1 RETURNING 1) INSERT INTO t (b) VALUES ($2)", "1:u.a 2:t.b"),
            (
                "MERGE INTO t USING u ON a = $1 WHEN MATCHED THEN UPDATE SET b = $2 \
                 WHEN NOT MATCHED THEN INSERT (c) VALUES ($3)",
                "2:t.b 3:t.c",
            ),
            ("CALL s.Pay($1, $2 + 1, due => $3)", "1:pay#0 3:pay.due"),
            ("DELETE FROM t WHERE a = $1", ""),
            ("INSERT INTO", ""),
        ] {
            assert_eq!(stores(sql), expected, "{sql}");
        }
    }

    #[test]
    fn the_verb_follows_any_with_queries() {
        for (sql, verb, returns_rows) in [
            ("/* c */ delete from t", Verb::Write, false),
            ("WITH w AS (DELETE FROM t RETURNING a) INSERT INTO u SELECT * FROM w", Verb::Write, false),
            ("WITH w AS (DELETE FROM t RETURNING a) SELECT * FROM w", Verb::Query, true),
            ("UPDATE t SET a = 1 RETURNING a", Verb::Write, true),
            ("SELECT 1 INTO t", Verb::Utility, false),
            ("CALL p()", Verb::Call, false),
            ("ALTER TABLE t ADD a int", Verb::Utility, false),
        ] {
            let outline = Outline::of(sql);
            assert_eq!((outline.verb, outline.returns_rows), (verb, returns_rows), "{sql}");
        }
    }
}
