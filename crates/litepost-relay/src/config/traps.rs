//! Warns of a sink's settings that are valid, but can lose work unnoticed. They may be intended, so they pass `check --strict`.

use std::collections::BTreeMap;

use litepost_sinks::traps::{compares_quoted_boolean, is_form, placeholder_as_fallback};
use litepost_store::health::DEFAULT_FRESHNESS_MS;

use super::problem::{ConfigProblem, Span};
use super::reader::{TomlEntry, TomlNode, TomlValue, join};
use super::spec::{AppSpec, TargetSpec};
use super::webhook::is_webhook;

/// The types whose settings are no templates.
const WITHOUT_TEMPLATES: [&str; 4] = ["exec", "file", "handler", "stdout"];
const DELETE_ENTRY_HINT: &str = "give DELETE its own entry in `requests`, and set delivered_if.404 only there, as in the REST recipe \
    of docs/deliver-events/http-apis.md";

pub(super) fn check(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    for given in [&target.expressions.r#where, &target.expressions.body].into_iter().flatten() {
        problems.extend(quoted_boolean(&given.key, given.value.text(), given.span.clone()));
    }
    if target.statements || target.kind.as_ref().is_none_or(|kind| WITHOUT_TEMPLATES.contains(&&*kind.value)) {
        return;
    }
    let path = format!("{}.connection", target.path);
    let mut all = Vec::new();
    target.connection.iter().for_each(|entry| texts_of(&path, entry, &mut all));
    for (key, text, span) in all {
        let below = &key[path.len()..];
        let is_expression = is_webhook(target) && (below.ends_with("].when") || below.contains(".delivered_if."));
        problems.extend(if is_expression { quoted_boolean(&key, text, span) } else { fallback(&key, text, span) });
    }
    if is_webhook(target) {
        problems.extend(trusting_requests(&path, &target.connection));
        problems.extend(untyped_form(target));
        problems.extend(unreachable_requests(&path, &target.connection));
    }
}

/// Warns of each destination whose deliveries may outlast the default `freshness`.
pub(super) fn long_timeouts(app: &AppSpec) -> impl Iterator<Item = ConfigProblem> {
    app.targets.iter().filter_map(|target| {
        let (keys, path) = (target.level.delivery.clone().or(&app.level.delivery), &target.path);
        let timeout = keys.timeout.filter(|given| given.value.0 > DEFAULT_FRESHNESS_MS && keys.freshness.is_none())?;
        let message =
            format!("{path}: `timeout` exceeds 5 minutes, but /ready fails when an event is pending for that long");
        let hint = "set `freshness` for this destination to the longest time that a job may wait and run";
        Some(ConfigProblem::advice(path, message).at(timeout.span).hint(hint))
    })
}

/// Adds each string in `entry`, with its key.
fn texts_of<'a>(path: &str, entry: &'a TomlEntry, all: &mut Vec<(String, &'a str, Option<Span>)>) {
    fn of_node<'a>(key: String, node: &'a TomlNode, all: &mut Vec<(String, &'a str, Option<Span>)>) {
        match &node.value {
            TomlValue::Text(text) => all.push((key, text, node.span.clone())),
            TomlValue::Array(items) => {
                items.iter().enumerate().for_each(|(at, item)| of_node(format!("{key}[{at}]"), item, all));
            }
            TomlValue::Table(entries) => entries.iter().for_each(|entry| texts_of(&key, entry, all)),
            _ => {}
        }
    }
    entry.node.iter().for_each(|node| of_node(join(path, &entry.key), node, all));
}

fn quoted_boolean(key: &str, expression: &str, span: Option<Span>) -> Option<ConfigProblem> {
    compares_quoted_boolean(expression).then(|| {
        ConfigProblem::advice(
            key,
            format!("{key}: ->> returns a JSON boolean as 1 or 0, which never equals 'true' or 'false'"),
        )
        .at(span)
        .hint("remove the quotes, as in payload ->> 'paid' = true, unless the field is a string")
    })
}

fn fallback(key: &str, template: &str, span: Option<Span>) -> Option<ConfigProblem> {
    placeholder_as_fallback(template).map(|name| {
        ConfigProblem::advice(key, format!("{key}: the fallback {name:?} is sent as this text, and is no placeholder"))
            .at(span)
            .hint("use a value that every event has, such as {key}; a webhook can choose a path with `requests`")
    })
}

fn find<'a>(entries: &'a [TomlEntry], key: &str) -> Option<&'a TomlNode> {
    entries.iter().find(|entry| entry.key == key)?.node.as_ref()
}

/// For each method of a request, whether it is DELETE. The default is POST.
fn deletes(method: Option<&TomlNode>) -> Vec<bool> {
    match method.map(|node| &node.value) {
        Some(TomlValue::Text(name)) => vec![name.eq_ignore_ascii_case("DELETE")],
        Some(TomlValue::Table(by_type)) => by_type.iter().flat_map(|entry| deletes(entry.node.as_ref())).collect(),
        _ => vec![false],
    }
}

/// One warning for each rule for 404 that covers a DELETE and another method, for which a 404 is a failure.
fn shared_404_rules(path: &str, connection: &[TomlEntry], requests: &[(String, &[TomlEntry])]) -> Vec<ConfigProblem> {
    let mut rules: BTreeMap<&str, (&TomlNode, Vec<bool>)> = BTreeMap::new();
    for (key, request) in requests {
        let (key, owner) =
            if find(request, "delivered_if").is_some() { (&**key, *request) } else { (path, connection) };
        if let Some(rule) = find(owner, "delivered_if").and_then(|node| find(node.entries()?, "404")) {
            let method = find(request, "method").or_else(|| find(connection, "method"));
            rules.entry(key).or_insert((rule, Vec::new())).1.extend(deletes(method));
        }
    }
    rules.retain(|_, (_, deletes)| deletes.contains(&true) && deletes.contains(&false));
    let warning = |(key, (rule, _)): (&str, (&TomlNode, _))| {
        let message = format!(
            "{key}: delivered_if.404 covers DELETE and another method, so a failed save can count as delivered"
        );
        ConfigProblem::advice(key, message).at(rule.span.clone()).hint(DELETE_ENTRY_HINT)
    };
    rules.into_iter().map(warning).collect()
}

/// Warns of requests that can take a failure for success: by a 404, or by dropping the connection's rule for 2xx.
fn trusting_requests(path: &str, connection: &[TomlEntry]) -> Vec<ConfigProblem> {
    let requests: Vec<(String, &[TomlEntry])> = match find(connection, "requests").map(|node| &node.value) {
        Some(TomlValue::Array(items)) => {
            let entries = items.iter().map(|item| item.entries().unwrap_or_default());
            entries.enumerate().map(|(at, entries)| (format!("{path}.requests[{at}]"), entries)).collect()
        }
        _ => vec![(path.to_owned(), connection)],
    };
    let dropped = |(key, request): &(String, &[TomlEntry])| {
        let own = find(request, "delivered_if")?;
        let has_2xx = |table: &TomlNode| table.entries().is_some_and(|entries| find(entries, "2xx").is_some());
        (!has_2xx(own) && find(connection, "delivered_if").is_some_and(has_2xx)).then(|| {
            ConfigProblem::advice(
                key,
                format!("{key}: any 2xx counts as delivered, because its delivered_if replaces the connection's"),
            )
            .at(own.span.clone())
            .hint("repeat delivered_if.2xx in this entry, or set it to \"true\"")
        })
    };
    let warning = |(key, request): &(String, &[TomlEntry])| {
        let setting = |name| find(request, name).or_else(|| find(connection, name));
        let method = setting("method").filter(|method| deletes(Some(method)).contains(&true))?;
        let reads_404 = setting("delivered_if").and_then(|node| find(node.entries()?, "404")).is_some();
        let message = format!("{key}: a DELETE counts as delivered after any 404, also that of a proxy or a wrong URL");
        (!reads_404).then(|| ConfigProblem::advice(key, message).at(method.span.clone()).hint(DELETE_ENTRY_HINT))
    };
    let own = requests.iter().flat_map(|request| [warning(request), dropped(request)]).flatten();
    own.chain(shared_404_rules(path, connection, &requests)).collect()
}

fn untyped_form(target: &TargetSpec) -> Option<ConfigProblem> {
    let body = target.expressions.body.as_ref().filter(|body| is_form(body.value.text()))?;
    let headers = find(&target.connection, "headers").and_then(TomlNode::entries).unwrap_or_default();
    let has_type = find(&target.connection, "content_type").is_some()
        || headers.iter().any(|header| header.key.eq_ignore_ascii_case("content-type"));
    (!has_type).then(|| {
        ConfigProblem::advice(
            &body.key,
            format!("{}: this form is sent as text/plain, so an API may ignore its fields", body.key),
        )
        .at(body.span.clone())
        .hint("set connection.content_type = \"application/x-www-form-urlencoded\"")
    })
}

fn unreachable_requests(path: &str, connection: &[TomlEntry]) -> Option<ConfigProblem> {
    let TomlValue::Array(requests) = &find(connection, "requests")?.value else { return None };
    let (_, earlier) = requests.split_last()?;
    let at = earlier.iter().position(|request| find(request.entries().unwrap_or_default(), "when").is_none())?;
    let key = format!("{path}.requests[{at}]");
    let warning = ConfigProblem::advice(&key, format!("{key} has no `when`, so the entries after it never apply"));
    Some(warning.at(requests[at].span.clone()).hint("give it a `when`, or make it the last entry"))
}
