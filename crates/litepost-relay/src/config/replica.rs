//! `[app.NAME.replica.R]`: a destination that receives the rows of the application's tables.
//!
//! Invariant: a replica has one lane in each source file, and no setting lets it skip or reorder a change.

mod kinds;
mod sources;
mod values;

use std::sync::Arc;

use litepost::location::PathPattern;
use litepost_replicate::{Replication, ReplicationOptions};

pub(super) use self::kinds::{KINDS, is_kind};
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
pub(super) const FORM: &str = "[app.NAME.replica.R]";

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
        let of = |database: std::path::PathBuf| Self {
            name: Arc::clone(&self.name),
            options: self.options.clone(),
            replication: self.replication.as_ref().map(|template| template.for_match(pattern, column, &database)),
            source_column: Some(column.clone()),
            source: Some(pattern.name_of(&database)),
            pattern: None,
            database,
        };
        pattern.files().into_iter().map(of).collect()
    }
}

/// The types that a replica can have in this build.
pub fn replica_types() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|kind| kind.name)
}

/// Reads the table of one replica.
pub(super) fn read(name: String, entry: &TomlEntry, path: String, problems: &mut Vec<ConfigProblem>) -> TargetSpec {
    let mut spec = TargetSpec { span: entry.key_span.clone(), name, ..TargetSpec::default() };
    let (mut keys, found_before) = (ReplicaKeys::default(), problems.len());
    for entry in spec::table_entries(entry, &path, FORM, problems) {
        let key = entry.key.as_str();
        if key == "type" {
            spec.kind = read_key(entry, &path, problems);
        } else if key == "connection" {
            spec.take_connection(entry, &path, problems);
        } else if DELIVERY_KEYS.contains(&key) {
            spec.level.delivery.take(entry, &path, problems);
        } else if let Some(hint) = why_not(key) {
            let key = join(&path, key);
            let problem = ConfigProblem::error(&key, format!("{key}: {} does not apply to a replica", entry.key));
            problems.push(problem.at(entry.key_span.clone()).label("not allowed here").hint(hint));
        } else if !keys.take(entry, &path, problems)
            && !spec.conversion.take(entry, &path, problems)
            && !spec.sources.take(entry, &path, problems)
        {
            let others = [&["type", "connection"][..], &DELIVERY_KEYS].concat();
            spec::unknown(
                entry,
                &path,
                &[ReplicaKeys::KEYS, ConversionKeys::KEYS, SourceKeys::KEYS],
                &others,
                problems,
            );
        }
    }
    spec.broken = problems.len() > found_before || entry.node.is_none();
    TargetSpec { path, replica: Some(keys), ..spec }
}

/// The hint for a key that other destinations have and a replica cannot have.
fn why_not(key: &str) -> Option<&'static str> {
    let delivery = DeliveryKeys::KEYS.iter().find(|known| known.name == key);
    Some(match key {
        "topics" | "headers" | "events_table" | "writer_class" => {
            "remove it; use `tables` to choose what is replicated"
        }
        "retry" | "max_attempts" | "backoff_cap_minutes" | "on_dead" | "max_dead" => {
            "remove it; a replica retries until it succeeds, and has no dead letters"
        }
        _ if delivery?.scope == super::keys::KeyScope::File => "set it in [app.NAME]; it applies to the outbox file",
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
    let (database, kind) = (sources::database(app, target, context, problems), kind(target, problems)?);
    let ((database, pattern), options) = (database?, options(keys));
    let found = sources::problems(&target.sources, keys, kind.name, pattern.is_some());
    if !found.is_empty() {
        problems.extend(found);
        return None;
    }
    let name: Arc<str> = format!("{}.{}", app.name, target.name).into();
    let (mut factory, mut fingerprint, mut replication) =
        (Arc::new(connection::PlaceholderFactory) as Arc<dyn SinkFactory>, 0, None);
    if !context.skip {
        if connection::is_unusable(kind, target, problems) {
            return None;
        }
        let settings = SinkSettings {
            destination: Arc::clone(&name),
            base_dir: context.folder.to_path_buf(),
            connection: table_of(&target.connection),
            options: kinds::pack(database, &options, target),
            tables: std::collections::BTreeMap::new(),
        };
        let refused = |error| problems.push(connection::refused(&error, target, context.masks));
        let (built, own) = kinds::build(kind.name, &settings).map_err(refused).ok()?;
        fingerprint = connection::fingerprint(kind, &settings);
        factory = rotation::follow(kind, settings, &target.connection, own);
        factory = super::conceal::wrap(&name, &target.connection, factory);
        replication = Some(built);
    }
    let destination = Destination {
        name: Arc::clone(&name),
        short: target.name.clone(),
        kind,
        factory,
        settings: fingerprint,
        topics: vec![litepost_replicate::TOPIC.to_owned()],
        headers: Vec::new(),
        tables: Arc::new([]),
        policy: policy(app, target),
    };
    let [source_column, source] =
        [&target.sources.source_column, &target.sources.source].map(|given| Some(given.as_ref()?.value.clone()));
    let database = context.folder.join(database);
    Some((destination, ConfiguredReplica { name, database, options, replication, source_column, source, pattern }))
}

fn kind(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) -> Option<&'static SinkType> {
    let hint = format!("set type to one of: {}", replica_types().collect::<Vec<_>>().join(", "));
    let Some(given) = &target.kind else {
        if !target.broken {
            let problem = ConfigProblem::error(&target.path, format!("{} has no type", target.path));
            problems.push(problem.at(target.span.clone()).label("needs type = \"…\"").hint(hint));
        }
        return None;
    };
    let found = KINDS.iter().find(|kind| kind.name == given.value);
    if found.is_none() {
        let message = format!("{}: this build cannot replicate to {}", given.key, quoted(&given.value));
        let feature = sinks::missing_feature(&given.value).filter(|feature| matches!(*feature, "postgres" | "mysql"));
        let problem = given.error(message).label("not a type of replica");
        problems.push(problem.hint(feature.map_or(hint, sinks::rebuild_hint)));
    }
    found
}

fn options(keys: &ReplicaKeys) -> ReplicationOptions {
    ReplicationOptions {
        tables: keys.tables.as_ref().map(|given| given.value.0.clone()),
        exclude: keys.exclude.iter().flat_map(|given| given.value.0.iter().cloned()).collect(),
        types: keys.types.iter().flat_map(|given| given.value.0.iter().cloned()).collect(),
        overwrite: keys.overwrite.as_ref().is_some_and(|given| given.value),
        drop_removed: keys.drop_removed.as_ref().is_some_and(|given| given.value),
    }
}

/// The app's other delivery keys are meant for its destinations for events.
fn policy(app: &AppSpec, target: &TargetSpec) -> DeliveryPolicy {
    let DeliveryKeys { lease, timeout, freshness, .. } = target.level.delivery.clone().or(&app.level.delivery);
    let keys = DeliveryKeys { lease, timeout, freshness, ..DeliveryKeys::default() };
    DeliveryPolicy {
        ordering: litepost_core::Ordering::Strict,
        ..DeliveryPolicy::of(&keys, &RetryKeys::default(), false)
    }
}
