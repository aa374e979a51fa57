//! Finds the replicas that a command is about.
//!
//! SOURCE and TARGET become a configuration with one replica, so both forms of the command run the same code.

use std::path::Path;

use litepost_relay::config::{
    App, AppBuilder, AppOptions as _, Config, ConfigBuilder, ConfigError, LoadPurpose, is_pattern,
};
use litepost_relay::config::{
    ConfiguredReplica, ConversionOptions as _, ReplicaBuilder, ReplicaOptions as _, SourceOptions as _,
};
use litepost_relay::replica::{self, ReplicationOptions};
use litepost_replicate::destination::TargetAddress;
use litepost_replicate::{MaxBacklog, TimeZones};

use super::ReplicateCommand;
use super::stored::{StoredReplicaOptions, has_content};
use crate::args::SourceOrTarget;
use crate::failure::CommandError;
use crate::output::harmless;
use crate::replicas::some_of;
use crate::{filesystem, places, report};

/// The app of a replica that is not in a configuration file.
const APP: &str = "replica";
/// Keeps a password out of the process list.
const TARGET_VARIABLE: &str = "LITEPOST_TARGET";

/// A configuration whose only destinations are the selected replicas.
pub(super) fn config(command: &ReplicateCommand) -> Result<Config, CommandError> {
    match command.database() {
        Some(source) => from_arguments(command, source),
        None => declared(command, LoadPurpose::Deliver),
    }
}

/// The replicas that are among the destinations of `config`.
pub(super) fn replicas(config: &Config) -> Vec<ConfiguredReplica> {
    let is_kept =
        |app: &App, replica: &ConfiguredReplica| app.destinations.iter().any(|kept| kept.name == replica.name);
    config
        .apps
        .iter()
        .flat_map(|app| app.replicas().iter().filter(move |replica| is_kept(app, replica)))
        .cloned()
        .collect()
}

/// One replica for each file that an action applies to: all, or the one that `--source` names.
pub(super) fn sources(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
) -> Result<Vec<ConfiguredReplica>, CommandError> {
    let mut sources = Vec::new();
    for replica in replicas {
        let files = replica.sources().into_iter().filter(|file| !replica.is_pattern() || has_content(&file.database));
        sources.extend(files.map(|file| (file.source.clone(), file)));
    }
    chosen(command, sources, |file| &file.database)
}

/// Those of the named `sources` that `--source` selects by name or path. Fails if there are none.
pub(super) fn chosen<T>(
    command: &ReplicateCommand,
    sources: Vec<(Option<String>, T)>,
    path: fn(&T) -> &Path,
) -> Result<Vec<T>, CommandError> {
    let names: Vec<String> = sources.iter().filter_map(|(name, _)| name.clone()).collect();
    let selected = sources.into_iter().filter(|(name, file)| {
        command.source.as_ref().is_none_or(|given| name.as_ref() == Some(given) || path(file) == Path::new(given))
    });
    let selected: Vec<T> = selected.map(|(_, source)| source).collect();
    match &command.source {
        _ if !selected.is_empty() => Ok(selected),
        Some(name) => {
            let hint = if names.is_empty() {
                "there are no named sources".to_owned()
            } else {
                format!("the sources are {}", some_of(&names))
            };
            Err(CommandError::user(format!("there is no file for the source {}", harmless(name)), hint))
        }
        None => Err(CommandError::user(
            "no database matches the pattern",
            "check the path; `*` matches within one directory",
        )),
    }
}

pub(super) fn no_target() -> CommandError {
    CommandError::user("there is no target", format!("add a URL or a file after the source, or set {TARGET_VARIABLE}"))
}

/// Applies `--overwrite` to a replica, for this command only.
pub(super) fn overwrite(command: &ReplicateCommand, replicas: &mut [ConfiguredReplica]) -> Result<(), CommandError> {
    if command.database().is_none() && !(command.repair || command.cutover) {
        return Err(CommandError::user(
            "with a configuration, --overwrite works only with --repair or --cutover",
            "set `overwrite = true` for the replica in the configuration",
        ));
    }
    let [replica] = replicas else {
        return Err(CommandError::user("--overwrite would apply to several replicas", "select one with --name"));
    };
    if replica.source_column.is_some() {
        return Err(CommandError::user(
            "--overwrite could erase the data of other sources",
            "--repair needs no such flag",
        ));
    }
    replica.replication = replica.replication.take().map(replica::Replication::overwriting);
    Ok(())
}

/// Whether `--name` selects a replica; without the flag, all are selected.
fn matches_name(command: &ReplicateCommand, full: &str) -> bool {
    command.name.as_deref().is_none_or(|name| name == full || full.split_once('.').is_some_and(|(_, own)| own == name))
}

/// The configuration file, without its other destinations.
pub(super) fn declared(command: &ReplicateCommand, purpose: LoadPurpose) -> Result<Config, CommandError> {
    let mut config = match places::config(command.config.as_deref(), purpose) {
        Err(CommandError::Config(error)) if matches!(*error, ConfigError::NotFound { .. }) => {
            return Err(CommandError::user(
                "there is no source and no configuration file",
                "run `litepost replicate SOURCE TARGET`, or pass a configuration with --config",
            ));
        }
        loaded => loaded?,
    };
    report::findings(&config.source, &config.warnings);
    let known: Vec<String> =
        config.apps.iter().flat_map(App::replicas).map(|replica| replica.name.to_string()).collect();
    for app in &mut config.apps {
        app.destinations.retain(|destination| destination.is_replica() && matches_name(command, &destination.name));
    }
    config.apps.retain(|app| !app.destinations.is_empty());
    // These belong to `litepost run`. A second heartbeat would hide its failure.
    (config.admin.listen, config.admin.heartbeat_url) = (None, None);
    match (&command.name, known.is_empty()) {
        (_, true) => Err(CommandError::user(
            format!("{} declares no replica", config.source.name()),
            "add [app.NAME.replica.R], or run `litepost replicate SOURCE TARGET`",
        )),
        (Some(name), _) if config.apps.is_empty() => Err(CommandError::user(
            format!("the configuration has no replica {}", harmless(name)),
            format!("use one of: {}", known.join(", ")),
        )),
        _ => Ok(config),
    }
}

/// TARGET as it was given, and parsed.
pub(super) fn target(command: &ReplicateCommand) -> Result<Option<(String, TargetAddress)>, CommandError> {
    let variable = || std::env::var(TARGET_VARIABLE).ok().filter(|text| !text.is_empty());
    let given =
        if let Some(SourceOrTarget::Target(url)) = &command.first { Some(url) } else { command.target.as_ref() };
    let Some(text) = given.map(|target| target.0.clone()).or_else(variable) else { return Ok(None) };
    let address = TargetAddress::parse(&text)?;
    Ok(Some((text, address)))
}

/// The full name that `--name` gives, or else the target.
pub(super) fn name(command: &ReplicateCommand, target: Option<&TargetAddress>) -> Option<String> {
    let name = command.name.clone().or_else(|| target.map(replica::default_name))?;
    Some(if name.contains('.') { name } else { format!("{APP}.{name}") })
}

/// The names of the replicas that have triggers in `source`.
pub(super) fn installed(source: &Path) -> Result<Vec<String>, CommandError> {
    let found = replica::progress(source).map_err(|error| CommandError::from(error).about(source))?;
    Ok(found.into_iter().map(|progress| progress.destination).collect())
}

pub(super) fn require_source(source: &Path, any_file_system: bool) -> Result<(), CommandError> {
    if !source.exists() {
        let message = format!("the source {} does not exist", source.display());
        return Err(CommandError::user(message, "check the path; litepost never creates the source"));
    }
    if any_file_system { Ok(()) } else { filesystem::refuse_broken(source) }
}

fn from_arguments(command: &ReplicateCommand, source: &Path) -> Result<Config, CommandError> {
    if !is_pattern(source) {
        require_source(source, command.any_file_system)?;
    }
    let (text, address) = target(command)?.ok_or_else(no_target)?;
    let Some(path) = source.to_str() else {
        return Err(CommandError::user(
            "the source's path is not valid UTF-8",
            "reach the file through a symbolic link",
        ));
    };
    let name = name(command, Some(&address)).unwrap_or_default();
    let stored = if command.new_selection {
        StoredReplicaOptions::default()
    } else {
        StoredReplicaOptions::read(source, &name)?
    };
    let ReplicationOptions { tables, exclude, types, overwrite, drop_removed } =
        options(command, source, &name, stored.options)?;
    let keeps_rounding = !command.round && stored.rounds;
    if keeps_rounding && !(command.verify || command.repair || command.cutover) {
        report::say(&harmless(&format!("{name}: keeping --round; --new-selection discards earlier choices")));
    }
    let (app, own) = name.split_once('.').unwrap_or_default();
    let mut replica = ReplicaBuilder::new(own, address.kind())
        .connection(if address.kind() == "sqlite" { "path" } else { "url" }, text)
        .exclude(Vec::from_iter(exclude))
        .types(types)
        .round(command.round || keeps_rounding)
        .overwrite(overwrite)
        .drop_removed(drop_removed);
    let zones = time_zones(command, stored.time_zones, &name);
    replica = replica.time_zones(zones.columns);
    if let Some(zone) = zones.default {
        replica = replica.time_zone(zone);
    }
    if let Some(tables) = tables {
        replica = replica.tables(tables);
    }
    let as_value = |limit| if let MaxBacklog::Bytes(bytes) = limit { bytes.to_string() } else { "never".to_owned() };
    if let Some(limit) = command.max_backlog.clone().or(stored.max_backlog.map(as_value)) {
        replica = replica.max_backlog(limit);
    }
    let (column, source_name) = stored.tag.map(|tag| (tag.column, tag.name)).unzip();
    if let Some(column) = command.source_column.clone().or(column) {
        replica = replica.source_column(column);
    } else if is_pattern(source) {
        let hint = "to replicate every matching file into the same PostgreSQL tables, add --source-column tenant; \
                    for a replica that was started with --name, give that again";
        return Err(CommandError::user(format!("{} is a pattern", source.display()), hint));
    }
    if let Some(name) = command.source.clone().or(source_name).filter(|_| !is_pattern(source)) {
        replica = replica.source(name);
    }
    ConfigBuilder::new().app(AppBuilder::new(app).database(path).replica(replica)).build("").map_err(as_flag)
}

/// Adds the flags to the choices that the replica has stored, so that a forgotten flag cannot copy an excluded column.
fn options(
    command: &ReplicateCommand,
    source: &Path,
    name: &str,
    stored: Option<ReplicationOptions>,
) -> Result<ReplicationOptions, CommandError> {
    let given = ReplicationOptions {
        tables: (!command.tables.is_empty()).then(|| command.tables.iter().map(|name| name.trim().into()).collect()),
        exclude: command.exclude.iter().map(|name| name.trim().into()).collect(),
        types: command.types.iter().cloned().collect(),
        overwrite: command.overwrite,
        drop_removed: command.drop_removed,
    };
    let is_action = command.verify || command.repair || command.cutover;
    let Some(stored) = stored else {
        let others = if is_action { installed(source)? } else { Vec::new() };
        if others.is_empty() {
            return Ok(given);
        }
        return Err(CommandError::user(
            format!("{} has no replica {}", source.display(), harmless(name)),
            format!("select one with --name ({}), or replicate to this target first", harmless(&others.join(", "))),
        ));
    };
    let mut kept = ReplicationOptions { tables: stored.tables.filter(|_| given.tables.is_none()), ..stored };
    kept.exclude.retain(|path| !given.exclude.contains(path));
    kept.types.retain(|path, _| !given.types.keys().any(|new| new.eq_ignore_ascii_case(path)));
    let flags = as_flags(&kept);
    if !is_action && !flags.is_empty() {
        report::say(&harmless(&format!("{name}: keeping {flags}; --new-selection discards earlier choices")));
    }
    Ok(ReplicationOptions {
        tables: given.tables.or(kept.tables),
        exclude: kept.exclude.into_iter().chain(given.exclude).collect(),
        types: kept.types.into_iter().chain(given.types).collect(),
        overwrite: given.overwrite,
        drop_removed: given.drop_removed || (is_action && kept.drop_removed),
    })
}

/// The stored time zones, with those of the flags in their place.
fn time_zones(command: &ReplicateCommand, mut zones: TimeZones, name: &str) -> TimeZones {
    if command.time_zone.is_empty() && !(command.verify || command.repair || command.cutover) {
        let own = zones.columns.iter().map(|(column, zone)| format!("{column}={zone}"));
        for kept in zones.default.iter().cloned().chain(own) {
            report::say(&harmless(&format!(
                "{name}: keeping --time-zone {kept}; --new-selection discards earlier choices"
            )));
        }
    }
    for (column, zone) in command.time_zone.iter().cloned() {
        if let Some(column) = column {
            zones.columns.retain(|known, _| !known.eq_ignore_ascii_case(&column));
            zones.columns.insert(column, zone);
        } else {
            zones.default = Some(zone);
        }
    }
    zones
}

fn as_flags(options: &ReplicationOptions) -> String {
    let tables = options.tables.iter().map(|names| format!("--tables {}", names.join(",")));
    let exclude = options.exclude.iter().map(|path| format!("--exclude {path}"));
    let types = options.types.iter().map(|(path, kind)| format!("--type {path}={kind}"));
    tables.chain(exclude).chain(types).collect::<Vec<_>>().join(" ")
}

/// The first problem of the generated configuration, in terms of the command line.
fn as_flag(error: ConfigError) -> CommandError {
    let ConfigError::Invalid { problems, .. } = &error else { return error.into() };
    let Some(problem) = problems.first() else { return error.into() };
    let hint = problem.hint.as_deref().unwrap_or("see `litepost replicate --help`");
    let flag = match problem.key.rsplit('.').next() {
        Some("tables") => "--tables",
        Some("exclude") => "--exclude",
        Some("types") => "--type",
        Some("source_column") => "--source-column",
        Some("source") => "--source",
        Some("overwrite") => "--overwrite",
        Some("drop_removed") => "--drop-removed",
        Some("max_backlog") => "--max-backlog",
        Some("path" | "url") if problem.message.contains("outbox file") => {
            return CommandError::user("the target is the source", "give another database as the target");
        }
        Some("path" | "url" | "type") => "TARGET",
        _ => return CommandError::user("--name is not valid", "give NAME or APP.NAME, in letters, digits, _ and -"),
    };
    CommandError::user(format!("{flag}{}", problem.message.strip_prefix(&problem.key).unwrap_or(" is not valid")), hint)
}
