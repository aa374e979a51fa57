//! The keys of a sink that are easily confused with those of a webhook's `connection`: `headers` and `timeout`.

use super::keys::DeliveryKeys;
use super::policy::DeliveryPolicy;
use super::problem::{ConfigProblem, quoted};
use super::reader::TomlValue;
use super::spec::TargetSpec;

/// Parts of the names of headers that carry credentials, in lower case and without separators.
const CREDENTIALS: [&str; 8] =
    ["authorization", "apikey", "authtoken", "accesstoken", "secret", "password", "cookie", "signature"];
/// Other headers that clients set on a request, in the same form.
const REQUEST_HEADERS: [&str; 4] = ["accept", "useragent", "contenttype", "idempotencykey"];
/// The longest `timeout` that `timeout_ms` implies: a day.
const TIMEOUT_MS_MAX: i64 = 86_400_000;

/// Whether a header of this name usually carries a credential.
pub(super) fn names_credential(header: &str) -> bool {
    let plain = header.to_ascii_lowercase().replace(['-', '_'], "");
    CREDENTIALS.iter().any(|part| plain.contains(part)) || plain.ends_with("token")
}

pub(super) fn is_webhook(target: &TargetSpec) -> bool {
    target.kind.as_ref().is_some_and(|kind| matches!(&*kind.value, "webhook" | "http"))
}

/// Warns if the `headers` filter looks like headers to send, because no event would pass it.
pub(super) fn check_headers(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    let Some(given) = &target.keys.headers else { return };
    // Someone who sets both keys knows the difference.
    let may_be_confused = is_webhook(target) && target.connection.iter().all(|entry| entry.key != "headers");
    let is_suspect = |(name, value): &&(String, String)| {
        let plain = name.to_ascii_lowercase().replace(['-', '_'], "");
        let is_credential = CREDENTIALS.iter().any(|part| plain.contains(part))
            || ["Bearer ", "Basic "].iter().any(|scheme| value.starts_with(scheme));
        let is_http = REQUEST_HEADERS.contains(&&*plain)
            || plain.ends_with("token")
            || (name.contains('-') && name.starts_with(|c: char| c.is_ascii_uppercase()));
        !value.contains('*') && (is_credential || (may_be_confused && is_http))
    };
    let Some((name, _)) = given.value.0.iter().find(is_suspect) else { return };
    let message = format!(
        "{}: {} looks like a request header, but `headers` is a filter here: only events that have it are delivered",
        given.key,
        quoted(name)
    );
    // Without a place in the file, whose line would be shown with the credential.
    let hint = format!("to send headers, move them to [{}.connection]", target.path);
    problems.push(ConfigProblem::advice(&given.key, message).hint(hint));
}

/// Raises the default of `timeout` to a webhook's `timeout_ms`, which it would otherwise cut short.
pub(super) fn extend_timeout(target: &TargetSpec, keys: &DeliveryKeys, policy: &mut DeliveryPolicy) {
    let node = target.connection.iter().find(|entry| entry.key == "timeout_ms").and_then(|entry| entry.node.as_ref());
    if let Some(TomlValue::Integer(ms)) = node.map(|node| &node.value)
        && is_webhook(target)
        && keys.timeout.is_none()
    {
        policy.timeout_ms = policy.timeout_ms.max(TIMEOUT_MS_MAX.min(*ms));
    }
}
