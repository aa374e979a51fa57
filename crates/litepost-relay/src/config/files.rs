//! The outbox files of an app, and the destinations of each.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use litepost::location::PathPattern;
use litepost_core::TopicFilter;

use super::checks;
use super::keys::DeliveryKeys;
use super::policy::{DeliveryPolicy, FilePolicy};
use super::replica::ConfiguredReplica;
use super::resolve::{App, AppOutbox, ConfiguredTable, Destination};
use crate::stores::OutboxLocation;

/// An outbox file and what is delivered from it.
#[derive(Clone)]
pub struct OutboxFile {
    /// The app it belongs to.
    pub app: String,
    /// Where it is.
    pub location: OutboxLocation,
    /// The table whose file it is, in an app with `db_dir`.
    pub table: Option<String>,
    /// The settings of the file as a whole.
    pub policy: FilePolicy,
    /// Its app's `on_copy`.
    pub on_copy: super::OnCopy,
    /// What is delivered from it, with the policy that holds for this file.
    pub routes: Vec<(Destination, DeliveryPolicy)>,
}

impl App {
    /// Its outbox files. In an app with `db_dir` these are the files of the tables that its targets name, and those
    /// in the folder that one of its sinks takes.
    #[must_use]
    pub fn files(&self) -> Vec<OutboxFile> {
        // An unreadable file is included, so that its user reports it.
        self.files_where(|path| litepost::sqloutbox::is_outbox(path).unwrap_or(true))
    }

    /// As [`App::files`], but opens none of them, so it may include other databases of a `db_dir`.
    #[doc(hidden)]
    #[must_use]
    pub fn files_by_name(&self) -> Vec<OutboxFile> {
        self.files_where(|_| true)
    }

    /// `is_outbox` decides about the files of a `db_dir` that only a topic pattern takes.
    fn files_where(&self, is_outbox: fn(PathBuf) -> bool) -> Vec<OutboxFile> {
        match &self.outbox {
            AppOutbox::Database(location) => {
                let database_file = |location| OutboxFile {
                    app: self.name.clone(),
                    on_copy: self.on_copy,
                    location,
                    table: None,
                    policy: self.database_policy(),
                    routes: self
                        .destinations
                        .iter()
                        .map(|destination| (destination.clone(), destination.policy.clone()))
                        .collect(),
                };

                match &self.pattern {
                    Some(pattern) => pattern.files().into_iter().map(OutboxLocation::File).map(database_file).collect(),
                    None => vec![database_file(location.clone())],
                }
            }
            AppOutbox::Folder(folder) => {
                let lookups: Vec<DestinationLookup<'_>> =
                    self.destinations.iter().map(DestinationLookup::new).collect();
                let policies = FilePolicies::of(self);
                let table_file = |table| self.table_file(folder, table, &lookups, &policies);
                self.table_names(folder, is_outbox).into_iter().map(table_file).collect()
            }
        }
    }

    /// Those of its destinations that are replicas.
    #[must_use]
    pub fn replicas(&self) -> &[ConfiguredReplica] {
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

    /// The policy of a database that all tables share: the app's, with the longest `retain_log_days` of any table.
    fn database_policy(&self) -> FilePolicy {
        let app_settings = &self.level.delivery;
        let app_policy = FilePolicy::of(app_settings);
        let tables = self.destinations.iter().flat_map(|destination| destination.tables.iter());
        // `file` holds the table's keys that apply to its whole file.
        let longest_retention_days = tables.map(|table| FilePolicy::of(&table.file).retain_log_days).max();

        FilePolicy {
            retain_log_days: longest_retention_days
                .map_or(app_policy.retain_log_days, |days| days.max(app_policy.retain_log_days)),
            ..app_policy
        }
    }

    /// The tables of a `db_dir`: those that a destination names literally, then the outboxes in `folder` that match a
    /// topic filter.
    fn table_names(&self, folder: &Path, is_outbox: fn(PathBuf) -> bool) -> Vec<String> {
        let mut names: Vec<String> = Vec::new();
        let mut seen_names = HashSet::new();
        let mut add_unique = |name: String| {
            if seen_names.insert(name.clone()) {
                names.push(name);
            }
        };

        for destination in &self.destinations {
            destination.tables.iter().for_each(|table| add_unique(table.name.clone()));
            destination
                .topics
                .iter()
                .filter(|topic| !topic.contains('*') && super::table_name(topic).is_ok())
                .for_each(|topic| add_unique(topic.clone()));
        }

        // Other databases in the folder are ignored.
        for name in self.matching_file_stems(folder) {
            if is_outbox(folder.join(format!("{name}.db"))) {
                add_unique(name);
            }
        }
        names
    }

    /// The names, without `.db`, of the files in `folder` that match a topic filter, even if they hold no outbox yet.
    fn matching_file_stems(&self, folder: &Path) -> Vec<String> {
        let filters: Vec<_> = self.destinations.iter().map(Destination::filter).collect();
        let mut file_stems = checks::files_in(folder);
        file_stems.retain(|name| filters.iter().any(|filter| filter.matches(name)));
        file_stems
    }

    /// Files that may hold events of the app, by their names alone: those that `database` matches as a pattern, and those of a
    /// `db_dir` that a topic pattern takes. Such a file may come while a relay runs.
    #[must_use]
    pub fn candidates(&self) -> Vec<PathBuf> {
        match &self.outbox {
            AppOutbox::Database(_) => self.pattern.as_ref().map_or_default(PathPattern::files),
            AppOutbox::Folder(folder) => {
                self.matching_file_stems(folder).into_iter().map(|name| folder.join(format!("{name}.db"))).collect()
            }
        }
    }

    /// The outbox file of one table in a `db_dir`, with the destinations that take the table.
    fn table_file(
        &self,
        folder: &Path,
        table: String,
        lookups: &[DestinationLookup<'_>],
        policies: &FilePolicies<'_>,
    ) -> OutboxFile {
        let routes = lookups
            .iter()
            .filter(|lookup| lookup.takes_topic(&table))
            .map(|lookup| {
                let policy = lookup.tables.get(&*table).map_or(&lookup.destination.policy, |table| &table.policy);
                (lookup.destination.clone(), policy.clone())
            })
            .collect();

        OutboxFile {
            app: self.name.clone(),
            on_copy: self.on_copy,
            location: OutboxLocation::File(folder.join(format!("{table}.db"))),
            policy: policies.of_table(&table),
            table: Some(table),
            routes,
        }
    }
}

/// The keys of a destination with `topics` that sets a retention.
#[derive(Clone)]
pub(crate) struct TopicRetention {
    pub(super) topics: TopicFilter,
    pub(super) keys: DeliveryKeys,
}

/// The settings of an app's outbox files.
pub(super) struct FilePolicies<'a> {
    app: &'a App,
    /// The settings of a `database`.
    pub(super) shared: FilePolicy,
    /// The inherited keys of each table that a destination lists. Destinations that list the same table agree about its file.
    table_keys: HashMap<&'a str, &'a DeliveryKeys>,
}

impl<'a> FilePolicies<'a> {
    pub(super) fn of(app: &'a App) -> Self {
        let tables = app.destinations.iter().flat_map(|destination| destination.tables.iter());
        let table_keys = tables.map(|table| (&*table.name, &table.file)).collect();
        Self { app, shared: app.database_policy(), table_keys }
    }

    pub(super) fn listed_tables(&self) -> impl Iterator<Item = &str> {
        self.table_keys.keys().copied()
    }

    /// The settings of a file in a `db_dir`: its table's or the app's, with the longest retention of the sinks that take it.
    pub(super) fn of_table(&self, table: &str) -> FilePolicy {
        let keys = self.table_keys.get(table).copied().unwrap_or(&self.app.level.delivery);
        let retentions = self.app.topic_retentions.iter().filter(|retention| retention.topics.matches(table));
        retentions.fold(FilePolicy::of(keys), |policy, retention| policy.with_longer_retention(&retention.keys))
    }
}

/// A destination, indexed for matching against many tables.
struct DestinationLookup<'a> {
    destination: &'a Destination,
    filter: TopicFilter,
    tables: HashMap<&'a str, &'a ConfiguredTable>,
}

impl<'a> DestinationLookup<'a> {
    fn new(destination: &'a Destination) -> Self {
        let tables = destination.tables.iter().map(|table| (&*table.name, table)).collect();
        Self { destination, filter: destination.filter(), tables }
    }

    fn takes_topic(&self, topic: &str) -> bool {
        // For statements, the map gives the same answer as the filter without scanning every table.
        if self.destination.takes_statements() { self.tables.contains_key(topic) } else { self.filter.matches(topic) }
    }
}
