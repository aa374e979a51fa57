//! What can go wrong, to the one who starts the listener and to the one who asks it.
//!
//! Invariant: an answer names the trouble and never a value of the configuration.

use std::net::SocketAddr;

use axum::extract::{FromRequestParts, Path, Query};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use litepost_core::{Hint, HintScope};
use litepost_store::StoreError;
use litepost_store::operations::OperationError;
use serde::de::DeserializeOwned;

/// Why there is no listener.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WebError {
    /// Everybody on the network could operate the relay.
    #[error("{address} can be reached from other machines, and no token is configured")]
    Exposed {
        /// The address.
        address: SocketAddr,
    },
    /// The address cannot be had.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// Why.
        source: std::io::Error,
    },
    /// Serving ended.
    #[error("the listener on {address} failed: {source}")]
    Serve {
        /// The address.
        address: SocketAddr,
        /// Why.
        source: std::io::Error,
    },
}

impl WebError {
    /// What to do next.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Exposed { .. } => "listen on 127.0.0.1, or set LITEPOST_ADMIN_TOKEN",
            Self::Bind { .. } => "choose another port, or stop what uses this one",
            Self::Serve { .. } => "restart the relay",
        }
    }
}

/// Why a request failed. A page shows it through [`crate::presentation`].
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    pub(crate) hint: Hint,
    pub(crate) cause: ErrorCause,
    pub(crate) context: Box<ErrorContext>,
}

/// The causes that callers tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorCause {
    /// The outbox does not exist yet.
    NotCreated,
    /// A relay has not handed over a lane in time.
    LaneHeld,
    Other,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ErrorContext {
    /// That of the outbox that the request is about.
    pub(crate) scope: HintScope,
    /// What a page says instead of the message and the hint, if those speak of the API.
    pub(crate) page_text: Option<String>,
    /// The page on which the failed action began.
    pub(crate) back: Option<String>,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>, hint: impl Into<Hint>) -> Self {
        Self { status, message: message.into(), hint: hint.into(), cause: ErrorCause::Other, context: Box::default() }
    }

    pub(crate) fn in_scope(mut self, scope: HintScope) -> Self {
        self.context.scope = scope;
        self
    }

    /// Sets [`ErrorContext::page_text`].
    pub(crate) fn on_page(mut self, text: impl Into<String>) -> Self {
        self.context.page_text = Some(text.into());
        self
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message, "")
    }

    /// A request that the OpenAPI document rules out.
    pub(crate) fn malformed(status: StatusCode, message: String) -> Self {
        let page_text = format!("This address or form is not valid: {message}.");
        Self::new(status, message, "see /api/openapi.json").on_page(page_text)
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        let status = match &error {
            StoreError::UnknownDestination { .. }
            | StoreError::UnknownLane { .. }
            | StoreError::EventMissing { .. }
            | StoreError::Missing { .. } => StatusCode::NOT_FOUND,
            // The file is not in the state that the operation needs, and an operator can change that.
            StoreError::Refused { .. }
            | StoreError::Postponed { .. }
            | StoreError::StaleLink { .. }
            | StoreError::LaneHeld { .. }
            | StoreError::LaneCount { .. }
            | StoreError::LaneOrdering { .. }
            | StoreError::CopiedFile { .. }
            | StoreError::DrainHeld { .. }
            | StoreError::NotMigrated
            | StoreError::OutboxInOtherSchema { .. }
            | StoreError::SchemaOlder { .. }
            | StoreError::SchemaNewer { .. } => StatusCode::CONFLICT,
            StoreError::BadSetting { .. } | StoreError::NotThere { .. } => StatusCode::BAD_REQUEST,
            error if error.is_transient() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let cause = match error {
            StoreError::Missing { .. } | StoreError::NotMigrated => ErrorCause::NotCreated,
            StoreError::LaneHeld { .. } => ErrorCause::LaneHeld,
            _ => ErrorCause::Other,
        };
        Self { cause, ..Self::new(status, error.to_string(), error.hint()) }
    }
}

impl From<OperationError> for ApiError {
    fn from(error: OperationError) -> Self {
        let message = error.to_string();
        let bad_request =
            |hint: &str, page_text: &str| Self::new(StatusCode::BAD_REQUEST, &message, hint).on_page(page_text);
        match error {
            OperationError::Store(error) => error.into(),
            OperationError::NoDeadLetters => {
                bad_request("give ids, a filter, or \"all\": true", "No dead letter is selected. Tick at least one.")
            }
            OperationError::NoEvents => bad_request(
                "give seqs, a topic, a key, a type, or \"all\": true",
                "No event is selected. Enter positions, a topic, a key or a type.",
            ),
            OperationError::ConflictingSelection => {
                bad_request("", "Enter either the positions of events, or a topic, a key or a type.")
            }
            OperationError::InvalidHeaders => bad_request("", "The headers must be a JSON object."),
            OperationError::Unchanged => bad_request(
                "use dead/replay to send it unchanged",
                "Nothing was changed. To send the event as it is, choose \"Replay unchanged\".",
            ),
            OperationError::UnknownDeadLetter(_) => Self::not_found(message),
            OperationError::NotACopy => {
                Self::new(StatusCode::CONFLICT, message, "if it was restored in place, add \"in_place\": true")
            }
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = serde_json::json!({ "error": self.message, "hint": self.hint.render(&self.context.scope) });
        (self.status, Extension(self), Json(body)).into_response()
    }
}

/// Extracts the query string, and reports an invalid one as an [`ApiError`].
pub(crate) struct QueryParams<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for QueryParams<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match Query::from_request_parts(parts, state).await {
            Ok(Query(query)) => Ok(Self(query)),
            Err(error) => Err(ApiError::malformed(error.status(), error.body_text())),
        }
    }
}

/// Extracts path parameters, and reports invalid ones as an [`ApiError`].
pub(crate) struct PathParams<T>(pub(crate) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for PathParams<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match Path::from_request_parts(parts, state).await {
            Ok(Path(place)) => Ok(Self(place)),
            Err(error) => Err(ApiError::malformed(error.status(), error.body_text())),
        }
    }
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;

    use super::*;

    #[test]
    fn what_an_operator_can_put_right_is_no_fault_of_the_server() {
        let file = || "/shop.db".into();
        for (error, status) in [
            (StoreError::CopiedFile { path: file() }, StatusCode::CONFLICT),
            (StoreError::NotMigrated, StatusCode::CONFLICT),
            (StoreError::LaneCount { destination: "a.b".into(), found: 1, asked: 2 }, StatusCode::CONFLICT),
            (StoreError::Missing { path: file() }, StatusCode::NOT_FOUND),
            (StoreError::NotThere { asked: Seq(9), first: Seq(1), last: Seq(2) }, StatusCode::BAD_REQUEST),
            (StoreError::Busy { doing: "asking" }, StatusCode::SERVICE_UNAVAILABLE),
            (StoreError::Corrupt { doing: "asking", code: 11 }, StatusCode::INTERNAL_SERVER_ERROR),
        ] {
            assert_eq!(ApiError::from(error).status, status);
        }
    }
}
