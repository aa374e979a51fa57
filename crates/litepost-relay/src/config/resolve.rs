//! From what a configuration says to what it means: destinations with their policies, outbox files, and everything
//! that cannot be.
//!
//! Called by `load.rs` after `spec.rs`. Invariant: a [`super::Config`] exists only when no error was found.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litepost::location::PathPattern;
use litepost::location::database_path;
use litepost_engine::settings::DestinationSettings;

use super::build_context::BuildContext;
use super::checks;
use super::connection;
use super::files::TopicRetention;
use super::keys::{DeliveryKeys, RetryKeys};
use super::policy::{self, DeliveryPolicy};
use super::problem::{ConfigProblem, Severity};
use super::replica::{self, ConfiguredReplica};
use super::spec::{AppSpec, InheritableKeys, TargetSpec};
use super::variables::VariableSources;
use crate::sink::{SinkFactory, SinkType};
use crate::stores::OutboxLocation;

/// An application: where its events are, and where they go.
#[derive(Clone)]
pub struct App {
    /// Its name.
    pub name: String,
    /// Where its events are.
    pub outbox: AppOutbox,
    /// Where they go.
    pub destinations: Vec<Destination>,
    pub(crate) level: InheritableKeys,
    pub(crate) changes: super::keys::ChangeKeys,
    pub(crate) change_format: super::keys::ChangeFormatKeys,
    /// Set if `database` has wildcards.
    pub(crate) pattern: Option<PathPattern>,
    /// `sleep`, unless `database` is a PostgreSQL URL.
    pub(crate) file_sleep_ms: Option<i64>,
    pub(crate) unrouted: super::keys::UnroutedKeys,
    pub(crate) limits: super::keys::LimitKeys,
    pub(crate) replicas: Vec<ConfiguredReplica>,
    pub(crate) topic_retentions: Vec<TopicRetention>,
    /// Its `on_copy`.
    #[doc(hidden)]
    pub on_copy: super::OnCopy,
    /// Its recurring events.
    #[doc(hidden)]
    pub recurring: Vec<crate::recurring::RecurringEvent>,
}

/// Where an application keeps its events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppOutbox {
    /// In its own database, or in each database that a pattern matches; see [`App::is_pattern`].
    Database(OutboxLocation),
    /// In one file per table in this folder.
    Folder(PathBuf),
}

/// A destination.
#[derive(Clone)]
pub struct Destination {
    /// Its full name, `app.name`: what cursors and ledgers are kept under.
    pub name: Arc<str>,
    /// Its name within the app.
    pub short: String,
    /// What kind of destination it is.
    pub kind: &'static SinkType,
    /// Makes its connections.
    pub factory: Arc<dyn SinkFactory>,
    /// A number that differs when what `factory` was made of does.
    pub fingerprint: u64,
    /// Its settings that apply to every file.
    pub settings: DestinationSettings,
    /// The patterns of `topics`; empty for a database without `events_table`.
    pub topics: Vec<String>,
    /// The names and patterns of `headers`; empty when it takes any.
    pub headers: Vec<(String, String)>,
    /// The tables of a database; empty for a sink.
    pub tables: Arc<[ConfiguredTable]>,
    /// What holds for it.
    pub policy: DeliveryPolicy,
}

/// A table of a database target.
#[derive(Clone, Debug)]
pub struct ConfiguredTable {
    /// Its name, which is the topic of its events.
    pub name: String,
    /// What holds for its events; differs from the target's only in an app with `db_dir`.
    pub policy: DeliveryPolicy,
    pub(crate) file: DeliveryKeys,
}

impl ConfiguredTable {
    /// False if `inject_outbox_seq` is false, or a list without this table.
    pub(crate) fn allows_outbox_seq(&self) -> bool {
        self.file.inject_outbox_seq.as_ref().is_none_or(|given| given.value.covers(&self.name))
    }
}

impl std::fmt::Debug for App {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let destinations: Vec<&str> = self.destinations.iter().map(|d| &*d.name).collect();
        f.debug_struct("App")
            .field("name", &self.name)
            .field("outbox", &self.outbox)
            .field("destinations", &destinations)
            .finish_non_exhaustive()
    }
}

/// Resolves every app; what is wrong goes to `problems`.
pub(crate) fn resolve(
    specs: &mut [AppSpec],
    folder: &Path,
    variables: &VariableSources,
    skip_connections: bool,
    problems: &mut Vec<ConfigProblem>,
) -> Vec<App> {
    for spec in &mut *specs {
        super::postgres::take_url(spec, folder, problems);
        let file = spec.keys.database.as_mut().filter(|_| spec.postgres.is_none());
        for given in [file, spec.keys.db_dir.as_mut()].into_iter().flatten() {
            match database_path(&given.value) {
                Ok(path) => given.value = path,
                // Without a span: the quoted line could show a password.
                Err(why) => {
                    problems.push(ConfigProblem::error(&given.key, format!("{}: {why}", given.key)));
                    given.value.clone_from(&given.key);
                }
            }
        }
        policy::normalise(&mut spec.level, problems);
        for target in &mut spec.targets {
            policy::normalise(&mut target.level, problems);
            for table in &mut target.tables {
                policy::normalise(&mut table.level, problems);
            }
        }
    }
    let context = BuildContext { folder, skip_connections, variables };
    let placed = apps_with_outbox_errors(problems);
    let apps: Vec<App> = specs.iter().filter_map(|spec| app(spec, &placed, &context, problems)).collect();
    super::postgres::check(specs, problems);
    checks::shared_files(specs, folder, problems);
    checks::patterns_apart(specs, folder, problems);
    checks::targets_apart(specs, folder, problems);
    checks::unlisted_tables(specs, folder, problems);
    // `doctor` skips the connections, and would fail for any warning.
    if !skip_connections && problems.iter().all(|problem| problem.severity != Severity::Error) {
        problems.extend(specs.iter().zip(&apps).flat_map(|(spec, app)| super::effects::advice(spec, app)));
    }
    if !skip_connections {
        problems.extend(super::file_sinks::shared_path_errors(specs, folder));
        problems.extend(specs.iter().flat_map(super::effects::shared_handlers::errors));
    }
    apps
}

/// The apps whose `database` or `db_dir` is invalid or misspelled, which has already been reported.
fn apps_with_outbox_errors(problems: &[ConfigProblem]) -> HashSet<String> {
    let told = problems.iter().filter_map(|problem| {
        let (app, key) = problem.key.rsplit_once('.')?;
        let slip = matches!(&*problem.label, "did you mean database?" | "did you mean db_dir?");
        (slip || matches!(key, "database" | "db_dir")).then(|| app.to_owned())
    });
    told.collect()
}

fn app(
    spec: &AppSpec,
    placed: &HashSet<String>,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<App> {
    checks::app(spec, problems);
    let outbox = match (&spec.keys.database, &spec.keys.db_dir) {
        (Some(database), None) => Some(AppOutbox::Database(match &spec.postgres {
            Some(url) => url.location(),
            None => OutboxLocation::File(context.folder.join(&database.value)),
        })),
        (None, Some(folder)) => Some(AppOutbox::Folder(context.folder.join(&folder.value))),
        (Some(database), Some(folder)) => {
            problems.push(
                folder
                    .error(format!("{} has both database and db_dir", spec.path))
                    .label("this one")
                    .also(database.span.clone(), "and this one")
                    .hint(
                        "keep database if the outbox is in the application's database, or db_dir for one file per \
                         table",
                    ),
            );
            None
        }
        (None, None) => {
            if !placed.contains(&spec.path) {
                problems.push(
                    ConfigProblem::error(&spec.path, format!("{} has no outbox location", spec.path))
                        .at(spec.span.clone())
                        .label("needs database or db_dir")
                        .hint("add database = \"shop.db\", or db_dir = \"data\" for one file per table"),
                );
            }
            None
        }
    };
    let minutes = spec.keys.db_dir.is_some();
    policy::impossible(&spec.level.delivery, &spec.level.retry, minutes, problems);
    let (destinations, replicas) = destinations(spec, minutes, context, problems);
    let pattern = spec.database_file().and_then(|given| PathPattern::new(context.folder, Path::new(&given.value)));
    super::recurring::check(spec, pattern.is_some(), &destinations, problems);
    Some(App {
        on_copy: spec.copy.on_copy.as_ref().map_or_default(|given| given.value),
        recurring: spec.recurring.clone(),
        name: spec.name.clone(),
        changes: spec.changes.clone(),
        pattern,
        file_sleep_ms: spec.database_file().and(spec.server.sleep.as_ref()).and_then(|sleep| sleep.value.0),
        outbox: outbox?,
        destinations,
        level: spec.level.clone(),
        unrouted: spec.unrouted.clone(),
        change_format: spec.change_format.clone(),
        limits: spec.limits.clone(),
        replicas,
        topic_retentions: spec.targets.iter().filter_map(topic_retention).collect(),
    })
}

/// `None` unless `target` takes `topics` and sets a retention.
fn topic_retention(target: &TargetSpec) -> Option<TopicRetention> {
    let keys = &target.level.delivery;
    let sets_retention = keys.retain.is_some() || keys.retain_rows.is_some() || keys.retain_log_days.is_some();
    if !sets_retention || target.takes_statements() {
        return None;
    }
    Some(TopicRetention { topics: litepost_core::TopicFilter::parse(topics(target)).ok()?, keys: keys.clone() })
}

/// All destinations of an app, and the details of those that are replicas.
fn destinations(
    app: &AppSpec,
    minutes: bool,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> (Vec<Destination>, Vec<ConfiguredReplica>) {
    let (mut destinations, mut replicas) = (Vec::new(), Vec::new());
    for target in &app.targets {
        let Some(keys) = &target.replica else {
            destinations.extend(destination(app, target, minutes, context, problems));
            continue;
        };
        if let Some((destination, replica)) = replica::resolve(app, target, keys, context, problems) {
            destinations.push(destination);
            replicas.push(replica);
        }
    }
    (destinations, replicas)
}

fn destination(
    app: &AppSpec,
    target: &TargetSpec,
    minutes: bool,
    context: &BuildContext<'_>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<Destination> {
    checks::target(app, target, problems);
    checks::single_connection(app, target, context.folder, problems);
    let kind = connection::kind(target, problems)?;
    let (delivery, retry) = inherit(&target.level, &app.level);
    if target.level.retry != RetryKeys::default() || !target.level.delivery.given().is_empty() {
        policy::impossible(&delivery, &retry, minutes, problems);
    }
    let tables = target
        .tables
        .iter()
        .map(|table| {
            let (delivery, retry) = inherit(
                &table.level,
                &InheritableKeys { delivery: delivery.clone(), retry: retry.clone(), ..InheritableKeys::default() },
            );
            if !table.level.delivery.given().is_empty() || table.level.retry != RetryKeys::default() {
                policy::impossible(&delivery, &retry, minutes, problems);
            }
            ConfiguredTable {
                name: table.name.clone(),
                policy: DeliveryPolicy::of_destination(&delivery, &retry, minutes, target.takes_statements()),
                file: delivery,
            }
        })
        .collect();
    let name: Arc<str> = format!("{}.{}", app.name, target.name).into();
    let mut built = connection::build(kind, &name, app, target, context, problems)?;
    super::table_order::apply(&mut built, app, target);
    // `doctor` skips the connections, and would fail for any warning.
    problems.extend(super::table_order::advice(app, target).filter(|_| !context.skip_connections));
    super::keyed::apply(&mut built, app, target, problems);
    super::receiver::apply(&mut built, kind, app, target);
    let connection::BuiltDestination { factory, fingerprint, settings } = built;
    let mut policy = DeliveryPolicy::of_destination(&delivery, &retry, minutes, target.takes_statements());
    super::webhook::extend_timeout(target, &delivery, &mut policy);
    if factory.capabilities().needs_watermark
        && policy.concurrency > 1
        && let Some(given) = &delivery.concurrency
    {
        problems.push(
            given
                .error(format!("{}: {} destinations allow only one delivery at a time per lane", given.key, kind.name))
                .label("must be 1")
                .hint("raise `lanes` instead to deliver to a SQL destination in parallel"),
        );
    }
    let headers = target.keys.headers.as_ref().map_or_else(Vec::new, |given| given.value.0.clone());
    let (short, topics) = (target.name.clone(), topics(target));
    Some(Destination { name, short, kind, factory, fingerprint, settings, topics, headers, tables, policy })
}

fn topics(target: &TargetSpec) -> Vec<String> {
    if target.takes_statements() {
        return Vec::new();
    }
    target.keys.topics.as_ref().map_or_else(|| vec!["*".to_owned()], |given| given.value.0.clone())
}

/// The nearest wins, key by key.
fn inherit(near: &InheritableKeys, far: &InheritableKeys) -> (DeliveryKeys, RetryKeys) {
    (near.delivery.clone().or(&far.delivery), near.retry.clone().or(&far.retry))
}

impl Destination {
    /// Its `timeout`, or the longest of its tables'.
    pub(super) fn longest_timeout_ms(&self) -> i64 {
        self.tables.iter().map(|table| table.policy.timeout_ms).max().unwrap_or(self.policy.timeout_ms)
    }

    /// Whether it takes only statement events, by their `tables`. False for a sink, and for a database that stores the
    /// events of its `topics`.
    #[must_use]
    pub fn takes_statements(&self) -> bool {
        self.kind.statements && self.topics.is_empty()
    }

    /// Whether it receives the rows of tables, and no events of the application.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        replica::is_kind(self.kind)
    }

    /// Whether it takes events of `topic`.
    #[must_use]
    pub fn takes(&self, topic: &str) -> bool {
        self.filter().matches(topic)
    }

    /// Its topics: exact names for a database, patterns for a sink.
    #[must_use]
    pub fn filter(&self) -> litepost_core::TopicFilter {
        if self.takes_statements() {
            litepost_core::TopicFilter::exact(self.tables.iter().map(|table| &table.name))
        } else {
            // The patterns were read once already.
            litepost_core::TopicFilter::parse(&self.topics).unwrap_or_default()
        }
    }
}

impl Destination {
    /// What it asks of an event's headers.
    #[must_use]
    pub fn header_filter(&self) -> litepost_core::HeaderFilter {
        // The patterns were read once already.
        litepost_core::HeaderFilter::parse(self.headers.iter().map(|(name, pattern)| (name, pattern)))
            .unwrap_or_default()
    }
}
