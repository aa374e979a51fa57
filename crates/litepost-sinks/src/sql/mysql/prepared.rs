//! The events' statements that the open transaction has prepared.
//!
//! MySQL fixes the types of parameters when it prepares a statement, and converts later values to those types. That goes wrong
//! in two ways. A value of another type makes the server prepare the statement again for that type, so after a number the text
//! `007` is 7. And it keeps no lock until the execution, so DDL can change a column first. Executed statements do keep their
//! locks, so preparing them again shows the types that were right.
//!
//! Invariants: a statement is executed again only with values of the same types; no statement outlives its transaction; no batch
//! commits whose parameters had other types than their columns.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};

use litepost_sql::SqlFault;
use litepost_sql::mysql::errors;
use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Column, Conn, Statement, Value as My};

use crate::sql::shared::PlannedStatement;

/// The statements by their text.
#[derive(Debug, Default)]
pub(super) struct PreparedStatementCache(HashMap<String, CachedStatement>);

#[derive(Debug)]
struct CachedStatement {
    /// As it was first prepared, if its parameters must be compared at the end.
    first: Option<Statement>,
    open: Statement,
    /// The types of the values that `open` was executed with; `None` if it must not be executed again.
    types: Option<Vec<Discriminant<My>>>,
}

impl PreparedStatementCache {
    /// Prepares `sql`, which is the text of `step` or several rows of it, for one execution with `values`.
    pub(super) async fn add(
        &mut self,
        conn: &mut Conn,
        sql: &str,
        step: &PlannedStatement,
        values: &[My],
    ) -> Result<Statement, SqlFault> {
        if let Some(known) = self.0.get(sql)
            && (known.types.is_none() || known.types != types(&known.open, values))
        {
            // This also removes it from the driver's cache.
            conn.close(known.open.clone()).await.map_err(|e| errors::sort(&e))?;
        }
        let open = conn.prep(sql).await.map_err(|e| errors::of_statement(&e))?;
        let types = types(&open, values);
        if let Some(known) = self.0.get_mut(sql) {
            (known.open, known.types) = (open.clone(), types);
        } else {
            // The types of a plain INSERT follow from its table's definition, which is compared anyway.
            let first = (!step.values.is_empty() && step.text.insert.is_none()).then(|| open.clone());
            self.0.insert(sql.to_owned(), CachedStatement { first, open: open.clone(), types });
        }
        Ok(open)
    }

    /// Closes all statements. With `compare`, returns whether their parameters had the types that they would get now.
    pub(super) async fn close(&mut self, conn: &mut Conn, compare: bool) -> Result<bool, SqlFault> {
        let statements = std::mem::take(&mut self.0);
        // First all of them: the driver answers from its cache for as long as a text is open.
        for entry in statements.values() {
            conn.close(entry.open.clone()).await.map_err(|e| errors::sort(&e))?;
        }
        for (sql, entry) in &statements {
            let Some(then) = entry.first.as_ref().filter(|_| compare) else { continue };
            let now = conn.prep(sql.as_str()).await.map_err(|e| errors::of_statement(&e))?;
            let is_same = now.params().iter().map(kind).eq(then.params().iter().map(kind));
            conn.close(now).await.map_err(|e| errors::sort(&e))?;
            if !is_same {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The types of `values`. `None` if more than its type decides how the server reads one: text that may be out of range for an
/// integer parameter turns that into a decimal.
fn types(statement: &Statement, values: &[My]) -> Option<Vec<Discriminant<My>>> {
    use ColumnType::{MYSQL_TYPE_BIT, MYSQL_TYPE_DOUBLE, MYSQL_TYPE_FLOAT, MYSQL_TYPE_NEWDECIMAL, MYSQL_TYPE_YEAR};
    let is_integer = |parameter: &Column| match parameter.column_type() {
        MYSQL_TYPE_NEWDECIMAL | MYSQL_TYPE_DOUBLE | MYSQL_TYPE_FLOAT => false,
        other => other.is_numeric_type() || matches!(other, MYSQL_TYPE_BIT | MYSQL_TYPE_YEAR),
    };
    let is_in_range = |text: &[u8]| text.len() <= 18 && text.iter().all(u8::is_ascii_digit);
    let may_retype = |(parameter, value): (&Column, &My)| matches!(value, My::Bytes(text) if is_integer(parameter) && !is_in_range(text));
    (!statement.params().iter().zip(values).any(may_retype)).then(|| values.iter().map(discriminant).collect())
}

fn kind(parameter: &Column) -> impl PartialEq + use<> {
    (parameter.column_type(), parameter.flags(), parameter.decimals(), parameter.character_set())
}
