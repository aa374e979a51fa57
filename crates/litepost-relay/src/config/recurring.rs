//! Reads `[app.NAME.recurring.R]`.

use jiff::tz::TimeZone;
use serde_json::{Value as Json, json};

use super::keys::RecurringKeys;
use super::problem::ConfigProblem;
use super::reader::{TomlEntry, TomlNode, TomlValue};
use super::spec::{AppSpec, table_entries, unknown as report_unknown_key};
use super::values::{ValueKind, expected};
use crate::recurring::{CronExpression, RecurringEvent};

pub(super) const TABLE_HEADER: &str = "[app.NAME.recurring.R]";

impl ValueKind for CronExpression {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let TomlValue::Text(text) = &node.value else { return expected(&Self::describe(), node) };

        // The parser's message quotes the text, which must not be shown if it was resolved from a variable.
        let invalid_value =
            |reason: String| if node.resolved { expected(&Self::describe(), node) } else { Err(reason) };
        let expression =
            Self::parse(text).or_else(|reason| invalid_value(format!("expected {}: {reason}", Self::describe())))?;

        let unix_epoch = litepost_core::Millis(0);
        match expression.next_after(&TimeZone::UTC, unix_epoch) {
            Some(_) => Ok(expression),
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
        TomlValue::Bool(boolean) => Ok(json!(boolean)),
        TomlValue::Array(items) => items.iter().map(to_json).collect(),
        TomlValue::Table(entries) => {
            let readable_entries = entries.iter().filter_map(|entry| Some((&entry.key, entry.node.as_ref()?)));
            readable_entries.map(|(key, node)| Ok((key.clone(), to_json(node)?))).collect()
        }
    }
}

/// Reads the table of one recurring event. `None` if an error was reported.
pub(super) fn read(
    app: &str,
    name: String,
    entry: &TomlEntry,
    path: &str,
    problems: &mut Vec<ConfigProblem>,
) -> Option<RecurringEvent> {
    let mut keys = RecurringKeys::default();
    let earlier_problem_count = problems.len();
    for entry in table_entries(entry, path, TABLE_HEADER, problems) {
        let is_known_key = keys.take(entry, path, problems);
        if !is_known_key {
            report_unknown_key(entry, path, &[RecurringKeys::KEYS], &[], problems);
        }
    }
    if problems.len() > earlier_problem_count {
        return None;
    }

    let RecurringKeys { cron: Some(cron), topic: Some(topic), time_zone, r#type, payload, wait_for, enabled } = keys
    else {
        let missing_key = if keys.cron.is_none() { "cron" } else { "topic" };
        problems.push(
            ConfigProblem::error(path, format!("{path} has no {missing_key}"))
                .at(entry.key_span.clone())
                .label(format!("needs {missing_key}")),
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

    Some(RecurringEvent {
        app: app.to_owned(),
        name,
        cron: cron.value,
        // Reading the key has checked the name.
        zone: time_zone.map_or(Ok(TimeZone::UTC), |setting| TimeZone::get(&setting.value.0)).ok()?,
        topic: topic.value,
        kind: r#type.map_or_default(|setting| setting.value),
        payload: payload.map_or_else(|| "{}".into(), |setting| setting.value.0),
        wait_for: wait_for.map(|setting| format!("{app}.{}", setting.value)),
        enabled: enabled.is_none_or(|setting| setting.value),
    })
}

/// A recurring event needs exactly one outbox, and should have a destination.
pub(super) fn check(
    app: &AppSpec,
    is_pattern: bool,
    destinations: &[super::Destination],
    problems: &mut Vec<ConfigProblem>,
) {
    let Some((first_event_key, first_event_span)) = &app.recurring_at else { return };

    // If a destination could not be built, it may be the one that takes the topic.
    let has_all_destinations = destinations.len() == app.targets.len();
    for RecurringEvent { name, topic, wait_for, .. } in app.recurring.iter().filter(|_| has_all_destinations) {
        let key = format!("{}.recurring.{name}", app.path);
        let subscribers: Vec<_> = destinations.iter().filter(|destination| destination.takes(topic)).collect();

        let is_subscriber = |name: &str| subscribers.iter().any(|subscriber| *subscriber.name == *name);
        if let Some(awaited_name) = wait_for.as_deref().filter(|name| !is_subscriber(name)) {
            let is_known = destinations.iter().any(|destination| *destination.name == *awaited_name);
            let reason =
                if is_known { "that destination does not take the topic" } else { "the app has no such destination" };
            let short_names: Vec<_> = subscribers.iter().map(|subscriber| format!("{:?}", subscriber.short)).collect();
            let hint = if short_names.is_empty() {
                "add the topic to a sink".into()
            } else {
                format!("write {}", short_names.join(" or "))
            };
            problems
                .push(ConfigProblem::error(format!("{key}.wait_for"), format!("{key}.wait_for: {reason}")).hint(hint));
        } else if subscribers.is_empty() {
            problems.push(
                ConfigProblem::warning(&key, format!("no destination takes the topic of {key}"))
                    .hint("add it to the topics of a sink"),
            );
        }
    }

    if is_pattern || app.keys.db_dir.is_some() {
        let outbox_setting = if is_pattern { "a pattern in database" } else { "db_dir" };
        problems.push(
            ConfigProblem::error(first_event_key, format!("{first_event_key} cannot be used with {outbox_setting}"))
                .at(first_event_span.clone())
                .label("needs a single outbox")
                .hint("move it to an app with one database, and let its handler visit the files"),
        );
    }
}
