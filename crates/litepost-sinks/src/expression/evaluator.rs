//! Evaluates one destination's expressions, and turns their failures into rejections.
//!
//! Invariant: a message is masked, because SQLite may quote the expression.

use std::sync::Arc;

use litepost_connect::mask;
use litepost_core::{Event, Rejection};
use parking_lot::{Mutex, MutexGuard};
use rusqlite::types::ValueRef;

use super::query::EventExpression;
use super::sandbox::ExpressionSandbox;

/// The error code of a rejected event.
const REJECTION_CODE: &str = "expression";

pub(crate) struct ExpressionEvaluator {
    pub(super) destination: Arc<str>,
    idle_sandboxes: Mutex<Vec<ExpressionSandbox>>,
}

impl ExpressionEvaluator {
    pub(crate) fn new(destination: Arc<str>) -> Self {
        Self { destination, idle_sandboxes: Mutex::default() }
    }

    fn lock_idle_sandboxes(&self) -> MutexGuard<'_, Vec<ExpressionSandbox>> {
        self.idle_sandboxes.lock()
    }

    /// Runs `evaluate` in an idle or new sandbox. `setting_key` names the expression in an error.
    pub(super) fn run_in_sandbox<T>(
        &self,
        setting_key: &str,
        evaluate: impl FnOnce(&ExpressionSandbox) -> Result<T, String>,
    ) -> Result<T, Rejection> {
        // A sandbox that cannot be opened holds the event, while a failed expression is never retried.
        let idle_sandbox = self.lock_idle_sandboxes().pop();
        let sandbox = idle_sandbox
            .map_or_else(ExpressionSandbox::open, Ok)
            .map_err(|reason| Rejection::hold(REJECTION_CODE, reason))?;

        let result = evaluate(&sandbox);
        self.lock_idle_sandboxes().push(sandbox);

        result.map_err(|reason| {
            Rejection::never(
                REJECTION_CODE,
                format!("`{setting_key}` failed: {}", mask::apply(&self.destination, &reason)),
            )
        })
    }

    /// Whether `condition` is true for `event`.
    pub(crate) fn is_true_for_event(
        &self,
        setting_key: &str,
        condition: &EventExpression,
        event: &Event,
    ) -> Result<bool, Rejection> {
        let advice_if_null = if setting_key == "where" {
            "check the field names, or write (…) IS TRUE to leave such events out"
        } else {
            "check the field names, or write (…) IS TRUE to take it for false"
        };
        self.run_in_sandbox(setting_key, |sandbox| {
            sandbox.evaluate(condition, event, |value| to_bool(value, advice_if_null)).flatten()
        })
    }

    /// Whether `condition`, which is from [`EventExpression::of_response`], is true for a response. For a 3xx status, it is
    /// from [`EventExpression::of_redirect`].
    pub(crate) fn is_true_for_response(
        &self,
        setting_key: &str,
        condition: &EventExpression,
        status: u16,
        body: &str,
        location: Option<&str>,
    ) -> Result<bool, Rejection> {
        let is_redirect = (300..400).contains(&status);
        let row =
            [ValueRef::Integer(status.into()), body.into()].into_iter().chain(is_redirect.then(|| location.into()));
        let read_result = |value: ValueRef<'_>| {
            to_bool(value, "check the field names; the API may have acted, so a replay can repeat the request")
        };
        self.run_in_sandbox(setting_key, |sandbox| {
            sandbox.evaluate_row(condition, row, body.len(), read_result).flatten()
        })
    }
}

fn to_bool(value: ValueRef<'_>, advice_if_null: &str) -> Result<bool, String> {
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
