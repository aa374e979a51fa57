//! A destination's `type` and `connection`: which sink type it is, and whether that type takes its settings.
//!
//! Called by `resolve.rs`. Invariant: messages of a sink type pass through the mask before anybody sees them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use litepost_engine::settings::DestinationSettings;

use super::build_context::BuildContext;
use super::keys::DeliveryKeys;
use super::policy;
use super::problem::{ConfigProblem, Span, quoted};
use super::problem_masks::mask_connection_error;
use super::reader::{TomlEntry, TomlValue, nearest, table_of};
use super::rotation;
use super::spec::{AppSpec, TargetSpec};
use super::words::Dedupe;
use super::writer;
use crate::sink::{SinkConfigError, SinkFactory, SinkSettings, SinkType};
use crate::sinks;

/// The sink type a target names.
pub(crate) fn kind(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) -> Option<&'static SinkType> {
    let Some(given) = &target.kind else {
        if !target.broken {
            problems.push(
                ConfigProblem::error(&target.path, format!("{} has no type", target.path))
                    .at(target.span.clone())
                    .label("needs type = \"…\"")
                    .hint(format!("set type to one of: {}", names(target.statements).join(", "))),
            );
        }
        return None;
    };
    if let Some(feature) = sinks::missing_feature(&given.value) {
        let message =
            format!("{}: this type needs the Cargo feature {feature:?}, which this build does not have", given.key);
        problems.push(given.error(message).label("not in this build").hint(sinks::rebuild_hint(feature)));
        return None;
    }
    let Some(kind) = sinks::find(&given.value) else {
        let near = nearest(&given.value, sinks::registry().iter().map(|kind| kind.name));
        problems.push(
            given
                .error(format!("{}: unknown destination type {}", given.key, quoted(&given.value)))
                .label(near.map_or_else(|| "unknown type".into(), |near| format!("did you mean {near:?}?")))
                .hint(format!("set type to one of: {}", names(target.statements).join(", "))),
        );
        return None;
    };
    if kind.statements != target.statements {
        let (is, form) = if kind.statements {
            ("executes SQL statements", "[app.NAME.db.D] with tables, or with events_table to store events as rows")
        } else {
            ("delivers events", "[app.NAME.sink.S] with topics")
        };
        problems.push(
            given
                .error(format!("{}: {:?} {is}", given.key, kind.name))
                .label("not allowed here")
                .hint(format!("write {form}")),
        );
        return None;
    }
    Some(kind)
}

fn names(statements: bool) -> Vec<&'static str> {
    sinks::registry().iter().filter(|kind| kind.statements == statements).map(|kind| kind.name).collect()
}

/// A destination's factory, and the settings that go with it.
pub(crate) struct BuiltDestination {
    pub(super) factory: Arc<dyn SinkFactory>,
    /// Differs when the settings do, so that a reload notices them.
    pub(super) fingerprint: u64,
    pub(super) settings: DestinationSettings,
}

/// Has the sink type check the settings and make a factory; connects nowhere and writes nothing.
pub(crate) fn build(
    kind: &'static SinkType,
    name: &Arc<str>,
    app: &AppSpec,
    target: &TargetSpec,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<BuiltDestination> {
    if context.skip_connections {
        return Some(BuiltDestination {
            factory: Arc::new(PlaceholderFactory),
            fingerprint: 0,
            settings: DestinationSettings::default(),
        });
    }
    if is_unusable(kind, target, problems) {
        return None;
    }
    let mut settings = SinkSettings {
        destination: Arc::clone(name),
        base_dir: context.folder.to_path_buf(),
        connection: table_of(&target.connection),
        options: options(app, target),
        tables: target
            .tables
            .iter()
            .map(|table| (table.name.clone(), table_options(app, target, &table.name, &table.level.delivery)))
            .collect::<BTreeMap<_, _>>(),
    };
    if kind.name == "handler" {
        super::handler::complete_settings(&mut settings, app, target, context, problems);
    }
    super::webhook::describe_body(target, &mut settings.options);
    if target.writer_class.is_some() {
        writer::complete_settings(&mut settings, app, target, context, problems)?;
    } else {
        without_outbox_seq(kind, &mut settings, app, target, problems)?;
    }
    match kind.make(&settings) {
        Ok(factory) => {
            problems.extend(unknown_message_limit(kind, &settings, target));
            let fingerprint = fingerprint(kind, &settings);
            let factory = writer::factory_for_pattern(app, target, context.folder, problems)
                .unwrap_or_else(|| rotation::with_secret_rotation(kind, settings, &target.connection, factory));
            let factory = super::conceal::with_masked_secrets(name, &target.connection, factory);

            let mut built = BuiltDestination { factory, fingerprint, settings: DestinationSettings::default() };
            super::expressions::apply(&mut built, name, &target.expressions, problems);
            Some(built)
        }
        Err(mut error) => {
            error.message = super::expressions::mask_error(&target.connection, &error.message);
            problems.push(refused(&error, target));
            None
        }
    }
}

/// Whether `connection` has unknown keys, which are reported, or values that could not be read.
pub(super) fn is_unusable(kind: &SinkType, target: &TargetSpec, problems: &mut Vec<ConfigProblem>) -> bool {
    let unreadable = target.connection_broken || target.connection.iter().any(|entry| entry.node.is_none());
    unknown_keys(kind, target, problems) || unreadable
}

/// MQTT 3.1.1 cannot report that a message is too large, so only the configuration can prevent its loss.
fn unknown_message_limit(kind: &SinkType, settings: &SinkSettings, target: &TargetSpec) -> Option<ConfigProblem> {
    let version = settings.connection.get("version").and_then(toml::Value::as_str);
    if kind.name != "mqtt" || version != Some("3.1.1") || settings.connection.contains_key("packet_bytes_max") {
        return None;
    }
    let key = format!("{}.connection.version", target.path);
    let message = format!(
        "{key}: if the broker speaks only MQTT 3.1.1, events above its size limit can be lost without an error"
    );
    let problem = ConfigProblem::warning(&key, message)
        .at(place_of(&target.connection, "version"))
        .label("packet_bytes_max is not set")
        .hint(
            "use version = \"5\", or set packet_bytes_max to the broker's limit (268435455 if it has none), so that larger \
             events become dead letters",
        );
    Some(problem)
}

/// Kept in memory and shown to nobody: secrets go into it.
pub(super) fn fingerprint(kind: &SinkType, settings: &SinkSettings) -> u64 {
    let mut hasher = DefaultHasher::new();
    let SinkSettings { destination, base_dir, connection, options, tables } = settings;
    // Tables of TOML are sorted by key.
    let words = [connection, options].map(ToString::to_string);
    // Programs and open files stay in the old release when a link such as `current` moves.
    let is_local = matches!(kind.name, "exec" | "file" | "handler" | "python");
    let release = is_local.then(|| base_dir.join(".").canonicalize().ok());
    (kind.name, destination, base_dir, release, words, format!("{tables:?}")).hash(&mut hasher);
    hasher.finish()
}

/// A type that cannot have `outbox_seq` keeps a ledger where sqloutbox's `inject_outbox_seq` asks for the column, which
/// is told. An explicit `dedupe = "outbox_seq"` is refused.
fn without_outbox_seq(
    kind: &'static SinkType,
    settings: &mut SinkSettings,
    app: &AppSpec,
    target: &TargetSpec,
    problems: &mut Vec<ConfigProblem>,
) -> Option<()> {
    let column = |options: &toml::Table| options.get("dedupe").and_then(toml::Value::as_str) == Some("outbox_seq");
    if !column(&settings.options) && !settings.tables.values().any(column) {
        return Some(());
    }
    let mut with_ledger = settings.clone();
    let mut with_column = settings.clone();
    for options in std::iter::once(&mut with_ledger.options).chain(with_ledger.tables.values_mut()) {
        if column(options) {
            options.insert("dedupe".into(), "ledger".into());
        }
    }
    with_column.options.insert("dedupe".into(), "outbox_seq".into());
    if kind.make(&with_column).is_ok() || kind.make(&with_ledger).is_err() {
        return Some(());
    }
    let levels = || {
        let tables = target.tables.iter().map(|table| &table.level.delivery);
        tables.chain([&target.level.delivery, &app.level.delivery])
    };
    if let Some(given) = levels().filter_map(|keys| keys.dedupe.as_ref()).find(|given| given.value == Dedupe::OutboxSeq)
    {
        problems.push(
            given.error(format!("{}: outbox_seq is not supported for {:?} destinations", given.key, kind.name))
            .label("this database cannot limit conflict handling to one index")
            .hint(
                "remove this setting: the ledger already applies every statement exactly once, and ON DUPLICATE KEY \
                 would hide conflicts on the table's other unique keys",
            ),
        );
        return None;
    }
    if let Some(given) = levels().find_map(|keys| keys.inject_outbox_seq.as_ref()) {
        problems.push(
            given
                .warning(format!("{}: outbox_seq is not supported for {:?} destinations", given.key, kind.name))
                .label("a ledger is used instead")
                .hint("remove this setting; statements are still applied exactly once, but the column is not filled"),
        );
    }
    *settings = with_ledger;
    Some(())
}

/// Keys of `connection` that the sink type does not know; true when there are any.
fn unknown_keys(kind: &SinkType, target: &TargetSpec, problems: &mut Vec<ConfigProblem>) -> bool {
    let schema = kind.schema();
    let Some(known) = schema.as_value().get("properties").and_then(|p| p.as_object()) else {
        return false;
    };
    let mut any = false;
    for entry in target.connection.iter().filter(|entry| !known.contains_key(&entry.key)) {
        any = true;
        let list: Vec<&str> = known.keys().map(String::as_str).collect();
        let near = nearest(&entry.key, list.iter().copied());
        let key = super::reader::join(&format!("{}.connection", target.path), &entry.key);
        problems.push(
            ConfigProblem::error(
                &key,
                format!("unknown key {} in the connection of a {:?} destination", quoted(&entry.key), kind.name),
            )
            .at(entry.key_span.clone())
            .label(near.map_or_else(|| "unknown key".into(), |near| format!("did you mean {near}?")))
            .hint(if list.is_empty() {
                format!("a {:?} destination has no connection keys", kind.name)
            } else {
                format!("valid keys: {}", list.join(", "))
            }),
        );
    }
    any
}

/// Where the value of `key` stands, or of as much of it as is there: `headers.a` is looked for below `headers`.
pub(super) fn place_of(entries: &[TomlEntry], key: &str) -> Option<Span> {
    let entry = entries
        .iter()
        .find(|entry| key == entry.key || key.strip_prefix(&*entry.key).is_some_and(|k| k.starts_with(['.', '['])))?;
    let (mut node, mut rest) = (entry.node.as_ref()?, key.strip_prefix(&*entry.key)?);
    if let (TomlValue::Array(items), Some((index, after))) = (&node.value, rest.trim_start_matches('[').split_once(']'))
    {
        (node, rest) = (items.get(index.parse::<usize>().ok()?)?, after);
    }
    let deeper = rest.strip_prefix('.').and_then(|below| place_of(node.entries()?, below));
    deeper.or_else(|| node.span.clone())
}

/// What a sink type said about the settings, at the key it named.
pub(super) fn refused(error: &SinkConfigError, target: &TargetSpec) -> ConfigProblem {
    let key = if error.key.is_empty() { target.path.clone() } else { format!("{}.{}", target.path, error.key) };
    let class = target.writer_class.as_ref().filter(|_| error.key == "writer_class");
    let span = class
        .and_then(|class| class.span.clone())
        .or_else(|| error.key.strip_prefix("connection.").and_then(|key| place_of(&target.connection, key)))
        .or_else(|| target.connection_span.clone())
        .or_else(|| target.span.clone());
    ConfigProblem::error(&key, format!("{key}: {}", mask_connection_error(&error.message, &target.connection))).at(span)
}

/// The target's own options for SQL destinations: only what somebody has said.
fn options(app: &AppSpec, target: &TargetSpec) -> toml::Table {
    if !target.statements {
        return toml::Table::new();
    }
    let mut words = words(&[&target.level.delivery, &app.level.delivery], None);
    if let Some(table) = &target.events.events_table {
        // An app's `dedupe` is meant for its statements.
        words.remove("dedupe");
        words.insert("events_table".into(), table.value.clone().into());
    }
    if let Some(period) = &target.ledger.retain_ledger {
        words.insert("retain_ledger_ms".into(), period.value.0.into());
    }
    if let Some(class) = &target.writer_class {
        words.insert("writer_class".into(), class.value.clone().into());
    } else if app.keys.db_dir.is_some() {
        words.insert("allows_affinity".into(), true.into());
    }
    words
}

pub(super) fn table_options(app: &AppSpec, target: &TargetSpec, table: &str, own: &DeliveryKeys) -> toml::Table {
    let levels = [own, &target.level.delivery, &app.level.delivery];
    let mut options = words(&levels, Some(table));

    let resend_in_doubt = levels.iter().find_map(|keys| keys.resend_in_doubt.as_ref());
    if let Some(setting) = resend_in_doubt.filter(|_| target.writer_class.is_some()) {
        options.insert("resend_in_doubt".into(), setting.value.into());
    }
    options
}

fn words(levels: &[&DeliveryKeys], table: Option<&str>) -> toml::Table {
    let mut words = toml::Table::new();
    if let Some(schema) = levels.iter().find_map(|keys| keys.auto_schema.as_ref()) {
        words.insert("auto_schema".into(), schema.value.into());
    }
    let dedupe = match table {
        Some(table) => policy::dedupe(table, levels),
        // A list of tables says nothing about the target as a whole.
        None => levels.iter().find_map(|keys| match (&keys.inject_outbox_seq, &keys.dedupe) {
            (None, Some(dedupe)) => Some(dedupe.value),
            (Some(_), _) => policy::dedupe("", &[keys]),
            (None, None) => None,
        }),
    };
    if let Some(dedupe) = dedupe {
        words.insert("dedupe".into(), dedupe.as_str().into());
    }
    words
}

/// Replaces the factory in commands that do not connect, such as `status`.
pub(super) struct PlaceholderFactory;

impl SinkFactory for PlaceholderFactory {
    fn connect<'a>(
        &'a self,
        _: &'a crate::sink::SinkContext,
    ) -> futures_util::future::BoxFuture<'a, Result<Box<dyn crate::sink::Sink>, litepost_core::Unavailable>> {
        Box::pin(async {
            Err(litepost_core::Unavailable::new(
                litepost_core::UnavailableKind::Connect,
                "the configuration was loaded without connection settings",
            ))
        })
    }
}
