//! Finds the outbox that a request is about.
//!
//! Invariant: among several outboxes that a request could mean, none is assumed.

use std::path::Path;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::uri::InvalidUri;
use axum::http::{StatusCode, Uri};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::error::{ApiError, QueryParams};
use crate::named_outbox::{NamedOutbox, path_segment};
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
            return Err(ApiError::new(StatusCode::BAD_REQUEST, "the field \"file\" is blank", HINT)
                .on_page("This address names no outbox."));
        }

        let outboxes = self.shown.sources();
        let matches = if let Ok(index) = name.parse::<usize>() {
            Vec::from_iter((index < outboxes.len()).then_some(index))
        } else {
            let exact_matches = indexes_where(&outboxes, |outbox| {
                let location = outbox.location.to_string();
                location == name || path_segment(&location) == name
            });
            let ends_with_name =
                |outbox: &ServedOutbox| outbox.location.file().is_some_and(|path| path.ends_with(Path::new(name)));
            if exact_matches.is_empty() { indexes_where(&outboxes, ends_with_name) } else { exact_matches }
        };

        match matches[..] {
            [] => Err(ApiError::new(StatusCode::NOT_FOUND, format!("there is no outbox {name}"), HINT)
                .on_page(format!("This relay does not serve the outbox {name}."))),
            [index] => Ok(index),
            _ => Err(ApiError::new(
                StatusCode::BAD_REQUEST,
                format!("{} outboxes are named {name}", matches.len()),
                HINT,
            )
            .on_page(format!("Several outboxes are named {name}. Choose one in the overview."))),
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
            Err(ApiError::new(StatusCode::BAD_REQUEST, message, HINT)
                .on_page("This form names no outbox. Reload its page."))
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
        let (file, destination) = (take_parameter(parts, "file")?, find_parameter(parts, "destination"));
        let index = admin.select_file(file.as_deref(), destination.as_deref())?;

        set_query(parts, |query| _ = query.append_pair("file", &index.to_string()), /* without */ "file")?;
        QueryParams::from_request_parts(parts, admin).await.map(|QueryParams(query)| Self(query))
    }
}

/// The query of a page: the outbox that it names, if any, and its other parameters.
pub(crate) struct PageQuery<T>(pub(crate) Option<NamedOutbox>, pub(crate) T);

impl<T: DeserializeOwned> FromRequestParts<Arc<AdminState>> for PageQuery<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Arc<AdminState>) -> Result<Self, ApiError> {
        let outbox = take_parameter(parts, "file")?.map(|name| admin.outbox_named(&name)).transpose()?;
        QueryParams::from_request_parts(parts, admin).await.map(|QueryParams(query)| Self(outbox, query))
    }
}

/// Removes a parameter from the request's query, and returns its value unless that is empty.
pub(crate) fn take_parameter(parts: &mut Parts, name: &str) -> Result<Option<String>, ApiError> {
    match parameters(parts).filter(|(found, _)| found == name).count() {
        0 => Ok(None),
        1 => {
            let value = find_parameter(parts, name);
            set_query(parts, |_| (), name).map(|()| value)
        }
        _ => Err(ApiError::new(StatusCode::BAD_REQUEST, format!("the parameter {name:?} is repeated"), "give it once")),
    }
}

fn find_parameter(parts: &Parts, name: &str) -> Option<String> {
    parameters(parts).find(|(found, value)| found == name && !value.is_empty()).map(|(_, value)| value.into_owned())
}

fn parameters(parts: &Parts) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes())
}

/// Writes the query again, without one parameter and with those that `append` adds.
fn set_query(
    parts: &mut Parts,
    append: impl FnOnce(&mut form_urlencoded::Serializer<'_, String>),
    without: &str,
) -> Result<(), ApiError> {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(parameters(parts).filter(|(name, _)| name != without));
    append(&mut query);

    // `Host` is checked against the authority, if the request has one.
    let mut uri = parts.uri.clone().into_parts();
    let bad_request = |message: String| ApiError::new(StatusCode::BAD_REQUEST, message, "");
    let path_and_query = format!("{}?{}", parts.uri.path(), query.finish());
    uri.path_and_query = Some(
        path_and_query.trim_end_matches('?').try_into().map_err(|error: InvalidUri| bad_request(error.to_string()))?,
    );
    parts.uri = Uri::from_parts(uri).map_err(|error| bad_request(error.to_string()))?;
    Ok(())
}
