//! The outboxes of one command: the selected files, the configuration of each, and the files that cannot be read.
//!
//! Invariant: a file that may hold an outbox is either selected or listed as unreadable.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litepost::StoreError;
use litepost::location::PathPattern;
use litepost_core::{HintScope, hint};
use litepost_relay::config::{App, AppOutbox, Config, Destination, OutboxFile};
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{self, CommandSelector, Operation};

use super::OutboxSource;
use super::settings::{ConnectedFiles, DopplerWait, FlagSettings};
use crate::failure::CommandError;
use crate::output::harmless;
use crate::{report, store};

/// The outboxes that the arguments select.
pub(crate) struct OutboxSelection {
    pub(crate) source: OutboxSource,
    /// The scope of the hints about these outboxes.
    pub(crate) scope: HintScope,
    /// A file that two apps share is listed for each.
    outboxes: Vec<SelectedOutbox>,
    unreadable: Vec<UnreadableFile>,
    flag_settings: FlagSettings,
    connected_files: ConnectedFiles,
    doppler_wait: DopplerWait,
}

/// One outbox, with its configuration if that is known.
pub(crate) struct SelectedOutbox {
    /// As the arguments spell it, which may differ from the path in `configured`.
    pub(crate) location: OutboxLocation,
    pub(crate) configured: Option<OutboxFile>,
}

/// A file of a folder or a pattern that may hold an outbox.
pub(crate) struct UnreadableFile {
    pub(crate) path: PathBuf,
    pub(crate) error: StoreError,
    pub(crate) configured: Option<OutboxFile>,
}

impl SelectedOutbox {
    /// Whether it is a table of a `db_dir`, whose files depend on each other. Without a configuration, it may be one.
    pub(crate) fn is_table(&self) -> bool {
        self.configured.as_ref().is_none_or(|file| file.table.is_some())
    }

    /// The destination of this name, if the configuration delivers this outbox to it.
    pub(crate) fn route(&self, name: &str) -> Option<&Destination> {
        let routes = &self.configured.as_ref()?.routes;
        routes.iter().map(|(destination, _)| destination).find(|destination| *destination.name == *name)
    }

    pub(crate) fn warn_if_copy(&self) {
        let on_copy = self.configured.as_ref().map(|file| file.on_copy);
        crate::copies::warn_if_copy(&self.location, || {
            on_copy.unwrap_or_else(|| super::on_copy_of(&self.location, None))
        });
    }

    fn app(&self) -> Option<&str> {
        self.configured.as_ref().map(|file| file.app.as_str())
    }
}

pub(crate) fn locations(outboxes: &[&SelectedOutbox]) -> Vec<OutboxLocation> {
    outboxes.iter().map(|outbox| outbox.location.clone()).collect()
}

impl OutboxSelection {
    /// Lists the outboxes of `source`.
    pub(crate) fn list(source: OutboxSource, scope: HintScope) -> Result<Self, CommandError> {
        let mut selection = Self {
            source,
            scope,
            outboxes: Vec::new(),
            unreadable: Vec::new(),
            flag_settings: FlagSettings::default(),
            connected_files: ConnectedFiles::default(),
            doppler_wait: DopplerWait::default(),
        };
        selection.list_again()?;
        Ok(selection)
    }

    /// Lists the outboxes as they are now, because the files of a pattern or a `db_dir` come and go.
    pub(crate) fn list_again(&mut self) -> Result<(), CommandError> {
        match &self.source {
            OutboxSource::Database(location) => {
                self.outboxes = vec![SelectedOutbox { location: location.clone(), configured: None }];
            }
            OutboxSource::Folder(folder) => (self.outboxes, self.unreadable) = list_folder(folder)?,
            OutboxSource::Config(config) => {
                let select =
                    |file: OutboxFile| SelectedOutbox { location: file.location.clone(), configured: Some(file) };
                self.outboxes = config.files().into_iter().map(select).collect();
            }
        }
        Ok(())
    }

    /// If `--database` is a pattern, selects the files that match, and returns the pattern. Fails if none matches.
    pub(crate) fn expand_pattern(&mut self) -> Result<Option<PathBuf>, CommandError> {
        let OutboxSource::Database(OutboxLocation::File(path)) = &self.source else { return Ok(None) };
        let Some(pattern) = PathPattern::new(Path::new(""), path) else { return Ok(None) };

        let select = |path| SelectedOutbox { location: OutboxLocation::File(path), configured: None };
        self.outboxes = pattern.files().into_iter().map(select).collect();
        if self.outboxes.is_empty() {
            return Err(CommandError::user(format!("no file matches {}", path.display()), "check the pattern"));
        }
        Ok(Some(path.clone()))
    }

    /// Leaves out the files of a pattern that have no outbox or cannot be read, and warns of every file that is left out.
    pub(crate) fn skip_unusable(&mut self) {
        self.warn_of_unreadable();

        let OutboxSource::Config(config) = &mut self.source else { return };
        for outbox in std::mem::take(&mut self.outboxes) {
            let pattern_app = config.apps.iter_mut().find(|app| app.is_pattern() && outbox.app() == Some(&app.name));
            let Some((app, path, error)) = pattern_app
                .and_then(|app| Some((app, outbox.location.file()?.to_owned(), lasting_error(&outbox.location)?)))
            else {
                self.outboxes.push(outbox);
                continue;
            };

            warn_of_skipped_file(&path, &error, &self.scope);
            app.skip_file(path.clone());
            if !matches!(error, StoreError::NotMigrated | StoreError::Missing { .. }) {
                self.unreadable.push(UnreadableFile { path, error, configured: outbox.configured });
            }
        }
    }

    /// Warns of each file that is left out because it cannot be read.
    pub(crate) fn warn_of_unreadable(&self) {
        self.unreadable.iter().for_each(|file| warn_of_skipped_file(&file.path, &file.error, &self.scope));
    }

    /// Gives the files that a flag selects their settings from a configuration, by default that of the working folder.
    pub(super) fn find_settings(&mut self, config_path: Option<&Path>, doppler_wait: DopplerWait) {
        if self.config().is_some() {
            return;
        }

        self.doppler_wait = doppler_wait;
        self.flag_settings = FlagSettings::load(config_path, self.database(), doppler_wait);
        for outbox in &mut self.outboxes {
            outbox.configured = self.flag_settings.file_at(&outbox.location);
        }
        for file in &mut self.unreadable {
            file.configured = self.flag_settings.file_at(&OutboxLocation::File(file.path.clone()));
        }
    }

    /// Warns with `consequence` if a flag selects the files, and the configuration that may serve them cannot be loaded.
    /// A URL is also reported if the configuration lacks it, because one outbox can have many.
    pub(crate) fn warn_of_missing_settings(&self, consequence: &str) {
        self.flag_settings.warn_if_broken(consequence);
        if let [SelectedOutbox { location, configured: None }] = &self.outboxes[..]
            && location.file().is_none()
        {
            self.flag_settings.warn_of_unknown_url(location, consequence);
        }
    }

    /// Warns with `consequence` if a flag selects the files, and their connections were needed but could not be loaded.
    pub(crate) fn warn_of_missing_connections(&self, consequence: &str) {
        if let Some(config) = self.flag_settings.config().filter(|_| self.connected_files.has_failed()) {
            report::warning(
                &harmless(&format!("the connections of {} cannot be loaded, so {consequence}", config.source.name())),
                &hint!("run `litepost check`; if Doppler is slow, give a longer --timeout").render(&self.scope),
            );
        }
    }

    /// Warns if a flag selects several files, and the configuration that may order them cannot be loaded.
    pub(crate) fn warn_of_unknown_table_order(&self) {
        if self.outboxes.len() > 1 {
            self.flag_settings
                .warn_if_broken("the order of the tables is not known, and a later one may overtake an earlier one");
        }
    }

    /// The configuration, if it selects the outboxes.
    pub(crate) fn config(&self) -> Option<&Config> {
        if let OutboxSource::Config(config) = &self.source { Some(config) } else { None }
    }

    /// The configuration that the outboxes have their settings from, also if a flag selects them.
    pub(crate) fn settings(&self) -> Option<&Config> {
        self.config().or(self.flag_settings.config())
    }

    /// The app that `outbox` belongs to.
    pub(crate) fn app_of(&self, outbox: &SelectedOutbox) -> Option<&App> {
        self.settings()?.apps.iter().find(|app| outbox.app() == Some(&app.name))
    }

    /// The value of `--database`, unless it is a folder.
    pub(crate) fn database(&self) -> Option<&OutboxLocation> {
        if let OutboxSource::Database(location) = &self.source { Some(location) } else { None }
    }

    /// The configuration of `outbox` and its destination `name`, with resolved connections. Only this reads secrets.
    pub(crate) fn connect_route(
        &self,
        outbox: &SelectedOutbox,
        name: &str,
    ) -> Result<Option<(&OutboxFile, &Destination)>, CommandError> {
        // A configuration that could not be loaded is loaded again, for its error.
        let config_path = match self.settings() {
            Some(_) if outbox.route(name).is_none() => return Ok(None),
            Some(config) => config.source.path.as_deref(),
            None => self.flag_settings.broken_path(),
        };
        let Some(config_path) = config_path else { return Ok(None) };

        let files = self.connected_files.load(config_path, self.database(), self.doppler_wait)?;
        let file = outbox.configured.as_ref().and_then(|file| files.get(&(file.app.clone(), file.location.clone())));
        let route = file.and_then(|file| file.routes.iter().find(|(destination, _)| *destination.name == *name));
        Ok(file.zip(route.map(|(destination, _)| destination)))
    }

    /// The name and the pattern of each configured app that has one.
    pub(crate) fn patterns(&self) -> impl Iterator<Item = (&str, &Path)> {
        self.config().into_iter().flat_map(|config| &config.apps).filter_map(|app| match &app.outbox {
            AppOutbox::Database(pattern) if app.is_pattern() => Some((app.name.as_str(), pattern.file()?)),
            _ => None,
        })
    }

    /// The outboxes, once for each app that has them.
    pub(crate) fn each_outbox(&self) -> &[SelectedOutbox] {
        &self.outboxes
    }

    /// The outboxes, once each.
    pub(crate) fn distinct(&self) -> Vec<&SelectedOutbox> {
        without_repeats(self.outboxes.iter())
    }

    /// The locations of the outboxes.
    pub(crate) fn files(&self) -> Vec<OutboxLocation> {
        locations(&self.distinct())
    }

    /// The configuration of each outbox that has one.
    pub(crate) fn outboxes(&self) -> Vec<OutboxFile> {
        self.outboxes.iter().filter_map(|outbox| outbox.configured.clone()).collect()
    }

    /// The outboxes that exist. A single one is kept, so that the command reports that it is missing.
    pub(crate) fn existing(&self) -> Vec<&SelectedOutbox> {
        let mut outboxes = self.distinct();
        if outboxes.len() > 1 {
            outboxes.retain(|outbox| outbox.location.exists());
        }
        outboxes
    }

    /// The outboxes that know a destination, in the configured order of its tables. Fails if none does. For a configured
    /// destination, only the outboxes of its app are opened.
    pub(crate) fn of_destination(&self, name: &str) -> Result<Vec<&SelectedOutbox>, CommandError> {
        let (outboxes, known_names) = self.search_destination(name)?;
        if outboxes.is_empty() { Err(unknown_destination_error(name, known_names)) } else { Ok(outboxes) }
    }

    /// As [`OutboxSelection::of_destination`], but there may be none.
    pub(crate) fn opened_for(&self, name: &str) -> Result<Vec<&SelectedOutbox>, CommandError> {
        self.search_destination(name).map(|(outboxes, _)| outboxes)
    }

    /// The outboxes that know a destination, and the names of all destinations in those that were searched.
    fn search_destination(&self, name: &str) -> Result<(Vec<&SelectedOutbox>, BTreeSet<String>), CommandError> {
        let routed_outbox = self.outboxes.iter().find(|outbox| outbox.route(name).is_some());
        let own_app = routed_outbox.and_then(SelectedOutbox::app).filter(|_| self.config().is_some());
        let is_candidate = |outbox: &&SelectedOutbox| {
            (own_app.is_none() || outbox.app() == own_app) && (self.outboxes.len() == 1 || outbox.location.exists())
        };
        let candidates = without_repeats(self.outboxes.iter().filter(is_candidate));

        let mut outboxes = Vec::new();
        let mut known_names = BTreeSet::new();
        for &outbox in &candidates {
            match store::read(&outbox.location, operations::destinations) {
                Ok(names) => {
                    outboxes.extend(names.iter().any(|known_name| known_name == name).then_some(outbox));
                    known_names.extend(names);
                }
                // The command meets this error again at the tenant's turn, and then goes on with the others.
                Err(_) if candidates.len() > 1 && !outbox.is_table() => outboxes.push(outbox),
                Err(failure) => return Err(failure),
            }
        }

        let tables = routed_outbox.and_then(|outbox| outbox.route(name)).map_or(&[][..], |route| &route.tables);
        outboxes.sort_by_cached_key(|outbox| {
            let own_table = outbox.configured.as_ref().and_then(|file| file.table.as_ref());
            tables.iter().position(|table| Some(&table.name) == own_table).unwrap_or(tables.len())
        });
        Ok((outboxes, known_names))
    }

    /// The tenants' and tables' files that are configured for a destination, but are not among those that a relay has `opened` for it.
    pub(crate) fn unopened(&self, name: &str, opened: &[&SelectedOutbox]) -> Vec<&SelectedOutbox> {
        let opened_names: BTreeSet<&OutboxLocation> = opened.iter().map(|outbox| &outbox.location).collect();
        without_repeats(self.outboxes.iter().filter(|outbox| {
            outbox.route(name).is_some()
                && (outbox.is_table() || self.app_of(outbox).is_some_and(App::is_pattern))
                && !opened_names.contains(&outbox.location)
                && outbox.location.exists()
        }))
    }

    /// The files that were left out because they cannot be read.
    pub(crate) fn unreadable(&self) -> &[UnreadableFile] {
        &self.unreadable
    }

    /// Their locations, for a command that examines them too.
    pub(crate) fn unreadable_files(&self) -> impl Iterator<Item = OutboxLocation> {
        self.unreadable.iter().map(|file| OutboxLocation::File(file.path.clone()))
    }

    /// Those of them that belong to the same app or folder as `outboxes`.
    pub(crate) fn unreadable_beside(&self, outboxes: &[&SelectedOutbox]) -> Vec<&UnreadableFile> {
        let apps: BTreeSet<&str> = outboxes.iter().filter_map(|outbox| outbox.app()).collect();
        let is_beside = |file: &&UnreadableFile| {
            self.config().is_none() || file.configured.as_ref().is_some_and(|file| apps.contains(&*file.app))
        };
        self.unreadable.iter().filter(is_beside).collect()
    }

    /// Refuses a selector that cannot match, and warns about names that are unknown.
    pub(crate) fn check_selector(&self, selector: CommandSelector<'_>) -> Result<(), CommandError> {
        let effect = match selector {
            CommandSelector::Events(_) => "the command continues, but no current event is affected",
            _ => "this filter matches nothing now",
        };

        let stores: Vec<_> = self.existing().iter().map(|outbox| outbox.location.store()).collect();
        match selector.check(&stores.iter().map(AsRef::as_ref).collect::<Vec<_>>()) {
            Ok(warnings) => {
                for warning in warnings {
                    report::say(&format!("warning: {warning}\n  hint: check the spelling; {effect}"));
                }
            }
            Err(error @ StoreError::Refused { .. }) => return Err(error.into()),
            // The command itself reports a file that cannot be read.
            Err(_) => {}
        }
        Ok(())
    }

    /// Applies [`OutboxSelection::check_selector`] to what `operation` selects.
    pub(crate) fn check_operation(&self, operation: &Operation) -> Result<(), CommandError> {
        operation.with_selector(|selector| self.check_selector(selector)).unwrap_or(Ok(()))
    }
}

fn warn_of_skipped_file(path: &Path, error: &StoreError, scope: &HintScope) {
    report::say(&harmless(&format!("warning: {}", describe_skipped_file(path, error, scope))));
}

/// Why a file is left out, and for one of an older format the command that upgrades it.
pub(crate) fn describe_skipped_file(path: &Path, error: &StoreError, scope: &HintScope) -> String {
    let name = path.display().to_string();
    if matches!(error, StoreError::SchemaOlder { .. }) {
        format!("skipping {name}: {error}; {}", error.hint().about(&name).render(scope))
    } else {
        format!("skipping {name}: {error}")
    }
}

fn without_repeats<'a>(outboxes: impl Iterator<Item = &'a SelectedOutbox>) -> Vec<&'a SelectedOutbox> {
    let mut seen_names = BTreeSet::new();
    outboxes.filter(|outbox| seen_names.insert(&outbox.location)).collect()
}

/// The databases of a folder that hold an outbox, litepost's or sqloutbox's, and those that cannot be read.
fn list_folder(folder: &Path) -> Result<(Vec<SelectedOutbox>, Vec<UnreadableFile>), CommandError> {
    let entries = std::fs::read_dir(folder).map_err(|error| {
        let message = format!("{} cannot be read: {error}", folder.display());
        CommandError::user(message, "check the path and the permissions")
    })?;
    let mut databases: Vec<PathBuf> = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "db") && path.is_file())
        .collect();
    databases.sort();

    let mut outboxes = Vec::new();
    let mut unreadable = Vec::new();
    for path in databases {
        match litepost::sqloutbox::is_outbox(&path) {
            Ok(true) => outboxes.push(SelectedOutbox { location: OutboxLocation::File(path), configured: None }),
            Ok(false) => {}
            Err(error) => unreadable.push(UnreadableFile { path, error, configured: None }),
        }
    }
    Ok((outboxes, unreadable))
}

/// Why an outbox cannot be read, unless that may soon pass.
pub(crate) fn lasting_error(location: &OutboxLocation) -> Option<StoreError> {
    // SQLite deletes the -wal of an empty file, which its creator may be about to use.
    if location.file().is_some_and(|path| path.metadata().is_ok_and(|metadata| metadata.len() == 0)) {
        return Some(StoreError::NotMigrated);
    }
    location.store().read(|_| Ok(())).err().filter(|error| !error.is_transient())
}

fn unknown_destination_error(name: &str, known_names: BTreeSet<String>) -> CommandError {
    let hint = if known_names.is_empty() {
        "start the relay once to register its destinations".to_owned()
    } else {
        let names = Vec::from_iter(known_names).join(", ");
        format!("use one of {names}, or start the relay to register a new destination")
    };
    CommandError::user(format!("no outbox has a destination {name}"), hint)
}
