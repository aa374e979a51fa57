//! A sink's `where` and `body`: SQLite expressions that select events and replace their payloads.
//!
//! Invariant: only a false `where` leaves an event out. Any result that may come from a mistake rejects the event.

mod query;
mod sandbox;

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use litepost_connect::mask;
use litepost_core::{Event, EventRef, Payload, Rejection};
use litepost_engine::extra::ExtraSettings;
use litepost_engine::transform::Transform;
use rusqlite::types::ValueRef;

pub use self::query::Query;
use self::sandbox::Sandbox;
use crate::sink::SinkFactory;

/// The error code of a rejected event.
const CODE: &str = "expression";

/// Makes the relay apply `condition` and `body` to the events for `factory`.
pub fn attach(
    factory: Arc<dyn SinkFactory>,
    destination: Arc<str>,
    condition: Option<Query>,
    body: Option<Query>,
) -> Arc<dyn SinkFactory> {
    let all = Expressions { destination, factory: Arc::clone(&factory), condition, body, idle: Mutex::default() };
    ExtraSettings::attach(factory, |extra| extra.transform = Some(Arc::new(all)))
}

struct Expressions {
    destination: Arc<str>,
    factory: Arc<dyn SinkFactory>,
    condition: Option<Query>,
    body: Option<Query>,
    idle: Mutex<Vec<Sandbox>>,
}

impl Expressions {
    fn idle(&self) -> MutexGuard<'_, Vec<Sandbox>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply_in(&self, sandbox: &Sandbox, event: &EventRef) -> Result<Option<EventRef>, Rejection> {
        let reject = |key: &str, why: String| {
            Rejection::never(CODE, format!("`{key}` failed: {}", mask::apply(&self.destination, &why)))
        };
        if let Some(condition) = &self.condition
            && !sandbox.evaluate(condition, event, truth).flatten().map_err(|why| reject("where", why))?
        {
            return Ok(None);
        }
        let Some(body) = self.body.as_ref().filter(|_| self.factory.sends_payload(event)) else {
            return Ok(Some(event.clone()));
        };
        let payload = sandbox.evaluate(body, event, payload).flatten().map_err(|why| reject("body", why))?;
        Ok(Some(event.replaced_by(Event { payload, headers: without_content_headers(event), ..Event::clone(event) })))
    }
}

impl Transform for Expressions {
    fn apply(&self, event: &EventRef) -> Result<Option<EventRef>, Rejection> {
        let idle = self.idle().pop();
        let sandbox = idle.map_or_else(Sandbox::open, Ok).map_err(|why| Rejection::hold(CODE, why))?;
        let result = self.apply_in(&sandbox, event);
        self.idle().push(sandbox);
        result
    }

    fn may_block(&self) -> bool {
        self.condition.iter().chain(&self.body).any(|query| query.has_subquery)
    }
}

impl fmt::Debug for Expressions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Expressions").field("destination", &self.destination).finish_non_exhaustive()
    }
}

fn truth(value: ValueRef<'_>) -> Result<bool, String> {
    match value {
        ValueRef::Integer(number) => Ok(number != 0),
        ValueRef::Real(number) => Ok(number != 0.0),
        ValueRef::Null => {
            Err("the result is NULL; check the field names, or write (…) IS TRUE to leave such events out".into())
        }
        // SQLite takes most text for false, even 'true'.
        ValueRef::Text(_) | ValueRef::Blob(_) => {
            Err("the result is a string, not true or false; compare it with a value".into())
        }
    }
}

fn payload(value: ValueRef<'_>) -> Result<Payload, String> {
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
    let text = event.headers.as_deref()?;
    let mut all = litepost_core::headers(text).unwrap_or_default();
    let count = all.len();
    all.retain(|name, _| !["content-type", "content-encoding"].iter().any(|other| name.eq_ignore_ascii_case(other)));
    if all.len() == count { Some(text.into()) } else { serde_json::to_string(&all).ok().map(Into::into) }
}

#[cfg(test)]
mod tests;
