//! What a configuration says, level by level, before anything is inherited or checked against anything else.
//!
//! Read from the tree of `reader.rs`. Invariant: every key of the file is either taken here or reported.

use std::collections::HashMap;

use super::file_names::table_name;
use super::keys::{
    AppKeys, ChangeFormatKeys, ChangeKeys, ConfiguredValue, ConversionKeys, CopyKeys, DeliveryKeys, EventsTableKeys,
    ExpressionKeys, KeySpec, LedgerKeys, LimitKeys, ReplicaKeys, RetryKeys, ServerKeys, SinkKeys, TableOrderKeys,
    UnroutedKeys, read_key,
};
use super::problem::{ConfigProblem, FINDINGS_MAX, Span, quoted};
use super::reader::{TomlEntry, TomlNode, TomlValue, join, nearest};
use super::{recurring, replica, values};

/// The tables of keys that `[app.NAME]` accepts.
pub(super) const APP_KEYS: &[&[KeySpec]] = &[
    AppKeys::KEYS,
    ServerKeys::KEYS,
    CopyKeys::KEYS,
    UnroutedKeys::KEYS,
    LimitKeys::KEYS,
    DeliveryKeys::KEYS,
    ChangeKeys::KEYS,
    ChangeFormatKeys::KEYS,
];

/// `[app.NAME]`.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppSpec {
    pub(crate) name: String,
    pub(crate) path: String,
    pub(crate) span: Option<Span>,
    pub(crate) keys: AppKeys,
    /// Set if `database` is a PostgreSQL URL.
    pub(crate) postgres: Option<crate::stores::PostgresUrl>,
    pub(crate) server: ServerKeys,
    pub(crate) copy: CopyKeys,
    pub(crate) changes: ChangeKeys,
    pub(crate) change_format: ChangeFormatKeys,
    pub(crate) unrouted: UnroutedKeys,
    pub(crate) limits: LimitKeys,
    pub(crate) level: InheritableKeys,
    pub(crate) targets: Vec<TargetSpec>,
    pub(crate) recurring: Vec<crate::recurring::RecurringEvent>,
    /// The key of the first recurring event, and where it is.
    pub(crate) recurring_at: Option<(String, Option<Span>)>,
    /// Some that are not among them were reported.
    pub(crate) broken_targets: bool,
}

/// The keys that every level may have.
#[derive(Clone, Debug, Default)]
pub(crate) struct InheritableKeys {
    pub(crate) delivery: DeliveryKeys,
    pub(crate) retry: RetryKeys,
    /// Whether `ordering` is `keyed`.
    pub(crate) keyed: bool,
    /// Whether `start` is `continue`.
    pub(crate) continues: bool,
}

/// `[app.NAME.sink.S]`, `[app.NAME.db.D]` or `[app.NAME.replica.R]`.
#[derive(Clone, Debug, Default)]
pub(crate) struct TargetSpec {
    pub(crate) statements: bool,
    pub(crate) name: String,
    pub(crate) path: String,
    pub(crate) span: Option<Span>,
    /// `type`; `writer_class` implies `python`.
    pub(crate) kind: Option<ConfiguredValue<String>>,
    /// `writer_class`, of sqloutbox.
    pub(crate) writer_class: Option<ConfiguredValue<String>>,
    pub(crate) keys: SinkKeys,
    pub(crate) expressions: ExpressionKeys,
    pub(crate) events: EventsTableKeys,
    pub(crate) ledger: LedgerKeys,
    pub(crate) table_order: TableOrderKeys,
    /// Set for a replica.
    pub(crate) replica: Option<ReplicaKeys>,
    pub(crate) conversion: ConversionKeys,
    pub(crate) sources: super::keys::SourceKeys,
    pub(crate) tables: Vec<TableSpec>,
    pub(crate) connection: Vec<TomlEntry>,
    pub(crate) connection_span: Option<Span>,
    /// `connection` is no table, and that was reported.
    pub(crate) connection_broken: bool,
    pub(crate) level: InheritableKeys,
    /// Something in it was reported already, so that its absence is no second finding.
    pub(crate) broken: bool,
}

impl TargetSpec {
    /// Whether it is routed by `tables`; otherwise by `topics`.
    pub(crate) fn takes_statements(&self) -> bool {
        self.statements && self.events.events_table.is_none()
    }

    pub(super) fn take_connection(&mut self, entry: &TomlEntry, path: &str, problems: &mut Vec<ConfigProblem>) {
        self.connection = table_entries(entry, &join(path, "connection"), "[….connection]", problems).to_vec();
        self.connection_span.clone_from(&entry.key_span);
        self.connection_broken = entry.node.as_ref().is_none_or(|node| node.entries().is_none());
    }
}

/// An entry of `tables`.
#[derive(Clone, Debug, Default)]
pub(crate) struct TableSpec {
    pub(crate) name: String,
    pub(crate) path: String,
    pub(crate) span: Option<Span>,
    pub(crate) level: InheritableKeys,
}

/// Reads all apps; `[admin]` is read in `admin.rs`.
pub(crate) fn read(root: &TomlNode, problems: &mut Vec<ConfigProblem>) -> Vec<AppSpec> {
    let mut apps = Vec::new();
    for entry in root.entries().unwrap_or_default() {
        if entry.key == "app" {
            for (name, entry, path) in named(entry, "", "[app.NAME]", has_db_dir, problems) {
                apps.push(app(name, entry, path, problems));
            }
        } else if entry.key != "admin" {
            unknown(entry, "", &[], &["app", "admin"], problems);
        }
    }
    apps
}

fn has_db_dir(app: &TomlEntry) -> bool {
    app.node
        .as_ref()
        .and_then(TomlNode::entries)
        .is_some_and(|entries| entries.iter().any(|entry| entry.key == "db_dir"))
}

/// `key` with `_` in place of each character that a name cannot have. `litepost.compat` has the same rule.
fn legal_name(key: &str) -> String {
    let legal = |c: char| if c.is_alphanumeric() || c == '-' { c } else { '_' };
    if key.is_empty() { "_".to_owned() } else { key.chars().map(legal).collect() }
}

/// The named tables below `entry` (`app`, `sink`, `db`). sqloutbox accepts any name, so those for which `is_sqloutbox` holds
/// are made legal instead of being refused.
fn named<'a>(
    entry: &'a TomlEntry,
    path: &str,
    form: &str,
    is_sqloutbox: impl Fn(&TomlEntry) -> bool,
    problems: &mut Vec<ConfigProblem>,
) -> Vec<(String, &'a TomlEntry, String)> {
    let path = join(path, &entry.key);
    let mut list = Vec::new();
    let mut taken: HashMap<String, &TomlEntry> = HashMap::new();
    for entry in table_entries(entry, &path, form, problems) {
        let path = join(&path, &entry.key);
        let name = legal_name(&entry.key);
        if name != entry.key && !is_sqloutbox(entry) {
            problems.push(
                ConfigProblem::error(&path, format!("{} is not a valid name for {form}", quoted(&entry.key)))
                    .at(entry.key_span.clone())
                    .label("this name")
                    .hint("use only letters, digits, _ and - in the name"),
            );
            continue;
        }
        if let Some(first) = taken.insert(name.clone(), entry) {
            let both = format!("{} and {}", quoted(&first.key), quoted(&entry.key));
            problems.push(
                ConfigProblem::error(&path, format!("{both} both become the name {}", quoted(&name)))
                    .at(entry.key_span.clone())
                    .label("this name")
                    .also(first.key_span.clone(), "and this one")
                    .hint("rename one of them, using only letters, digits, _ and -"),
            );
            continue;
        }
        list.push((name, entry, path));
    }
    list
}

/// The entries of a table; anything else is reported.
pub(crate) fn table_entries<'a>(
    entry: &'a TomlEntry,
    path: &str,
    form: &str,
    problems: &mut Vec<ConfigProblem>,
) -> &'a [TomlEntry] {
    let Some(node) = &entry.node else { return &[] };
    if let Some(entries) = node.entries() {
        return entries;
    }
    problems.push(
        ConfigProblem::error(path, format!("{path}: expected a table, found {}", values::found(node)))
            .at(node.span.clone())
            .label("this value")
            .hint(format!("write {form}")),
    );
    &[]
}

fn app(name: String, entry: &TomlEntry, path: String, problems: &mut Vec<ConfigProblem>) -> AppSpec {
    let mut spec = AppSpec { span: entry.key_span.clone(), name, ..AppSpec::default() };
    let in_db_dir = has_db_dir(entry);
    for entry in table_entries(entry, &path, "[app.NAME]", problems) {
        match entry.key.as_str() {
            "sink" | "db" => {
                let statements = entry.key == "db";
                let form = if statements { "[app.NAME.db.D]" } else { "[app.NAME.sink.S]" };
                let found_before = problems.len();
                let list = named(entry, &path, form, |_| statements && in_db_dir, problems);
                spec.broken_targets |= problems.len() > found_before;
                for (name, entry, path) in list {
                    spec.targets.push(target(statements, name, entry, path, problems));
                }
            }
            "replica" => {
                let found_before = problems.len();
                let list = named(entry, &path, replica::TABLE_HEADER, |_| false, problems);
                spec.broken_targets |= problems.len() > found_before;
                spec.targets
                    .extend(list.into_iter().map(|(name, entry, path)| replica::read(name, entry, path, problems)));
            }
            "recurring" => {
                for (name, entry, path) in named(entry, &path, recurring::TABLE_HEADER, |_| false, problems) {
                    spec.recurring.extend(recurring::read(&spec.name, name, entry, &path, problems));
                    spec.recurring_at.get_or_insert((path, entry.key_span.clone()));
                }
            }
            _ => {
                let own = spec.keys.take(entry, &path, problems)
                    || spec.unrouted.take(entry, &path, problems)
                    || spec.server.take(entry, &path, problems)
                    || spec.copy.take(entry, &path, problems)
                    || spec.changes.take(entry, &path, problems)
                    || spec.change_format.take(entry, &path, problems)
                    || spec.limits.take(entry, &path, problems);
                if !own && !spec.level.take(entry, &path, problems) {
                    unknown(entry, &path, APP_KEYS, &["sink", "db", "replica", "recurring", "retry"], problems);
                }
            }
        }
    }
    spec.path = path;
    spec
}

fn target(
    statements: bool,
    name: String,
    entry: &TomlEntry,
    path: String,
    problems: &mut Vec<ConfigProblem>,
) -> TargetSpec {
    let mut spec = TargetSpec { statements, span: entry.key_span.clone(), name, ..TargetSpec::default() };
    let found_before = problems.len();
    let form = if statements { "[app.NAME.db.D]" } else { "[app.NAME.sink.S]" };
    let entries = table_entries(entry, &path, form, problems);
    let has_topics = !statements || entries.iter().any(|entry| entry.key == "events_table");
    for entry in entries {
        match entry.key.as_str() {
            "type" => spec.kind = read_key(entry, &path, problems),
            "connection" => spec.take_connection(entry, &path, problems),
            "tables" if statements => spec.tables = tables(entry, &path, problems),
            "tables" => {
                wrong_list(entry, &path, "tables", "use topics here; tables belongs in [app.NAME.db.D]", problems);
            }
            "topics" if !has_topics => {
                let hint = "use tables to execute statements, or add events_table = \"events\" to store events as rows";
                wrong_list(entry, &path, "topics", hint, problems);
            }
            "writer_class" if statements => spec.writer_class = read_key(entry, &path, problems),
            _ => {
                let taken = (has_topics && spec.keys.take(entry, &path, problems))
                    || (statements
                        && (spec.events.take(entry, &path, problems) || spec.ledger.take(entry, &path, problems)))
                    || (statements && spec.table_order.take(entry, &path, problems))
                    || (!statements && spec.expressions.take(entry, &path, problems))
                    || spec.level.take(entry, &path, problems);
                if !taken {
                    let [own, ledger, order]: [&[KeySpec]; 3] = if statements {
                        [EventsTableKeys::KEYS, LedgerKeys::KEYS, TableOrderKeys::KEYS]
                    } else {
                        [ExpressionKeys::KEYS, &[], &[]]
                    };
                    let routing = if has_topics { SinkKeys::KEYS } else { &[] };
                    let list = if statements { "tables" } else { "topics" };
                    unknown(
                        entry,
                        &path,
                        &[own, ledger, order, routing, DeliveryKeys::KEYS],
                        &["type", "connection", "retry", list, "writer_class"][..if statements { 5 } else { 4 }],
                        problems,
                    );
                }
            }
        }
    }
    implied(&mut spec, &path, problems);
    accept_writer_arguments(&mut spec);
    spec.broken = problems.len() > found_before || entry.node.is_none();
    spec.path = path;
    spec
}

/// `writer_class` says that the type is `python`.
fn implied(spec: &mut TargetSpec, path: &str, problems: &mut Vec<ConfigProblem>) {
    const TYPE: &str = "python";
    let Some(class) = &spec.writer_class else { return };
    match &spec.kind {
        None => {
            spec.kind =
                Some(ConfiguredValue { value: TYPE.to_owned(), key: join(path, "type"), span: class.span.clone() });
        }
        Some(kind) if kind.value != TYPE => {
            problems.push(
                ConfigProblem::error(&class.key, format!("{path} has a writer_class, but its type is not {TYPE:?}"))
                    .at(class.span.clone())
                    .label("selects a Python writer")
                    .also(kind.span.clone(), "conflicts with this type")
                    .hint("remove writer_class to use the built-in driver, or remove type to use the Python class"),
            );
            // The rest is read as if the type alone stood there.
            spec.writer_class = None;
        }
        Some(_) => {}
    }
}

/// The arguments of sqloutbox's `TursoWriter` can stay when a built-in type replaces it.
fn accept_writer_arguments(spec: &mut TargetSpec) {
    let aliases: &[_] = match spec.kind.as_ref().map(|kind| &*kind.value) {
        Some("libsql" | "turso") => &[("db_url", "url"), ("db_token", "auth_token")],
        Some("postgres" | "mysql") => &[("db_url", "url")],
        _ => &[],
    };
    for &(alias, key) in aliases {
        if spec.connection.iter().all(|entry| entry.key != key)
            && let Some(entry) = spec.connection.iter_mut().find(|entry| entry.key == alias)
        {
            key.clone_into(&mut entry.key);
        }
    }
}

fn wrong_list(entry: &TomlEntry, path: &str, key: &str, hint: &str, problems: &mut Vec<ConfigProblem>) {
    problems.push(
        ConfigProblem::error(join(path, key), format!("{key:?} is not allowed in {path}"))
            .at(entry.key_span.clone())
            .label("not allowed here")
            .hint(hint),
    );
}

fn tables(entry: &TomlEntry, path: &str, problems: &mut Vec<ConfigProblem>) -> Vec<TableSpec> {
    let path = join(path, "tables");
    let Some(node) = &entry.node else { return Vec::new() };
    let TomlValue::Array(items) = &node.value else {
        problems.push(
            ConfigProblem::error(&path, format!("{path}: expected a list of tables, found {}", values::found(node)))
                .at(node.span.clone())
                .label("this value")
                .hint("write tables = [\"orders\", { name = \"api_calls\", retain_log_days = 7 }]"),
        );
        return Vec::new();
    };
    let mut list: Vec<TableSpec> = Vec::new();
    let mut places: HashMap<String, usize> = HashMap::new();
    for (at, item) in items.iter().enumerate() {
        let Some(table) = table(item, &format!("{path}[{at}]"), problems) else { continue };
        let place = *places.entry(table.name.clone()).or_insert(list.len());
        if let Some(first) = list.get(place) {
            problems.push(
                ConfigProblem::error(
                    &table.path,
                    format!("the table {} is listed twice in {path}", quoted(&table.name)),
                )
                .at(table.span.clone())
                .label("again")
                .also(first.span.clone(), "first listed here"),
            );
            continue;
        }
        list.push(table);
    }
    list
}

fn table(item: &TomlNode, path: &str, problems: &mut Vec<ConfigProblem>) -> Option<TableSpec> {
    let mut spec = TableSpec { path: path.to_owned(), span: item.span.clone(), ..TableSpec::default() };
    let mut name = None;
    match &item.value {
        TomlValue::Text(text) => name = Some((text.clone(), item.span.clone())),
        TomlValue::Table(entries) => {
            for entry in entries {
                if entry.key == "name" {
                    let given = read_key::<String>(entry, path, problems)?;
                    name = Some((given.value, given.span));
                } else if !spec.level.take(entry, path, problems) {
                    unknown(entry, path, &[DeliveryKeys::KEYS], &["name", "retry"], problems);
                }
            }
        }
        _ => {
            problems.push(
                ConfigProblem::error(
                    path,
                    format!("{path}: expected a table name or {{ name = … }}, found {}", values::found(item)),
                )
                .at(item.span.clone())
                .label("this value"),
            );
            return None;
        }
    }
    let Some((name, span)) = name else {
        problems.push(
            ConfigProblem::error(path, format!("{path} has no name")).at(item.span.clone()).label("needs name = \"…\""),
        );
        return None;
    };
    if let Err(why) = table_name(&name) {
        problems.push(
            ConfigProblem::error(path, format!("{} is not a valid table name: it {why}", quoted(&name)))
                .at(span)
                .label("this name")
                .hint("use a name that is also a valid file name; with db_dir, each table is stored in TABLE.db"),
        );
        return None;
    }
    spec.name = name;
    Some(spec)
}

impl InheritableKeys {
    fn take(&mut self, entry: &TomlEntry, path: &str, problems: &mut Vec<ConfigProblem>) -> bool {
        let is = |wanted: &str| {
            entry.node.as_ref().is_some_and(|node| matches!(&node.value, TomlValue::Text(word) if word == wanted))
        };
        match &*entry.key {
            "ordering" => self.keyed = is(super::words::KEYED),
            "start" => self.continues = is(super::words::CONTINUE),
            _ => {}
        }
        if entry.key != "retry" {
            return self.delivery.take(entry, path, problems);
        }
        let path = join(path, "retry");
        for entry in table_entries(entry, &path, "retry = { first = \"5s\", cap = \"10m\" }", problems) {
            if !self.retry.take(entry, &path, problems) {
                unknown(entry, &path, &[RetryKeys::KEYS], &[], problems);
            }
        }
        true
    }
}

/// Reports a key that means nothing, with the nearest that does.
pub(crate) fn unknown(
    entry: &TomlEntry,
    path: &str,
    specs: &[&[KeySpec]],
    others: &[&str],
    problems: &mut Vec<ConfigProblem>,
) {
    let key = join(path, &entry.key);
    let known = || specs.iter().flat_map(|list| list.iter().map(|spec| spec.name)).chain(others.iter().copied());
    let place = if path.is_empty() { "at the top level".to_owned() } else { format!("in {path}") };
    let mut problem =
        ConfigProblem::error(&key, format!("unknown key {} {place}", quoted(&entry.key))).at(entry.key_span.clone());
    // Beyond those that are shown, nobody reads the suggestion.
    let near = if problems.len() < FINDINGS_MAX { nearest(&entry.key, known()) } else { None };
    problem = match near {
        Some(name) => problem.label(format!("did you mean {name}?")),
        None => problem.label("unknown key"),
    };
    if known().count() <= 8 {
        let list: Vec<&str> = known().collect();
        problem = problem.hint(format!("valid keys: {}", list.join(", ")));
    }
    problems.push(problem);
}
