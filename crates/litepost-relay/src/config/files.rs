//! The outbox files of an app, and the destinations of each.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use litepost::location::PathPattern;

use super::checks;
use super::policy::{DeliveryPolicy, FilePolicy};
use super::replica::ConfiguredReplica;
use super::resolve::{App, AppOutbox, ConfiguredTable, Destination};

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
    pub routes: Vec<(Destination, DeliveryPolicy)>,
}

impl OutboxFile {
    #[doc(hidden)]
    #[must_use]
    pub fn location(&self) -> crate::stores::OutboxLocation {
        crate::stores::OutboxLocation::of(&self.path)
    }
}

impl App {
    /// Its outbox files. In an app with `db_dir` these are the files of the tables that its targets name, and those
    /// in the folder that one of its sinks takes.
    #[must_use]
    pub fn files(&self) -> Vec<OutboxFile> {
        match &self.outbox {
            AppOutbox::Database(path) => {
                let file = |path| OutboxFile {
                    app: self.name.clone(),
                    path,
                    table: None,
                    policy: self.database_policy(),
                    routes: self.destinations.iter().map(|d| (d.clone(), d.policy.clone())).collect(),
                };
                self.pattern
                    .as_ref()
                    .map_or_else(|| vec![path.clone()], PathPattern::files)
                    .into_iter()
                    .map(file)
                    .collect()
            }
            AppOutbox::Folder(folder) => {
                let lookup: Vec<DestinationLookup<'_>> = self.destinations.iter().map(DestinationLookup::new).collect();
                self.tables(folder).into_iter().map(|table| self.table_file(folder, table, &lookup)).collect()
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
                .filter(|topic| !topic.contains('*') && super::table_name(topic).is_ok())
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
            AppOutbox::Database(_) => self.pattern.as_ref().map(PathPattern::files).unwrap_or_default(),
            AppOutbox::Folder(folder) => {
                self.matching(folder).into_iter().map(|name| folder.join(format!("{name}.db"))).collect()
            }
        }
    }

    fn table_file(&self, folder: &Path, table: String, lookup: &[DestinationLookup<'_>]) -> OutboxFile {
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

/// A destination, indexed for matching against many tables.
struct DestinationLookup<'a> {
    destination: &'a Destination,
    filter: litepost_core::TopicFilter,
    tables: HashMap<&'a str, &'a ConfiguredTable>,
}

impl<'a> DestinationLookup<'a> {
    fn new(destination: &'a Destination) -> Self {
        let tables = destination.tables.iter().map(|table| (&*table.name, table)).collect();
        Self { destination, filter: destination.filter(), tables }
    }

    fn takes(&self, topic: &str) -> bool {
        // The same as the filter says, without looking at every table.
        if self.destination.takes_statements() { self.tables.contains_key(topic) } else { self.filter.matches(topic) }
    }
}
