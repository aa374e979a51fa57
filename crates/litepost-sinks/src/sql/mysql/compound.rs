//! Many statements in one message: a compound statement of MariaDB that executes prepared ones, with their values.
//!
//! Called by the session for neighbours that are no rows of one INSERT; each by itself, a statement costs a way to the server
//! and back, which takes several times as long as a small statement. A value is bound to the same parameter of the same
//! prepared text as when it travels alone, so nothing changes its meaning. MySQL has neither `BEGIN NOT ATOMIC` nor values in
//! `EXECUTE … USING`; there statements go one by one. Invariant: what cannot be written exactly as a literal is not written.

use std::fmt::Write as _;

use litepost_core::BindValue;
use litepost_sql::SqlFault;
use litepost_sql::mysql::errors;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Value as My};

use super::{ignore, types};
use crate::sql::shared::{PlannedStatement, StatementNames};

/// Statements of one message.
const STATEMENTS_MAX: usize = 512;
/// Longer texts travel as bound values.
const TEXT_BYTES_MAX: usize = 4 * 1_024;
/// What stands around the values of a statement, and around a message, at the most.
const WORDS_BYTES: usize = 96;

#[derive(Debug)]
pub(super) struct CompoundStatementWriter {
    named: StatementNames,
    no_backslash_escapes: bool,
}

impl CompoundStatementWriter {
    /// `None` when the server with this version has no such statements.
    pub(super) fn of(version: &str, no_backslash_escapes: bool) -> Option<Self> {
        version.contains("MariaDB").then(|| Self { named: StatementNames::new(), no_backslash_escapes })
    }

    /// Has the texts prepared that the steps have often.
    pub(super) async fn prepare(&mut self, conn: &mut Conn, steps: &[&PlannedStatement]) -> Result<(), SqlFault> {
        let (wanted, no_room) = self.named.wanted(steps.iter().map(|step| step.text.sql.as_str()));
        if no_room {
            self.forget(conn).await?;
        }
        for text in wanted {
            // The warnings of such a statement must be read after each execution.
            if ignore::may_have_ignore(text) {
                self.named.keep(text, None);
                continue;
            }
            let name = self.named.new_name();
            let quoted = My::Bytes(text.as_bytes().to_vec()).as_sql(self.no_backslash_escapes);
            let prepared = conn.query_drop(format!("PREPARE {name} FROM {quoted}")).await;
            let name = match prepared.map_err(|e| errors::of_statement(&e)) {
                Ok(()) => Some(name),
                Err(SqlFault::Rejected(_)) => None,
                Err(unavailable) => return Err(unavailable),
            };
            self.named.keep(text, name);
        }
        Ok(())
    }

    /// Forgets what is prepared: texts may mean something else now.
    pub(super) async fn forget(&mut self, conn: &mut Conn) -> Result<(), SqlFault> {
        for name in self.named.forget() {
            conn.query_drop(format!("DEALLOCATE PREPARE {name}")).await.map_err(|e| errors::sort(&e))?;
        }
        Ok(())
    }

    /// The first of `steps` in one message of at most `bytes_max`, and how many they are; `None` when there would be fewer
    /// than two.
    pub(super) fn write<'s>(
        &self,
        steps: impl Iterator<Item = &'s PlannedStatement>,
        bytes_max: usize,
    ) -> Option<(String, usize)> {
        let (mut sql, mut count) = ("BEGIN NOT ATOMIC\n".to_owned(), 0);
        for step in steps.take(STATEMENTS_MAX) {
            let Some(name) = self.named.get(&step.text.sql) else { break };
            let Some(values) = self.literals(&step.values) else { break };
            if sql.len() + values.len() + WORDS_BYTES > bytes_max {
                break;
            }
            let using = if values.is_empty() { "" } else { " USING " };
            let _ = writeln!(sql, "EXECUTE {name}{using}{values};");
            count += 1;
        }
        sql.push_str("END");
        (count > 1).then_some((sql, count))
    }

    /// Whether an error says that the server does not execute such messages, and not that a statement is wrong.
    pub(super) fn is_not_taken(error: &mysql_async::Error) -> bool {
        // Unknown prepared statement (a proxy has given us another of its connections), syntax, not supported by name.
        matches!(error, mysql_async::Error::Server(e) if [1243, 1064, 1295].contains(&e.code))
    }

    /// The values as literals, unless one is not the same as a literal: a BLOB is text to the server when it is bound, and
    /// compares as such.
    fn literals(&self, values: &[BindValue]) -> Option<String> {
        let mut literals = String::new();
        for (at, value) in values.iter().enumerate() {
            if at > 0 {
                literals.push_str(", ");
            }
            match (value, types::encode(value, at + 1).ok()?) {
                (BindValue::Blob(_), _) => return None,
                (_, My::Bytes(text)) if text.len() > TEXT_BYTES_MAX => return None,
                // With an exponent it is a DOUBLE, without one a DECIMAL.
                (_, My::Double(real)) => {
                    let _ = write!(literals, "{real:e}");
                }
                (_, value) => literals.push_str(&value.as_sql(self.no_backslash_escapes)),
            }
        }
        Some(literals)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use litepost_sql::dialect::{ArgumentShape, Dialect, MySqlModes, translate};

    fn planned(sql: &str, values: Vec<BindValue>) -> PlannedStatement {
        let text = translate(sql, &ArgumentShape::Positional(values.len()), Dialect::MySql(MySqlModes::default()));
        PlannedStatement { text: Arc::new(text.unwrap()), writes: Arc::default(), values }
    }

    #[test]
    fn prepared_neighbours_are_executed_by_one_message_with_exact_literals() {
        let values =
            vec![BindValue::Integer(-3), BindValue::Text("it's \\ so".into()), BindValue::Real(0.1), BindValue::Null];
        let odd = planned("UPDATE t SET a = ? WHERE b = ? AND c = ? AND d <=> ?", values);
        let (plain, rare) = (planned("DELETE FROM t", vec![]), planned("DELETE FROM u", vec![]));
        let blob = planned("DELETE FROM t WHERE a = ?", vec![BindValue::Blob(vec![65])]);
        assert!(CompoundStatementWriter::of("8.4.0", false).is_none(), "MySQL has no such statements");
        let mut compound = CompoundStatementWriter::of("10.11.19-MariaDB-0+deb12u1", false).unwrap();
        for (step, name) in [(&odd, "odd"), (&plain, "plain"), (&blob, "blob")] {
            compound.named.keep(&step.text.sql, Some(name.into()));
        }
        let whole = "BEGIN NOT ATOMIC\nEXECUTE odd USING -3, 'it\\'s \\\\ so', 1e-1, NULL;\nEXECUTE plain;\nEND";
        assert_eq!(compound.write([&odd, &plain, &rare, &odd].into_iter(), 1 << 20), Some((whole.to_owned(), 2)));
        assert_eq!(compound.write([&odd, &plain, &blob].into_iter(), 1 << 20), Some((whole.to_owned(), 2)));
        assert_eq!(compound.write([&odd, &blob].into_iter(), 1 << 20), None, "one is better sent alone");
        assert_eq!(compound.write([&odd, &plain].into_iter(), 160), None, "two would be too large");
        assert_eq!(compound.write([&plain; 1_000].into_iter(), 1 << 20).unwrap().1, STATEMENTS_MAX);
    }
}
