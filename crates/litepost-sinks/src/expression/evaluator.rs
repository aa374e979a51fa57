//! Evaluates one destination's expressions, and turns their failures into rejections.
//!
//! Invariant: a message is masked, because SQLite may quote the expression.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use litepost_connect::mask;
use litepost_core::{Event, Rejection};
use rusqlite::types::ValueRef;

use super::query::EventExpression;
use super::sandbox::ExpressionSandbox;

/// The error code of a rejected event.
const CODE: &str = "expression";

pub(crate) struct ExpressionEvaluator {
    pub(super) destination: Arc<str>,
    idle: Mutex<Vec<ExpressionSandbox>>,
}

impl ExpressionEvaluator {
    pub(crate) fn new(destination: Arc<str>) -> Self {
        Self { destination, idle: Mutex::default() }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<ExpressionSandbox>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `key` is the setting that has the expression.
    pub(super) fn run<T>(
        &self,
        key: &str,
        evaluate: impl FnOnce(&ExpressionSandbox) -> Result<T, String>,
    ) -> Result<T, Rejection> {
        let idle = self.idle().pop();
        let sandbox = idle.map_or_else(ExpressionSandbox::open, Ok).map_err(|why| Rejection::hold(CODE, why))?;
        let result = evaluate(&sandbox);
        self.idle().push(sandbox);
        result
            .map_err(|why| Rejection::never(CODE, format!("`{key}` failed: {}", mask::apply(&self.destination, &why))))
    }

    /// Whether `condition` is true for `event`.
    pub(crate) fn selects(&self, key: &str, condition: &EventExpression, event: &Event) -> Result<bool, Rejection> {
        let advice = if key == "where" {
            "check the field names, or write (…) IS TRUE to leave such events out"
        } else {
            "check the field names, or write (…) IS TRUE to take it for false"
        };
        self.run(key, |sandbox| sandbox.evaluate(condition, event, |value| truth(value, advice)).flatten())
    }

    /// Whether `condition`, which is from [`EventExpression::of_response`], is true for a response.
    pub(crate) fn accepts(
        &self,
        key: &str,
        condition: &EventExpression,
        status: u16,
        body: &str,
    ) -> Result<bool, Rejection> {
        let (row, read) = ([ValueRef::Integer(status.into()), body.into()], |value: ValueRef<'_>| {
            truth(value, "check the field names; the API may have acted, so a replay can repeat the request")
        });
        self.run(key, |sandbox| sandbox.evaluate_row(condition, row, body.len(), read).flatten())
    }
}

fn truth(value: ValueRef<'_>, advice_if_null: &str) -> Result<bool, String> {
    match value {
        ValueRef::Integer(number) => Ok(number != 0),
        ValueRef::Real(number) => Ok(number != 0.0),
        ValueRef::Null => Err(format!("the result is NULL; {advice_if_null}")),
        // SQLite takes most text for false, even 'true'.
        ValueRef::Text(_) | ValueRef::Blob(_) => {
            Err("the result is a string, not true or false; compare it with a value".into())
        }
    }
}
