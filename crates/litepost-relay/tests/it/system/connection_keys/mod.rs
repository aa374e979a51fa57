//! Walks the `connection` keys of every destination.
//!
//! `trials.toml` says how to try each key that concerns TLS, credentials or a timeout. Beside a plain and a secure address, it
//! must change what a listener sees, be refused, or be named in a warning. To handle a new key, add a trial or list it as unrelated.

mod peer;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use litepost_core::Lane;
use litepost_relay::config::{Config, ConfigError, LoadPurpose};
use litepost_relay::sink::{SinkContext, SinkSettings, SinkType};
use litepost_relay::sinks;
use litepost_testkit::tls::Certificate;
use serde::Deserialize;
use serde_json::Value;

use self::peer::{Observation, Opening, Unreachable};
use crate::lanes::{batch, context};

/// Below every default timeout, and far above those of the trials.
const WAIT: Duration = Duration::from_secs(9);

/// How to try one type of destination.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TypeEntry {
    opening: Opening,
    plain: Option<String>,
    secure: Option<String>,
    /// The keys that make the client trust the listener.
    trust: String,
    /// The other keys that the type requires.
    required: String,
    unrelated: Vec<String>,
    /// Keys that no listener can show, with the reason.
    exempt: BTreeMap<String, String>,
    trials: Vec<Trial>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Trial {
    /// Lines of `connection`.
    keys: String,
    /// These two become part of the address.
    login: String,
    query: String,
    effect: Option<Effect>,
    plain: Handling,
    secure: Handling,
}

#[derive(Debug, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Effect {
    StartsTls,
    TrustsServer,
    VerifiesServer,
    PresentsCertificate,
    Sends(String),
    LimitsConnecting,
    LimitsAnswer,
    LimitsBatch,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Handling {
    #[default]
    Honoured,
    Refused,
    Warned,
    FailsStrictCheck,
    /// The address says the same already.
    Implied,
}

fn read_entries() -> BTreeMap<String, TypeEntry> {
    toml::from_str(include_str!("trials.toml")).unwrap()
}

fn types_without_aliases() -> impl Iterator<Item = &'static SinkType> {
    sinks::registry().iter().filter(|kind| !kind.summary.starts_with("alias of"))
}

/// A trial beside one of the two addresses.
struct Attempt<'a> {
    kind: &'static SinkType,
    entry: &'a TypeEntry,
    trial: &'a Trial,
    is_secure: bool,
    certificate: &'a Certificate,
}

impl Attempt<'_> {
    /// The `connection` table. Without `with_trial`, it is the one to compare with.
    fn connection(&self, address: SocketAddr, with_trial: bool) -> String {
        let no_trial = Trial::default();
        let trial = if with_trial { self.trial } else { &no_trial };
        let address_key = if self.is_secure { &self.entry.secure } else { &self.entry.plain };
        let presents_certificate = self.trial.effect == Some(Effect::PresentsCertificate);
        let uses_tls = self.is_secure || (presents_certificate && self.trial.plain == Handling::Honoured);
        let needs_trust = uses_tls && self.trial.effect != Some(Effect::TrustsServer);
        let trust = if needs_trust { &self.entry.trust } else { "" };

        [address_key.as_deref().unwrap(), &self.entry.required, trust, &trial.keys]
            .join("\n")
            .replace("; ", "\n")
            .replace("{address}", &format!("{}{address}", trial.login))
            .replace("{query}", &trial.query)
            .replace("{cert}", self.certificate.cert().to_str().unwrap())
            .replace("{key}", self.certificate.key().to_str().unwrap())
            .replace("{creds}", self.certificate.key().with_extension("creds").to_str().unwrap())
    }

    fn load(&self, address: SocketAddr, with_trial: bool) -> Result<Config, ConfigError> {
        let (family, tables) = if self.kind.statements { ("db", "tables = ['stock']") } else { ("sink", "") };
        let text = format!(
            "[app.shop]\ndatabase = 'shop.db'\n[app.shop.{family}.copy]\ntype = '{}'\n{tables}\n\
             [app.shop.{family}.copy.connection]\n{}",
            self.kind.name,
            self.connection(address, with_trial)
        );

        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("litepost.toml"), text).unwrap();
        Config::load(&folder.path().join("litepost.toml"), LoadPurpose::Deliver)
    }

    /// Connects, and delivers one event. Ends when either fails.
    async fn deliver(&self, address: SocketAddr, with_trial: bool) {
        let factory = Arc::clone(&self.load(address, with_trial).unwrap().apps[0].destinations[0].factory);
        let context = SinkContext { deadline: WAIT * 4, ..context(0, Lane::ONLY, 1, &[]) };
        if let Ok(mut sink) = factory.connect(&context).await {
            sink.deliver(&batch(1..=1)).await;
        }
    }

    async fn observe(&self, with_trial: bool) -> Observation {
        let (address, observation) = peer::listen(self.entry.opening, peer::server_config(self.certificate));
        let deliver_and_wait = async {
            self.deliver(address, with_trial).await;
            tokio::time::sleep(WAIT).await;
        };
        tokio::select! {
            observation = observation => observation.unwrap(),
            () = deliver_and_wait => Observation::default(),
        }
    }

    async fn is_changed(&self, is_seen: impl Fn(&Observation) -> bool) -> bool {
        is_seen(&self.observe(true).await) && !is_seen(&self.observe(false).await)
    }

    async fn gives_up(&self, address: SocketAddr) -> bool {
        tokio::time::timeout(WAIT, self.deliver(address, true)).await.is_ok()
    }

    /// The built settings show this limit, which takes effect only after a login.
    fn batch_limit(&self) -> Duration {
        let settings = SinkSettings {
            destination: "shop.copy".into(),
            base_dir: ".".into(),
            connection: toml::from_str(&self.connection(unused_address(), true)).unwrap(),
            options: toml::Table::new(),
            tables: BTreeMap::new(),
        };
        match self.kind.name {
            "postgres" => litepost_sql::postgres::Database::new(&settings).unwrap().limits.batch,
            "mysql" => litepost_sql::mysql::Database::new(&settings).unwrap().limits.batch,
            _ => litepost_sql::libsql::Database::new(&settings).unwrap().limits.batch,
        }
    }

    async fn has_effect(&self, effect: &Effect) -> bool {
        match effect {
            Effect::StartsTls => self.is_changed(|seen| seen.has_started_tls).await,
            // PostgreSQL's weaker modes accept any certificate, so its secure address has `verify-full`.
            Effect::TrustsServer => self.is_changed(|seen| seen.has_finished_handshake).await,
            Effect::VerifiesServer => {
                self.is_changed(|seen| seen.has_started_tls && !seen.has_finished_handshake).await
            }
            Effect::PresentsCertificate => self.is_changed(|seen| seen.has_client_certificate).await,
            Effect::Sends(text) => {
                let seen = self.observe(true).await;
                seen.message.contains(text) && (seen.has_finished_handshake || !self.is_secure)
            }
            Effect::LimitsConnecting => {
                let unreachable = Unreachable::new();
                self.gives_up(unreachable.address).await
            }
            Effect::LimitsAnswer => {
                let (address, observation) = peer::listen(self.entry.opening, peer::server_config(self.certificate));
                self.gives_up(address).await && tokio::time::timeout(WAIT, observation).await.is_ok()
            }
            Effect::LimitsBatch => self.batch_limit() == Duration::from_millis(500),
        }
    }

    /// What is wrong with the key's handling, if anything.
    async fn find_problem(self) -> Option<String> {
        let expected = if self.is_secure { self.trial.secure } else { self.trial.plain };
        let loaded = self.load(unused_address(), true);
        let warnings = loaded.as_ref().map_or(&[][..], |config| &config.warnings);

        let is_handled = match (expected, &self.trial.effect) {
            (Handling::Refused, _) => loaded.is_err(),
            _ if loaded.is_err() => false,
            (Handling::Warned, _) => matches!(warnings, [warning] if warning.is_advice() && warning.hint.is_some()),
            (Handling::FailsStrictCheck, _) => matches!(warnings, [warning] if !warning.is_advice()),
            _ if !warnings.is_empty() => false,
            (Handling::Implied, _) => self.observe(true).await.has_finished_handshake,
            (Handling::Honoured, effect) => self.has_effect(effect.as_ref().expect("a trial with an effect")).await,
        };

        let address = if self.is_secure { "secure" } else { "plain" };
        let messages = loaded.map(|config| config.warnings).map_err(|error| error.to_string());
        (!is_handled)
            .then(|| format!("{}, {address}: {:?} is not {expected:?}: {messages:?}", self.kind.name, self.trial))
    }
}

/// For settings that are only loaded.
fn unused_address() -> SocketAddr {
    "127.0.0.1:1".parse().unwrap()
}

async fn walk(is_selected: impl Fn(&str) -> bool) {
    let certificate = Certificate::new();
    let seed = "SUACSSL3UAHUDXKFSNVUZRF5UHPMWZ6BFDTJ7M6USDXIEDNPPQYYYCU3VY";
    let credentials = format!(
        "-----BEGIN NATS USER JWT-----\nsample.jwt\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    );
    std::fs::write(certificate.key().with_extension("creds"), credentials).unwrap();

    let entries = read_entries();
    let mut problems = Vec::new();
    for kind in types_without_aliases().filter(|kind| is_selected(kind.name)) {
        let entry = &entries[kind.name];
        let mut attempts = Vec::new();
        for (is_secure, _) in
            [(false, &entry.plain), (true, &entry.secure)].into_iter().filter(|(_, key)| key.is_some())
        {
            let attempt = |trial| Attempt { kind, entry, trial, is_secure, certificate: &certificate };
            attempts.extend(entry.trials.iter().map(attempt));
        }
        problems.extend(join_all(attempts.into_iter().map(Attempt::find_problem)).await.into_iter().flatten());
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_for_tls_credentials_and_timeouts_are_honoured_refused_or_warned_of() {
    walk(|name| cfg!(feature = "aws") || !["sqs", "sns"].contains(&name)).await;
}

/// Adds the keys of the table that `schema` describes, and of the tables within it, as dotted paths.
fn collect_keys(root: &Value, schema: &Value, path: &str, keys: &mut BTreeSet<String>) {
    let mut alternatives = schema["anyOf"].as_array().into_iter().flatten().chain([schema]);
    let definition = alternatives.find_map(|one| root.pointer(one["$ref"].as_str()?.trim_start_matches('#')));

    match definition.unwrap_or(schema)["properties"].as_object() {
        Some(properties) => {
            for (name, property) in properties {
                collect_keys(root, property, format!("{path}.{name}").trim_start_matches('.'), keys);
            }
        }
        None if path.is_empty() => {}
        None => drop(keys.insert(path.to_owned())),
    }
}

#[test]
fn every_key_is_tried_exempt_or_unrelated() {
    let entries = read_entries();
    let mut problems = Vec::new();

    for kind in types_without_aliases() {
        // The keys that all sinks share are walked once.
        let schema = if kind.name == "blackhole" { kind.schema() } else { (kind.connection_schema)() }.to_value();
        let mut keys = BTreeSet::new();
        collect_keys(&schema, &schema, "", &mut keys);

        let entry = &entries[kind.name];
        let texts = entry.trials.iter().map(|trial| &trial.keys).chain(&entry.plain);
        let tried_keys = texts.flat_map(|text| text.split("; ")).filter_map(|line| Some(line.split_once(" = ")?.0));
        let listed_keys: Vec<&str> = entry.unrelated.iter().chain(entry.exempt.keys()).map(String::as_str).collect();
        let handled_keys: Vec<&str> = tried_keys.chain(listed_keys.iter().copied()).collect();

        let is_within = |key: &str, table: &str| key == table || key.starts_with(&format!("{table}."));
        for key in &keys {
            if !handled_keys.iter().any(|handled| is_within(key, handled) || is_within(handled, key)) {
                problems.push(format!("{}: {key} is neither tried, exempt nor unrelated", kind.name));
            }
        }
        for listed in listed_keys.into_iter().filter(|listed| !keys.iter().any(|key| is_within(key, listed))) {
            problems.push(format!("{}: there is no key {listed}", kind.name));
        }
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}
