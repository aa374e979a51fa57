//! The events' statements that the open transaction has prepared.
//!
//! Called by the session. MySQL fixes the types of parameters when it prepares a statement, keeps no lock until the execution,
//! and converts values to those types before it notices DDL: `WHERE v = ?` finds both `007` and `7` in a column that is text by
//! now. Executed statements do keep their locks, so preparing them again shows the types that were right. Invariants: no
//! statement outlives its transaction; no batch commits whose parameters had other types.

use std::collections::HashMap;

use litepost_sql::Fault;
use litepost_sql::mysql::errors;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Column, Conn, Statement};

use crate::sql::shared::Planned;

/// By id: each statement, and its text if its types must be compared.
#[derive(Debug, Default)]
pub(super) struct Prepared(HashMap<u32, (Statement, Option<String>)>);

impl Prepared {
    /// Prepares `sql`, which is the text of `step` or several rows of it.
    pub(super) async fn add(&mut self, conn: &mut Conn, sql: &str, step: &Planned) -> Result<Statement, Fault> {
        let statement = conn.prep(sql).await.map_err(|e| errors::of_statement(&e))?;
        // The types of a plain INSERT follow from its table's definition, which is compared anyway.
        let is_compared = !step.values.is_empty() && step.text.insert.is_none();
        self.0.entry(statement.id()).or_insert_with(|| (statement.clone(), is_compared.then(|| sql.to_owned())));
        Ok(statement)
    }

    /// Closes all statements. With `compare`, returns whether their parameters had the types that they would get now.
    pub(super) async fn close(&mut self, conn: &mut Conn, compare: bool) -> Result<bool, Fault> {
        let statements = std::mem::take(&mut self.0);
        // First all of them: the driver answers from its cache for as long as a text is open.
        for (statement, _) in statements.values() {
            conn.close(statement.clone()).await.map_err(|e| errors::sort(&e))?;
        }
        for (then, sql) in statements.values() {
            let Some(sql) = sql.as_deref().filter(|_| compare) else { continue };
            let now = conn.prep(sql).await.map_err(|e| errors::of_statement(&e))?;
            let is_same = now.params().iter().map(kind).eq(then.params().iter().map(kind));
            conn.close(now).await.map_err(|e| errors::sort(&e))?;
            if !is_same {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn kind(parameter: &Column) -> impl PartialEq + use<> {
    (parameter.column_type(), parameter.flags(), parameter.decimals(), parameter.character_set())
}
