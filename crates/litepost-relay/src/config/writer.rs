//! The settings of a `writer_class` that come from outside its own table: the outbox, the environment, the defaults.
//!
//! Called by `connection.rs`. Invariant: afterwards every table says whether its rows carry `outbox_seq`.

use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost::location::PathPattern;
use litepost_core::pipeline::OnDead;
use litepost_core::{Unavailable, UnavailableKind};

use super::build_context::BuildContext;
use super::keys::DeliveryKeys;
use super::problem::ConfigProblem;
use super::spec::{AppSpec, TableSpec, TargetSpec};
use super::words::Dedupe;
use crate::sink::{Sink, SinkContext, SinkFactory, SinkSettings};

const PATTERN_PROBLEM: &str = "a writer_class cannot serve a pattern in database, so nothing is delivered to it";
const PATTERN_HINT: &str = "replace writer_class with a built-in type, such as \"sqlite\", \"libsql\" or \"postgres\"";

/// Stands in for the writer of a pattern, whose journal would have to belong to one outbox. Its events stay pending.
struct PatternWriter;

impl SinkFactory for PatternWriter {
    fn connect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        // With another kind, `litepost run` would refuse to start, and the other destinations would stop too.
        Box::pin(async { Err(Unavailable::new(UnavailableKind::Server, format!("{PATTERN_PROBLEM}; {PATTERN_HINT}"))) })
    }
}

/// If `target` is a `writer_class` and the app's `database` is a pattern, warns, and returns a factory that gives the reason.
pub(super) fn factory_for_pattern(
    app: &AppSpec,
    target: &TargetSpec,
    folder: &Path,
    problems: &mut Vec<ConfigProblem>,
) -> Option<Arc<dyn SinkFactory>> {
    let writer_class = target.writer_class.as_ref()?;
    let database =
        app.database_file().filter(|setting| PathPattern::new(folder, Path::new(&setting.value)).is_some())?;

    problems.push(
        ConfigProblem::warning(&writer_class.key, format!("{}: {PATTERN_PROBLEM}", writer_class.key))
            .at(writer_class.span.clone())
            .label("needs one database or a db_dir")
            .also(database.span.clone(), "this is a pattern")
            .hint(PATTERN_HINT),
    );
    Some(Arc::new(PatternWriter))
}

/// Adds the outbox's location, the tables' layout, the environment and the defaults to the `settings` of a
/// `writer_class`. `None` if the target asks for a deduplication that its writer cannot do, which is reported.
pub(super) fn complete_settings(
    settings: &mut SinkSettings,
    app: &AppSpec,
    target: &TargetSpec,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<()> {
    // The delivery keys of every level, nearest first: the tables, the destination, the app.
    let table_levels = target.tables.iter().map(|table| &table.level.delivery);
    let levels: Vec<&DeliveryKeys> = table_levels.chain([&target.level.delivery, &app.level.delivery]).collect();

    let mut dedupe_settings = levels.iter().filter_map(|keys| keys.dedupe.as_ref());
    if let Some(setting) = dedupe_settings.find(|setting| setting.value == Dedupe::Ledger) {
        problems.push(
            setting
                .error(format!("{}: a writer_class does not support the ledger", setting.key))
                .label("must be \"outbox_seq\" or \"none\"")
                .hint("change dedupe, or use a built-in type such as \"sqlite\" or \"postgres\""),
        );
        return None;
    }

    // `db_dir` is sqloutbox's layout, and brings its default.
    let default_dedupe = if app.keys.db_dir.is_some() { Dedupe::OutboxSeq } else { Dedupe::None };
    for table in settings.tables.values_mut() {
        table.entry("dedupe").or_insert_with(|| default_dedupe.as_str().into());
    }

    // With `outbox_seq`, the writer numbers the rows, and keeps the numbers in a journal beside the outbox's file. With
    // an outbox in PostgreSQL, relays on several hosts could give two rows one number.
    let uses_outbox_seq = |table: &toml::Table| table["dedupe"].as_str() == Some(Dedupe::OutboxSeq.as_str());
    if let Some(writer_class) = target.writer_class.as_ref().filter(|_| app.postgres.is_some())
        && settings.tables.values().any(uses_outbox_seq)
    {
        problems.push(
            writer_class
                .error(format!("{}: outbox_seq with a writer_class needs an outbox in SQLite", writer_class.key))
                .hint("use a built-in type such as \"postgres\", or set dedupe = \"none\""),
        );
        return None;
    }

    let options = &mut settings.options;
    options.retain(|key, _| key == "writer_class");
    for (key, setting) in [("db_dir", app.keys.db_dir.as_ref()), ("database", app.database_file())] {
        if let Some(setting) = setting {
            options.insert(key.into(), context.folder.join(&setting.value).to_string_lossy().into_owned().into());
        }
    }
    let byte_limits = levels.iter().filter_map(|keys| keys.max_batch_bytes.as_ref());
    if let Some(bytes) = byte_limits.map(|setting| setting.value.0).min() {
        options.insert("max_batch_bytes".into(), bytes.into());
    }

    // The layout tells the writer the order of its tables, those of the app's other SQL destinations (peers), and those
    // whose statements wait behind any dead letter, or behind one that has a key.
    let layout = [
        ("order", table_names(target)),
        ("peers", peer_tables(app, target)),
        ("holding", tables_with_on_dead(app, target, Some(OnDead::Hold))),
        ("holding_keyed", tables_with_on_dead(app, target, None)),
    ];
    let batch_size = levels.iter().filter_map(|keys| keys.batch_size.as_ref()).map(|setting| setting.value.0).max();
    let layout = layout.into_iter().chain(batch_size.map(|size| ("batch_size", size.into())));
    options.insert("layout".into(), toml::Value::Table(layout.map(|(key, value)| (key.into(), value)).collect()));

    options.insert("environment".into(), context.variables.additions().into());
    Some(())
}

/// The target's tables in their configured order, in which the writer gets them.
fn table_names(target: &TargetSpec) -> toml::Value {
    target.tables.iter().map(|table| table.name.as_str()).collect::<Vec<_>>().into()
}

/// The tables whose `on_dead` is `expected`. `None` selects those for which it is not set.
fn tables_with_on_dead(app: &AppSpec, target: &TargetSpec, expected: Option<OnDead>) -> toml::Value {
    let has_value = |table: &&TableSpec| {
        let on_dead =
            [&table.level, &target.level, &app.level].into_iter().find_map(|level| level.delivery.on_dead.as_ref());
        on_dead.map(|setting| setting.value) == expected
    };
    target.tables.iter().filter(has_value).map(|table| table.name.as_str()).collect::<Vec<_>>().into()
}

/// The tables of the app's other SQL destinations. The writer needs them to tell a moved table from a shared one.
fn peer_tables(app: &AppSpec, target: &TargetSpec) -> toml::Value {
    let peers = app.targets.iter().filter(|peer| peer.takes_statements() && peer.name != target.name);
    toml::Value::Table(peers.map(|peer| (format!("{}.{}", app.name, peer.name), table_names(peer))).collect())
}
