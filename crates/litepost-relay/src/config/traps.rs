//! Warns of a sink's settings that are valid, but can lose work unnoticed. They may be intended, so they pass `check --strict`.

use std::collections::BTreeMap;

use litepost_sinks::traps::{compares_quoted_boolean, ignores_location, is_form, placeholder_as_fallback};
use litepost_store::health::DEFAULT_FRESHNESS_MS;

use super::problem::{ConfigProblem, Span};
use super::reader::{TomlEntry, TomlNode, TomlValue, join};
use super::spec::{AppSpec, TargetSpec};
use super::values::DurationMs;
use super::webhook::is_webhook;

/// The types whose settings are no templates.
const TYPES_WITHOUT_TEMPLATES: [&str; 4] = ["exec", "file", "handler", "stdout"];
const DELETE_ENTRY_HINT: &str = "give DELETE its own entry in `requests`, and set delivered_if.404 only there, as in the REST recipe \
    of docs/deliver-events/http-apis.md";

/// Warns of likely mistakes in a destination's expressions, templates and webhook requests.
pub(super) fn check(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    for setting in [&target.expressions.r#where, &target.expressions.body].into_iter().flatten() {
        problems.extend(quoted_boolean_warning(&setting.key, setting.value.text(), setting.span.clone()));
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
        }
        problems.extend(if is_expression {
            quoted_boolean_warning(&key, text, span)
        } else {
            placeholder_fallback_warning(&key, text, span)
        });
    }

    if is_webhook(target) {
        problems.extend(false_success_warnings(&path, &target.connection));
        problems.extend(untyped_form_warning(target));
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

fn quoted_boolean_warning(key: &str, expression: &str, span: Option<Span>) -> Option<ConfigProblem> {
    compares_quoted_boolean(expression).then(|| {
        ConfigProblem::advice(
            key,
            format!("{key}: ->> returns a JSON boolean as 1 or 0, which never equals 'true' or 'false'"),
        )
        .at(span)
        .hint("remove the quotes, as in payload ->> 'paid' = true, unless the field is a string")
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

fn placeholder_fallback_warning(key: &str, template: &str, span: Option<Span>) -> Option<ConfigProblem> {
    placeholder_as_fallback(template).map(|name| {
        ConfigProblem::advice(key, format!("{key}: the fallback {name:?} is sent as this text, and is no placeholder"))
            .at(span)
            .hint("use a value that every event has, such as {key}; a webhook can choose a path with `requests`")
    })
}

fn find_value<'a>(entries: &'a [TomlEntry], key: &str) -> Option<&'a TomlNode> {
    entries.iter().find(|entry| entry.key == key)?.node.as_ref()
}

/// For each method of a request, whether it is DELETE. The default is POST.
fn delete_flags(method: Option<&TomlNode>) -> Vec<bool> {
    match method.map(|node| &node.value) {
        Some(TomlValue::Text(name)) => vec![name.eq_ignore_ascii_case("DELETE")],
        Some(TomlValue::Table(methods_by_event_type)) => {
            methods_by_event_type.iter().flat_map(|entry| delete_flags(entry.node.as_ref())).collect()
        }
        _ => vec![false],
    }
}

/// One warning for each rule for 404 that covers a DELETE and another method, for which a 404 is a failure.
fn shared_404_warnings(
    path: &str,
    connection: &[TomlEntry],
    requests: &[(String, &[TomlEntry])],
) -> Vec<ConfigProblem> {
    // By the key of the table that sets it: the rule, and for each method that it covers whether that is DELETE.
    let mut rules: BTreeMap<&str, (&TomlNode, Vec<bool>)> = BTreeMap::new();
    for (key, request) in requests {
        // A request without a `delivered_if` uses the connection's.
        let has_own_rules = find_value(request, "delivered_if").is_some();
        let (owner_key, owner_table) = if has_own_rules { (&**key, *request) } else { (path, connection) };
        if let Some(rule) = find_value(owner_table, "delivered_if").and_then(|node| find_value(node.entries()?, "404"))
        {
            let method = find_value(request, "method").or_else(|| find_value(connection, "method"));
            let (_, flags) = rules.entry(owner_key).or_insert((rule, Vec::new()));
            flags.extend(delete_flags(method));
        }
    }

    rules.retain(|_, (_, flags)| flags.contains(&true) && flags.contains(&false));
    let warning = |(key, (rule, _)): (&str, (&TomlNode, _))| {
        let message = format!(
            "{key}: delivered_if.404 covers DELETE and another method, so a failed save can count as delivered"
        );
        ConfigProblem::advice(key, message).at(rule.span.clone()).hint(DELETE_ENTRY_HINT)
    };
    rules.into_iter().map(warning).collect()
}

/// Warns of requests that can take a failure for success: by a 404, or by dropping the connection's rule for 2xx.
fn false_success_warnings(path: &str, connection: &[TomlEntry]) -> Vec<ConfigProblem> {
    let requests: Vec<(String, &[TomlEntry])> = match find_value(connection, "requests").map(|node| &node.value) {
        Some(TomlValue::Array(items)) => {
            let entries = items.iter().map(|item| item.entries().unwrap_or_default());
            entries.enumerate().map(|(index, entries)| (format!("{path}.requests[{index}]"), entries)).collect()
        }
        // Without `requests`, the connection itself describes the only request.
        _ => vec![(path.to_owned(), connection)],
    };

    let dropped_2xx_warning = |(key, request): &(String, &[TomlEntry])| {
        let own_rules = find_value(request, "delivered_if")?;
        let has_2xx_rule =
            |table: &TomlNode| table.entries().is_some_and(|entries| find_value(entries, "2xx").is_some());
        (!has_2xx_rule(own_rules) && find_value(connection, "delivered_if").is_some_and(has_2xx_rule)).then(|| {
            ConfigProblem::advice(
                key,
                format!("{key}: any 2xx counts as delivered, because its delivered_if replaces the connection's"),
            )
            .at(own_rules.span.clone())
            .hint("repeat delivered_if.2xx in this entry, or set it to \"true\"")
        })
    };

    let unchecked_404_warning = |(key, request): &(String, &[TomlEntry])| {
        let effective_value = |name| find_value(request, name).or_else(|| find_value(connection, name));
        let method = effective_value("method").filter(|method| delete_flags(Some(method)).contains(&true))?;
        let has_404_rule =
            effective_value("delivered_if").and_then(|node| find_value(node.entries()?, "404")).is_some();
        let message = format!("{key}: a DELETE counts as delivered after any 404, also that of a proxy or a wrong URL");
        (!has_404_rule).then(|| ConfigProblem::advice(key, message).at(method.span.clone()).hint(DELETE_ENTRY_HINT))
    };

    let request_warnings =
        requests.iter().flat_map(|request| [unchecked_404_warning(request), dropped_2xx_warning(request)]).flatten();
    request_warnings.chain(shared_404_warnings(path, connection, &requests)).collect()
}

/// Warns if `body` builds a form, but the webhook sets no content type.
fn untyped_form_warning(target: &TargetSpec) -> Option<ConfigProblem> {
    let body = target.expressions.body.as_ref().filter(|body| is_form(body.value.text()))?;
    let headers = find_value(&target.connection, "headers").and_then(TomlNode::entries).unwrap_or_default();
    let has_content_type = find_value(&target.connection, "content_type").is_some()
        || headers.iter().any(|header| header.key.eq_ignore_ascii_case("content-type"));

    (!has_content_type).then(|| {
        ConfigProblem::advice(
            &body.key,
            format!("{}: this form is sent as text/plain, so an API may ignore its fields", body.key),
        )
        .at(body.span.clone())
        .hint("set connection.content_type = \"application/x-www-form-urlencoded\"")
    })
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
