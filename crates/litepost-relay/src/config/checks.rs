//! What is legal key by key and wrong as a whole: duplicate targets, shared files, keys at a level where they mean
//! nothing.
//!
//! Called by `resolve.rs`. Looks at the local file system (which files are in a `db_dir`, what a link points at) and at
//! nothing else.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::keys::{ConfiguredValue, DeliveryKeys, KeyScope, RetryKeys};
use super::policy::{DeliveryPolicy, FilePolicy};
use super::problem::{ConfigProblem, ProblemKind, Span, quoted};
use super::reader::{TomlValue, nearest};
use super::spec::{AppSpec, TargetSpec};
use super::values::InjectOutboxSeq;
use litepost::location::database_path;
use litepost::location::{PathPattern, real};

/// What is wrong with an app beside its targets.
pub(crate) fn app(spec: &AppSpec, problems: &mut Vec<ConfigProblem>) {
    let mut named: HashMap<&str, &TargetSpec> = HashMap::new();
    for target in &spec.targets {
        if let Some(first) = named.insert(&target.name, target) {
            problems.push(
                ConfigProblem::error(
                    &target.path,
                    format!("{} and {} are both named {}.{}", first.path, target.path, spec.name, target.name),
                )
                .at(target.span.clone())
                .label("this one")
                .also(first.span.clone(), "and this one")
                .hint("rename one of them; each destination's cursor is stored under its name"),
            );
        }
    }
    if spec.targets.is_empty() && !spec.broken_targets {
        problems.push(
            ConfigProblem::warning(
                &spec.path,
                format!("{} has no destination, so its events are not delivered", spec.path),
            )
            .at(spec.span.clone())
            .label("needs a [….sink.S] or a [….db.D]"),
        );
    }
    super::changes::check(spec, problems);
    if spec.keys.db_dir.is_some() {
        one_policy_per_file(spec, problems);
    }
}

/// What is wrong with a target beside its connection.
pub(crate) fn target(app: &AppSpec, target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    super::events_table::check(target, problems);
    if let Some(period) = target.ledger.retain_ledger.as_ref().filter(|_| target.writer_class.is_some()) {
        problems.push(period.error(format!("{}: a writer_class keeps no ledger", period.key)).hint("remove it"));
    }
    super::webhook::check_headers(target, problems);
    super::traps::check(target, problems);
    if target.takes_statements() {
        tables(target, problems);
    } else {
        for (name, scope, key, span) in target.level.delivery.given() {
            if scope == KeyScope::Statements && !target.statements {
                problems.push(
                    ConfigProblem::error(key, format!("{key}: {name} applies only to SQL destinations"))
                        .at(span)
                        .label("for [app.NAME.db.D] only")
                        .hint("remove the key, and have the consumer detect duplicates by event id"),
                );
            }
        }
        if let Some(given) = target.keys.topics.as_ref().filter(|given| given.value.0.is_empty()) {
            nobody(target, given.span.clone(), "topics", problems);
        }
    }
    require_topics_beside_statements(app, target, problems);
    if app.keys.database.is_some() {
        levels_of_a_database(app, target, problems);
    }
}

/// Without `topics`, a webhook or a broker would get the statements of the app's tables, with their values.
fn require_topics_beside_statements(app: &AppSpec, target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    const REMOTE_TYPES: [&str; 9] = ["http", "kafka", "mqtt", "nats", "rabbitmq", "redis", "sns", "sqs", "webhook"];

    let is_remote = target.kind.as_ref().is_some_and(|kind| REMOTE_TYPES.contains(&&*kind.value));
    if !is_remote || target.statements || target.broken || target.keys.topics.is_some() {
        return;
    }

    if let Some(database) = app.targets.iter().find(|other| other.takes_statements() && other.replica.is_none()) {
        let message =
            format!("{} has no topics, so it would also get the SQL statements for {}", target.path, database.path);
        problems.push(ConfigProblem::error(&target.path, message).at(target.span.clone()).label("needs topics").hint(
            "list the topics of its events in `topics`, and no table; to send it the statements too, write topics = [\"*\"]",
        ));
    }
}

/// An MQTT broker ends a connection when another one has the same client ID.
pub(crate) fn single_connection(app: &AppSpec, target: &TargetSpec, folder: &Path, problems: &mut Vec<ConfigProblem>) {
    let Some(entry) = target.connection.iter().find(|entry| entry.key == "exact_client_id") else { return };
    let policy =
        DeliveryPolicy::of(&target.level.delivery.clone().or(&app.level.delivery), &RetryKeys::default(), false);
    let is_pattern =
        app.database_file().is_some_and(|given| PathPattern::new(folder, Path::new(&given.value)).is_some());
    let causes = [
        (policy.lanes > 1, "lanes"),
        (!policy.priority.is_empty(), "priority"),
        (policy.concurrency > 1, "concurrency"),
        (app.keys.db_dir.is_some(), "db_dir"),
        (is_pattern, "the pattern in database"),
    ];
    let key = format!("{}.connection.exact_client_id", target.path);
    let mut earlier = app.targets.iter().take_while(|other| other.path != target.path);
    if let Some(other) = earlier.find(|other| broker_and_id(other) == broker_and_id(target)) {
        let message = format!("{key} is also that of {}, so they would disconnect each other", other.path);
        problems.push(
            ConfigProblem::error(&key, message).at(entry.key_span.clone()).hint("give each destination its own id"),
        );
    }
    if let Some((_, cause)) = causes.into_iter().find(|(applies, _)| *applies) {
        problems.push(
            ConfigProblem::error(&key, format!("{key} requires a single connection, but {cause} opens several"))
                .at(entry.key_span.clone())
                .label("allows one connection")
                .hint(format!("remove {cause}, or use client_id, which is a prefix")),
        );
    }
}

fn broker_and_id(target: &TargetSpec) -> [Option<&str>; 2] {
    ["url", "exact_client_id"].map(|key| {
        match &target.connection.iter().find(|entry| entry.key == key)?.node.as_ref()?.value {
            TomlValue::Text(text) => Some(text.as_str()),
            _ => None,
        }
    })
}

fn nobody(target: &TargetSpec, span: Option<Span>, list: &str, problems: &mut Vec<ConfigProblem>) {
    problems.push(
        ConfigProblem::warning(&target.path, format!("{} receives no events: its {list} list is empty", target.path))
            .at(span.or_else(|| target.span.clone()))
            .label("empty"),
    );
}

fn tables(target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    if target.tables.is_empty() && !target.broken {
        nobody(target, None, "tables", problems);
    }
    let Some(ConfiguredValue { value: InjectOutboxSeq::Tables(names), key, span }) =
        &target.level.delivery.inject_outbox_seq
    else {
        return;
    };
    for name in names {
        if target.tables.iter().all(|table| table.name != *name) {
            let near = nearest(name, target.tables.iter().map(|table| table.name.as_str()));
            problems.push(
                ConfigProblem::error(
                    key,
                    format!("{key} names {}, which is not a table of {}", quoted(name), target.path),
                )
                .at(span.clone())
                .label(near.map_or_else(|| "not in tables".into(), |near| format!("did you mean {near}?"))),
            );
        }
    }
}

/// In an app with `database` all tables share one file and a target has one cursor, so some keys have no place at
/// target or table level.
fn levels_of_a_database(app: &AppSpec, target: &TargetSpec, problems: &mut Vec<ConfigProblem>) {
    let mut refuse = |key: &str, span: Option<Span>, what: &str, hint: String| {
        problems.push(
            ConfigProblem::error(key, format!("{key}: {what}")).at(span).label("not allowed at this level").hint(hint),
        );
    };
    for (name, key, span) in file_keys(&target.level.delivery) {
        // sqloutbox has it at every level of a database; the longest time given holds for the file.
        if name != "retain_log_days" || target.tables.is_empty() {
            refuse(
                &key,
                span,
                "applies to the outbox file, which all destinations of this app share",
                format!("set {name} in [{}]", app.path),
            );
        }
    }
    for table in &target.tables {
        for (name, scope, key, span) in table.level.delivery.given() {
            if scope != KeyScope::Statements && name != "retain_log_days" {
                refuse(
                    key,
                    span,
                    "all tables of a destination share one cursor when the app sets `database`",
                    format!("set {name} in [{}], or move this table to a separate destination", target.path),
                );
            }
        }
        if let Some((name, _, key, span)) = table.level.retry.given().into_iter().next() {
            refuse(
                key,
                span,
                "all tables of a destination share one cursor when the app sets `database`",
                format!("set retry.{name} in [{}], or move this table to a separate destination", target.path),
            );
        }
    }
}

/// In an app with `db_dir`, two targets that name one table must agree about its file.
fn one_policy_per_file(spec: &AppSpec, problems: &mut Vec<ConfigProblem>) {
    let effective = |target: &TargetSpec, at: usize| {
        let near = target.tables[at].level.delivery.clone();
        near.or(&target.level.delivery).or(&spec.level.delivery)
    };
    let mut seen: HashMap<&str, (&TargetSpec, usize)> = HashMap::new();
    for target in &spec.targets {
        for (index, table) in target.tables.iter().enumerate() {
            let keys = effective(target, index);
            // All that name a table agree with the first that does.
            let (other, first) = *seen.entry(&table.name).or_insert((target, index));
            if FilePolicy::of(&effective(other, first)) != FilePolicy::of(&keys) {
                let place = file_keys(&keys).into_iter().next();
                let hint = format!(
                    "use the same outbox file settings (such as max_pending and retain) for both, or set them in \
                         [{}]",
                    spec.path
                );
                problems.push(
                    ConfigProblem::error(
                        &table.path,
                        format!("{} and {} have conflicting settings for {}.db", other.path, target.path, table.name),
                    )
                    .at(place.and_then(|(_, _, span)| span).or_else(|| table.span.clone()))
                    .label("this setting")
                    .also(other.tables[first].span.clone(), "conflicts with the settings of this table")
                    .hint(hint),
                );
            }
        }
    }
}

/// Two apps on one file would deliver each other's events.
pub(crate) fn shared_files(specs: &[AppSpec], folder: &Path, problems: &mut Vec<ConfigProblem>) {
    type AppsByPath<'a> = HashMap<PathBuf, (&'a AppSpec, &'a ConfiguredValue<String>)>;
    let (mut files, mut folders, mut parents) = (AppsByPath::new(), AppsByPath::new(), AppsByPath::new());
    for spec in specs {
        for (given, is_folder) in [(spec.database_file(), false), (spec.keys.db_dir.as_ref(), true)] {
            let Some(given) = given else { continue };
            let path = real(&folder.join(&given.value));
            let parent = path.parent().map_or_default(Path::to_path_buf);
            let same = if is_folder {
                folders.get(&path).or_else(|| parents.get(&path))
            } else {
                files.get(&path).or_else(|| folders.get(&parent))
            };
            if let Some((first, other)) = same {
                problems.push(
                    given
                        .error(format!("{} and {} use the same outbox location", first.path, spec.path))
                        .label("same location")
                        .also(other.span.clone(), "this")
                        .hint("merge them into one app with several destinations"),
                );
            }
            if is_folder {
                folders.entry(path).or_insert((spec, given));
            } else {
                files.entry(path).or_insert((spec, given));
                parents.entry(parent).or_insert((spec, given));
            }
        }
    }
}

fn patterns<'a>(specs: &'a [AppSpec], folder: &'a Path) -> impl Iterator<Item = (&'a AppSpec, PathPattern)> {
    specs.iter().filter_map(|spec| Some((spec, PathPattern::new(folder, Path::new(&spec.database_file()?.value))?)))
}

/// A pattern must not match another app's files.
pub(crate) fn patterns_apart(specs: &[AppSpec], folder: &Path, problems: &mut Vec<ConfigProblem>) {
    for (spec, pattern) in patterns(specs, folder) {
        for other in specs.iter().filter(|other| other.path != spec.path) {
            let (given, path) = match (other.database_file(), &other.keys.db_dir) {
                (Some(given), _) => (given, PathBuf::from(&given.value)),
                (None, Some(given)) => (given, Path::new(&given.value).join("*.db")),
                (None, None) => continue,
            };
            let files = PathPattern::new(folder, &path).map_or_default(|theirs| theirs.files());
            if files.iter().chain([&folder.join(path)]).any(|file| pattern.covers(file)) {
                problems.push(
                    given
                        .error(format!("the pattern of {} matches a file of {}", spec.path, other.path))
                        .label("also matched by that pattern")
                        .hint("narrow the pattern, or move the files to another directory"),
                );
            }
        }
    }
}

/// A destination that is an outbox itself would be written over, or have its statements run beside the log.
pub(crate) fn targets_apart(specs: &[AppSpec], folder: &Path, problems: &mut Vec<ConfigProblem>) {
    let place = |given: Option<&ConfiguredValue<String>>| given.map(|given| real(&folder.join(&given.value)));
    let outboxes: Vec<PathBuf> = specs.iter().filter_map(|spec| place(spec.database_file())).collect();
    let folders: Vec<(PathBuf, &AppSpec)> =
        specs.iter().filter_map(|spec| Some((place(spec.keys.db_dir.as_ref())?, spec))).collect();
    for target in specs.iter().flat_map(|spec| &spec.targets) {
        if !target.kind.as_ref().is_some_and(|kind| ["sqlite", "file"].contains(&kind.value.as_str())) {
            continue;
        }
        let Some(node) = target.connection.iter().find(|entry| entry.key == "path").and_then(|e| e.node.as_ref())
        else {
            continue;
        };
        let TomlValue::Text(text) = &node.value else { continue };
        let Ok(text) = database_path(text) else { continue };
        let path = real(&folder.join(text));
        // Another database may stand in the folder, as long as no table of the app has its name.
        let name = path.file_stem().map_or_default(|name| name.to_string_lossy());
        let among = path.extension().is_some_and(|end| end == "db")
            && folders
                .iter()
                .filter(|(folder, _)| path.parent() == Some(folder))
                .any(|(_, spec)| spec.targets.iter().any(|target| takes(target, &name)));
        if among || outboxes.contains(&path) || patterns(specs, folder).any(|(_, pattern)| pattern.covers(&path)) {
            let key = format!("{}.connection.path", target.path);
            problems.push(
                ConfigProblem::error(&key, format!("{} writes into an outbox file", target.path))
                    .at(node.span.clone())
                    .with_kind(if among { ProblemKind::TargetIsTableFile } else { ProblemKind::TargetIsOutbox })
                    .hint("choose a different path for the destination"),
            );
        }
    }
}

/// Whether a destination takes the events of a table.
fn takes(target: &TargetSpec, table: &str) -> bool {
    if target.takes_statements() {
        return target.tables.iter().any(|known| known.name == table);
    }
    target.keys.topics.as_ref().is_none_or(|topics| {
        litepost_core::TopicFilter::parse(&topics.value.0).is_ok_and(|filter| filter.matches(table))
    })
}

/// Files in a `db_dir` that no target takes: their events would wait for ever.
pub(crate) fn unlisted_tables(specs: &[AppSpec], folder: &Path, problems: &mut Vec<ConfigProblem>) {
    for spec in specs {
        let Some(given) = &spec.keys.db_dir else { continue };
        if spec.targets.iter().any(|target| target.broken) {
            continue;
        }
        for name in files_in(&folder.join(&given.value)) {
            if !spec.targets.iter().any(|target| takes(target, &name)) {
                let listed = spec.targets.iter().flat_map(|t| t.tables.iter().map(|t| t.name.as_str()));
                let hint = nearest(&name, listed).map_or_else(
                    || "add it to a destination's `tables`, or move the file out of the directory".into(),
                    |near| format!("`tables` lists {near}; check the spelling"),
                );
                problems.push(
                    given
                        .warning(format!(
                            "the table {} has a file in {} but no destination",
                            quoted(&name),
                            given.value
                        ))
                        .label(format!("contains {name}.db"))
                        .hint(hint),
                );
            }
        }
    }
}

/// The names of the outbox files in a `db_dir`, in order.
pub(crate) fn files_in(folder: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(folder) else { return Vec::new() };
    let mut names: Vec<String> = entries
        .filter_map(Result::ok)
        .filter(|entry| entry.path().is_file())
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter_map(|name| name.strip_suffix(".db").map(str::to_owned))
        .filter(|name| super::table_name(name).is_ok())
        .collect();
    names.sort();
    names
}

/// The keys of a level that belong to the outbox file.
fn file_keys(keys: &DeliveryKeys) -> Vec<(&'static str, String, Option<Span>)> {
    keys.given()
        .into_iter()
        .filter(|(_, scope, ..)| *scope == KeyScope::File)
        .map(|(name, _, key, span)| (name, key.to_owned(), span))
        .collect()
}
