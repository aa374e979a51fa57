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
use litepost_sql::mysql::errors::{of_statement as classify_statement_error, sort as classify_error};
use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Column, Conn, Statement, Value as MySqlValue};

use crate::sql::shared::PlannedStatement;

/// The statements by their text.
#[derive(Debug, Default)]
pub(super) struct PreparedStatementCache {
    by_sql: HashMap<String, CachedStatement>,
}

#[derive(Debug)]
struct CachedStatement {
    /// As it was first prepared, if its parameters must be compared at the end.
    first_prepared: Option<Statement>,
    statement: Statement,
    /// The types of the values that `statement` was executed with; `None` if it must not be executed again.
    value_types: Option<Vec<Discriminant<MySqlValue>>>,
}

impl PreparedStatementCache {
    /// Prepares `sql`, which is the text of `step` or several rows of it, for one execution with `values`.
    pub(super) async fn prepare(
        &mut self,
        conn: &mut Conn,
        sql: &str,
        step: &PlannedStatement,
        values: &[MySqlValue],
    ) -> Result<Statement, SqlFault> {
        // A statement is reused only with values of the same types, because MySQL would convert others.
        if let Some(cached) = self.by_sql.get(sql)
            && (cached.value_types.is_none() || cached.value_types != reusable_value_types(&cached.statement, values))
        {
            // This also removes it from the driver's cache.
            conn.close(cached.statement.clone()).await.map_err(|error| classify_error(&error))?;
        }

        let statement = conn.prep(sql).await.map_err(|error| classify_statement_error(&error))?;
        let value_types = reusable_value_types(&statement, values);

        if let Some(cached) = self.by_sql.get_mut(sql) {
            cached.statement = statement.clone();
            cached.value_types = value_types;
        } else {
            // `close` checks that DDL has not changed the parameters' types. Those of a plain INSERT follow from its
            // table's definition, which is compared anyway.
            let must_compare_at_close = !step.values.is_empty() && step.text.insert.is_none();
            let first_prepared = must_compare_at_close.then(|| statement.clone());
            self.by_sql
                .insert(sql.to_owned(), CachedStatement { first_prepared, statement: statement.clone(), value_types });
        }
        Ok(statement)
    }

    /// Closes all statements. With `compare_types`, returns whether their parameters had the types that they would get
    /// now; DDL may have changed those.
    pub(super) async fn close(&mut self, conn: &mut Conn, compare_types: bool) -> Result<bool, SqlFault> {
        let statements = std::mem::take(&mut self.by_sql);
        // Close all of them first: the driver answers from its cache for as long as a text is open.
        for cached in statements.values() {
            conn.close(cached.statement.clone()).await.map_err(|error| classify_error(&error))?;
        }

        for (sql, cached) in &statements {
            let Some(first_prepared) = cached.first_prepared.as_ref().filter(|_| compare_types) else { continue };
            let current = conn.prep(sql.as_str()).await.map_err(|error| classify_statement_error(&error))?;
            let has_same_types =
                current.params().iter().map(parameter_type).eq(first_prepared.params().iter().map(parameter_type));
            conn.close(current).await.map_err(|error| classify_error(&error))?;
            if !has_same_types {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The types of `values`. `None` if more than its type decides how the server reads one: text that may be out of range for an
/// integer parameter turns that into a decimal.
fn reusable_value_types(statement: &Statement, values: &[MySqlValue]) -> Option<Vec<Discriminant<MySqlValue>>> {
    use ColumnType::{MYSQL_TYPE_BIT, MYSQL_TYPE_DOUBLE, MYSQL_TYPE_FLOAT, MYSQL_TYPE_NEWDECIMAL, MYSQL_TYPE_YEAR};

    let is_integer = |parameter: &Column| match parameter.column_type() {
        MYSQL_TYPE_NEWDECIMAL | MYSQL_TYPE_DOUBLE | MYSQL_TYPE_FLOAT => false,
        other => other.is_numeric_type() || matches!(other, MYSQL_TYPE_BIT | MYSQL_TYPE_YEAR),
    };
    // Any 18 digits fit into 64 bits.
    let surely_fits_integer = |text: &[u8]| text.len() <= 18 && text.iter().all(u8::is_ascii_digit);
    let may_change_type = |(parameter, value): (&Column, &MySqlValue)| match value {
        MySqlValue::Bytes(text) => is_integer(parameter) && !surely_fits_integer(text),
        _ => false,
    };

    let is_reusable = !statement.params().iter().zip(values).any(may_change_type);
    is_reusable.then(|| values.iter().map(discriminant).collect())
}

fn parameter_type(parameter: &Column) -> impl PartialEq + use<> {
    (parameter.column_type(), parameter.flags(), parameter.decimals(), parameter.character_set())
}
