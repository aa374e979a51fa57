//! `ordered_tables`: whether the tables of a `db_dir` are sent in their configured order.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use litepost_engine::table_gate::TableOrder;

use super::connection::BuiltDestination;
use super::problem::ConfigProblem;
use super::spec::{AppSpec, TargetSpec};

/// Adds the order of the tables to a destination and to its fingerprint, if `ordered_tables` or a `writer_class` is set.
pub(super) fn apply(built: &mut BuiltDestination, app: &AppSpec, target: &TargetSpec) {
    let has_writer_class = target.writer_class.is_some();
    let is_requested = target.table_order.ordered_tables.as_ref().is_some_and(|ordered_tables| ordered_tables.value);
    if !has_writer_class && !is_requested {
        return;
    }

    let tables: Arc<[String]> = target.tables.iter().map(|table| table.name.clone()).collect();
    let mut hasher = DefaultHasher::new();
    (built.fingerprint, is_requested, &tables).hash(&mut hasher);

    built.settings.table_order = has_several_files(app, target).then(|| TableOrder::new(tables, has_writer_class));
    built.fingerprint = hasher.finish();
}

/// Advises setting `ordered_tables` where it matters, and removing it where it misleads.
pub(super) fn advice(app: &AppSpec, target: &TargetSpec) -> Option<ConfigProblem> {
    let has_writer_class = target.writer_class.is_some();
    let Some(ordered_tables) = &target.table_order.ordered_tables else {
        return (has_several_files(app, target) && !has_writer_class).then(|| missing_key_advice(target));
    };

    let hint = match ordered_tables.value {
        true if app.keys.db_dir.is_none() => "remove it: in one outbox, give related statements the same key",
        false if has_writer_class => "remove it: a writer_class always gets the earlier tables of a db_dir first",
        _ => return None,
    };
    let message = format!("{}: applies only to a built-in type in an app with db_dir", ordered_tables.key);
    Some(ConfigProblem::advice(&ordered_tables.key, message).at(ordered_tables.span.clone()).hint(hint))
}

fn has_several_files(app: &AppSpec, target: &TargetSpec) -> bool {
    app.keys.db_dir.is_some() && target.tables.len() > 1
}

fn missing_key_advice(target: &TargetSpec) -> ConfigProblem {
    let message = format!(
        "{}: ordered_tables is not set, so tables can overtake each other, and a cascade or trigger can lose data",
        target.path
    );
    let hint = "set ordered_tables = true to send earlier tables first, as sqloutbox does, or false to send each table \
                on its own; see \"Related tables\" in docs/deliver-events/sql-databases.md";
    ConfigProblem::advice(&target.path, message).at(target.span.clone()).hint(hint)
}
