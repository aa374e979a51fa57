//! Reads `[app.NAME.recurring.R]`.

use jiff::tz::TimeZone;
use serde_json::{Value as Json, json};

use super::keys::RecurringKeys;
use super::problem::ConfigProblem;
use super::reader::{TomlEntry, TomlNode, TomlValue};
use super::spec::{AppSpec, table_entries, unknown};
use super::values::{ValueKind, expected};
use crate::recurring::{CronExpression, RecurringEvent};

pub(super) const FORM: &str = "[app.NAME.recurring.R]";

impl ValueKind for CronExpression {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let TomlValue::Text(text) = &node.value else { return expected(&Self::describe(), node) };
        // The parser's message quotes the text.
        let invalid = |why: String| if node.resolved { expected(&Self::describe(), node) } else { Err(why) };
        let parsed = Self::parse(text).or_else(|why| invalid(format!("expected {}: {why}", Self::describe())))?;
        match parsed.next(&TimeZone::UTC, litepost_core::Millis(0)) {
            Some(_) => Ok(parsed),
            None => Err("no date matches this expression".into()),
        }
    }

    fn describe() -> String {
        "a cron expression such as \"30 2 * * *\"".into()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PayloadText(String);

impl ValueKind for PayloadText {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match &node.value {
            TomlValue::Text(text) => Ok(Self(text.clone())),
            TomlValue::Table(_) | TomlValue::Array(_) => to_json(node).map(|json| Self(json.to_string())),
            _ => expected(&Self::describe(), node),
        }
    }

    fn schema() -> Json {
        json!({ "type": ["object", "array", "string"] })
    }

    fn describe() -> String {
        "a table, a list or a string".into()
    }
}

fn to_json(node: &TomlNode) -> Result<Json, String> {
    match &node.value {
        TomlValue::Text(text) | TomlValue::Datetime(text) => Ok(json!(text)),
        TomlValue::Integer(number) => Ok(json!(number)),
        TomlValue::Float(number) if number.is_finite() => Ok(json!(number)),
        TomlValue::Float(_) => expected("a number that JSON can hold", node),
        TomlValue::Bool(word) => Ok(json!(word)),
        TomlValue::Array(items) => items.iter().map(to_json).collect(),
        TomlValue::Table(entries) => {
            let readable = entries.iter().filter_map(|entry| Some((&entry.key, entry.node.as_ref()?)));
            readable.map(|(key, node)| Ok((key.clone(), to_json(node)?))).collect()
        }
    }
}

/// `None` if a problem was reported.
pub(super) fn read(
    app: &str,
    name: String,
    entry: &TomlEntry,
    path: &str,
    problems: &mut Vec<ConfigProblem>,
) -> Option<RecurringEvent> {
    let (mut keys, found_before) = (RecurringKeys::default(), problems.len());
    for entry in table_entries(entry, path, FORM, problems) {
        if !keys.take(entry, path, problems) {
            unknown(entry, path, &[RecurringKeys::KEYS], &[], problems);
        }
    }
    if problems.len() > found_before {
        return None;
    }
    let RecurringKeys { cron: Some(cron), topic: Some(topic), time_zone, r#type, payload, wait_for, enabled } = keys
    else {
        let key = if keys.cron.is_none() { "cron" } else { "topic" };
        problems.push(
            ConfigProblem::error(path, format!("{path} has no {key}"))
                .at(entry.key_span.clone())
                .label(format!("needs {key}")),
        );
        return None;
    };
    if litepost_core::is_internal_topic(&topic.value) {
        let prefix = litepost_core::INTERNAL_TOPIC_PREFIX;
        problems.push(
            topic.error(format!("{}: topics that start with {prefix} are reserved", topic.key)).label("this topic"),
        );
        return None;
    }
    if cron.value.has_ambiguous_days() {
        let message =
            format!("{}: this runs when either day field matches, but Vixie cron requires both after a */", cron.key);
        let hint =
            "for either day, write a range such as 1-31/2; for both, put + before the day of the week, as in +MON";
        problems.push(ConfigProblem::advice(&cron.key, message).at(cron.span.clone()).hint(hint));
    }
    Some(RecurringEvent {
        app: app.to_owned(),
        name,
        cron: cron.value,
        // Reading the key has checked the name.
        zone: time_zone.map_or(Ok(TimeZone::UTC), |given| TimeZone::get(&given.value.0)).ok()?,
        topic: topic.value,
        kind: r#type.map(|given| given.value).unwrap_or_default(),
        payload: payload.map_or_else(|| "{}".into(), |given| given.value.0),
        wait_for: wait_for.map(|given| format!("{app}.{}", given.value)),
        enabled: enabled.is_none_or(|given| given.value),
    })
}

/// A recurring event needs exactly one outbox, and should have a destination.
pub(super) fn check(
    spec: &AppSpec,
    is_pattern: bool,
    destinations: &[super::Destination],
    problems: &mut Vec<ConfigProblem>,
) {
    let Some((key, span)) = &spec.recurring_at else { return };
    let is_complete = destinations.len() == spec.targets.len();
    for RecurringEvent { name, topic, wait_for, .. } in spec.recurring.iter().filter(|_| is_complete) {
        let key = format!("{}.recurring.{name}", spec.path);
        let takers: Vec<_> = destinations.iter().filter(|destination| destination.takes(topic)).collect();
        if let Some(wanted) = wait_for.as_deref().filter(|wanted| takers.iter().all(|taker| *taker.name != **wanted)) {
            let is_known = destinations.iter().any(|destination| *destination.name == *wanted);
            let why =
                if is_known { "that destination does not take the topic" } else { "the app has no such destination" };
            let names: Vec<_> = takers.iter().map(|taker| format!("{:?}", taker.short)).collect();
            let hint = if names.is_empty() {
                "add the topic to a sink".into()
            } else {
                format!("write {}", names.join(" or "))
            };
            problems.push(ConfigProblem::error(format!("{key}.wait_for"), format!("{key}.wait_for: {why}")).hint(hint));
        } else if takers.is_empty() {
            problems.push(
                ConfigProblem::warning(&key, format!("no destination takes the topic of {key}"))
                    .hint("add it to the topics of a sink"),
            );
        }
    }
    if is_pattern || spec.keys.db_dir.is_some() {
        let place = if is_pattern { "a pattern in database" } else { "db_dir" };
        problems.push(
            ConfigProblem::error(key, format!("{key} cannot be used with {place}"))
                .at(span.clone())
                .label("needs a single outbox")
                .hint("move it to an app with one database, and let its handler visit the files"),
        );
    }
}
