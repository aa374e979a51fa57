//! The rules for the keys that are not inherited: those of an app, of a destination and of its `connection`.

use litepost_replicate::ReplicationOptions;

use super::Finding;
use crate::config::problem::{ConfigProblem, quoted};
use crate::config::reader::{TomlValue, join};
use crate::config::resolve::{App, AppOutbox, Destination};
use crate::config::spec::{AppSpec, TargetSpec};
use crate::config::values::show_duration;

/// The types of replica that have no column type for an instant.
const TYPES_WITHOUT_TIME_ZONES: [&str; 3] = ["sqlite", "libsql", "turso"];

pub(super) fn app_advice(spec: &AppSpec) -> Vec<ConfigProblem> {
    if spec.changes.changes.is_some() {
        return Vec::new();
    }

    let no_changes = || Finding::no_effect("the app has no `changes`", "list the tables in `changes`, or remove it");
    spec.change_format.given().into_iter().map(|(_, _, path, span)| no_changes().at(path, span)).collect()
}

pub(super) fn destination_advice(app: &App, target: &TargetSpec, destination: &Destination) -> Vec<ConfigProblem> {
    if let Some(replica) = app.replicas().iter().find(|replica| replica.name == destination.name) {
        return replica_advice(target, destination, &replica.options);
    }

    let mut problems = connection_advice(app, target, destination);
    if let Some(setting) = &target.ledger.retain_ledger
        && !destination.factory.capabilities().remembers
    {
        problems.push(Finding::no_effect("with dedupe = \"none\", there is no ledger", "remove it").about(setting));
    }
    // With `database`, this key has a warning of its own.
    if let Some(setting) = target.table_order.ordered_tables.as_ref().filter(|setting| setting.value)
        && !target.takes_statements()
        && matches!(app.outbox, AppOutbox::Folder(_))
    {
        problems
            .push(Finding::no_effect("a destination with events_table has no `tables`", "remove it").about(setting));
    }
    problems
}

/// Warns of limits in `connection` that the destination's own keys keep it from reaching.
fn connection_advice(app: &App, target: &TargetSpec, destination: &Destination) -> Vec<ConfigProblem> {
    // The `connection` of a `writer_class` holds that class's arguments.
    if target.writer_class.is_some() {
        return Vec::new();
    }

    let timeout_ms = destination.longest_timeout_ms();
    let calls_per_lane = i64::try_from(destination.policy.concurrency).unwrap_or(i64::MAX);
    let max_calls = calls_per_lane.saturating_mul(destination.policy.split().lanes.into());
    let has_one_outbox = matches!(app.outbox, AppOutbox::Database(_)) && !app.is_pattern();

    // Over HTTP, the time of a request includes connecting.
    let request_timeout_ms = target.connection.iter().find_map(|entry| match entry.node.as_ref()?.value {
        TomlValue::Integer(limit) if entry.key == "timeout_ms" && destination.kind.name != "redis" => Some(limit),
        _ => None,
    });

    let find_unreached_limit = |key: &str, limit: i64| {
        if key.ends_with("timeout_ms") && limit > timeout_ms {
            let predicate = format!("is never reached: `timeout` ends a delivery after {}", show_duration(timeout_ms));
            Some(Finding::new(predicate, format!("raise timeout in [{}] too", target.path)))
        } else if key == "connect_timeout_ms" && request_timeout_ms.is_some_and(|request_ms| limit > request_ms) {
            Some(Finding::new(
                "is never reached: timeout_ms is shorter, and includes connecting",
                "raise timeout_ms too",
            ))
        } else if key == "processes" && has_one_outbox && limit > max_calls {
            let predicate = format!("is never reached: `concurrency` times `lanes` is {max_calls}");
            Some(Finding::new(predicate, format!("raise concurrency in [{}] too", target.path)))
        } else {
            None
        }
    };

    let path = join(&target.path, "connection");
    let entry_advice = target.connection.iter().filter_map(|entry| {
        let node = entry.node.as_ref()?;
        let TomlValue::Integer(limit) = node.value else { return None };
        Some(find_unreached_limit(&entry.key, limit)?.at(&join(&path, &entry.key), node.span.clone()))
    });
    entry_advice.collect()
}

fn replica_advice(target: &TargetSpec, destination: &Destination, options: &ReplicationOptions) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    let conversion = &target.conversion;
    let left_out = |name: &str| {
        Finding::new(
            format!("lists {}, which is not replicated", quoted(name)),
            "correct `tables` or `exclude`, or remove the entry",
        )
    };

    if let Some(setting) = target.replica.as_ref().and_then(|keys| keys.tables.as_ref()) {
        let excluded_table = setting.value.0.iter().find(|table| is_excluded(options, table));
        problems.extend(excluded_table.map(|table| left_out(table).about(setting)));
    }
    if let Some(setting) = target.replica.as_ref().and_then(|keys| keys.types.as_ref()) {
        let entry = setting.value.0.iter().find(|(column, _)| !is_replicated(options, column));
        problems.extend(entry.map(|(column, _)| left_out(column).about(setting)));
    }

    if TYPES_WITHOUT_TIME_ZONES.contains(&destination.kind.name) {
        let unchanged_times = || Finding::no_effect("this type stores times as the source has them", "remove it");
        problems.extend(conversion.time_zone.as_ref().map(|setting| unchanged_times().about(setting)));
        problems.extend(conversion.time_zones.as_ref().map(|setting| unchanged_times().about(setting)));
    } else if let Some(setting) = &conversion.time_zones {
        let entry = setting.value.0.iter().find(|(column, _)| !is_replicated(options, column));
        problems.extend(entry.map(|(column, _)| left_out(column).about(setting)));
    }
    problems
}

fn is_excluded(options: &ReplicationOptions, name: &str) -> bool {
    options.exclude.iter().any(|excluded_name| excluded_name.eq_ignore_ascii_case(name))
}

/// Whether `tables` and `exclude` select `column`, which is written as `table.column`.
fn is_replicated(options: &ReplicationOptions, column: &str) -> bool {
    let is_selected = |table: &str| {
        let is_listed =
            options.tables.as_ref().is_none_or(|names| names.iter().any(|name| name.eq_ignore_ascii_case(table)));
        is_listed && !is_excluded(options, table)
    };

    // Both names may contain dots.
    let mut possible_tables = column.match_indices('.').map(|(index, _)| &column[..index]);
    !is_excluded(options, column) && possible_tables.any(is_selected)
}
