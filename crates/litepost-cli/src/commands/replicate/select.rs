//! Finds the replicas that a command is about.
//!
//! SOURCE and TARGET become a configuration with one replica, so both forms of the command run the same code.

use std::path::Path;

use litepost_core::{HintScope, hint};
use litepost_relay::config::{
    App, AppBuilder, AppOptions as _, Config, ConfigBuilder, ConfigError, LoadPurpose, ProblemKind, is_pattern,
};
use litepost_relay::config::{
    ConfiguredReplica, ConversionOptions as _, ReplicaBuilder, ReplicaOptions as _, SourceOptions as _,
};
use litepost_relay::replica::{self, ReplicationOptions};
use litepost_replicate::destination::TargetAddress;
use litepost_replicate::{MaxBacklog, TimeZones};

use super::ReplicateCommand;
use super::stored::{StoredReplicaOptions, has_content};
use crate::args::{SecretArg, SourceOrTarget};
use crate::failure::CommandError;
use crate::output::harmless;
use crate::replicas::abbreviate_list;
use crate::{filesystem, places, report};

/// The app of a replica that is not in a configuration file.
const DEFAULT_APP: &str = "replica";
/// Keeps a password out of the process list.
pub(super) const TARGET_VARIABLE: &str = "LITEPOST_TARGET";

/// A configuration whose only destinations are the selected replicas.
pub(super) fn load_config(command: &ReplicateCommand, scope: &mut HintScope) -> Result<Config, CommandError> {
    match command.source_path() {
        Some(source) => config_from_arguments(command, source),
        None => load_declared_replicas(command, LoadPurpose::Deliver, scope),
    }
}

/// The replicas that are among the destinations of `config`.
pub(super) fn active_replicas(config: &Config) -> Vec<ConfiguredReplica> {
    let is_destination = |app: &App, replica: &ConfiguredReplica| {
        app.destinations.iter().any(|destination| destination.name == replica.name)
    };
    config
        .apps
        .iter()
        .flat_map(|app| app.replicas().iter().filter(move |replica| is_destination(app, replica)))
        .cloned()
        .collect()
}

/// One replica for each file that an action applies to: all, or the one that `--source` names.
pub(super) fn source_files(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
) -> Result<Vec<ConfiguredReplica>, CommandError> {
    let mut named_files = Vec::new();
    for replica in replicas {
        let files = replica.sources().into_iter().filter(|file| !replica.is_pattern() || has_content(&file.database));
        named_files.extend(files.map(|file| (file.source.clone(), file)));
    }
    filter_by_source_flag(command, named_files, |file| &file.database)
}

/// Those of the named `sources` that `--source` selects by name or path. Fails if there are none.
pub(super) fn filter_by_source_flag<T>(
    command: &ReplicateCommand,
    sources: Vec<(Option<String>, T)>,
    path_of: fn(&T) -> &Path,
) -> Result<Vec<T>, CommandError> {
    let names: Vec<String> = sources.iter().filter_map(|(name, _)| name.clone()).collect();
    let selected_sources = sources.into_iter().filter(|(name, file)| {
        command
            .source
            .as_ref()
            .is_none_or(|name_or_path| name.as_ref() == Some(name_or_path) || path_of(file) == Path::new(name_or_path))
    });
    let selected_sources: Vec<T> = selected_sources.map(|(_, source)| source).collect();

    match &command.source {
        _ if !selected_sources.is_empty() => Ok(selected_sources),
        Some(name) => {
            let hint = if names.is_empty() {
                "there are no named sources".to_owned()
            } else {
                format!("the sources are {}", abbreviate_list(&names))
            };
            Err(CommandError::user(format!("there is no file for the source {}", harmless(name)), hint))
        }
        None => Err(CommandError::user(
            "no database matches the pattern",
            "check the path; `*` matches within one directory",
        )),
    }
}

pub(super) fn no_target_error() -> CommandError {
    CommandError::user("there is no target", format!("add a URL or a file after the source, or set {TARGET_VARIABLE}"))
}

/// Applies `--overwrite` to a replica, for this command only.
pub(super) fn apply_overwrite(
    command: &ReplicateCommand,
    replicas: &mut [ConfiguredReplica],
) -> Result<(), CommandError> {
    let uses_config_file = command.source_path().is_none();
    if uses_config_file && !(command.repair || command.cutover) {
        return Err(CommandError::user(
            "with a configuration, --overwrite works only with --repair or --cutover",
            "set `overwrite = true` for the replica in the configuration",
        ));
    }
    let [replica] = replicas else {
        return Err(CommandError::user("--overwrite would apply to several replicas", "select one with --name"));
    };
    let shares_target_tables = replica.source_column.is_some();
    if shares_target_tables {
        return Err(CommandError::user(
            "--overwrite could erase the data of other sources",
            "--repair needs no such flag",
        ));
    }

    replica.replication = replica.replication.take().map(replica::Replication::overwriting);
    Ok(())
}

/// Fails if `--tables` or `--exclude` leaves out a replicated table, because `action` always applies to all of them.
/// `list_tables` is called only if one of those flags is given.
pub(super) fn require_all_tables(
    command: &ReplicateCommand,
    action: &str,
    list_tables: impl FnOnce() -> Result<Vec<String>, litepost_replicate::Error>,
) -> Result<(), CommandError> {
    if command.tables.is_empty() && command.exclude.is_empty() {
        return Ok(());
    }

    let contains = |names: &[String], table: &str| names.iter().any(|name| name.trim().eq_ignore_ascii_case(table));
    let mut left_out = list_tables()?;
    left_out.retain(|table| {
        contains(&command.exclude, table) || !(command.tables.is_empty() || contains(&command.tables, table))
    });
    if left_out.is_empty() {
        return Ok(());
    }

    Err(CommandError::user(
        format!("{action} applies to all replicated tables, and cannot leave out {}", abbreviate_list(&left_out)),
        "to apply it to all, omit --tables and --exclude; to stop replicating one table, replicate with --exclude TABLE",
    ))
}

/// Whether `--name` selects a replica; without the flag, all are selected.
fn matches_name(command: &ReplicateCommand, full_name: &str) -> bool {
    command.name.as_deref().is_none_or(|name| {
        name == full_name || full_name.split_once('.').is_some_and(|(_, name_without_app)| name_without_app == name)
    })
}

/// Loads the configuration file, and removes every destination but the selected replicas. Fails if none is left.
pub(super) fn load_declared_replicas(
    command: &ReplicateCommand,
    purpose: LoadPurpose,
    scope: &mut HintScope,
) -> Result<Config, CommandError> {
    let mut config = match places::config(command.config.as_deref(), purpose, scope) {
        Err(CommandError::Config(error)) if matches!(*error, ConfigError::NotFound { .. }) => {
            return Err(CommandError::user(
                "there is no source and no configuration file",
                hint!("run `litepost replicate SOURCE TARGET`, or pass a configuration with --config"),
            ));
        }
        result => result?,
    };
    report::findings(&config.source, &config.warnings, scope);

    let replica_names: Vec<String> =
        config.apps.iter().flat_map(App::replicas).map(|replica| replica.name.to_string()).collect();
    for app in &mut config.apps {
        app.destinations.retain(|destination| destination.is_replica() && matches_name(command, &destination.name));
    }
    config.apps.retain(|app| !app.destinations.is_empty());
    // These belong to `litepost run`. A second heartbeat would hide its failure.
    config.admin.listen = None;
    config.admin.heartbeat_url = None;

    match (&command.name, replica_names.is_empty()) {
        (_, true) => Err(CommandError::user(
            format!("{} declares no replica", config.source.name()),
            hint!("add [app.NAME.replica.R], or run `litepost replicate SOURCE TARGET`"),
        )),
        (Some(name), _) if config.apps.is_empty() => Err(CommandError::user(
            format!("the configuration has no replica {}", harmless(name)),
            format!("use one of: {}", replica_names.join(", ")),
        )),
        _ => Ok(config),
    }
}

/// TARGET as text and parsed, from the arguments or else the environment.
pub(super) fn parse_target(command: &ReplicateCommand) -> Result<Option<(String, TargetAddress)>, CommandError> {
    let from_environment = || std::env::var(TARGET_VARIABLE).ok().filter(|text| !text.is_empty());
    // With `--remove-source`, the target may be the first argument.
    let argument =
        if let Some(SourceOrTarget::Target(url)) = &command.first { Some(url) } else { command.target.as_ref() };
    let Some(text) = argument.map(|SecretArg(text)| text.clone()).or_else(from_environment) else { return Ok(None) };

    let address = TargetAddress::parse(&text)?;
    Ok(Some((text, address)))
}

/// The replica's name as `APP.NAME`: from `--name`, or else derived from the target.
pub(super) fn full_replica_name(command: &ReplicateCommand, target: Option<&TargetAddress>) -> Option<String> {
    let name = command.name.clone().or_else(|| target.map(replica::default_name))?;
    Some(if name.contains('.') { name } else { format!("{DEFAULT_APP}.{name}") })
}

/// The names of the replicas that have triggers in `source`.
pub(super) fn installed_replica_names(source: &Path) -> Result<Vec<String>, CommandError> {
    let progress_list = replica::progress(source).map_err(|error| CommandError::from(error).about(source))?;
    Ok(progress_list.into_iter().map(|progress| progress.destination).collect())
}

/// Fails if the source is missing or, unless allowed, on a file system where SQLite's locks are unreliable.
pub(super) fn require_source(source: &Path, allows_any_file_system: bool) -> Result<(), CommandError> {
    if !source.exists() {
        let message = format!("the source {} does not exist", source.display());
        return Err(CommandError::user(message, "check the path; litepost never creates the source"));
    }
    if allows_any_file_system { Ok(()) } else { filesystem::refuse_broken(source) }
}

/// Builds a configuration with one replica from SOURCE, TARGET and the flags. The choices that earlier runs stored in
/// the source fill in for missing flags.
fn config_from_arguments(command: &ReplicateCommand, source: &Path) -> Result<Config, CommandError> {
    if !is_pattern(source) {
        require_source(source, command.any_file_system)?;
    }
    let (target_text, address) = parse_target(command)?.ok_or_else(no_target_error)?;
    for warning in address.warnings().iter().filter(|warning| warning.needed_timeout.is_none()) {
        report::warning(&format!("the target {}", warning.predicate), &warning.hint);
    }
    let Some(path) = source.to_str() else {
        return Err(CommandError::user(
            "the source's path is not valid UTF-8",
            "reach the file through a symbolic link",
        ));
    };

    let name = full_replica_name(command, Some(&address)).unwrap_or_default();
    let stored = if command.new_selection {
        StoredReplicaOptions::default()
    } else {
        StoredReplicaOptions::read(source, &name)?
    };
    let ReplicationOptions { tables, exclude, types, overwrite, drop_removed } =
        merge_options(command, source, &name, stored.options)?;
    let inherits_round_flag = !command.round && stored.rounds;
    if inherits_round_flag && !command.compares_target() {
        report::say(&harmless(&format!("{name}: keeping --round; --new-selection discards earlier choices")));
    }

    let (app_name, replica_name) = name.split_once('.').unwrap_or_default();
    let mut replica = ReplicaBuilder::new(replica_name, address.kind())
        .connection(if address.kind() == "sqlite" { "path" } else { "url" }, target_text)
        .exclude(Vec::from_iter(exclude))
        .types(types)
        .round(command.round || inherits_round_flag)
        .overwrite(overwrite)
        .drop_removed(drop_removed);
    let zones = merge_time_zones(command, stored.time_zones, &name);
    replica = replica.time_zones(zones.columns);
    if let Some(zone) = zones.default {
        replica = replica.time_zone(zone);
    }
    if let Some(tables) = tables {
        replica = replica.tables(tables);
    }
    let format_limit =
        |limit| if let MaxBacklog::Bytes(bytes) = limit { bytes.to_string() } else { "never".to_owned() };
    if let Some(limit) = command.max_backlog.clone().or(stored.max_backlog.map(format_limit)) {
        replica = replica.max_backlog(limit);
    }

    // Where many files share the target's tables, a column tags each row with the name of its source.
    let (stored_column, stored_source_name) = stored.tag.map(|tag| (tag.column, tag.name)).unzip();
    if let Some(column) = command.source_column.clone().or(stored_column) {
        replica = replica.source_column(column);
    } else if is_pattern(source) {
        let hint = "to replicate every matching file into the same PostgreSQL tables, add --source-column tenant; \
                    for a replica that was started with --name, give that again";
        return Err(CommandError::user(format!("{} is a pattern", source.display()), hint));
    }
    if let Some(source_name) = command.source.clone().or(stored_source_name).filter(|_| !is_pattern(source)) {
        replica = replica.source(source_name);
    }

    let app = AppBuilder::new(app_name).database(path).replica(replica);
    let base_directory = "";
    ConfigBuilder::new().app(app).build(base_directory).map_err(to_flag_error)
}

/// Adds the flags to the choices that the replica has stored, so that a forgotten flag cannot copy an excluded column.
fn merge_options(
    command: &ReplicateCommand,
    source: &Path,
    name: &str,
    stored: Option<ReplicationOptions>,
) -> Result<ReplicationOptions, CommandError> {
    let given_options = ReplicationOptions {
        tables: (!command.tables.is_empty()).then(|| command.tables.iter().map(|name| name.trim().into()).collect()),
        exclude: command.exclude.iter().map(|name| name.trim().into()).collect(),
        types: command.types.iter().cloned().collect(),
        overwrite: command.overwrite,
        drop_removed: command.drop_removed,
    };

    // With `--overwrite`, a repair may also be a first copy.
    let compares_target = command.compares_target() && !(command.repair && command.overwrite);
    let Some(stored) = stored else {
        // This replica was never started. If the file has others, a comparison probably meant one of those.
        let other_replicas = if compares_target { installed_replica_names(source)? } else { Vec::new() };
        if other_replicas.is_empty() {
            return Ok(given_options);
        }
        return Err(CommandError::user(
            format!("{} has no replica {}", source.display(), harmless(name)),
            format!(
                "select one with --name ({}), or replicate to this target first",
                harmless(&other_replicas.join(", "))
            ),
        ));
    };

    // The stored choices that no flag repeats or replaces.
    let mut kept_options =
        ReplicationOptions { tables: stored.tables.filter(|_| given_options.tables.is_none()), ..stored };
    kept_options.exclude.retain(|path| !given_options.exclude.contains(path));
    kept_options
        .types
        .retain(|path, _| !given_options.types.keys().any(|given_path| given_path.eq_ignore_ascii_case(path)));
    let kept_flags = format_as_flags(&kept_options);
    if !compares_target && !kept_flags.is_empty() {
        report::say(&harmless(&format!("{name}: keeping {kept_flags}; --new-selection discards earlier choices")));
    }

    Ok(ReplicationOptions {
        tables: given_options.tables.or(kept_options.tables),
        exclude: kept_options.exclude.into_iter().chain(given_options.exclude).collect(),
        types: kept_options.types.into_iter().chain(given_options.types).collect(),
        overwrite: given_options.overwrite,
        // Only --verify, --repair and --cutover inherit the permission to drop what the source has dropped.
        drop_removed: given_options.drop_removed || (compares_target && kept_options.drop_removed),
    })
}

/// Overrides the stored time zones with those of the flags. A run without that flag reports the zones that it keeps.
fn merge_time_zones(command: &ReplicateCommand, mut zones: TimeZones, name: &str) -> TimeZones {
    if command.time_zone.is_empty() && !command.compares_target() {
        let column_zones = zones.columns.iter().map(|(column, zone)| format!("{column}={zone}"));
        for kept_zone in zones.default.iter().cloned().chain(column_zones) {
            report::say(&harmless(&format!(
                "{name}: keeping --time-zone {kept_zone}; --new-selection discards earlier choices"
            )));
        }
    }

    for (column, zone) in command.time_zone.iter().cloned() {
        if let Some(column) = column {
            zones.columns.retain(|stored_column, _| !stored_column.eq_ignore_ascii_case(&column));
            zones.columns.insert(column, zone);
        } else {
            zones.default = Some(zone);
        }
    }
    zones
}

fn format_as_flags(options: &ReplicationOptions) -> String {
    let tables = options.tables.iter().map(|names| format!("--tables {}", names.join(",")));
    let exclude = options.exclude.iter().map(|path| format!("--exclude {path}"));
    let types = options.types.iter().map(|(path, kind)| format!("--type {path}={kind}"));
    tables.chain(exclude).chain(types).collect::<Vec<_>>().join(" ")
}

/// The first problem of the generated configuration, in terms of the command line.
fn to_flag_error(error: ConfigError) -> CommandError {
    let ConfigError::Invalid { problems, .. } = &error else { return error.into() };
    let Some(problem) = problems.first() else { return error.into() };
    if problem.has_kind(ProblemKind::TargetIsOutbox) {
        return CommandError::user("the target is the source", "give another database as the target");
    }

    let hint = problem.hint.clone().unwrap_or_else(|| hint!("see `litepost replicate --help`"));
    let flag = match problem.key.rsplit('.').next() {
        Some("tables") => "--tables",
        Some("exclude") => "--exclude",
        Some("types") => "--type",
        Some("source_column") => "--source-column",
        Some("source") => "--source",
        Some("overwrite") => "--overwrite",
        Some("drop_removed") => "--drop-removed",
        Some("max_backlog") => "--max-backlog",
        Some("path" | "url" | "type") => "TARGET",
        _ => return CommandError::user("--name is not valid", "give NAME or APP.NAME, in letters, digits, _ and -"),
    };

    // The flag replaces the configuration key at the start of the message.
    CommandError::user(format!("{flag}{}", problem.message.strip_prefix(&problem.key).unwrap_or(" is not valid")), hint)
}
