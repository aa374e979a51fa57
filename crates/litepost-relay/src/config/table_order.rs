//! Which other tables of its destination a statement waits for, and the key `ordered_tables`.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use litepost_engine::table_gate::{TableOrder, TableOrderRule};

use super::connection::BuiltDestination;
use super::problem::ConfigProblem;
use super::spec::{AppSpec, TargetSpec};
use crate::named_tables::DestinationTables;

/// Adds the order of the tables to a destination and to its fingerprint.
pub(super) fn apply(built: &mut BuiltDestination, app: &AppSpec, target: &TargetSpec) {
    let tables: Arc<[String]> = target.tables.iter().map(|table| table.name.clone()).collect();
    let ordered_tables = target.table_order.ordered_tables.as_ref().map(|setting| setting.value);

    let mut hasher = DefaultHasher::new();
    (built.fingerprint, ordered_tables, &tables).hash(&mut hasher);
    built.fingerprint = hasher.finish();
    if tables.len() < 2 {
        return;
    }

    let named_tables = Arc::new(DestinationTables::new(tables.iter().map(String::as_str)));
    if app.keys.db_dir.is_none() {
        built.settings.named_tables = Some(named_tables);
        return;
    }

    let rule = match ordered_tables {
        _ if target.writer_class.is_some() => TableOrderRule::KeptByWriter,
        Some(true) => TableOrderRule::EarlierTables,
        Some(false) => return,
        None => TableOrderRule::NamedTables(named_tables),
    };
    built.settings.table_order = Some(TableOrder { tables, rule });
}

/// Advises removing `ordered_tables` where it misleads.
pub(super) fn advice(app: &AppSpec, target: &TargetSpec) -> Option<ConfigProblem> {
    let ordered_tables = target.table_order.ordered_tables.as_ref()?;

    let hint = match ordered_tables.value {
        true if app.keys.db_dir.is_none() => "remove it: in one outbox, give related statements the same key",
        false if target.writer_class.is_some() => {
            "remove it: a writer_class always gets the earlier tables of a db_dir first"
        }
        _ => return None,
    };
    let message = format!("{}: applies only to a built-in type in an app with db_dir", ordered_tables.key);
    Some(ConfigProblem::advice(&ordered_tables.key, message).at(ordered_tables.span.clone()).hint(hint))
}
