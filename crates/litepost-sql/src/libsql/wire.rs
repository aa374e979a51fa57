//! Hrana over HTTP, versions 2 and 3, as far as delivery speaks it: the JSON of a pipeline and of its answer.
//!
//! Used by the client and the session. Source: the protocol's specification in the repository of libSQL
//! (docs/HRANA_3_SPEC.md). Invariant: integers travel as text, so none of the 64 bits is lost on the way.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use litepost_core::{BindValue, Rejection};
use serde::{Deserialize, Serialize};

/// The body of `POST /v2/pipeline`.
#[derive(Debug, Serialize)]
pub struct PipelineRequest<'a> {
    pub baton: Option<&'a str>,
    pub requests: &'a [StreamRequest<'a>],
}

/// One request of a pipeline.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum StreamRequest<'a> {
    Execute { stmt: Stmt<'a> },
    Batch { batch: StmtBatch<'a> },
    Describe { sql: &'a str },
    StoreSql { sql_id: i32, sql: &'a str },
    Close,
}

/// A statement: its text, or the number under which the stream has stored it.
#[derive(Debug, Serialize)]
pub struct Stmt<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql_id: Option<i32>,
    pub args: Vec<HranaValue>,
    pub want_rows: bool,
}

impl<'a> Stmt<'a> {
    /// A statement without values.
    pub fn plain(sql: &'a str) -> Self {
        Self { sql: Some(sql), sql_id: None, args: Vec::new(), want_rows: false }
    }
}

/// Statements that run one after the other, each under a condition.
#[derive(Debug, Serialize)]
pub struct StmtBatch<'a> {
    pub steps: Vec<BatchStep<'a>>,
}

/// One statement of a batch.
#[derive(Debug, Serialize)]
pub struct BatchStep<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub condition: Option<StepCondition>,
    pub stmt: Stmt<'a>,
}

/// When a step runs.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum StepCondition {
    /// The step with this index has succeeded.
    Ok {
        step: usize,
    },
    Not {
        cond: Box<StepCondition>,
    },
    And {
        conds: Vec<StepCondition>,
    },
}

impl StepCondition {
    /// Not `self`.
    #[must_use]
    pub fn negated(self) -> Self {
        Self::Not { cond: Box::new(self) }
    }
}

/// A SQL value in the protocol's encoding.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum HranaValue {
    Null,
    Integer {
        value: String,
    },
    Float {
        #[serde(deserialize_with = "float_or_null")]
        value: f64,
    },
    Text {
        value: String,
    },
    Blob {
        base64: String,
    },
}

/// JSON has no infinities, so a server writes them as null.
fn float_or_null<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or(f64::NAN))
}

/// The response to a pipeline.
#[derive(Debug, Deserialize)]
pub struct PipelineResponse {
    #[serde(default)]
    pub baton: Option<String>,
    #[serde(default)]
    pub base_url: Option<String>,
    pub results: Vec<StreamResult>,
}

/// The result of one request.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum StreamResult {
    Ok { response: StreamResponse },
    Error { error: HranaError },
}

/// The response to a successful request.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum StreamResponse {
    Execute {
        result: StmtResult,
    },
    Batch {
        result: BatchResult,
    },
    #[serde(other)]
    Other,
}

/// What a statement brings.
#[derive(Debug, Deserialize)]
pub struct StmtResult {
    #[serde(default)]
    pub rows: Vec<Vec<HranaValue>>,
    #[serde(default)]
    pub affected_row_count: u64,
}

/// What a batch brings: for each step a result, an error, or neither when its condition did not hold.
#[derive(Debug, Deserialize)]
pub struct BatchResult {
    pub step_results: Vec<Option<StmtResult>>,
    pub step_errors: Vec<Option<HranaError>>,
}

/// An error that the server reports.
#[derive(Clone, Debug, Deserialize)]
pub struct HranaError {
    #[serde(default)]
    pub message: String,
    #[serde(default)]
    pub code: Option<String>,
}

/// `value` as parameter `position` (from 1).
pub fn encode(value: &BindValue, position: usize) -> Result<HranaValue, Rejection> {
    Ok(match value {
        BindValue::Null => HranaValue::Null,
        BindValue::Bool(b) => HranaValue::Integer { value: i64::from(*b).to_string() },
        BindValue::Integer(i) => HranaValue::Integer { value: i.to_string() },
        BindValue::Real(r) if !r.is_finite() => {
            let message = format!(
                "parameter {position}: Hrana sends floats as JSON numbers, which cannot represent {r:?}; send null or \
                 a string, or write 9e999 in the SQL for infinity"
            );
            return Err(Rejection::never("bind", message));
        }
        BindValue::Real(r) => HranaValue::Float { value: *r },
        BindValue::Blob(bytes) => HranaValue::Blob { base64: STANDARD_NO_PAD.encode(bytes) },
        BindValue::Text(t)
        | BindValue::Decimal(t)
        | BindValue::Timestamp(t)
        | BindValue::Uuid(t)
        | BindValue::Json(t) => HranaValue::Text { value: t.clone() },
    })
}

/// All of `values`.
pub fn encode_all(values: &[BindValue]) -> Result<Vec<HranaValue>, Rejection> {
    values.iter().enumerate().map(|(at, value)| encode(value, at + 1)).collect()
}

/// Integers as integers, everything else as text: what the ledger reads.
pub fn decode(value: HranaValue) -> BindValue {
    match value {
        HranaValue::Null => BindValue::Null,
        HranaValue::Integer { value } => value.parse().map_or(BindValue::Text(value), BindValue::Integer),
        HranaValue::Float { value } => BindValue::Text(value.to_string()),
        HranaValue::Text { value } | HranaValue::Blob { base64: value } => BindValue::Text(value),
    }
}

/// Whatever a server answers is read, or refused.
///
/// # Panics
///
/// When it is not so.
#[cfg(any(test, fuzzing))]
pub fn feed(answer: &[u8]) {
    let Ok(answer) = serde_json::from_slice::<PipelineResponse>(answer) else { return };
    for outcome in answer.results {
        let results = match outcome {
            StreamResult::Ok { response: StreamResponse::Batch { result } } => {
                result.step_results.into_iter().flatten().collect()
            }
            StreamResult::Ok { response: StreamResponse::Execute { result } } => vec![result],
            StreamResult::Ok { response: StreamResponse::Other } | StreamResult::Error { .. } => continue,
        };
        for value in results.into_iter().flat_map(|result| result.rows).flatten() {
            let value = decode(value);
            assert!(
                matches!(value, BindValue::Null | BindValue::Integer(_) | BindValue::Text(_)),
                "the ledger cannot read {value:?}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_is_written_as_the_specification_says() {
        let condition =
            StepCondition::And { conds: vec![StepCondition::Ok { step: 0 }, StepCondition::Ok { step: 1 }.negated()] };
        let stmt = Stmt {
            sql: Some("x"),
            sql_id: None,
            args: encode_all(&[
                BindValue::Integer(i64::MIN),
                BindValue::Real(1.0),
                BindValue::Blob(vec![0]),
                BindValue::Null,
            ])
            .unwrap(),
            want_rows: false,
        };
        let requests = [
            StreamRequest::Batch { batch: StmtBatch { steps: vec![BatchStep { condition: Some(condition), stmt }] } },
            StreamRequest::StoreSql { sql_id: 3, sql: "y" },
            StreamRequest::Close,
        ];
        let json = serde_json::to_string(&PipelineRequest { baton: Some("b"), requests: &requests }).unwrap();
        assert_eq!(
            json,
            r#"{"baton":"b","requests":[{"type":"batch","batch":{"steps":[{"condition":{"type":"and","conds":[{"type":"ok","step":0},{"type":"not","cond":{"type":"ok","step":1}}]},"stmt":{"sql":"x","args":[{"type":"integer","value":"-9223372036854775808"},{"type":"float","value":1.0},{"type":"blob","base64":"AA"},{"type":"null"}],"want_rows":false}}]}},{"type":"store_sql","sql_id":3,"sql":"y"},{"type":"close"}]}"#
        );
    }

    #[test]
    fn what_json_cannot_say_is_rejected_for_good() {
        for number in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            let refused = encode(&BindValue::Real(number), 2).unwrap_err();
            assert_eq!(refused.retry, litepost_core::RetryHint::Never);
            assert!(refused.message.starts_with("parameter 2:"), "{refused:?}");
        }
    }

    #[test]
    fn an_answer_with_what_newer_servers_add_is_read() {
        let text = r#"{"baton":null,"base_url":null,"results":[
            {"type":"ok","response":{"type":"store_sql"}},
            {"type":"ok","response":{"type":"batch","result":{"step_results":[{"cols":[],"rows":[[{"type":"integer","value":"7"}]],
              "affected_row_count":1,"last_insert_rowid":null,"rows_read":1},null],"step_errors":[null,{"message":"m","code":"SQLITE_BUSY"}]}}},
            {"type":"error","error":{"message":"m"}}]}"#;
        let answer: PipelineResponse = serde_json::from_str(text).unwrap();
        assert!(matches!(&answer.results[0], StreamResult::Ok { response: StreamResponse::Other }));
        let StreamResult::Ok { response: StreamResponse::Batch { result } } = &answer.results[1] else {
            panic!("{answer:?}")
        };
        assert_eq!(result.step_results[0].as_ref().unwrap().rows[0][0], HranaValue::Integer { value: "7".into() });
        assert_eq!(result.step_errors[1].as_ref().unwrap().code.as_deref(), Some("SQLITE_BUSY"));
    }

    /// sqld returns the rows of a committed batch although none were wanted, and writes an infinity as null.
    #[test]
    fn an_infinity_in_a_result_does_not_hide_the_commit() {
        let text = r#"{"results":[{"type":"ok","response":{"type":"batch","result":{"step_results":
            [{"rows":[[{"type":"float","value":null}]],"affected_row_count":1}],"step_errors":[null]}}}]}"#;
        let answer: PipelineResponse = serde_json::from_str(text).unwrap();
        assert!(
            matches!(&answer.results[0], StreamResult::Ok { response: StreamResponse::Batch { .. } }),
            "{answer:?}"
        );
    }

    proptest::proptest! {
        #[test]
        fn fuzz_hrana(cut in 0..400_usize, bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..6), deep in 0..2_000_usize) {
            let good = r#"{"baton":"b","base_url":null,"results":[{"type":"ok","response":{"type":"batch","result":{"step_results":
                [{"rows":[[{"type":"integer","value":"7"},{"type":"blob","base64":"AA"},{"type":"float","value":1e300}]],
                "affected_row_count":1},null],"step_errors":[null,{"message":"m","code":"SQLITE_BUSY"}]}}}]}"#;
            let mut damaged = good.as_bytes().to_vec();
            let at = cut.min(damaged.len());
            damaged.splice(at..(at + bytes.len()).min(good.len()), bytes);
            feed(&damaged);
            // Nested deeper than anybody means: refused by the parser, and no stack is used up.
            let bomb = format!("{{\"results\":{}{}}}", "[".repeat(deep + 129), "]".repeat(deep + 129));
            proptest::prop_assert!(serde_json::from_str::<PipelineResponse>(&bomb).is_err());
        }
    }
}
