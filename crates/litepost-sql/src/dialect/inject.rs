//! `outbox_seq`: writes an event's number into its INSERT, so that a row says which event it came from.
//!
//! Called by `sinks::sql::plan` for tables that carry the column. SQLite's own grammar decides what a statement is;
//! tokens only say where to write. Invariants: the result is parsed again and is the INSERT that went in with two more
//! columns, two more values and our own index as its first conflict target. PostgreSQL allows one conflict clause only, so
//! there a statement's own clause is kept instead.

use sqlite3_parser::ast::{Cmd, InsertBody, OneSelect, Stmt, UpsertDo};
use sqlite3_parser::lexer::sql::Parser;
use sqlite3_parser::{Bump, FallibleIterator as _};

use super::Dialect;
use super::lexer::{self, Token, TokenKind};
use super::translate::push_parameter;

/// The column with the event's number; sqloutbox's name for it.
pub const SEQ_COLUMN: &str = "outbox_seq";
/// The column that says whose number it is.
pub const ORIGIN_COLUMN: &str = "outbox_origin";
/// Our own index and nothing else: any other conflict is the statement's own failure.
const CONFLICT: &str = " ON CONFLICT (outbox_origin, outbox_seq) WHERE outbox_seq != 0 DO NOTHING";

const NOT_LOCATED: &str = "its column and value lists could not be located";

/// A statement after `outbox_seq` was added where it applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InjectionResult {
    /// An INSERT with two more parameters: the origin and the number.
    Insert(String),
    /// Sent as it is: it inserts nothing into the table, sets the number itself, or is not in SQLite's grammar.
    Other,
}

/// Writes the number into `sql`, which has `params` parameters in the dialect's form, if it inserts into `table`.
pub fn inject(sql: &str, params: usize, table: &str, dialect: Dialect) -> Result<InjectionResult, String> {
    let bump = Bump::new();
    let Some(Stmt::Insert { tbl_name, columns, body, .. }) = statement(&bump, sql) else {
        return Ok(InjectionResult::Other);
    };
    if tbl_name.name != *table {
        return Ok(InjectionResult::Other);
    }
    let InsertBody::Select(select, upsert) = body else {
        return Err("DEFAULT VALUES cannot take an extra value".into());
    };
    let Some(columns) = columns else { return Err("it has no column list".into()) };
    if columns.iter().any(|name| *name == *SEQ_COLUMN || *name == *ORIGIN_COLUMN) {
        return Ok(InjectionResult::Other);
    }
    let values = match &select.body.select {
        OneSelect::Values(rows) if rows.len() == 1 && select.body.compounds.is_none() => rows[0].len(),
        OneSelect::Values(_) => {
            return Err("its rows would share one sequence number; enqueue one event per row".into());
        }
        OneSelect::Select { .. } => return Err("the rows of a SELECT would share one sequence number".into()),
    };
    if values != columns.len() {
        return Err(format!("it has {} columns and {values} values", columns.len()));
    }
    let conflict = if upsert.is_some() && dialect == Dialect::Postgres { "" } else { CONFLICT };
    let written = splice(sql, params, dialect, ["VALUES", "(", ")", conflict]).ok_or(NOT_LOCATED)?;
    if is_as_meant(&written, table, columns.len(), !conflict.is_empty()) {
        Ok(InjectionResult::Insert(written))
    } else {
        Err("the two extra columns could not be added".into())
    }
}

/// As [`inject`], for a SQLite server that accepts no partial index as a conflict target: the row is selected unless the table
/// has its number.
pub fn inject_unless_present(sql: &str, params: usize, table: &str) -> Result<InjectionResult, String> {
    if inject(sql, params, table, Dialect::Sqlite)? == InjectionResult::Other {
        return Ok(InjectionResult::Other);
    }
    let (table, origin, seq) = (Dialect::Sqlite.quote(table).map_err(|e| e.to_string())?, params + 1, params + 2);
    let absent = format!(
        " WHERE NOT EXISTS (SELECT 1 FROM {table} WHERE {SEQ_COLUMN} != 0 AND {ORIGIN_COLUMN} = ?{origin} AND {SEQ_COLUMN} = ?{seq})"
    );
    Ok(InjectionResult::Insert(splice(sql, params, Dialect::Sqlite, ["SELECT", " ", "", &absent]).ok_or(NOT_LOCATED)?))
}

/// The only statement of `sql`.
fn statement<'a>(bump: &'a Bump, sql: &'a str) -> Option<Stmt<'a>> {
    let mut parser = Parser::new(bump, sql.as_bytes());
    let Ok(Some(Cmd::Stmt(statement))) = parser.next() else { return None };
    matches!(parser.next(), Ok(None)).then_some(statement)
}

fn nesting(token: &Token<'_>) -> i64 {
    match (token.kind, token.text) {
        (TokenKind::Symbol, "(") => 1,
        (TokenKind::Symbol, ")") => -1,
        _ => 0,
    }
}

/// The offsets of the `)` of the column list, of `VALUES`, and of the row's parentheses.
fn locate(sql: &str, dialect: Dialect) -> Option<[usize; 4]> {
    let (mut depth, mut at) = (0_i64, 0);
    let (mut insert, mut values, mut row, mut last_close) = (false, None, None, None);
    for token in &lexer::lex(sql, dialect).ok()? {
        let start = at;
        at += token.text.len();
        if token.is_blank() {
            continue;
        }
        depth += nesting(token);
        match (depth, values, row) {
            (0, ..) if !insert => insert = token.is("INSERT") || token.is("REPLACE"),
            (0, Some((columns_end, keyword)), Some(row)) => return Some([columns_end, keyword, row, start]),
            (0, ..) if token.is("VALUES") => values = last_close.map(|columns_end| (columns_end, start)),
            (1, Some(_), None) => row = Some(start),
            _ => {}
        }
        last_close = (depth == 0 && token.text == ")").then_some(start);
    }
    None
}

/// Adds the two columns and the two values. `keyword`, `open` and `close` replace `VALUES` and the row's parentheses, and
/// `after` follows the row.
fn splice(sql: &str, params: usize, dialect: Dialect, [keyword, open, close, after]: [&str; 4]) -> Option<String> {
    let [columns_end, values, row, row_end] = locate(sql, dialect)?;
    let values_end = values + "VALUES".len();
    // An unchanged keyword keeps its case.
    let keyword = sql.get(values..values_end).filter(|own| own.eq_ignore_ascii_case(keyword)).unwrap_or(keyword);
    let mut out = format!("{}, {ORIGIN_COLUMN}, {SEQ_COLUMN}", sql.get(..columns_end)?);
    out.extend([sql.get(columns_end..values)?, keyword, sql.get(values_end..row)?, open, sql.get(row + 1..row_end)?]);
    for index in [params, params + 1] {
        out.push_str(", ");
        push_parameter(&mut out, dialect, index);
    }
    out.extend([close, after, sql.get(row_end + 1..)?]);
    Some(out)
}

/// Whether the result is what was meant: one row with two more columns, and our index first if it is `targeted`.
fn is_as_meant(sql: &str, table: &str, columns_before: usize, targeted: bool) -> bool {
    let bump = Bump::new();
    let Some(Stmt::Insert { tbl_name, columns: Some(columns), body, .. }) = statement(&bump, sql) else { return false };
    let InsertBody::Select(select, Some(upsert)) = body else { return false };
    let OneSelect::Values(rows) = &select.body.select else { return false };
    let ours = upsert.index.as_ref().is_some_and(|index| index.targets.len() == 2 && index.where_clause.is_some());
    tbl_name.name == *table
        && columns.len() == columns_before + 2
        && columns.iter().rev().take(2).eq([SEQ_COLUMN, ORIGIN_COLUMN].iter())
        && rows.len() == 1
        && rows[0].len() == columns_before + 2
        && (!targeted || ours && matches!(upsert.do_clause, UpsertDo::Nothing))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAIL: &str = " ON CONFLICT (outbox_origin, outbox_seq) WHERE outbox_seq != 0 DO NOTHING";

    fn written(sql: &str, params: usize) -> String {
        match inject(sql, params, "stock", Dialect::Sqlite) {
            Ok(InjectionResult::Insert(sql)) => sql,
            other => panic!("{sql}: {other:?}"),
        }
    }

    #[test]
    fn an_insert_gets_two_columns_two_values_and_one_conflict_target() {
        for (sql, params, expected) in [
            (
                "INSERT INTO stock (a) VALUES (?1)",
                1,
                "INSERT INTO stock (a, outbox_origin, outbox_seq) VALUES (?1, ?2, ?3)TAIL",
            ),
            // What string search broke on.
            (
                "insert into\n\"stock\"\n(a, \"values\")\nvalues\n(abs(?1), 'VALUES (1)') -- done",
                1,
                "insert into\n\"stock\"\n(a, \"values\", outbox_origin, outbox_seq)\nvalues\n(abs(?1), 'VALUES (1)', ?2, ?3)TAIL -- done",
            ),
            (
                "INSERT INTO [stock] (`a`, [b)], \"c\") VALUES (')', (SELECT max(x) FROM (VALUES (1)) AS v), ?1) RETURNING a",
                1,
                "INSERT INTO [stock] (`a`, [b)], \"c\", outbox_origin, outbox_seq) VALUES (')', (SELECT max(x) FROM (VALUES (1)) AS v), ?1, ?2, ?3)TAIL RETURNING a",
            ),
            (
                "/* INSERT INTO x (a) VALUES (1) */ INSERT OR ABORT INTO main.stock (größe /* ) */) VALUES (/* ( */ 1)",
                0,
                "/* INSERT INTO x (a) VALUES (1) */ INSERT OR ABORT INTO main.stock (größe /* ) */, outbox_origin, outbox_seq) VALUES (/* ( */ 1, ?1, ?2)TAIL",
            ),
            (
                "WITH v AS (SELECT 1 AS x) INSERT INTO stock (a) VALUES ((SELECT x FROM v))",
                0,
                "WITH v AS (SELECT 1 AS x) INSERT INTO stock (a, outbox_origin, outbox_seq) VALUES ((SELECT x FROM v), ?1, ?2)TAIL",
            ),
        ] {
            assert_eq!(written(sql, params), expected.replace("TAIL", TAIL), "{sql}");
        }
    }

    #[test]
    fn what_cannot_carry_a_number_is_refused_with_the_reason() {
        for (sql, reason) in [
            ("INSERT INTO stock VALUES (1)", "has no column list"),
            ("INSERT INTO stock (a) VALUES (1), (2)", "share one sequence number"),
            ("INSERT INTO stock (a) SELECT a FROM other", "share one sequence number"),
            ("INSERT INTO stock DEFAULT VALUES", "DEFAULT VALUES"),
            ("INSERT INTO stock (a, b) VALUES (1)", "2 columns and 1 values"),
        ] {
            let refused = inject(sql, 0, "stock", Dialect::Sqlite);
            assert!(matches!(&refused, Err(why) if why.contains(reason)), "{sql}: {refused:?}");
        }
    }

    #[test]
    fn statements_without_a_row_to_number_are_unchanged() {
        for sql in [
            "UPDATE stock SET a = 'INSERT INTO stock (a) VALUES (1)' WHERE b IN (1, 2)",
            "DELETE FROM stock",
            "INSERT INTO other (a) VALUES (1)",
            "INSERT INTO stock (a, OUTBOX_SEQ) VALUES (1, 2)",
            "INSERT INTO stock (a) VALUES ($1::int)",
            "CREATE TABLE x (a)",
            "UPDATE stock SET a = a || $1::text FROM other",
        ] {
            assert_eq!(inject(sql, 0, "stock", Dialect::Postgres), Ok(InjectionResult::Other), "{sql}");
        }
    }

    #[test]
    fn without_a_conflict_target_the_row_is_selected_unless_its_number_is_present() {
        let sql = "INSERT INTO stock (a) VALUES(abs(?1)) ON CONFLICT (a) DO NOTHING";
        let expected = "INSERT INTO stock (a, outbox_origin, outbox_seq) SELECT abs(?1), ?2, ?3 WHERE NOT EXISTS (SELECT 1 FROM \
            \"stock\" WHERE outbox_seq != 0 AND outbox_origin = ?2 AND outbox_seq = ?3) ON CONFLICT (a) DO NOTHING";
        assert_eq!(inject_unless_present(sql, 1, "stock"), Ok(InjectionResult::Insert(expected.into())));
        assert_eq!(inject_unless_present("DELETE FROM stock", 0, "stock"), Ok(InjectionResult::Other));
    }

    #[test]
    fn postgres_writes_its_own_parameters() {
        let Ok(InjectionResult::Insert(sql)) =
            inject("INSERT INTO stock (a) VALUES ($1)", 1, "stock", Dialect::Postgres)
        else {
            panic!()
        };
        assert_eq!(sql, format!("INSERT INTO stock (a, outbox_origin, outbox_seq) VALUES ($1, $2, $3){TAIL}"));
    }
}
