//! A reload restarts a destination only if [`DestinationConfig::is_same`] is false, so every key must reach that comparison.
//!
//! The keys come from the JSON Schema. A new one fails here until two of its values load and are told apart.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value as Json;
use toml::{Table, Value};

use super::{Config, inheritance, json_schema};
use crate::relay::DestinationConfig;

/// Keys that need not restart a destination, with the reason.
const EXEMPT: &[(&str, &str)] = &[
    ("freshness max_dead", "only health reports read them"),
    (
        "max_pending durable_reads retain retain_rows retain_log_days retain_jobs cleanup_every",
        "they belong to the outbox, whose settings a reload compares separately",
    ),
    ("db.start sink.redis.start", "with a ledger, it applies only when the destination is new"),
    ("db.mysql.inject_outbox_seq", "MySQL uses the ledger with either value"),
    ("sink.dedupe sink.auto_schema sink.inject_outbox_seq", "they apply only to SQL statements"),
    ("resend_in_doubt", "it applies only to a writer_class"),
];

/// The smallest valid `connection` of each type.
const CONNECTIONS: &[(&str, &str)] = &[
    ("file sqlite", "path = 'a'"),
    ("http webhook libsql turso", "url = 'https://a.example'"),
    ("exec", "command = ['a']"),
    ("postgres", "url = 'postgres://u@a.example/db'"),
    ("mysql", "url = 'mysql://u@a.example/db'"),
    ("nats", "url = 'tls://a.example', stream = 's'"),
    ("redis", "url = 'rediss://a.example'"),
    ("rabbitmq", "url = 'amqps://a.example'"),
    ("mqtt", "url = 'mqtts://a.example'"),
    ("kafka", "brokers = 'a.example:9092'"),
    ("sqs", "queue_url = 'https://sqs.eu-west-1.amazonaws.com/123456789012/a'"),
    ("sns", "topic_arn = 'arn:aws:sns:eu-west-1:123456789012:a'"),
];

/// Pairs of values for the keys that neither [`VALUES`] nor the inheritance test lists. `#` stands for 1, then for 2.
const PLAIN_VALUES: [&str; 6] = ["false | true", "#", "#0000", "'a#'", "['a#']", "{ a = 'b#' }"];

const VALUES: &[(&str, &str)] = &[
    ("ordering", "'key' | 'keyed'"),
    ("start", "'earliest' | 'continue'"),
    ("where body", "'seq > #'"),
    ("writer_class connection.python", "'module:name#'"),
    ("tables", "['a#']"),
    ("tables", "[{ name = 'one', dedupe = 'none' }] | [{ name = 'one', dedupe = 'ledger' }]"),
    ("types", "{ 'a.b' = 'varchar(#)' }"),
    ("time_zone", "'Etc/GMT+#'"),
    ("time_zones", "{ 'a.b' = 'Etc/GMT+#' }"),
    ("max_backlog", "'#GiB'"),
    ("connection.batch", "'array' | 'ndjson'"),
    ("connection.batch", "false | true"),
    ("connection.claim_check", "{ folder = 'a#' }"),
    ("connection.compression", "'gzip' | 'zstd'"),
    ("connection.compression", "{ algorithm = 'gzip', above_bytes = # }"),
    ("connection.delivered_if", "{ 404 = 'status > #' }"),
    ("connection.encryption", "{ key = 'k', keys.k = '#AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=' }"),
    ("connection.endpoint", "'https://a#.example'"),
    ("connection.format", "'json' | 'cloudevents'"),
    ("connection.keyless", "'one_partition' | 'any'"),
    ("connection.method", "'POST' | 'PUT'"),
    ("connection.no_subscriber", "'accept' | 'hold'"),
    ("connection.node", "'./a.js:name#'"),
    ("connection.on_loss", "'stop' | 'continue'"),
    ("connection.requests", "[{ path = '/a#' }]"),
    ("connection.settings", "{ 'client.id' = 'a#' }"),
    ("connection.signing_secrets", "['whsec_#AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA']"),
    ("connection.tls_root_cert connection.tls_client_cert connection.tls_client_key", "'ca#.pem'"),
    ("connection.unroutable", "'hold' | 'retry'"),
    ("connection.version", "'5' | '3.1.1'"),
];

/// Settings that some keys require beside them.
const COMPANIONS: &[(&str, &str)] = &[
    ("db.events_table db.topics db.headers", "events_table = 'events'"),
    ("source source_column", "source = 'a', source_column = 'a'"),
    ("connection.user connection.password", "connection = { user = 'a', password = 'a' }"),
    ("connection.version sink.http.connection.batch sink.webhook.connection.batch", "connection.format = 'json'"),
    ("connection.content_type", "connection.format = 'raw'"),
    (
        "connection.tls_client_cert connection.tls_client_key",
        "connection = { tls_client_cert = 'ca1.pem', tls_client_key = 'ca1.pem' }",
    ),
    (
        "connection.access_key_id connection.secret_access_key connection.session_token",
        "connection = { access_key_id = 'a', secret_access_key = 'a' }",
    ),
];

/// One key of `[app.NAME.SECTION.D]` for one type of destination.
struct Setting<'a> {
    section: &'a str,
    kind: &'a str,
    key: &'a str,
}

impl Setting<'_> {
    /// The entries of `list` that name this key, alone or after its section and type.
    fn entries(&self, list: &'static [(&str, &str)]) -> impl Iterator<Item = &'static str> {
        let Self { section, kind, key } = self;
        named(list, vec![(*key).to_owned(), format!("{section}.{key}"), format!("{section}.{kind}.{key}")])
    }

    fn required_settings(&self) -> Table {
        let connection = named(CONNECTIONS, vec![self.kind.to_owned()]).next().unwrap_or_default();
        let mut table = parse(&format!("type = '{}', connection = {{ {connection} }}", self.kind));
        self.entries(COMPANIONS).for_each(|companions| merge(&mut table, companions));
        if self.section == "db" && !table.contains_key("events_table") {
            merge(&mut table, "tables = ['one']");
        }
        match (self.kind, self.key) {
            ("handler", "connection.node" | "connection.command") => {}
            ("handler", _) => merge(&mut table, "connection.python = 'module:name'"),
            ("python", _) => merge(&mut table, "writer_class = 'module:Name'"),
            _ => {}
        }
        table
    }

    fn value_pairs(&self) -> Vec<[String; 2]> {
        let (inherited, key) = match self.key.strip_prefix("retry.") {
            Some(key) => (&inheritance::RETRY[..], key),
            None => (&inheritance::DELIVERY[..], self.key),
        };
        let inherited = inherited.iter().filter(|row| row.0 == key).map(|(_, a, b)| format!("{a} | {b}"));
        let mut patterns: Vec<String> = self.entries(VALUES).map(str::to_owned).chain(inherited).collect();
        let required = self.required_settings();
        let address = self.key.strip_prefix("connection.").and_then(|key| required["connection"].get(key)?.as_str());
        patterns.extend(address.map(|address| format!("'{address}' | '{}1'", address.trim_end_matches('2'))));
        if patterns.is_empty() {
            patterns = PLAIN_VALUES.map(str::to_owned).into();
        }
        let pair = |pattern: &String| match pattern.split_once(" | ") {
            Some((first, second)) => [first.to_owned(), second.to_owned()],
            None => ["1", "2"].map(|digit| pattern.replace('#', digit)),
        };
        patterns.iter().map(pair).collect()
    }

    fn load(&self, value: &str, folder: &Path) -> Result<DestinationConfig, String> {
        let mut destination = self.required_settings();
        merge(&mut destination, &format!("{} = {value}", self.key));
        let app = format!("app.a = {{ database = 'outbox.db', {}.d = {} }}", self.section, Value::Table(destination));
        let config = Config::from_table(parse(&app), folder).map_err(|error| error.to_string())?;
        Ok(config.relay().sources.remove(0).destinations.remove(0))
    }

    /// The valid changes that a reload would miss, or the errors if no change is valid.
    fn missed_changes(&self, folder: &Path) -> Result<Vec<String>, Vec<String>> {
        let pairs = self.value_pairs();
        let (mut missed, mut errors) = (Vec::new(), Vec::new());
        for [first, second] in &pairs {
            match self.load(first, folder).and_then(|before| Ok(before.is_same(&self.load(second, folder)?))) {
                Ok(true) => missed.push(format!("a reload misses the change from {first} to {second}")),
                Ok(false) => {}
                Err(error) => errors.push(error),
            }
        }
        if errors.len() == pairs.len() { Err(errors) } else { Ok(missed) }
    }
}

fn named(list: &'static [(&str, &str)], wanted: Vec<String>) -> impl Iterator<Item = &'static str> {
    list.iter().filter(move |(names, _)| names.split(' ').any(|name| wanted.iter().any(|w| w == name))).map(|row| row.1)
}

fn parse(entries: &str) -> Table {
    format!("{{ {entries} }}").parse::<Value>().unwrap().try_into().unwrap()
}

fn merge(table: &mut Table, entries: &str) {
    for (key, value) in parse(entries) {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => old.extend(new),
            (_, value) => drop(table.insert(key, value)),
        }
    }
}

fn keys_of(schema: &Json, prefix: &str) -> Vec<String> {
    schema["properties"].as_object().into_iter().flatten().map(|(key, _)| format!("{prefix}{key}")).collect()
}

fn check_section(section: &str) {
    let (schema, folder) = (json_schema(), tempfile::tempdir().unwrap());
    let certificate = litepost_testkit::tls::Certificate::new();
    let pem = [certificate.cert(), certificate.key()].map(|path| std::fs::read(path).unwrap()).concat();
    for name in ["ca1.pem", "ca2.pem"] {
        std::fs::write(folder.path().join(name), &pem).unwrap();
    }
    let destination = &schema["definitions"]["app"]["properties"][section]["additionalProperties"];
    let mut common = keys_of(destination, "");
    if common.iter().any(|key| key == "retry") {
        common.extend(keys_of(&schema["definitions"]["retry"], "retry."));
    }
    common.retain(|key| key != "type" && key != "connection");
    // A common key may be refused by some types, but not by all.
    let mut untested: BTreeSet<&String> = common.iter().collect();
    let (mut failures, mut other_types) = (Vec::new(), Vec::new());
    for rule in destination["allOf"].as_array().unwrap() {
        let kind = rule["if"]["properties"]["type"]["const"].as_str().unwrap();
        if matches!(kind, "sqs" | "sns") && !cfg!(feature = "aws") {
            continue;
        }
        let load = || Setting { section, kind, key: "type" }.load(&format!("'{kind}'"), folder.path()).unwrap();
        let unchanged = load();
        assert!(unchanged.is_same(&load()), "{kind} restarts without a change");
        assert!(!other_types.iter().any(|other| unchanged.is_same(other)), "a reload misses the change to {kind}");
        other_types.push(unchanged);
        for key in common.iter().chain(&keys_of(&rule["then"]["properties"]["connection"], "connection.")) {
            let setting = Setting { section, kind, key };
            let is_exempt = setting.entries(EXEMPT).next().is_some();
            let problems = match if is_exempt { Ok(Vec::new()) } else { setting.missed_changes(folder.path()) } {
                Err(_) if common.contains(key) => continue,
                Ok(problems) | Err(problems) => problems,
            };
            untested.remove(key);
            failures.extend(problems.iter().map(|problem| format!("{kind}, {key}: {problem}")));
        }
    }
    failures.extend(untested.iter().map(|key| format!("{key}: add two valid values to VALUES")));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// In the system tier, whose build has the brokers.
mod system {
    use super::check_section;

    #[test]
    fn a_reload_notices_every_changed_key_of_a_sink() {
        check_section("sink");
    }

    #[test]
    fn a_reload_notices_every_changed_key_of_a_database() {
        check_section("db");
    }

    #[test]
    fn a_reload_notices_every_changed_key_of_a_replica() {
        check_section("replica");
    }
}
