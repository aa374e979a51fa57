//! The settings of a `writer_class` that come from outside its own table: the outbox, the environment, the defaults.
//!
//! Called by `connection.rs`. Invariant: afterwards every table says whether its rows carry `outbox_seq`.

use litepost_core::Ordering;
use litepost_core::pipeline::OnDead;

use super::build_context::BuildContext;
use super::keys::DeliveryKeys;
use super::problem::ConfigProblem;
use super::spec::{AppSpec, TableSpec, TargetSpec};
use super::words::Dedupe;
use crate::sink::SinkSettings;

/// Adds them to `settings`. `None` if the target asks for a deduplication that its writer cannot do.
pub(super) fn complete(
    settings: &mut SinkSettings,
    app: &AppSpec,
    target: &TargetSpec,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<()> {
    let tables = target.tables.iter().map(|table| &table.level.delivery);
    let levels: Vec<&DeliveryKeys> = tables.chain([&target.level.delivery, &app.level.delivery]).collect();
    let mut dedupes = levels.iter().filter_map(|keys| keys.dedupe.as_ref());
    if let Some(given) = dedupes.find(|given| given.value == Dedupe::Ledger) {
        problems.push(
            given
                .error(format!("{}: a writer_class does not support the ledger", given.key))
                .label("must be \"outbox_seq\" or \"none\"")
                .hint("change dedupe, or use a built-in type such as \"sqlite\" or \"postgres\""),
        );
        return None;
    }
    // `db_dir` is sqloutbox's layout, and brings its default.
    let default = if app.keys.db_dir.is_some() { Dedupe::OutboxSeq } else { Dedupe::None };
    for table in settings.tables.values_mut() {
        table.entry("dedupe").or_insert_with(|| default.as_str().into());
    }
    // The numbers are kept in a journal beside the outbox's file. Relays on several hosts could give two rows one number.
    let is_numbered = |table: &toml::Table| table["dedupe"].as_str() == Some(Dedupe::OutboxSeq.as_str());
    if let Some(class) = target.writer_class.as_ref().filter(|_| app.postgres.is_some())
        && settings.tables.values().any(is_numbered)
    {
        problems.push(
            class
                .error(format!("{}: outbox_seq with a writer_class needs an outbox in SQLite", class.key))
                .hint("use a built-in type such as \"postgres\", or set dedupe = \"none\""),
        );
        return None;
    }
    let options = &mut settings.options;
    options.retain(|key, _| key == "writer_class");
    for (key, given) in [("db_dir", app.keys.db_dir.as_ref()), ("database", app.database_file())] {
        if let Some(given) = given {
            options.insert(key.into(), context.folder.join(&given.value).to_string_lossy().into_owned().into());
        }
    }
    if let Some(bytes) = levels.iter().filter_map(|keys| keys.max_batch_bytes.as_ref()).map(|given| given.value.0).min()
    {
        options.insert("max_batch_bytes".into(), bytes.into());
    }
    let batch_size = levels.iter().filter_map(|keys| keys.batch_size.as_ref()).map(|given| given.value.0).max();
    let layout = [("order", table_names(target)), ("peers", peers(app, target)), ("holding", holding(app, target))];
    let layout = layout.into_iter().chain(batch_size.map(|size| ("batch_size", size.into())));
    // Without a journal on disk, only the relay remembers confirmations, and only those that are in order.
    let ordering = levels.iter().find_map(|keys| keys.ordering.as_ref());
    let ordering = ordering.map_or(Ordering::Key, |given| given.value).as_str();
    let layout = layout.chain(app.postgres.as_ref().map(|_| ("ordering", ordering.into())));
    options.insert("layout".into(), toml::Value::Table(layout.map(|(key, value)| (key.into(), value)).collect()));
    options.insert("environment".into(), context.variables.additions().into());
    Some(())
}

/// The target's tables in their configured order, in which the writer gets them.
fn table_names(target: &TargetSpec) -> toml::Value {
    target.tables.iter().map(|table| table.name.as_str()).collect::<Vec<_>>().into()
}

/// The tables whose statements wait behind a dead letter.
fn holding(app: &AppSpec, target: &TargetSpec) -> toml::Value {
    let holds = |table: &&TableSpec| {
        let on_dead = [&table.level, &target.level, &app.level].into_iter().find_map(|l| l.delivery.on_dead.as_ref());
        on_dead.is_some_and(|given| given.value == OnDead::Hold)
    };
    target.tables.iter().filter(holds).map(|table| table.name.as_str()).collect::<Vec<_>>().into()
}

/// The tables of the app's other SQL destinations. The writer needs them to tell a moved table from a shared one.
fn peers(app: &AppSpec, target: &TargetSpec) -> toml::Value {
    let others = app.targets.iter().filter(|other| other.takes_statements() && other.name != target.name);
    toml::Value::Table(others.map(|other| (format!("{}.{}", app.name, other.name), table_names(other))).collect())
}
