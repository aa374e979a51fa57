//! The outline of a PostgreSQL statement: its kind, and the columns that its parameters are stored in.
//!
//! Called by the PostgreSQL sink, on text that `translate` has written. Invariant: names are folded as the server folds them.

use super::Dialect;
use super::lexer::Token;
use super::tokens::{self, Tokens, is_any_keyword, is_name, split_qualified_name, unquoted};
use super::writes::{StatementWrites, StoredParameter};

/// What a statement does, as far as its text shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatementKind {
    /// INSERT, UPDATE, DELETE or MERGE.
    Write,
    /// SELECT, VALUES or TABLE, usually for the functions that it calls.
    Query,
    /// CALL.
    Call,
    /// DDL and everything else.
    Utility,
}

/// What the sink needs to know about a statement's text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatementOutline {
    /// The kind of statement.
    pub verb: StatementKind,
    /// Whether it has a result set.
    pub returns_rows: bool,
    /// Whether it calls `lastval` or `currval`, which read session state.
    pub reads_sequence: bool,
    /// Whether it uses the name `found`, which PL/pgSQL declares.
    pub names_found: bool,
    /// The tables that it writes, as written.
    pub tables: Vec<String>,
    /// The procedure that it calls, without its schema.
    pub procedure: Option<String>,
    /// The parameters that it stores unchanged.
    pub stores: Vec<StoredParameter>,
}

const WRITE_VERBS: [&str; 4] = ["INSERT", "UPDATE", "DELETE", "MERGE"];
const QUERY_VERBS: [&str; 3] = ["SELECT", "VALUES", "TABLE"];

impl StatementOutline {
    /// Outlines the PostgreSQL statement `sql`.
    pub fn of(sql: &str) -> Self {
        let tokens = tokens::tokenize(sql, Dialect::Postgres);
        let uses_name = |name: &str| tokens.iter().any(|token| is_name(token) && fold_identifier(token) == name);
        let (verb, returns_rows) = classify_statement(&tokens);

        let writes = if verb == StatementKind::Utility {
            StatementWrites::default()
        } else {
            StatementWrites::parse(&tokens, Dialect::Postgres, fold_identifier)
        };

        Self {
            verb,
            returns_rows,
            reads_sequence: uses_name("lastval") || uses_name("currval"),
            // PL/pgSQL declares a variable of this name.
            names_found: uses_name("found"),
            tables: writes.tables.into_iter().map(|table| table.written).collect(),
            procedure: if verb == StatementKind::Call {
                let (name_parts, _) = split_qualified_name(&tokens[1..]);
                name_parts.last().map(fold_identifier)
            } else {
                None
            },
            stores: writes.stores,
        }
    }
}

/// The main verb, which follows any `WITH` queries, and whether the statement returns rows.
fn classify_statement(tokens: Tokens<'_>) -> (StatementKind, bool) {
    let mut depth = 0_usize;
    let top_level_tokens: Vec<&Token<'_>> = tokens
        .iter()
        .filter(|token| {
            depth = (depth + usize::from(token.text == "(")).saturating_sub(usize::from(token.text == ")"));
            depth == 0
        })
        .collect();
    let has_keyword = |keyword: &str| top_level_tokens.iter().any(|token| token.is(keyword));

    let main_verb = match tokens.first() {
        Some(first) if first.text == "(" => return (StatementKind::Query, true),
        Some(first) if first.is("WITH") => top_level_tokens
            .iter()
            .copied()
            .find(|token| is_any_keyword(token, &WRITE_VERBS) || is_any_keyword(token, &QUERY_VERBS)),
        first => first,
    };

    match main_verb {
        Some(main_verb) if is_any_keyword(main_verb, &WRITE_VERBS) => (StatementKind::Write, has_keyword("RETURNING")),
        // SELECT INTO creates a table.
        Some(main_verb) if is_any_keyword(main_verb, &QUERY_VERBS) && !has_keyword("INTO") => {
            (StatementKind::Query, true)
        }
        Some(main_verb) if main_verb.is("CALL") => (StatementKind::Call, false),
        _ => (StatementKind::Utility, false),
    }
}

/// A name as PostgreSQL compares it: in lower case, unless it is quoted.
fn fold_identifier(name: &Token<'_>) -> String {
    if name.text.starts_with('"') { unquoted(name) } else { name.text.to_ascii_lowercase() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dialect::ColumnRef;

    fn stores(sql: &str) -> String {
        let outline = StatementOutline::of(sql);
        let shown = outline.stores.iter().map(|store| {
            let owner = store
                .tables
                .clone()
                .next()
                .map_or(outline.procedure.as_ref(), |table| outline.tables.get(table))
                .unwrap();
            match &store.column {
                ColumnRef::Named(name) => format!("{}:{owner}.{name}", store.value.parameter + 1),
                ColumnRef::At(place) => format!("{}:{owner}#{place}", store.value.parameter + 1),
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
            ("/* c */ delete from t", StatementKind::Write, false),
            ("WITH w AS (DELETE FROM t RETURNING a) INSERT INTO u SELECT * FROM w", StatementKind::Write, false),
            ("WITH w AS (DELETE FROM t RETURNING a) SELECT * FROM w", StatementKind::Query, true),
            ("UPDATE t SET a = 1 RETURNING a", StatementKind::Write, true),
            ("SELECT 1 INTO t", StatementKind::Utility, false),
            ("CALL p()", StatementKind::Call, false),
            ("ALTER TABLE t ADD a int", StatementKind::Utility, false),
        ] {
            let outline = StatementOutline::of(sql);
            assert_eq!((outline.verb, outline.returns_rows), (verb, returns_rows), "{sql}");
        }
    }
}
