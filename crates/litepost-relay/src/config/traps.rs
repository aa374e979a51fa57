//! Finds a sink's settings that are well formed, but can lose work unnoticed. One that may be intended is only advice.

use litepost_sinks::traps::{compares_quoted_boolean, ignores_location, placeholders_as_fallbacks};
use litepost_store::health::DEFAULT_FRESHNESS_MS;

use super::problem::{ConfigProblem, Span};
use super::reader::{TomlEntry, TomlNode, TomlValue, join};
use super::spec::{AppSpec, TargetSpec};
use super::values::DurationMs;
use super::webhook::is_webhook;

/// The types whose settings are no templates.
const TYPES_WITHOUT_TEMPLATES: [&str; 4] = ["exec", "file", "handler", "stdout"];

/// Reports likely mistakes in a destination's expressions, templates and webhook requests.
pub(super) fn check(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    for setting in [&target.expressions.r#where, &target.expressions.body].into_iter().flatten() {
        problems.extend(quoted_boolean_error(&setting.key, setting.value.text(), setting.span.clone()));
    }

    let is_sql_database = target.statements;
    if is_sql_database || target.kind.as_ref().is_none_or(|kind| TYPES_WITHOUT_TEMPLATES.contains(&&*kind.value)) {
        return;
    }

    // Each string in `connection` is checked as a template, except for a webhook's expressions.
    let path = format!("{}.connection", target.path);
    let mut strings = Vec::new();
    target.connection.iter().for_each(|entry| collect_strings(&path, entry, &mut strings));
    for (key, text, span) in strings {
        let relative_key = &key[path.len()..];
        let is_expression =
            is_webhook(target) && (relative_key.ends_with("].when") || relative_key.contains(".delivered_if."));
        if is_expression {
            problems.extend(unchecked_location_warning(&key, text, span.clone()));
            problems.extend(quoted_boolean_error(&key, text, span));
        } else {
            problems.extend(placeholder_fallback_errors(&key, text, span));
        }
    }

    if is_webhook(target) {
        problems.extend(unreachable_requests_warning(&path, &target.connection));
    }
}

/// Warns of each destination whose deliveries may outlast the default `freshness`.
pub(super) fn long_timeout_warnings(app: &AppSpec) -> impl Iterator<Item = ConfigProblem> {
    app.targets.iter().filter_map(|target| {
        let effective_keys = target.level.delivery.clone().or(&app.level.delivery);
        let timeout = effective_keys.timeout.filter(|setting| {
            let DurationMs(timeout_ms) = setting.value;
            timeout_ms > DEFAULT_FRESHNESS_MS && effective_keys.freshness.is_none()
        })?;

        let path = &target.path;
        let message =
            format!("{path}: `timeout` exceeds 5 minutes, but /ready fails when an event is pending for that long");
        let hint = "set `freshness` for this destination to the longest time that a job may wait and run";
        Some(ConfigProblem::advice(path, message).at(timeout.span).hint(hint))
    })
}

/// Adds each string in `entry`, with its key.
fn collect_strings<'a>(path: &str, entry: &'a TomlEntry, strings: &mut Vec<(String, &'a str, Option<Span>)>) {
    fn collect_from_node<'a>(key: String, node: &'a TomlNode, strings: &mut Vec<(String, &'a str, Option<Span>)>) {
        match &node.value {
            TomlValue::Text(text) => strings.push((key, text, node.span.clone())),
            TomlValue::Array(items) => {
                items
                    .iter()
                    .enumerate()
                    .for_each(|(index, item)| collect_from_node(format!("{key}[{index}]"), item, strings));
            }
            TomlValue::Table(entries) => entries.iter().for_each(|entry| collect_strings(&key, entry, strings)),
            _ => {}
        }
    }

    entry.node.iter().for_each(|node| collect_from_node(join(path, &entry.key), node, strings));
}

fn quoted_boolean_error(key: &str, expression: &str, span: Option<Span>) -> Option<ConfigProblem> {
    compares_quoted_boolean(expression).then(|| {
        ConfigProblem::error(
            key,
            format!("{key}: ->> returns a JSON boolean as 1 or 0, which never equals 'true' or 'false'"),
        )
        .at(span)
        .hint("for a boolean, write payload ->> 'paid' = true; for a string, write payload -> 'paid' = '\"true\"'")
    })
}

fn unchecked_location_warning(key: &str, expression: &str, span: Option<Span>) -> Option<ConfigProblem> {
    let judges_redirect = key.ends_with(".delivered_if.302") || key.ends_with(".delivered_if.303");
    (judges_redirect && ignores_location(expression)).then(|| {
        ConfigProblem::advice(
            key,
            format!("{key} does not use `location`, so a redirect to a login page can count as delivered"),
        )
        .at(span)
        .hint("match the start of the address to which the receiver redirects after it has acted, as in location LIKE '/thanks%'")
    })
}

fn placeholder_fallback_errors(key: &str, template: &str, span: Option<Span>) -> impl Iterator<Item = ConfigProblem> {
    placeholders_as_fallbacks(template).into_iter().map(move |name| {
        ConfigProblem::error(
            key,
            format!("{key}: the fallback {name:?} would be sent as this text, and is no placeholder"),
        )
        .at(span.clone())
        .hint("use a value that every event has, such as {key}; a webhook can choose a path with `requests`")
    })
}

fn find_value<'a>(entries: &'a [TomlEntry], key: &str) -> Option<&'a TomlNode> {
    entries.iter().find(|entry| entry.key == key)?.node.as_ref()
}

fn unreachable_requests_warning(path: &str, connection: &[TomlEntry]) -> Option<ConfigProblem> {
    let TomlValue::Array(requests) = &find_value(connection, "requests")?.value else { return None };
    let (_, all_but_last) = requests.split_last()?;
    let index =
        all_but_last.iter().position(|request| find_value(request.entries().unwrap_or_default(), "when").is_none())?;

    let key = format!("{path}.requests[{index}]");
    let warning = ConfigProblem::advice(&key, format!("{key} has no `when`, so the entries after it never apply"));
    Some(warning.at(requests[index].span.clone()).hint("give it a `when`, or make it the last entry"))
}
