//! The keys of a sink that bear on a webhook's `connection`: `body`, `headers` and `timeout`.

use litepost_sinks::traps::calls_form_encode;

use super::keys::DeliveryKeys;
use super::policy::DeliveryPolicy;
use super::problem::{ConfigProblem, quoted};
use super::reader::TomlValue;
use super::spec::TargetSpec;
use super::values::HeaderPatterns;

/// Parts of the names of headers that carry credentials, in lower case and without separators.
const CREDENTIAL_NAME_PARTS: [&str; 8] =
    ["authorization", "apikey", "authtoken", "accesstoken", "secret", "password", "cookie", "signature"];
/// Other headers that clients set on a request, in the same form.
const REQUEST_HEADERS: [&str; 4] = ["accept", "useragent", "contenttype", "idempotencykey"];
/// The longest `timeout` that `timeout_ms` implies: a day.
const TIMEOUT_MS_MAX: i64 = 86_400_000;

/// Whether a header of this name usually carries a credential.
pub(super) fn is_credential_header(header: &str) -> bool {
    let normalized_name = header.to_ascii_lowercase().replace(['-', '_'], "");
    CREDENTIAL_NAME_PARTS.iter().any(|part| normalized_name.contains(part)) || normalized_name.ends_with("token")
}

pub(super) fn is_webhook(target: &TargetSpec) -> bool {
    target.kind.as_ref().is_some_and(|kind| matches!(&*kind.value, "webhook" | "http"))
}

/// Tells a webhook that its payloads come from a `body` expression, and whether that builds a form.
pub(super) fn describe_body(target: &TargetSpec, options: &mut toml::Table) {
    let Some(body) = target.expressions.body.as_ref().filter(|_| is_webhook(target)) else { return };

    options.insert("body".into(), true.into());
    if calls_form_encode(body.value.text()) {
        options.insert("form".into(), true.into());
    }
}

/// Warns if the `headers` filter looks like headers to send, because no event would pass it.
pub(super) fn check_headers(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    let Some(setting) = &target.keys.headers else { return };

    // Someone who sets both keys knows the difference.
    let may_be_confused = is_webhook(target) && target.connection.iter().all(|entry| entry.key != "headers");
    let looks_like_request_header = |(name, value): &&(String, String)| {
        let normalized_name = name.to_ascii_lowercase().replace(['-', '_'], "");
        let is_credential = CREDENTIAL_NAME_PARTS.iter().any(|part| normalized_name.contains(part))
            || ["Bearer ", "Basic "].iter().any(|scheme| value.starts_with(scheme));
        let has_http_name = REQUEST_HEADERS.contains(&&*normalized_name)
            || normalized_name.ends_with("token")
            || (name.contains('-') && name.starts_with(|character: char| character.is_ascii_uppercase()));
        let is_pattern = value.contains('*');
        !is_pattern && (is_credential || (may_be_confused && has_http_name))
    };

    let HeaderPatterns(headers) = &setting.value;
    let Some((name, _)) = headers.iter().find(looks_like_request_header) else { return };

    let message = format!(
        "{}: {} looks like a request header, but `headers` is a filter here: only events that have it are delivered",
        setting.key,
        quoted(name)
    );
    // The problem gets no span, because its line would be shown with the credential.
    let hint = format!("to send headers, move them to [{}.connection]", target.path);
    problems.push(ConfigProblem::advice(&setting.key, message).hint(hint));
}

/// Raises the default of `timeout` to a webhook's `timeout_ms`, which it would otherwise cut short.
pub(super) fn extend_timeout(target: &TargetSpec, keys: &DeliveryKeys, policy: &mut DeliveryPolicy) {
    let node = target.connection.iter().find(|entry| entry.key == "timeout_ms").and_then(|entry| entry.node.as_ref());
    if let Some(TomlValue::Integer(request_timeout_ms)) = node.map(|node| &node.value)
        && is_webhook(target)
        && keys.timeout.is_none()
    {
        policy.timeout_ms = policy.timeout_ms.max(TIMEOUT_MS_MAX.min(*request_timeout_ms));
    }
}
