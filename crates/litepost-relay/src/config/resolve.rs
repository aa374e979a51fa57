//! From what a configuration says to what it means: destinations with their policies, outbox files, and everything
//! that cannot be.
//!
//! Called by `load.rs` after `spec.rs`. Invariant: a [`super::Config`] exists only when no error was found.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::build_context::BuildContext;
use super::checks;
use super::connection;
use super::keys::{Delivery, RetryKeys};
use super::policy::{self, FilePolicy, Policy};
use super::problem::Problem;
use super::replica::{self, Replica};
use super::spec::{AppSpec, Level, TargetSpec};
use crate::sink::{SinkFactory, SinkType};
use litepost::location::Pattern;
use litepost::location::database_path;

/// An application: where its events are, and where they go.
#[derive(Clone)]
pub struct App {
    /// Its name.
    pub name: String,
    /// Where its events are.
    pub outbox: Outbox,
    /// Where they go.
    pub destinations: Vec<Destination>,
    pub(crate) level: Level,
    pub(crate) changes: super::keys::ChangeKeys,
    pub(crate) change_format: super::keys::ChangeFormatKeys,
    /// Set if `database` has wildcards.
    pub(crate) pattern: Option<Pattern>,
    /// Set if `database` is a PostgreSQL URL.
    pub(crate) postgres: Option<crate::stores::PostgresUrl>,
    /// `sleep`, unless `database` is a PostgreSQL URL.
    pub(crate) file_sleep_ms: Option<i64>,
    pub(crate) unrouted: super::keys::UnroutedKeys,
    pub(crate) limits: super::keys::LimitKeys,
    pub(crate) replicas: Vec<Replica>,
}

/// Where an application keeps its events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outbox {
    /// In its own database, or in each database that a pattern matches; see [`App::is_pattern`]. For PostgreSQL, the
    /// "path" is the URL without its password.
    Database(PathBuf),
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
    pub settings: u64,
    /// The patterns of `topics`; empty for a database without `events_table`.
    pub topics: Vec<String>,
    /// The names and patterns of `headers`; empty when it takes any.
    pub headers: Vec<(String, String)>,
    /// The tables of a database; empty for a sink.
    pub tables: Arc<[Table]>,
    /// What holds for it.
    pub policy: Policy,
}

/// A table of a database target.
#[derive(Clone, Debug)]
pub struct Table {
    /// Its name, which is the topic of its events.
    pub name: String,
    /// What holds for its events; differs from the target's only in an app with `db_dir`.
    pub policy: Policy,
    pub(crate) file: Delivery,
}

impl Table {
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
    mut specs: Vec<AppSpec>,
    folder: &Path,
    masks: &[(String, String)],
    environment: &BTreeMap<String, String>,
    skip_connections: bool,
    problems: &mut Vec<Problem>,
) -> Vec<App> {
    for spec in &mut specs {
        super::postgres::take_url(spec, folder, problems);
        let file = spec.keys.database.as_mut().filter(|_| spec.postgres.is_none());
        for given in [file, spec.keys.db_dir.as_mut()].into_iter().flatten() {
            match database_path(&given.value) {
                Ok(path) => given.value = path,
                // Without a span: the quoted line could show a password.
                Err(why) => {
                    problems.push(Problem::error(&given.key, format!("{}: {why}", given.key)));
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
    let context = BuildContext { folder, masks, skip: skip_connections, environment };
    let placed = told_of_place(problems);
    let apps: Vec<App> = specs.iter().filter_map(|spec| app(spec, &placed, &context, problems)).collect();
    super::postgres::check(&specs, problems);
    checks::shared_files(&specs, folder, problems);
    checks::patterns_apart(&specs, folder, problems);
    checks::targets_apart(&specs, folder, problems);
    checks::unlisted_tables(&specs, folder, problems);
    apps
}

/// The apps whose `database` or `db_dir` cannot be read, or has a slip in its key: that was reported where it stands.
fn told_of_place(problems: &[Problem]) -> HashSet<String> {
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
    problems: &mut Vec<Problem>,
) -> Option<App> {
    checks::app(spec, problems);
    let outbox = match (&spec.keys.database, &spec.keys.db_dir) {
        (Some(database), None) if spec.postgres.is_some() => Some(Outbox::Database(PathBuf::from(&database.value))),
        (Some(database), None) => Some(Outbox::Database(context.folder.join(&database.value))),
        (None, Some(folder)) => Some(Outbox::Folder(context.folder.join(&folder.value))),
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
                    Problem::error(&spec.path, format!("{} has no outbox location", spec.path))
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
    let (mut destinations, replicas) = destinations(spec, minutes, context, problems);
    super::copies::attach(spec, &mut destinations);
    let pattern = spec.database_file().and_then(|given| Pattern::new(context.folder, Path::new(&given.value)));
    Some(App {
        name: spec.name.clone(),
        changes: spec.changes.clone(),
        pattern,
        postgres: spec.postgres.clone(),
        file_sleep_ms: spec.database_file().and(spec.server.sleep.as_ref()).and_then(|sleep| sleep.value.0),
        outbox: outbox?,
        destinations,
        level: spec.level.clone(),
        unrouted: spec.unrouted.clone(),
        change_format: spec.change_format.clone(),
        limits: spec.limits.clone(),
        replicas,
    })
}

/// All destinations of an app, and the details of those that are replicas.
fn destinations(
    app: &AppSpec,
    minutes: bool,
    context: &BuildContext<'_>,
    problems: &mut Vec<Problem>,
) -> (Vec<Destination>, Vec<Replica>) {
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
    problems: &mut Vec<Problem>,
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
            let (delivery, retry) =
                inherit(&table.level, &Level { delivery: delivery.clone(), retry: retry.clone(), ..Level::default() });
            if !table.level.delivery.given().is_empty() || table.level.retry != RetryKeys::default() {
                policy::impossible(&delivery, &retry, minutes, problems);
            }
            Table { name: table.name.clone(), policy: Policy::of(&delivery, &retry, minutes), file: delivery }
        })
        .collect();
    let name: Arc<str> = format!("{}.{}", app.name, target.name).into();
    let built = connection::build(kind, &name, app, target, context, problems)?;
    let (factory, settings) =
        super::receiver::attach(super::keyed::apply(built, app, target, problems), kind, app, target);
    let mut policy = Policy::of(&delivery, &retry, minutes);
    super::webhook::extend_timeout(target, &delivery, &mut policy);
    if factory.needs_watermark()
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
    Some(Destination { name, short, kind, factory, settings, topics, headers, tables, policy })
}

fn topics(target: &TargetSpec) -> Vec<String> {
    if target.takes_statements() {
        return Vec::new();
    }
    target.keys.topics.as_ref().map_or_else(|| vec!["*".to_owned()], |given| given.value.0.clone())
}

/// The nearest wins, key by key.
fn inherit(near: &Level, far: &Level) -> (Delivery, RetryKeys) {
    (near.delivery.clone().or(&far.delivery), near.retry.clone().or(&far.retry))
}

/// An outbox file and what is delivered from it.
#[derive(Clone)]
pub struct OutboxFile {
    /// The app it belongs to.
    pub app: String,
    /// The file, or the PostgreSQL URL without its password.
    pub path: PathBuf,
    /// The table whose file it is, in an app with `db_dir`.
    pub table: Option<String>,
    /// What holds for it.
    pub policy: FilePolicy,
    /// What is delivered from it, with the policy that holds for this file.
    pub routes: Vec<(Destination, Policy)>,
}

impl OutboxFile {
    #[doc(hidden)]
    #[must_use]
    pub fn location(&self) -> crate::stores::Location {
        crate::stores::Location::of(&self.path)
    }
}

impl App {
    /// Its outbox files. In an app with `db_dir` these are the files of the tables that its targets name, and those
    /// in the folder that one of its sinks takes.
    #[must_use]
    pub fn files(&self) -> Vec<OutboxFile> {
        match &self.outbox {
            Outbox::Database(path) => {
                let file = |path| OutboxFile {
                    app: self.name.clone(),
                    path,
                    table: None,
                    policy: self.database_policy(),
                    routes: self.destinations.iter().map(|d| (d.clone(), d.policy.clone())).collect(),
                };
                self.pattern.as_ref().map_or_else(|| vec![path.clone()], Pattern::files).into_iter().map(file).collect()
            }
            Outbox::Folder(folder) => {
                let lookup: Vec<Lookup<'_>> = self.destinations.iter().map(Lookup::new).collect();
                self.tables(folder).into_iter().map(|table| self.table_file(folder, table, &lookup)).collect()
            }
        }
    }

    /// Those of its destinations that are replicas.
    #[must_use]
    pub fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// Whether `database` is a pattern, so that its files come and go.
    #[must_use]
    pub fn is_pattern(&self) -> bool {
        self.pattern.is_some()
    }

    /// Leaves a file that the pattern matches out of [`App::files`].
    pub fn skip_file(&mut self, path: PathBuf) {
        if let Some(pattern) = &mut self.pattern {
            pattern.skipped.insert(path);
        }
    }

    /// What holds for the one file of all tables: receipts stay as long as any of them asks for.
    fn database_policy(&self) -> FilePolicy {
        let policy = FilePolicy::of(&self.level.delivery);
        let tables = self.destinations.iter().flat_map(|destination| destination.tables.iter());
        let longest = tables.map(|table| FilePolicy::of(&table.file).retain_log_days).max();
        FilePolicy {
            retain_log_days: longest.map_or(policy.retain_log_days, |days| days.max(policy.retain_log_days)),
            ..policy
        }
    }

    fn tables(&self, folder: &Path) -> Vec<String> {
        let mut names: Vec<String> = Vec::new();
        let mut seen = HashSet::new();
        let mut add = |name: String| {
            if seen.insert(name.clone()) {
                names.push(name);
            }
        };
        for destination in &self.destinations {
            destination.tables.iter().for_each(|table| add(table.name.clone()));
            destination
                .topics
                .iter()
                .filter(|topic| !topic.contains('*') && super::spec::table_name(topic).is_ok())
                .for_each(|topic| add(topic.clone()));
        }
        // Other databases in the folder are nobody's business here. One that cannot be read is met again, and told, by whoever uses it.
        for name in self.matching(folder) {
            if litepost::sqloutbox::is_outbox(folder.join(format!("{name}.db"))).unwrap_or(true) {
                add(name);
            }
        }
        names
    }

    /// The tables of the files in the folder that a pattern takes, whether they hold an outbox or not yet.
    fn matching(&self, folder: &Path) -> Vec<String> {
        let filters: Vec<_> = self.destinations.iter().map(Destination::filter).collect();
        let mut found = checks::files_in(folder);
        found.retain(|name| filters.iter().any(|filter| filter.matches(name)));
        found
    }

    /// Files that may hold events of the app, by their names alone: those that `database` matches as a pattern, and those of a
    /// `db_dir` that a topic pattern takes. Such a file may come while a relay runs.
    #[must_use]
    pub fn candidates(&self) -> Vec<PathBuf> {
        match &self.outbox {
            Outbox::Database(_) => self.pattern.as_ref().map(Pattern::files).unwrap_or_default(),
            Outbox::Folder(folder) => {
                self.matching(folder).into_iter().map(|name| folder.join(format!("{name}.db"))).collect()
            }
        }
    }

    fn table_file(&self, folder: &Path, table: String, lookup: &[Lookup<'_>]) -> OutboxFile {
        let listed = lookup.iter().find_map(|found| found.tables.get(&*table));
        let routes = lookup
            .iter()
            .filter(|found| found.takes(&table))
            .map(|found| {
                let policy = found.tables.get(&*table).map_or(&found.destination.policy, |table| &table.policy);
                (found.destination.clone(), policy.clone())
            })
            .collect();
        OutboxFile {
            app: self.name.clone(),
            path: folder.join(format!("{table}.db")),
            policy: FilePolicy::of(listed.map_or(&self.level.delivery, |t| &t.file)),
            table: Some(table),
            routes,
        }
    }
}

/// A destination with what is looked up in it for every table.
struct Lookup<'a> {
    destination: &'a Destination,
    filter: litepost_core::TopicFilter,
    tables: HashMap<&'a str, &'a Table>,
}

impl<'a> Lookup<'a> {
    fn new(destination: &'a Destination) -> Self {
        let tables = destination.tables.iter().map(|table| (&*table.name, table)).collect();
        Self { destination, filter: destination.filter(), tables }
    }

    fn takes(&self, topic: &str) -> bool {
        // The same as the filter says, without looking at every table.
        if self.destination.takes_statements() { self.tables.contains_key(topic) } else { self.filter.matches(topic) }
    }
}

impl Destination {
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
