//! Recognises the rows that sqloutbox's `INSERT OR IGNORE` would have dropped. Retrying one would stop its table for hours.
//!
//! A value that its column refuses is not among them. A migration may be about to allow it, and the row's later UPDATEs must wait.

use litepost_core::{Event, Rejection, RetryHint, Statement};
use litepost_sql::dialect::{SEQ_COLUMN, lexer};

/// Makes the rejection permanent if a plain INSERT has violated a NOT NULL, CHECK or unique constraint.
pub(super) fn make_rejection_permanent(event: &Event, rejection: &mut Rejection) {
    if rejection.retry == RetryHint::Policy && is_ignored_constraint(rejection) && is_plain_insert(event) {
        rejection.retry = RetryHint::Never;
    }
}

/// Whether the row violates a NOT NULL, unique or CHECK constraint, so that `INSERT OR IGNORE` would have dropped it.
fn is_ignored_constraint(Rejection { code, message, .. }: &Rejection) -> bool {
    // NOT NULL, unique and CHECK.
    const POSTGRES_CODES: [&str; 3] = ["23502", "23505", "23514"];
    // NULL value, duplicate key, missing default, duplicate named key, and CHECK in MySQL and in MariaDB.
    const MYSQL_CODES: [&str; 6] = ["1048", "1062", "1364", "1586", "3819", "4025"];
    // sqld and tursodb have no extended result codes.
    const SQLITE_MESSAGES: [&str; 3] =
        ["NOT NULL constraint failed", "UNIQUE constraint failed", "CHECK constraint failed"];

    let is_constraint_violation = POSTGRES_CODES.contains(&&**code)
        || MYSQL_CODES.contains(&&**code)
        || SQLITE_MESSAGES.iter().any(|text| message.contains(text));
    // A conflict of the relay's own numbers is not the row's fault.
    is_constraint_violation && !message.contains(SEQ_COLUMN)
}

/// Whether the event's statement begins with `INSERT INTO`, without a modifier such as `OR REPLACE`.
fn is_plain_insert(event: &Event) -> bool {
    let Some(Ok(statement)) = event.payload.as_str().map(Statement::parse) else { return false };
    matches!(&lexer::scan(&statement.sql)[..], [(_, verb), (_, next), ..] if verb.is("INSERT") && next.is("INTO"))
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;

    use super::*;

    #[test]
    fn only_a_plain_insert_of_a_bad_row_is_permanent() {
        const INSERT: &str = "/* new */ insert into t (v) VALUES (1)";
        for (sql, code, message, is_permanent) in [
            (INSERT, "SQLITE_CONSTRAINT_NOTNULL", "NOT NULL constraint failed: t.v", true),
            (INSERT, "BATCH_STEP_ERROR", "Runtime error: CHECK constraint failed: v > 0 (19)", true),
            (INSERT, "23505", "duplicate key value violates unique constraint \"t_pkey\"", true),
            (INSERT, "1048", "Column 'v' cannot be null", true),
            (INSERT, "22P02", "invalid input syntax for type integer", false),
            (INSERT, "1366", "Incorrect integer value: '' for column 'v'", false),
            ("UPDATE t SET v = ''", "22P02", "invalid input syntax for type integer", false),
            (INSERT, "23503", "violates foreign key constraint", false),
            (INSERT, "SQLITE_MISMATCH", "datatype mismatch", false),
            (INSERT, "SQLITE_CONSTRAINT_UNIQUE", "UNIQUE constraint failed: t.outbox_seq", false),
            ("UPDATE t SET v = NULL", "23502", "violates not-null constraint", false),
            ("INSERT OR ABORT INTO t (v) VALUES (NULL)", "SQLITE_CONSTRAINT", "NOT NULL constraint failed", false),
        ] {
            let payload = serde_json::json!({ "sql": sql, "args": [] }).to_string();
            let mut rejection = Rejection::new(code, message);
            make_rejection_permanent(&Event::new(Seq(1), "id", "t", &payload), &mut rejection);
            assert_eq!(rejection.retry == RetryHint::Never, is_permanent, "{sql}: {message}");
        }
    }
}
