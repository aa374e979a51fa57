//! Chooses the method and the URL of an event's request, and how its response is judged.
//!
//! Invariant: an event gets the first route whose `when` is true. If that cannot be decided, no request is sent.

use std::net::IpAddr;
use std::sync::Arc;

use litepost_connect::hidden::{Redacted, hidden_parts, without_secrets};
use litepost_connect::mask::SecretMasks;
use litepost_core::{Event, EventRef, Rejection};
use reqwest::Url;
use serde::Deserialize;

use super::delivered_if::{DeliveredIf, DeliveredIfSetting};
use super::method::{MethodRule, MethodSetting};
use super::url_template::UrlTemplate;
use super::{Connection, addresses, error};
use crate::expression::{EventExpression, ExpressionEvaluator};
use crate::sink::SinkConfigError;

/// One entry of `requests`.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RequestSetting {
    /// SQLite expression that selects the entry's events, like `where`. If unset, all events.
    when: Option<String>,
    /// Replaces the connection's `method`.
    method: Option<MethodSetting>,
    /// Template that is appended to `url`. It begins with `/`.
    path: Option<String>,
    /// Replaces the connection's `delivered_if`.
    delivered_if: Option<DeliveredIfSetting>,
}

/// An entry of `requests` with the connection's defaults, or just those.
pub(super) struct RequestRoute {
    when: Option<EventExpression>,
    pub(super) methods: MethodRule,
    pub(super) target: RequestUrl,
    pub(super) delivered_if: DeliveredIf,
}

pub(super) struct RequestUrl {
    /// Without any placeholders.
    pub(super) url: Redacted<Url>,
    template: Option<UrlTemplate>,
    /// The URL as people may see it.
    pub(super) shown: String,
}

impl RequestUrl {
    /// `key` is the setting that an error names.
    pub(super) fn new(given: &Connection, key: &str, text: &str) -> Result<Self, SinkConfigError> {
        let template = UrlTemplate::compile(text).map_err(|why| error(key, why))?;
        let url_with = |value| match &template {
            Some(template) => url(given, &template.with_every_value(value)),
            None => url(given, text),
        };
        Ok(Self { url: Redacted::new(url_with("")?), shown: without_secrets(&url_with("*")?), template })
    }

    pub(super) fn is_templated(&self) -> bool {
        self.template.is_some()
    }

    pub(super) fn render(&self, event: &EventRef) -> Result<Url, Rejection> {
        self.template.as_ref().map_or_else(|| Ok(self.url.expose().clone()), |template| template.render(event))
    }
}

impl RequestRoute {
    /// `prefix` begins the entry's keys in an error.
    fn new(given: &Connection, entry: &RequestSetting, prefix: &str) -> Result<Self, SinkConfigError> {
        let key = |name: &str, is_own: bool| format!("{}{name}", if is_own { prefix } else { "" });
        let when = entry
            .when
            .as_deref()
            .map(EventExpression::new)
            .transpose()
            .map_err(|why| error(&key("when", true), why))?;
        let (base, path_key) = (given.url.expose(), key("path", entry.path.is_some()));
        let target = match &entry.path {
            None => RequestUrl::new(given, "url", base)?,
            Some(path) if !path.starts_with('/') => return Err(error(&path_key, "must begin with /")),
            Some(_) if base.contains(['?', '#']) => {
                return Err(error("url", "cannot have a query if `requests` appends a path; move it to each path"));
            }
            Some(path) => {
                RequestUrl::new(given, &path_key, &format!("{}{path}", base.strip_suffix('/').unwrap_or(base)))?
            }
        };
        let (method, delivered_if) = (entry.method.as_ref(), entry.delivered_if.as_ref());
        Ok(Self {
            when,
            target,
            methods: MethodRule::new(&key("method", method.is_some()), method.unwrap_or(&given.method))?,
            delivered_if: DeliveredIf::new(
                &key("delivered_if", delivered_if.is_some()),
                delivered_if.unwrap_or(&given.delivered_if),
            )?,
        })
    }
}

/// There is at least one.
pub(super) struct RequestRoutes {
    all: Vec<Arc<RequestRoute>>,
    pub(super) evaluator: Arc<ExpressionEvaluator>,
}

impl RequestRoutes {
    pub(super) fn new(given: &Connection, destination: &Arc<str>) -> Result<Self, SinkConfigError> {
        // The connection's own settings are checked even if every entry replaces them.
        let plain = RequestRoute::new(given, &RequestSetting::default(), "")?;
        let all = match &given.requests {
            None => vec![Arc::new(plain)],
            Some(_) if given.batch.is_some() => return Err(error("batch", "cannot be combined with `requests`")),
            Some(entries) if entries.is_empty() => return Err(error("requests", "must have at least one entry")),
            Some(entries) => {
                let route = |(at, entry)| RequestRoute::new(given, entry, &format!("requests[{at}].")).map(Arc::new);
                entries.iter().enumerate().map(route).collect::<Result<_, _>>()?
            }
        };
        if given.batch.is_some() && (all[0].target.is_templated() || !all[0].methods.allows_batches()) {
            return Err(error("batch", "requires a url without placeholders, and one method: POST, PUT or PATCH"));
        }
        Ok(Self { all, evaluator: Arc::new(ExpressionEvaluator::new(Arc::clone(destination))) })
    }

    /// The parts of the URLs that no message may show.
    pub(super) fn secrets(&self) -> SecretMasks {
        let mut secrets = SecretMasks::default();
        self.all.iter().for_each(|route| secrets.extend(&hidden_parts(route.target.url.expose())));
        secrets
    }

    /// Whether [`RequestRoutes::of`] may take long.
    pub(super) fn may_block(&self, event: &Event) -> bool {
        self.all.iter().filter_map(|route| route.when.as_ref()).any(|when| when.may_block(event.weight()))
    }

    /// `event` is the original one, before `body` has replaced its payload.
    pub(super) fn of(&self, event: &Event) -> Result<Arc<RequestRoute>, Rejection> {
        for route in &self.all {
            if route.when.as_ref().map_or(Ok(true), |when| self.evaluator.selects("when", when, event))? {
                return Ok(Arc::clone(route));
            }
        }
        let message = "no entry of connection.requests matches the event; add one, or leave the event out with `where`";
        Err(Rejection::never("expression", message))
    }
}

fn url(given: &Connection, text: &str) -> Result<Url, SinkConfigError> {
    let url = Url::parse(text).map_err(|e| error("url", format!("is not a URL: {e}")))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(error("url", format!("must begin with http:// or https://, not {}:", url.scheme())));
    }
    if given.tls_root_cert.is_some() && url.scheme() != "https" {
        return Err(error("url", "must begin with https:// when tls_root_cert is set"));
    }
    // Names are judged when they are resolved; an address never is.
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(address) if !given.allow_private_addresses && !addresses::is_public(address) => Err(error(
            "url",
            format!(
                "points to {address}, which is not a public address; set allow_private_addresses = true to allow it"
            ),
        )),
        _ => Ok(url),
    }
}
