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

use super::delivered_if::{DELETED_ALREADY_HINT, DeliveredIf, DeliveredIfSetting};
use super::method::{MethodRule, MethodSetting};
use super::url_template::UrlTemplate;
use super::{Connection, addresses, error};
use crate::expression::{EventExpression, ExpressionEvaluator};
use crate::sink::SinkConfigError;
use crate::warning::ConnectionWarning;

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
    /// Replaces the connection's `delivered_if` for the statuses that it lists.
    #[serde(default)]
    delivered_if: DeliveredIfSetting,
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
    /// Parses `text`, which may have placeholders. `key` is the setting that an error names.
    pub(super) fn new(connection: &Connection, key: &str, text: &str) -> Result<Self, SinkConfigError> {
        let template = UrlTemplate::compile(text).map_err(|reason| error(key, reason))?;
        let fill_placeholders = |value| match &template {
            Some(template) => parse_allowed_url(connection, &template.with_every_value(value)),
            None => parse_allowed_url(connection, text),
        };

        // Without an event, the placeholders are left empty. Messages show each as `*`.
        let url = Redacted::new(fill_placeholders("")?);
        let display_url = without_secrets(&fill_placeholders("*")?);
        Ok(Self { url, shown: display_url, template })
    }

    pub(super) fn is_templated(&self) -> bool {
        self.template.is_some()
    }

    pub(super) fn render(&self, event: &EventRef) -> Result<Url, Rejection> {
        self.template.as_ref().map_or_else(|| Ok(self.url.expose().clone()), |template| template.render(event))
    }
}

impl RequestRoute {
    /// Combines `entry` with the connection's `url` and `method`. In an error, `prefix` begins the keys that the entry sets.
    fn new(connection: &Connection, entry: &RequestSetting, prefix: &str) -> Result<Self, SinkConfigError> {
        let error_key =
            |name: &str, is_set_in_entry: bool| format!("{}{name}", if is_set_in_entry { prefix } else { "" });
        let when = entry
            .when
            .as_deref()
            .map(EventExpression::new)
            .transpose()
            .map_err(|reason| error(&error_key("when", entry.when.is_some()), reason))?;

        let base_url = connection.url.expose();
        let path_key = error_key("path", entry.path.is_some());
        let target = match &entry.path {
            None => RequestUrl::new(connection, "url", base_url)?,
            Some(path) if !path.starts_with('/') => return Err(error(&path_key, "must begin with /")),
            Some(_) if base_url.contains(['?', '#']) => {
                return Err(error("url", "cannot have a query if `requests` appends a path; move it to each path"));
            }
            Some(path) => RequestUrl::new(
                connection,
                &path_key,
                &format!("{}{path}", base_url.strip_suffix('/').unwrap_or(base_url)),
            )?,
        };

        let method = entry.method.as_ref();
        let methods = MethodRule::new(&error_key("method", method.is_some()), method.unwrap_or(&connection.method))?;
        let mut delivered_if = DeliveredIf::new(&format!("{prefix}delivered_if"), &entry.delivered_if)?;
        if methods.may_delete() {
            delivered_if.restrict_404_to_deletes();
        }
        Ok(Self { when, methods, target, delivered_if })
    }

    fn deletes_without_404_rule(&self) -> bool {
        self.methods.may_delete() && !self.delivered_if.judges_404()
    }
}

/// There is at least one.
pub(super) struct RequestRoutes {
    routes: Vec<Arc<RequestRoute>>,
    pub(super) evaluator: Arc<ExpressionEvaluator>,
}

impl RequestRoutes {
    /// Builds one route per entry of `requests`, or a single one from the connection's own settings.
    pub(super) fn new(connection: &Connection, destination: &Arc<str>) -> Result<Self, SinkConfigError> {
        // The connection's own settings are checked even if every entry replaces them.
        let error_key_prefix = "";
        let default_route = RequestRoute::new(connection, &RequestSetting::default(), error_key_prefix)?;
        let mut default_rules = DeliveredIf::new("delivered_if", &connection.delivered_if)?;
        let mut routes = match &connection.requests {
            None => vec![default_route],
            Some(_) if connection.batch.is_some() => return Err(error("batch", "cannot be combined with `requests`")),
            Some(entries) if entries.is_empty() => return Err(error("requests", "must have at least one entry")),
            Some(entries) => {
                let build_route = |(index, entry)| RequestRoute::new(connection, entry, &format!("requests[{index}]."));
                entries.iter().enumerate().map(build_route).collect::<Result<_, _>>()?
            }
        };

        // With `batch`, the default route is the only one.
        if connection.batch.is_some() && (routes[0].target.is_templated() || !routes[0].methods.allows_batches()) {
            return Err(error("batch", "requires a url without placeholders, and one method: POST, PUT or PATCH"));
        }

        if routes.iter().any(RequestRoute::deletes_without_404_rule) {
            default_rules.restrict_404_to_deletes();
        }
        for route in &mut routes {
            route.delivered_if.inherit(&default_rules);
        }

        let routes = routes.into_iter().map(Arc::new).collect();
        Ok(Self { routes, evaluator: Arc::new(ExpressionEvaluator::new(Arc::clone(destination))) })
    }

    /// Warns of a DELETE that no 404 can end. One that is repeated after a crash gets that answer.
    pub(super) fn missing_404_rule_warning(&self, connection: &Connection) -> Option<ConnectionWarning> {
        let key = if connection.requests.is_some() { "requests" } else { "method" };
        let predicate = "has a DELETE without delivered_if.404, so deleting what is already gone holds its key";
        let lacks_rule = self.routes.iter().any(|route| route.deletes_without_404_rule());
        lacks_rule.then(|| ConnectionWarning::new(key, predicate, DELETED_ALREADY_HINT).strict())
    }

    /// The parts of the URLs that no message may show.
    pub(super) fn secrets(&self) -> SecretMasks {
        let mut secrets = SecretMasks::default();
        self.routes.iter().for_each(|route| secrets.extend(&hidden_parts(route.target.url.expose())));
        secrets
    }

    /// Whether [`RequestRoutes::route_for`] may take long.
    pub(super) fn may_block(&self, event: &Event) -> bool {
        self.routes.iter().filter_map(|route| route.when.as_ref()).any(|when| when.may_block(event.weight()))
    }

    /// The first route whose `when` is absent or true.
    /// `event` is the original one, before `body` has replaced its payload.
    pub(super) fn route_for(&self, event: &Event) -> Result<Arc<RequestRoute>, Rejection> {
        for route in &self.routes {
            let is_match = match &route.when {
                Some(condition) => self.evaluator.is_true_for_event("when", condition, event)?,
                None => true,
            };
            if is_match {
                return Ok(Arc::clone(route));
            }
        }

        let message = "no entry of connection.requests matches the event; add one, or leave the event out with `where`";
        Err(Rejection::never("expression", message))
    }
}

/// Parses a URL, and checks its scheme and address against the connection's settings.
fn parse_allowed_url(connection: &Connection, text: &str) -> Result<Url, SinkConfigError> {
    let url = Url::parse(text).map_err(|parse_error| error("url", format!("is not a URL: {parse_error}")))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(error("url", format!("must begin with http:// or https://, not {}:", url.scheme())));
    }
    if connection.tls_root_cert.is_some() && url.scheme() != "https" {
        return Err(error("url", "must begin with https:// when tls_root_cert is set"));
    }

    // Host names are checked when they are resolved. An IP address is never resolved, so check it here.
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(address) if !connection.allow_private_addresses && !addresses::is_public(address) => Err(error(
            "url",
            format!(
                "points to {address}, which is not a public address; set allow_private_addresses = true to allow it"
            ),
        )),
        _ => Ok(url),
    }
}
