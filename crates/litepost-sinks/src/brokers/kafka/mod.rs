//! `kafka`: produces events to a Kafka-protocol broker with librdkafka's idempotent producer and `acks=all`.
//!
//! The first event of each key in a batch is sent, and once that is stored, all the others. The broker then knows the
//! producer and refuses a request after a gap in its sequence numbers, and `enable.gapless.guarantee` stops the producer at
//! the first request that fails, instead of renumbering the later ones. A stopped producer is replaced and the rest is
//! produced event by event, until the one at fault is known.

mod connection;
mod deliver;
mod errors;
mod inspect;
mod security;
mod warnings;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_connect::{defaults, settings};
use litepost_core::{EventRef, Rejection, Unavailable};
use rdkafka::ClientConfig;
use secrecy::{ExposeSecret as _, SecretString};
use serde::Deserialize;

use self::security::BrokerList;
use crate::inspect::InspectionFinding;
use crate::shared::message::{Body, HeaderRules, MessageSettings};
use crate::shared::template::{EscapePolicy, NameRules, NameTemplate};
use crate::sink::{DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};
use crate::warning;

pub(crate) const TYPE: SinkType = SinkType {
    name: "kafka",
    summary: "produces to a topic in Kafka or a compatible broker",
    acknowledged: "all in-sync replicas have the record (`acks=all`). With `min.insync.replicas` of 2 or more, it \
        survives the loss of a broker",
    duplicates: "the producer is idempotent, but a timeout, a crash or lost broker state can cause a resend. \
        Deduplicate by the header `litepost-id`",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// `[app.N.sink.S.connection]` of a kafka destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Comma-separated `host:port` addresses. The prefix `SSL://`, `SASL_SSL://` or `kafka+ssl://` enables TLS, and
    /// so does a certificate in `settings`.
    brokers: String,
    /// Topic template, such as `shop.{topic}`: letters, digits, `.`, `_` and `-`. The topic must exist, unless
    /// `settings` has `"allow.auto.create.topics" = "true"` and the broker creates topics automatically.
    #[serde(default = "defaults::topic")]
    topic: String,
    /// Message format: `raw`, `json`, `cloudevents` or `cloudevents_binary`.
    #[serde(default)]
    format: Body,
    /// Additional headers. Values are templates.
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// Partitioning of events without a key: `one_partition` (partition 0, in order) or `any` (unordered).
    #[serde(default)]
    keyless: Keyless,
    /// SASL user name; requires `password`. The mechanism is PLAIN unless `settings` sets another.
    #[serde(default)]
    user: Option<String>,
    /// SASL password for `user`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    password: Option<SecretString>,
    /// Batch compression, transparent to consumers: `none`, `gzip`, `snappy`, `lz4` or `zstd`.
    #[serde(default)]
    compression: Compression,
    /// Maximum record size in bytes; match the topic's `max.message.bytes`. Larger events are dead-lettered.
    #[serde(default = "default_record_bytes")]
    record_bytes_max: u32,
    /// Connection timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    connect_timeout_ms: u64,
    /// Timeout for one batch in milliseconds, including librdkafka's retries. Keep it below the destination's
    /// `timeout`.
    #[serde(default = "defaults::number::<20_000>")]
    delivery_timeout_ms: u64,
    /// Additional librdkafka settings, such as `{ "sasl.mechanism" = "SCRAM-SHA-512" }`. Settings that affect ordering
    /// or acknowledgement are rejected. Values are never logged. TLS trusts the system's certificates (or
    /// `SSL_CERT_FILE`) unless `ssl.ca.location` or `ssl.ca.pem` is set.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, String>")]
    settings: BTreeMap<String, SecretString>,
}

/// Partitioning of events without a key. Events with a key are partitioned by its murmur2 hash, as in Kafka's Java
/// client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Keyless {
    /// Partition 0, in order.
    #[default]
    OnePartition,
    /// Any partition, unordered.
    Any,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Compression {
    #[default]
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

/// Kafka's own default for topics.
fn default_record_bytes() -> u32 {
    1_048_588
}

/// What the promises rest on, or what has a key of its own.
const OURS: [&str; 19] = [
    "acks",
    "bootstrap.servers",
    "compression.codec",
    "compression.type",
    "delivery.timeout.ms",
    "dr_cb",
    "dr_msg_cb",
    "enable.gapless.guarantee",
    "enable.idempotence",
    "message.max.bytes",
    "message.send.max.retries",
    "message.timeout.ms",
    "metadata.broker.list",
    "partitioner",
    "queuing.strategy",
    "request.required.acks",
    "retries",
    "sasl.password",
    "transactional.id",
];

/// The key of `connection` that takes the place of one of [`OURS`].
fn replacement(setting: &str) -> Option<&'static str> {
    Some(match setting {
        "sasl.password" => "connection.user and connection.password",
        "bootstrap.servers" | "metadata.broker.list" => "connection.brokers",
        "compression.codec" | "compression.type" => "connection.compression",
        "delivery.timeout.ms" | "message.timeout.ms" => "connection.delivery_timeout_ms",
        "message.max.bytes" => "connection.record_bytes_max",
        _ => return None,
    })
}

/// The settings that name a certificate or a key.
const FILE_SETTINGS: [&str; 5] =
    ["ssl.ca.location", "ssl.certificate.location", "ssl.key.location", "ssl.crl.location", "ssl.keystore.location"];

/// The settings that hold a certificate or a key themselves.
const PEM_SETTINGS: [&str; 3] = ["ssl.ca.pem", "ssl.certificate.pem", "ssl.key.pem"];

/// Kafka's rule for topics.
static TOPIC: NameRules = NameRules {
    what: "topic",
    bytes_max: 249,
    plain: |c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'),
    otherwise: EscapePolicy::Reject,
    check: |topic| {
        if matches!(topic, "." | "..") {
            Err("Kafka reserves this name")
        } else if topic.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')) {
            Ok(())
        } else {
            Err("only letters, digits, '.', '_' and '-' are allowed")
        }
    },
};

/// The binding of CloudEvents to Kafka prefixes attributes with `ce_`.
static HEADERS: HeaderRules = HeaderRules {
    cloudevents_prefix: "ce_",
    cloudevents_percent: false,
    reserved: &[],
    name: |name| !name.is_empty() && name.len() <= 32_767 && !name.contains('\0'),
    value: |_| true,
};

/// The checked settings, shared by all connections of the destination.
struct Settings {
    /// The brokers, for messages.
    shown: String,
    topic: NameTemplate,
    messages: MessageSettings,
    keyless: Keyless,
    config: ClientConfig,
    /// The folder of the configuration file.
    base_dir: PathBuf,
    connect_timeout: Duration,
    delivery_timeout: Duration,
}

impl Settings {
    /// `security.protocol`, in lower case.
    fn protocol(&self) -> &str {
        self.config.get("security.protocol").unwrap_or_default()
    }

    fn has_tls(&self) -> bool {
        self.protocol().ends_with("ssl")
    }

    /// The files of [`FILE_SETTINGS`]. librdkafka looks for a relative one in the working directory, and a setup may rely on
    /// that, so the configuration's folder comes second.
    fn certificate_files(&self) -> impl Iterator<Item = (&'static str, PathBuf)> {
        FILE_SETTINGS.into_iter().filter_map(|setting| {
            let path = Path::new(self.config.get(setting).filter(|name| !["", "probe"].contains(name))?);
            Some((setting, if path.exists() { path.to_owned() } else { self.base_dir.join(path) }))
        })
    }

    /// The configuration of a new client.
    fn client_config(&self) -> ClientConfig {
        let mut config = self.config.clone();
        for (setting, path) in self.certificate_files() {
            config.set(setting, path.to_string_lossy());
        }
        config
    }
}

struct Factory {
    settings: Arc<Settings>,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let given: Connection = settings::connection(settings)?;
    let error = |key: &str, message: String| SinkConfigError::new(format!("connection.{key}"), message);
    let brokers = security::parse_brokers(&given.brokers).map_err(|why| error("brokers", why.into()))?;
    settings::within([
        ("connect_timeout_ms", given.connect_timeout_ms, Some(600_000)),
        ("delivery_timeout_ms", given.delivery_timeout_ms, Some(600_000)),
    ])?;
    let topic = NameTemplate::compile(&given.topic, &TOPIC).map_err(|e| error("topic", e.to_string()))?;
    // Kafka compresses whole batches, and its consumers know of it.
    let messages = MessageSettings::new(given.format, &given.headers, &HEADERS, None)?;
    let config = config(&given, &brokers, &settings.destination)?;
    let checked_settings = Settings {
        shown: format!("kafka {}", brokers.addresses),
        topic,
        messages,
        keyless: given.keyless,
        config,
        base_dir: settings.base_dir.clone(),
        connect_timeout: Duration::from_millis(given.connect_timeout_ms),
        delivery_timeout: Duration::from_millis(given.delivery_timeout_ms),
    };

    let warnings = warnings::find_all(&given, &checked_settings);
    Ok(warning::attach(Arc::new(Factory { settings: Arc::new(checked_settings) }), warnings))
}

fn config(given: &Connection, brokers: &BrokerList, destination: &str) -> Result<ClientConfig, SinkConfigError> {
    let error = |key: &str, message: &str| SinkConfigError::new(format!("connection.{key}"), message);
    let mut config = ClientConfig::new();
    for (key, value) in &given.settings {
        let at = format!("settings.{key}");
        if OURS.contains(&key.as_str()) {
            let message = match replacement(key) {
                Some(keys) => format!("is set by litepost; use {keys} instead"),
                None => "is set by litepost to guarantee ordering and acknowledgement; remove it".to_owned(),
            };
            return Err(error(&at, &message));
        }
        config.set(key, value.expose_secret());
        check(&config).map_err(|why| error(&at, &format!("is refused by librdkafka: {why}")))?;
    }
    secure(&mut config, given, brokers).map_err(|(key, why)| error(key, why))?;
    let compression = match given.compression {
        Compression::None => "none",
        Compression::Gzip => "gzip",
        Compression::Snappy => "snappy",
        Compression::Lz4 => "lz4",
        Compression::Zstd => "zstd",
    };
    config
        .set("bootstrap.servers", &brokers.addresses)
        .set("acks", "all")
        .set("enable.idempotence", "true")
        .set("enable.gapless.guarantee", "true")
        .set("partitioner", "murmur2_random")
        .set("compression.type", compression)
        .set("message.max.bytes", given.record_bytes_max.to_string())
        // The sink's own deadline comes first and leaves nothing queued behind; this is the net below it.
        .set("message.timeout.ms", given.delivery_timeout_ms.saturating_add(10_000).to_string());
    let defaults = [
        ("client.id", format!("litepost-{destination}")),
        ("linger.ms", "1".to_owned()),
        // A topic that is missing is a slip in a name more often than a wish.
        ("allow.auto.create.topics", "false".to_owned()),
    ];
    for (key, value) in defaults {
        if !given.settings.contains_key(key) {
            config.set(key, value);
        }
    }
    check(&config).map_err(|why| error("", &format!("is refused by librdkafka: {why}")))?;
    Ok(config)
}

/// Whether librdkafka takes the settings. Its text names the key; only what contains no value is passed on.
fn check(config: &ClientConfig) -> Result<(), String> {
    match config.create_native_config() {
        Ok(_) => Ok(()),
        Err(rdkafka::error::KafkaError::ClientConfig(_, why, key, _)) => Err(format!("{key}: {why}")),
        Err(other) => Err(other.to_string()),
    }
}

/// Sets the credentials, the security protocol and the trusted certificates, where `settings` does not.
fn secure(
    config: &mut ClientConfig,
    given: &Connection,
    brokers: &BrokerList,
) -> Result<(), (&'static str, &'static str)> {
    let is_set = |keys: &[&str]| keys.iter().any(|key| given.settings.contains_key(*key));
    let has_mechanism = is_set(&["sasl.mechanism", "sasl.mechanisms"]);
    match (&given.user, &given.password) {
        (Some(user), Some(password)) => {
            config.set("sasl.username", user).set("sasl.password", password.expose_secret());
            if !has_mechanism {
                config.set("sasl.mechanism", "PLAIN");
            }
        }
        (None, None) => {}
        _ => return Err(("user", "and password must be set together")),
    }

    let has_value = |key: &&str| given.settings.get(*key).is_some_and(|value| !value.expose_secret().is_empty());
    let has_certificate = FILE_SETTINGS.iter().chain(&PEM_SETTINGS).any(has_value);
    let tls = brokers.tls || (has_certificate && !brokers.plaintext);
    let protocol = match (given.settings.get("security.protocol"), given.user.is_some(), tls) {
        (Some(protocol), ..) => protocol.expose_secret().to_ascii_lowercase(),
        (None, true, true) => "sasl_ssl".into(),
        (None, true, false) => "sasl_plaintext".into(),
        (None, false, true) => if has_mechanism { "sasl_ssl" } else { "ssl" }.into(),
        (None, false, false) => "plaintext".into(),
    };
    if protocol.ends_with("ssl") {
        if !is_set(&["ssl.ca.location", "ssl.ca.pem"]) {
            config.set("ssl.ca.location", security::ca_location(std::env::var_os));
        }
    } else if brokers.tls {
        return Err(("brokers", "requests TLS, but security.protocol in settings does not"));
    } else if has_certificate {
        return Err((
            "settings",
            "has a certificate, but security.protocol or the brokers' prefix disables TLS; remove one of them",
        ));
    }
    config.set("security.protocol", protocol);
    Ok(())
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        self.settings.messages.preview(&self.settings.topic, event, origin)
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(inspect::findings(&self.settings, &context.topics))
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let settings = Arc::clone(&self.settings);
            let producer = connection::Producer::connect(Arc::clone(&settings)).await?;
            let mapping = settings.messages.mapping(&context.origin);
            let sink = deliver::KafkaSink::new(settings, producer, mapping, context.ordering);
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn built(connection: &str) -> Result<(), String> {
        let settings = SinkSettings {
            destination: "app.out".into(),
            base_dir: ".".into(),
            connection: toml::from_str(connection).unwrap(),
            options: toml::Table::new(),
            tables: BTreeMap::new(),
        };
        build(&settings).map(drop).map_err(|e| format!("{}: {}", e.key, e.message))
    }

    #[test]
    fn settings_are_checked_at_start_and_their_values_never_told() {
        assert_eq!(built("brokers = \"h:1\"\nsettings = { \"linger.ms\" = \"5\" }"), Ok(()));
        assert_eq!(built("brokers = \"h:1\"\nuser = \"u\"\npassword = \"p\""), Ok(()));
        for (more, expected) in [
            ("\"acks\" = \"1\"", "connection.settings.acks: is set by litepost"),
            ("\"linger.ms\" = \"s3cret\"", "connection.settings.linger.ms: is refused by librdkafka"),
            ("\"no.such\" = \"s3cret\"", "connection.settings.no.such: is refused by librdkafka"),
        ] {
            let told = built(&format!("brokers = \"h:1\"\nsettings = {{ {more} }}")).unwrap_err();
            assert!(told.starts_with(expected) && !told.contains("s3cret"), "{told}");
        }
        assert!(built("brokers = \"kafka://h\"").unwrap_err().starts_with("connection.brokers"));
        assert!(built("brokers = \"h\"\ntopic = \"a b\"").unwrap_err().starts_with("connection.topic"));
        assert!(built("brokers = \"h\"\nuser = \"u\"").unwrap_err().contains("together"));
    }

    #[test]
    fn tls_and_scram_are_available_and_trust_the_system_by_default() {
        let configured = |keys: &str| {
            let given: Connection = toml::from_str(keys).unwrap();
            let config = config(&given, &security::parse_brokers(&given.brokers).unwrap(), "app.out").unwrap();
            (config.get("security.protocol").unwrap().to_owned(), config.get("ssl.ca.location").map(str::to_owned))
        };
        let system = Some(security::ca_location(std::env::var_os));
        let scram = "user = 'u'\npassword = 'p'\nsettings = { 'sasl.mechanism' = 'SCRAM-SHA-512' }";
        assert_eq!(configured(&format!("brokers = 'SASL_SSL://h:1'\n{scram}")), ("sasl_ssl".into(), system.clone()));
        assert_eq!(configured(&format!("brokers = 'h:1'\n{scram}")), ("sasl_plaintext".into(), None));
        assert_eq!(configured("brokers = 'h:1'\nsettings = { 'security.protocol' = 'SSL' }"), ("ssl".into(), system));
        assert_eq!(configured("brokers = 'SSL://h:1'\nsettings = { 'ssl.ca.pem' = 'x' }"), ("ssl".into(), None));
        let conflict = built("brokers = 'SSL://h:1'\nsettings = { 'security.protocol' = 'plaintext' }");
        assert!(conflict.unwrap_err().contains("requests TLS"));
    }
}
