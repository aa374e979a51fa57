//! The method of a request: one for all events, or one for each event type.

use std::collections::BTreeMap;

use litepost_core::{Event, Rejection};
use reqwest::Method;
use serde::{Deserialize, Serialize};

use super::error;
use crate::sink::SinkConfigError;

/// An HTTP method, or a table of methods by event type.
#[derive(Deserialize, Serialize, schemars::JsonSchema)]
#[serde(untagged, expecting = "expected a method such as \"PUT\", or a table of methods by event type")]
pub(super) enum MethodSetting {
    One(String),
    ByType(BTreeMap<String, String>),
}

impl Default for MethodSetting {
    fn default() -> Self {
        Self::One(Method::POST.to_string())
    }
}

/// A checked [`MethodSetting`].
pub(super) enum MethodRule {
    One(Method),
    ByType(BTreeMap<String, Method>),
}

impl MethodRule {
    /// Parses the method names. `key` names the setting in an error.
    pub(super) fn new(key: &str, setting: &MethodSetting) -> Result<Self, SinkConfigError> {
        match setting {
            MethodSetting::One(name) => parse_method(key, name).map(Self::One),
            MethodSetting::ByType(names_by_type) if names_by_type.is_empty() => {
                Err(error(key, "must name at least one event type"))
            }
            MethodSetting::ByType(names_by_type) => {
                let methods = names_by_type.iter().map(|(event_type, name)| {
                    Ok((event_type.clone(), parse_method(&format!("{key}.{event_type}"), name)?))
                });
                methods.collect::<Result<_, _>>().map(Self::ByType)
            }
        }
    }

    pub(super) fn method_for(&self, event: &Event) -> Result<&Method, Rejection> {
        match self {
            Self::One(method) => Ok(method),
            Self::ByType(methods_by_type) => methods_by_type.get(&*event.kind).ok_or_else(|| {
                let message = format!(
                    "connection.method has no entry for the event type {:?}; add one, or leave the type out with `where`",
                    event.kind
                );
                Rejection::never("method", message)
            }),
        }
    }

    pub(super) fn may_delete(&self) -> bool {
        match self {
            Self::One(method) => method == Method::DELETE,
            Self::ByType(methods_by_type) => methods_by_type.values().any(|method| method == Method::DELETE),
        }
    }

    /// Whether any events can share the body of one request.
    pub(super) fn allows_batches(&self) -> bool {
        matches!(self, Self::One(method) if has_body(method))
    }
}

pub(super) fn has_body(method: &Method) -> bool {
    !matches!(*method, Method::DELETE | Method::GET)
}

fn parse_method(key: &str, name: &str) -> Result<Method, SinkConfigError> {
    let allowed_methods = [Method::POST, Method::PUT, Method::PATCH, Method::DELETE, Method::GET];
    let method = allowed_methods.into_iter().find(|method| method.as_str().eq_ignore_ascii_case(name));
    method.ok_or_else(|| error(key, format!("must be POST, PUT, PATCH, DELETE or GET, not {name:?}")))
}
