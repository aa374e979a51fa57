//! `ordering = "keyed"`. The released enum `Ordering` cannot get another variant.

use std::sync::Arc;

use litepost_engine::extra::ExtraSettings;

use super::problem::ConfigProblem;
use super::spec::{AppSpec, TargetSpec};
use crate::sink::SinkFactory;

/// Marks a factory and its fingerprint if the setting applies. It is refused for SQL databases.
pub(super) fn apply(
    (factory, fingerprint): (Arc<dyn SinkFactory>, u64),
    app: &AppSpec,
    target: &TargetSpec,
    problems: &mut Vec<ConfigProblem>,
) -> (Arc<dyn SinkFactory>, u64) {
    let nearest = [&target.level, &app.level].into_iter().find(|level| level.delivery.ordering.is_some());
    let mut levels = target.tables.iter().map(|table| &table.level).chain(nearest);
    let Some(given) = levels.find(|level| level.keyed).and_then(|level| level.delivery.ordering.as_ref()) else {
        return (factory, fingerprint);
    };
    if target.statements {
        let message = format!("{}: \"keyed\" applies only to sinks, and {} is a database", given.key, target.path);
        let problem = given.error(message).label("this value");
        problems.push(problem.hint("set it in the sink's own section, or give the database ordering = \"key\""));
    }
    (ExtraSettings::attach(factory, |extra| extra.is_keyed = true), !fingerprint)
}
