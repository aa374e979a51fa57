//! Finds the outbox that an API request is about.
//!
//! Invariant: among several outboxes that a request could mean, none is assumed.

use std::path::Path;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::error::{ApiError, QueryParams};
use crate::state::{AdminState, ServedOutbox};

const HINT: &str = "set `file` to a `database` of /api/status, or to the end of that path, such as its file name";

/// How a request names an outbox: by its index in `/api/status`, or by the last components of its path.
#[derive(Clone, Debug)]
pub(crate) struct FileName(pub(crate) String);

impl<'de> Deserialize<'de> for FileName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(name) => Ok(Self(name)),
            index => usize::deserialize(index).map(|index| Self(index.to_string())).map_err(serde::de::Error::custom),
        }
    }
}

impl AdminState {
    /// The index of the outbox with this name.
    pub(crate) fn file_named(&self, name: &str) -> Result<usize, ApiError> {
        if name.trim().is_empty() {
            return Err(ApiError::new(StatusCode::BAD_REQUEST, "the field \"file\" is blank", HINT));
        }

        let outboxes = self.shown.sources();
        let matches = if let Ok(index) = name.parse::<usize>() {
            Vec::from_iter((index < outboxes.len()).then_some(index))
        } else {
            let exact_matches = indexes_where(&outboxes, |outbox| outbox.location.to_string() == name);
            let ends_with_name =
                |outbox: &ServedOutbox| outbox.location.file().is_some_and(|path| path.ends_with(Path::new(name)));
            if exact_matches.is_empty() { indexes_where(&outboxes, ends_with_name) } else { exact_matches }
        };

        match matches[..] {
            [] => Err(ApiError::new(StatusCode::NOT_FOUND, format!("there is no outbox {name}"), HINT)),
            [index] => Ok(index),
            _ => Err(ApiError::new(
                StatusCode::BAD_REQUEST,
                format!("{} outboxes are named {name}", matches.len()),
                HINT,
            )),
        }
    }

    /// The outboxes that this relay delivers to `destination`. If there are none, all that it delivers from.
    pub(crate) fn files_of(&self, destination: Option<&str>) -> Vec<usize> {
        let outboxes = self.shown.sources();
        let files = indexes_where(&outboxes, |outbox| destination.is_some_and(|name| outbox.delivers_to(name)));
        if files.is_empty() {
            indexes_where(&outboxes, |outbox| outboxes.len() == 1 || !outbox.destinations.is_empty())
        } else {
            files
        }
    }

    /// The outbox that `name` names, or else the only one that a request about `destination` can mean.
    pub(crate) fn select_file(&self, name: Option<&str>, destination: Option<&str>) -> Result<usize, ApiError> {
        name.map_or_else(|| only_file(&self.files_of(destination)), |name| self.file_named(name))
    }
}

/// Fails unless there is exactly one candidate.
pub(crate) fn only_file(candidates: &[usize]) -> Result<usize, ApiError> {
    match candidates {
        [] => Err(ApiError::not_found("this relay has no outbox")),
        [index] => Ok(*index),
        _ => {
            let message = format!("the request names no file, and could mean any of {} outboxes", candidates.len());
            Err(ApiError::new(StatusCode::BAD_REQUEST, message, HINT))
        }
    }
}

fn indexes_where(outboxes: &[ServedOutbox], is_wanted: impl Fn(&ServedOutbox) -> bool) -> Vec<usize> {
    outboxes.iter().enumerate().filter(|(_, outbox)| is_wanted(outbox)).map(|(index, _)| index).collect()
}

/// As [`QueryParams`], for a query about one outbox. Its field `file` gets that outbox's index.
pub(crate) struct FileQuery<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequestParts<Arc<AdminState>> for FileQuery<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Arc<AdminState>) -> Result<Self, ApiError> {
        let query = parts.uri.query().unwrap_or_default().to_owned();
        let fields = || form_urlencoded::parse(query.as_bytes());
        let find = |name: &str| fields().find(|(field, text)| field == name && !text.is_empty()).map(|(_, text)| text);
        if fields().filter(|(name, _)| name == "file").count() > 1 {
            return Err(ApiError::new(StatusCode::BAD_REQUEST, "the parameter \"file\" is repeated", "give it once"));
        }
        let index = admin.select_file(find("file").as_deref(), find("destination").as_deref())?;

        let resolved_query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(fields().filter(|(name, _)| name != "file"))
            .append_pair("file", &index.to_string())
            .finish();
        parts.uri = Uri::try_from(format!("{}?{resolved_query}", parts.uri.path()))
            .map_err(|error| ApiError::new(StatusCode::BAD_REQUEST, error.to_string(), ""))?;
        QueryParams::from_request_parts(parts, admin).await.map(|QueryParams(query)| Self(query))
    }
}
