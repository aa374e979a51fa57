//! `ordering = "keyed"`. The released enum `Ordering` cannot get another variant.

use std::sync::Arc;

use litepost_engine::extra::ExtraSettings;

use super::problem::ConfigProblem;
use super::spec::{AppSpec, TargetSpec};
use crate::sink::SinkFactory;

/// Marks a factory if `ordering = "keyed"` applies to it. That setting is refused for SQL databases.
pub(super) fn apply(
    (factory, fingerprint): (Arc<dyn SinkFactory>, u64),
    app: &AppSpec,
    target: &TargetSpec,
    problems: &mut Vec<ConfigProblem>,
) -> (Arc<dyn SinkFactory>, u64) {
    // A level holds the inheritable keys of a table, a destination or an app.
    let inherited_level = [&target.level, &app.level].into_iter().find(|level| level.delivery.ordering.is_some());
    let mut levels = target.tables.iter().map(|table| &table.level).chain(inherited_level);
    let Some(ordering) = levels.find(|level| level.keyed).and_then(|level| level.delivery.ordering.as_ref()) else {
        return (factory, fingerprint);
    };

    let is_sql_database = target.statements;
    if is_sql_database {
        let message = format!("{}: \"keyed\" applies only to sinks, and {} is a database", ordering.key, target.path);
        let problem = ordering.error(message).label("this value");
        problems.push(problem.hint("set it in the sink's own section, or give the database ordering = \"key\""));
    }

    // The fingerprint is inverted so that a reload notices the setting.
    (ExtraSettings::attach(factory, |extra| extra.is_keyed = true), !fingerprint)
}
