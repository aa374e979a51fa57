//! A sink's `where` and `body`: SQLite expressions that select events and replace their payloads.
//!
//! Invariant: only a false `where` leaves an event out. Any result that may come from a mistake rejects the event.

mod evaluator;
mod form;
mod query;
mod sandbox;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use litepost_core::{Event, EventRef, Payload, Rejection};
use litepost_engine::transform::EventTransform;
use rusqlite::types::ValueRef;

pub(crate) use self::evaluator::ExpressionEvaluator;
pub use self::query::EventExpression;
use crate::sink::SinkFactory;

/// The `where` and `body` of the destination whose sinks `factory` makes.
pub fn transform(
    factory: Arc<dyn SinkFactory>,
    destination: Arc<str>,
    condition: Option<EventExpression>,
    body: Option<EventExpression>,
) -> Arc<dyn EventTransform> {
    Arc::new(ExpressionTransform { evaluator: ExpressionEvaluator::new(destination), factory, condition, body })
}

/// Runs `evaluate`, on another thread if it `may_block`.
pub(crate) async fn run_evaluation<T: Send + 'static>(
    may_block: bool,
    evaluate: impl FnOnce() -> Result<T, Rejection> + Send + 'static,
) -> Result<T, Rejection> {
    if !may_block {
        return evaluate();
    }

    let reject_as_aborted = |_| Err(Rejection::new("expression", "evaluating an expression was aborted"));
    tokio::task::spawn_blocking(evaluate).await.unwrap_or_else(reject_as_aborted)
}

struct ExpressionTransform {
    evaluator: ExpressionEvaluator,
    factory: Arc<dyn SinkFactory>,
    condition: Option<EventExpression>,
    body: Option<EventExpression>,
}

impl EventTransform for ExpressionTransform {
    /// Returns the event to send, or `None` if `where` leaves it out.
    fn apply(&self, event: &EventRef) -> Result<Option<EventRef>, Rejection> {
        // The job whose hook this event calls has passed `where`, or has died before it was asked.
        if let Some(condition) = &self.condition
            && *event.topic != *litepost_core::DEAD_JOB_TOPIC
            && !self.evaluator.is_true_for_event("where", condition, event)?
        {
            return Ok(None);
        }

        // `body` computes a new payload, which is needless if the destination sends none for this event.
        let Some(body) = self.body.as_ref().filter(|_| self.factory.sends_payload(event)) else {
            return Ok(Some(event.clone()));
        };

        let payload =
            self.evaluator.run_in_sandbox("body", |sandbox| sandbox.evaluate(body, event, to_payload).flatten())?;
        let transformed_event = Event { payload, headers: without_content_headers(event), ..Event::clone(event) };
        Ok(Some(event.replaced_by(transformed_event)))
    }

    fn may_block(&self) -> bool {
        self.condition.iter().chain(&self.body).any(|expression| expression.has_subquery)
    }
}

impl fmt::Debug for ExpressionTransform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExpressionTransform").field("destination", &self.evaluator.destination).finish_non_exhaustive()
    }
}

fn to_payload(value: ValueRef<'_>) -> Result<Payload, String> {
    match value {
        ValueRef::Text(bytes) => Ok(Payload::Text(Bytes::copy_from_slice(bytes))),
        ValueRef::Blob(bytes) => Ok(Payload::Blob(Bytes::copy_from_slice(bytes))),
        ValueRef::Integer(number) => Ok(Payload::Text(number.to_string().into())),
        ValueRef::Real(number) => Ok(Payload::Text(format!("{number:?}").into())),
        ValueRef::Null => Err("the result is NULL; check the field names, or give a default with coalesce()".into()),
    }
}

/// The event's headers without those that describe its original payload.
fn without_content_headers(event: &Event) -> Option<Box<str>> {
    let headers_json = event.headers.as_deref()?;
    let mut headers = litepost_core::headers(headers_json).unwrap_or_default();
    let original_count = headers.len();

    headers.retain(|name, _| {
        !["content-type", "content-encoding"].iter().any(|content_header| name.eq_ignore_ascii_case(content_header))
    });
    if headers.len() == original_count {
        Some(headers_json.into())
    } else {
        serde_json::to_string(&headers).ok().map(Into::into)
    }
}

#[cfg(test)]
mod tests;
