//! Builds the requests of a transaction, within sqld's limits on stored SQL texts.
//!
//! Called by the session. Invariant: COMMIT runs only when every step before it has succeeded.

use std::collections::HashMap;

use litepost_sql::libsql::wire::{BatchStep, HranaValue, StepCondition, Stmt, StmtBatch, StreamRequest};

/// The most SQL texts that sqld stores for one stream.
const STORED_MAX: usize = 50;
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
    fn ends(self) -> [&'static str; 2] {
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
    /// Its text comes again with each batch.
    pub(super) returns: bool,
}

/// The texts that are worth storing and that one stream can store, in the order in which they occur first.
pub(super) fn returning<'a>(items: &[BatchStatement<'a>]) -> Vec<&'a str> {
    let mut times: HashMap<&str, usize> = HashMap::new();
    for item in items.iter().filter(|item| item.sql.len() <= STORED_BYTES_MAX) {
        *times.entry(item.sql).or_default() += 1 + usize::from(item.returns);
    }
    let texts = items.iter().map(|item| item.sql).filter(|sql| times.remove(sql).is_some_and(|n| n > 1));
    texts.take(STORED_MAX).collect()
}

/// Whether a stream that has `stored` can store `texts` as well.
pub(super) fn has_room(texts: &[&str], stored: &HashMap<String, i32>) -> bool {
    stored.len() + unstored(texts, stored).len() <= STORED_MAX
}

/// Those of them that the stream has not stored yet, with the numbers that they get.
pub(super) fn unstored<'a>(texts: &[&'a str], stored: &HashMap<String, i32>) -> Vec<(&'a str, i32)> {
    let first = i32::try_from(stored.len()).unwrap_or(0) + 1;
    texts.iter().copied().filter(|text| !stored.contains_key(*text)).zip(first..).collect()
}

/// Whether an event among `items` may return rows.
pub(super) fn may_return_rows(items: &[BatchStatement<'_>]) -> bool {
    let writes = ["INSERT", "REPLACE", "UPDATE", "DELETE", "CREATE", "ALTER", "DROP"];
    let mut texts = items.iter().filter(|item| !item.returns).map(|item| item.sql.trim_start().to_ascii_uppercase());
    texts.any(|sql| sql.contains("RETURNING") || !writes.iter().any(|verb| sql.starts_with(verb)))
}

/// A batch in which the server parses `sql` and does not execute it.
pub(super) fn parse_only(sql: &str) -> StreamRequest<'_> {
    let never = StepCondition::Ok { step: 0 }.negated();
    let steps = vec![
        BatchStep { condition: None, stmt: Stmt::plain("SELECT 1") },
        BatchStep {
            condition: Some(StepCondition::And { conds: vec![StepCondition::Ok { step: 0 }, never] }),
            stmt: Stmt::plain(sql),
        },
    ];
    StreamRequest::Batch { batch: StmtBatch { steps } }
}

/// The requests for `part` of a transaction.
pub(super) fn pipeline<'a>(
    part: TransactionPart,
    items: &[BatchStatement<'a>],
    returning: &[&'a str],
    stored: &HashMap<String, i32>,
) -> Vec<StreamRequest<'a>> {
    let fresh = unstored(returning, stored);
    let new: HashMap<&str, i32> = fresh.iter().copied().collect();
    let mut requests: Vec<StreamRequest<'a>> = Vec::with_capacity(fresh.len() + 1);
    requests.extend(fresh.iter().map(|&(sql, sql_id)| StreamRequest::StoreSql { sql_id, sql }));
    let mut steps = Vec::with_capacity(items.len() + 3);
    let after = |steps: &Vec<BatchStep<'a>>| StepCondition::Ok { step: steps.len() - 1 };
    let [first, last] = part.ends();
    steps.push(BatchStep { condition: None, stmt: Stmt::plain(first) });
    for item in items {
        let sql_id = stored.get(item.sql).or_else(|| new.get(item.sql)).copied();
        let sql = if sql_id.is_some() { None } else { Some(item.sql) };
        let stmt = Stmt { sql, sql_id, args: item.args.clone(), want_rows: false };
        steps.push(BatchStep { condition: Some(after(&steps)), stmt });
    }
    steps.push(BatchStep { condition: Some(after(&steps)), stmt: Stmt::plain(last) });
    let undone = StepCondition::And { conds: vec![StepCondition::Ok { step: 0 }, after(&steps).negated()] };
    steps.push(BatchStep { condition: Some(undone), stmt: Stmt::plain("ROLLBACK") });
    requests.push(StreamRequest::Batch { batch: StmtBatch { steps } });
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(sql: &str) -> BatchStatement<'_> {
        BatchStatement { sql, args: Vec::new(), returns: false }
    }

    #[test]
    fn a_text_travels_once_and_then_as_its_number() {
        let items = [item("a"), item("b"), item("a")];
        let texts = returning(&items);
        assert_eq!(texts, ["a"]);
        let stored: HashMap<String, i32> = [("z".to_owned(), 1)].into();
        let json = serde_json::to_string(&pipeline(TransactionPart::Whole, &items, &texts, &stored)).unwrap();
        assert!(json.starts_with(r#"[{"type":"store_sql","sql_id":2,"sql":"a"},"#), "{json}");
        assert_eq!(json.matches(r#""sql_id":2,"args""#).count(), 2, "{json}");
        let stored: HashMap<String, i32> = [("a".to_owned(), 1)].into();
        let json = serde_json::to_string(&pipeline(TransactionPart::Whole, &items, &texts, &stored)).unwrap();
        assert!(!json.contains("store_sql") && json.contains(r#""sql":"b""#), "{json}");
    }

    #[test]
    fn commit_depends_on_everything_and_rollback_on_a_begin_that_was_not_committed() {
        let json =
            serde_json::to_string(&pipeline(TransactionPart::Whole, &[item("a")], &[], &HashMap::new())).unwrap();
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
