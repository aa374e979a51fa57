//! `[app.NAME.replica.R]`: a destination that receives the rows of the application's tables.
//!
//! Invariant: a replica has one lane in each source file, and no setting lets it skip or reorder a change.

mod kinds;
mod sources;
mod values;

use std::sync::Arc;

use litepost::location::PathPattern;
use litepost_engine::settings::DestinationSettings;
use litepost_replicate::{Replication, ReplicationOptions};

pub(super) use self::kinds::{REPLICA_TYPES, is_kind};
pub(super) use self::values::{ColumnTypes, ColumnZones, ExcludedNames, TableNames, ZoneName};
use super::build_context::BuildContext;
use super::connection;
use super::keys::{ConversionKeys, DeliveryKeys, ReplicaKeys, RetryKeys, SourceKeys, read_key};
use super::policy::DeliveryPolicy;
use super::problem::{ConfigProblem, quoted};
use super::reader::{TomlEntry, join, table_of};
use super::resolve::Destination;
use super::rotation;
use super::spec::{self, AppSpec, TargetSpec};
use crate::sink::{SinkFactory, SinkSettings, SinkType};
use crate::sinks;

/// The form of its table.
pub(super) const TABLE_HEADER: &str = "[app.NAME.replica.R]";

/// The delivery keys that apply to a replica.
pub(super) const DELIVERY_KEYS: [&str; 3] = ["lease", "timeout", "freshness"];

/// A replica that a configuration declares.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConfiguredReplica {
    /// Its full name, `app.name`.
    pub name: Arc<str>,
    /// The database whose tables are replicated, or a pattern; see [`ConfiguredReplica::sources`].
    pub database: std::path::PathBuf,
    /// Which tables and columns are replicated.
    pub options: ReplicationOptions,
    /// The operations on it; `None` if the configuration was loaded without its connections.
    pub replication: Option<Replication>,
    /// The column that names each row's source, if many share the target's tables.
    pub source_column: Option<String>,
    /// The value of that column; `None` for a pattern.
    pub source: Option<String>,
    pattern: Option<PathPattern>,
}

impl ConfiguredReplica {
    /// Whether it stands for the files of a pattern. Only its [`ConfiguredReplica::sources`] can then be operated on.
    #[must_use]
    pub fn is_pattern(&self) -> bool {
        self.pattern.is_some()
    }

    /// The replica of each file that its pattern matches now; itself if it has a single file.
    #[must_use]
    pub fn sources(&self) -> Vec<Self> {
        let Some((pattern, column)) = self.pattern.as_ref().zip(self.source_column.as_ref()) else {
            return vec![self.clone()];
        };

        let replica_of_file = |database: std::path::PathBuf| Self {
            name: Arc::clone(&self.name),
            options: self.options.clone(),
            replication: self.replication.as_ref().map(|template| template.for_match(pattern, column, &database)),
            source_column: Some(column.clone()),
            source: Some(pattern.name_of(&database)),
            pattern: None,
            database,
        };
        pattern.files().into_iter().map(replica_of_file).collect()
    }
}

/// The types that a replica can have in this build.
pub fn replica_types() -> impl Iterator<Item = &'static str> {
    REPLICA_TYPES.iter().map(|kind| kind.name)
}

/// Reads the table of one replica.
pub(super) fn read(name: String, entry: &TomlEntry, path: String, problems: &mut Vec<ConfigProblem>) -> TargetSpec {
    let mut spec = TargetSpec { span: entry.key_span.clone(), name, ..TargetSpec::default() };
    let mut keys = ReplicaKeys::default();
    let earlier_problem_count = problems.len();

    // Each `take` stores the entry if the key is one of its own, and returns whether it is.
    for entry in spec::table_entries(entry, &path, TABLE_HEADER, problems) {
        let key = entry.key.as_str();
        if key == "type" {
            spec.kind = read_key(entry, &path, problems);
        } else if key == "connection" {
            spec.take_connection(entry, &path, problems);
        } else if DELIVERY_KEYS.contains(&key) {
            spec.level.delivery.take(entry, &path, problems);
        } else if let Some(hint) = inapplicable_key_hint(key) {
            let key = join(&path, key);
            let problem = ConfigProblem::error(&key, format!("{key}: {} does not apply to a replica", entry.key));
            problems.push(problem.at(entry.key_span.clone()).label("not allowed here").hint(hint));
        } else if !keys.take(entry, &path, problems)
            && !spec.conversion.take(entry, &path, problems)
            && !spec.sources.take(entry, &path, problems)
        {
            // Report the key, and suggest the nearest known one.
            let key_tables = [ReplicaKeys::KEYS, ConversionKeys::KEYS, SourceKeys::KEYS];
            let other_keys = [&["type", "connection"][..], &DELIVERY_KEYS].concat();
            spec::unknown(entry, &path, &key_tables, &other_keys, problems);
        }
    }

    // A broken table has had an error reported, so a key that it lacks is not reported again.
    spec.broken = problems.len() > earlier_problem_count || entry.node.is_none();
    TargetSpec { path, replica: Some(keys), ..spec }
}

/// The hint for a key that other destinations have and a replica cannot have; `None` for any other key.
fn inapplicable_key_hint(key: &str) -> Option<&'static str> {
    let delivery_key = DeliveryKeys::KEYS.iter().find(|key_spec| key_spec.name == key);
    Some(match key {
        "topics" | "headers" | "events_table" | "writer_class" => {
            "remove it; use `tables` to choose what is replicated"
        }
        "retry" | "max_attempts" | "backoff_cap_minutes" | "on_dead" | "max_dead" => {
            "remove it; a replica retries until it succeeds, and has no dead letters"
        }
        _ if delivery_key?.scope == super::keys::KeyScope::File => {
            "set it in [app.NAME]; it applies to the outbox file"
        }
        _ => "remove it; a replica applies whole transactions of the source, one after another",
    })
}

/// Checks a replica and builds it; touches neither network nor disk.
pub(super) fn resolve(
    app: &AppSpec,
    target: &TargetSpec,
    keys: &ReplicaKeys,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<(Destination, ConfiguredReplica)> {
    // Both checks run before either ends the function, so that both report their problems.
    let source_database = sources::source_database(app, target, context, problems);
    let kind = resolve_type(target, problems)?;
    let (database, pattern) = source_database?;

    let options = replication_options(keys);
    let source_problems = sources::check_source_keys(&target.sources, keys, kind.name, pattern.is_some());
    if !source_problems.is_empty() {
        problems.extend(source_problems);
        return None;
    }

    let name: Arc<str> = format!("{}.{}", app.name, target.name).into();
    let mut factory: Arc<dyn SinkFactory> = Arc::new(connection::PlaceholderFactory);
    let mut fingerprint = 0;
    let mut replication = None;
    if !context.skip_connections {
        if connection::is_unusable(kind, target, problems) {
            return None;
        }

        let settings = SinkSettings {
            destination: Arc::clone(&name),
            base_dir: context.folder.to_path_buf(),
            connection: table_of(&target.connection),
            options: kinds::encode_options(database, &options, target),
            tables: std::collections::BTreeMap::new(),
        };
        let report_error = |error| problems.push(connection::refused(&error, target));
        let (built_replication, base_factory) =
            kinds::build_replication(kind.name, &settings).map_err(report_error).ok()?;

        fingerprint = connection::fingerprint(kind, &settings);
        factory = rotation::with_secret_rotation(kind, settings, &target.connection, base_factory);
        factory = super::conceal::with_masked_secrets(&name, &target.connection, factory);
        replication = Some(built_replication);
    }

    let destination = Destination {
        name: Arc::clone(&name),
        short: target.name.clone(),
        kind,
        factory,
        fingerprint,
        settings: DestinationSettings::default(),
        topics: vec![litepost_replicate::TOPIC.to_owned()],
        headers: Vec::new(),
        tables: Arc::new([]),
        policy: delivery_policy(app, target),
    };

    let source_column = target.sources.source_column.as_ref().map(|setting| setting.value.clone());
    let source = target.sources.source.as_ref().map(|setting| setting.value.clone());
    let database = context.folder.join(database);
    Some((destination, ConfiguredReplica { name, database, options, replication, source_column, source, pattern }))
}

/// The replica's type; `None` if it is missing or not in this build, which is reported.
fn resolve_type(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) -> Option<&'static SinkType> {
    let hint = format!("set type to one of: {}", replica_types().collect::<Vec<_>>().join(", "));
    let Some(setting) = &target.kind else {
        let has_reported_error = target.broken;
        if !has_reported_error {
            let problem = ConfigProblem::error(&target.path, format!("{} has no type", target.path));
            problems.push(problem.at(target.span.clone()).label("needs type = \"…\"").hint(hint));
        }
        return None;
    };

    let replica_type = REPLICA_TYPES.iter().find(|kind| kind.name == setting.value);
    if replica_type.is_none() {
        let message = format!("{}: this build cannot replicate to {}", setting.key, quoted(&setting.value));
        let missing_feature = sinks::missing_feature(&setting.value)
            .filter(|missing_feature| matches!(*missing_feature, "postgres" | "mysql"));
        let problem = setting.error(message).label("not a type of replica");
        problems.push(problem.hint(missing_feature.map_or(hint, sinks::rebuild_hint)));
    }
    replica_type
}

fn replication_options(keys: &ReplicaKeys) -> ReplicationOptions {
    ReplicationOptions {
        tables: keys.tables.as_ref().map(|setting| setting.value.0.clone()),
        exclude: keys.exclude.iter().flat_map(|setting| setting.value.0.iter().cloned()).collect(),
        types: keys.types.iter().flat_map(|setting| setting.value.0.iter().cloned()).collect(),
        overwrite: keys.overwrite.as_ref().is_some_and(|setting| setting.value),
        drop_removed: keys.drop_removed.as_ref().is_some_and(|setting| setting.value),
    }
}

/// Strict ordering, with the replica's or else the app's `lease`, `timeout` and `freshness`. The app's other delivery
/// keys are meant for destinations of events.
fn delivery_policy(app: &AppSpec, target: &TargetSpec) -> DeliveryPolicy {
    let DeliveryKeys { lease, timeout, freshness, .. } = target.level.delivery.clone().or(&app.level.delivery);
    let keys = DeliveryKeys { lease, timeout, freshness, ..DeliveryKeys::default() };

    let uses_sqloutbox_retries = false;
    DeliveryPolicy {
        ordering: litepost_core::Ordering::Strict,
        ..DeliveryPolicy::of(&keys, &RetryKeys::default(), uses_sqloutbox_retries)
    }
}
