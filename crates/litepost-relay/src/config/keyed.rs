//! `ordering = "keyed"`: only events with a key are ordered. The outbox stores it as `key`.

use super::connection::BuiltDestination;
use super::problem::ConfigProblem;
use super::spec::{AppSpec, TargetSpec};

/// Marks a destination if `ordering = "keyed"` applies to it. That setting is refused for SQL databases.
pub(super) fn apply(
    built: &mut BuiltDestination,
    app: &AppSpec,
    target: &TargetSpec,
    problems: &mut Vec<ConfigProblem>,
) {
    // A level holds the inheritable keys of a table, a destination or an app.
    let inherited_level = [&target.level, &app.level].into_iter().find(|level| level.delivery.ordering.is_some());
    let mut levels = target.tables.iter().map(|table| &table.level).chain(inherited_level);
    let Some(ordering) = levels.find(|level| level.keyed).and_then(|level| level.delivery.ordering.as_ref()) else {
        return;
    };

    let is_sql_database = target.statements;
    if is_sql_database {
        let message = format!("{}: \"keyed\" applies only to sinks, and {} is a database", ordering.key, target.path);
        let problem = ordering.error(message).label("this value");
        problems.push(problem.hint("set it in the sink's own section, or give the database ordering = \"key\""));
    }

    built.settings.is_keyed = true;
    // The fingerprint is inverted so that a reload notices the setting.
    built.fingerprint = !built.fingerprint;
}
