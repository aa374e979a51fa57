//! Builds the requests of a transaction, within sqld's limits on stored SQL texts.
//!
//! Called by the session. Invariant: COMMIT runs only when every step before it has succeeded.

use std::collections::HashMap;

use litepost_sql::libsql::wire::{BatchStep, HranaValue, StepCondition, Stmt, StmtBatch, StreamRequest};

/// The most SQL texts that sqld stores for one stream.
const STORED_TEXTS_MAX: usize = 50;
/// The longest SQL text that sqld stores, in bytes.
const STORED_BYTES_MAX: usize = 5_000;

/// The part of a transaction that one request holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TransactionPart {
    /// All of it.
    Whole,
    /// BEGIN and the statements. The transaction stays open if they succeed.
    Statements,
    /// The COMMIT of the open transaction.
    Commit,
}

impl TransactionPart {
    /// The steps before and after the statements. A query stands in for the missing one, so every part has the same shape.
    fn opening_and_closing_sql(self) -> [&'static str; 2] {
        match self {
            Self::Whole => ["BEGIN IMMEDIATE", "COMMIT"],
            Self::Statements => ["BEGIN IMMEDIATE", "SELECT 1"],
            Self::Commit => ["SELECT 1", "COMMIT"],
        }
    }
}

pub(super) struct BatchStatement<'a> {
    pub(super) sql: &'a str,
    pub(super) args: Vec<HranaValue>,
    /// Whether it is one of the sink's own statements, whose text comes again with each batch.
    pub(super) is_recurring: bool,
}

/// The texts that are worth storing and that one stream can store, in the order in which they occur first.
pub(super) fn texts_worth_storing<'a>(statements: &[BatchStatement<'a>]) -> Vec<&'a str> {
    // A text is worth storing if it is used twice. One that recurs in later batches counts double.
    let mut use_counts: HashMap<&str, usize> = HashMap::new();
    for statement in statements.iter().filter(|statement| statement.sql.len() <= STORED_BYTES_MAX) {
        *use_counts.entry(statement.sql).or_default() += 1 + usize::from(statement.is_recurring);
    }

    // Removing a text's count skips its later occurrences.
    let texts = statements
        .iter()
        .map(|statement| statement.sql)
        .filter(|sql| use_counts.remove(sql).is_some_and(|use_count| use_count > 1));
    texts.take(STORED_TEXTS_MAX).collect()
}

/// Whether a stream that has stored the texts in `stored_ids` can store `texts` as well.
pub(super) fn has_room(texts: &[&str], stored_ids: &HashMap<String, i32>) -> bool {
    stored_ids.len() + unstored_texts(texts, stored_ids).len() <= STORED_TEXTS_MAX
}

/// Those of `texts` that the stream has not stored yet, with the ids that they get.
pub(super) fn unstored_texts<'a>(texts: &[&'a str], stored_ids: &HashMap<String, i32>) -> Vec<(&'a str, i32)> {
    let first_id = i32::try_from(stored_ids.len()).unwrap_or(0) + 1;
    texts.iter().copied().filter(|text| !stored_ids.contains_key(*text)).zip(first_id..).collect()
}

/// Whether an event among `statements` may return rows.
pub(super) fn may_return_rows(statements: &[BatchStatement<'_>]) -> bool {
    let write_verbs = ["INSERT", "REPLACE", "UPDATE", "DELETE", "CREATE", "ALTER", "DROP"];
    // The recurring statements are the sink's own.
    let mut texts = statements
        .iter()
        .filter(|statement| !statement.is_recurring)
        .map(|statement| statement.sql.trim_start().to_ascii_uppercase());
    texts.any(|sql| sql.contains("RETURNING") || !write_verbs.iter().any(|verb| sql.starts_with(verb)))
}

/// A batch in which the server parses `sql` and does not execute it.
pub(super) fn parse_only(sql: &str) -> StreamRequest<'_> {
    // Step 0 cannot both succeed and fail.
    let first_step_failed = StepCondition::Ok { step: 0 }.negated();
    let never = StepCondition::And { conds: vec![StepCondition::Ok { step: 0 }, first_step_failed] };

    let steps = vec![
        BatchStep { condition: None, stmt: Stmt::plain("SELECT 1") },
        BatchStep { condition: Some(never), stmt: Stmt::plain(sql) },
    ];
    StreamRequest::Batch { batch: StmtBatch { steps } }
}

/// The requests for `part` of a transaction: one to store each new text of `reusable_texts`, and then the batch.
pub(super) fn build_requests<'a>(
    part: TransactionPart,
    statements: &[BatchStatement<'a>],
    reusable_texts: &[&'a str],
    stored_ids: &HashMap<String, i32>,
) -> Vec<StreamRequest<'a>> {
    let new_texts = unstored_texts(reusable_texts, stored_ids);
    let new_ids: HashMap<&str, i32> = new_texts.iter().copied().collect();
    let mut requests: Vec<StreamRequest<'a>> = Vec::with_capacity(new_texts.len() + 1);
    requests.extend(new_texts.iter().map(|&(sql, sql_id)| StreamRequest::StoreSql { sql_id, sql }));

    // Each step runs only if the one before it has succeeded.
    let mut steps = Vec::with_capacity(statements.len() + 3);
    let previous_step_ok = |steps: &Vec<BatchStep<'a>>| StepCondition::Ok { step: steps.len() - 1 };
    let [opening_sql, closing_sql] = part.opening_and_closing_sql();
    steps.push(BatchStep { condition: None, stmt: Stmt::plain(opening_sql) });
    for statement in statements {
        let sql_id = stored_ids.get(statement.sql).or_else(|| new_ids.get(statement.sql)).copied();
        let sql = if sql_id.is_some() { None } else { Some(statement.sql) };
        let stmt = Stmt { sql, sql_id, args: statement.args.clone(), want_rows: false };
        steps.push(BatchStep { condition: Some(previous_step_ok(&steps)), stmt });
    }
    steps.push(BatchStep { condition: Some(previous_step_ok(&steps)), stmt: Stmt::plain(closing_sql) });

    // Roll back if the opening step has succeeded and the closing one has not.
    let needs_rollback =
        StepCondition::And { conds: vec![StepCondition::Ok { step: 0 }, previous_step_ok(&steps).negated()] };
    steps.push(BatchStep { condition: Some(needs_rollback), stmt: Stmt::plain("ROLLBACK") });

    requests.push(StreamRequest::Batch { batch: StmtBatch { steps } });
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(sql: &str) -> BatchStatement<'_> {
        BatchStatement { sql, args: Vec::new(), is_recurring: false }
    }

    #[test]
    fn a_text_travels_once_and_then_as_its_number() {
        let items = [item("a"), item("b"), item("a")];
        let texts = texts_worth_storing(&items);
        assert_eq!(texts, ["a"]);
        let stored: HashMap<String, i32> = [("z".to_owned(), 1)].into();
        let json = serde_json::to_string(&build_requests(TransactionPart::Whole, &items, &texts, &stored)).unwrap();
        assert!(json.starts_with(r#"[{"type":"store_sql","sql_id":2,"sql":"a"},"#), "{json}");
        assert_eq!(json.matches(r#""sql_id":2,"args""#).count(), 2, "{json}");
        let stored: HashMap<String, i32> = [("a".to_owned(), 1)].into();
        let json = serde_json::to_string(&build_requests(TransactionPart::Whole, &items, &texts, &stored)).unwrap();
        assert!(!json.contains("store_sql") && json.contains(r#""sql":"b""#), "{json}");
    }

    #[test]
    fn commit_depends_on_everything_and_rollback_on_a_begin_that_was_not_committed() {
        let json =
            serde_json::to_string(&build_requests(TransactionPart::Whole, &[item("a")], &[], &HashMap::new())).unwrap();
        let parsed: serde_json::Value = serde_json::from_str(&json).unwrap();
        let steps = parsed[0]["batch"]["steps"].as_array().unwrap();
        let sql: Vec<&str> = steps.iter().map(|s| s["stmt"]["sql"].as_str().unwrap()).collect();
        assert_eq!(sql, ["BEGIN IMMEDIATE", "a", "COMMIT", "ROLLBACK"]);
        assert_eq!(steps[1]["condition"]["step"], 0);
        assert_eq!(steps[2]["condition"]["step"], 1);
        assert_eq!(steps[3]["condition"]["conds"][0]["step"], 0);
        assert_eq!(steps[3]["condition"]["conds"][1]["cond"]["step"], 2);
    }
}
