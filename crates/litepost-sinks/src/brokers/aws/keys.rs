//! The keys of a connection to AWS, checked.
//!
//! Called by `sqs` and `sns` when the configuration is read. Invariant: secrets stay in types that print nothing of them.

use std::collections::BTreeMap;
use std::time::Duration;

use litepost_connect::{defaults, settings};
use reqwest::Url;
use schemars::Schema;
use secrecy::SecretString;
use serde::Deserialize;

use super::access::{self, AccessKey};
use crate::shared::compress::Compression;
use crate::shared::message::{Body, HeaderRules, MessageSettings};
use crate::shared::template::{NameRules, NameTemplate};
use crate::sink::{SinkConfigError, SinkSettings};

/// Entries of one request, by AWS's own rule.
pub(super) const ENTRIES_MAX: usize = 10;

/// The error about a missing region.
pub(super) const NO_REGION: &str =
    "is required: no region was found in the queue or topic name, AWS_REGION or the AWS profile";

/// Settings shared by `sqs` and `sns`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Keys {
    /// AWS region. If unset, taken from the queue or topic name, then `AWS_REGION`, then the profile.
    #[serde(default)]
    region: Option<String>,
    /// URL of a compatible service or a private endpoint.
    #[serde(default)]
    endpoint: Option<String>,
    /// Access key ID; requires `secret_access_key`. If this and `profile` are unset, the AWS SDK's default chain
    /// applies: environment, profile, web identity, container or instance role.
    #[serde(default)]
    access_key_id: Option<String>,
    /// Secret for `access_key_id`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    secret_access_key: Option<SecretString>,
    /// Session token of a temporary access key.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    session_token: Option<SecretString>,
    /// Profile in `~/.aws/config` and `~/.aws/credentials`. Cannot be combined with `access_key_id`.
    #[serde(default)]
    profile: Option<String>,
    /// Message format: `raw`, `json`, `cloudevents` or `cloudevents_binary` (attributes `ce-id`, `ce-source` and so
    /// on). Bodies that AWS cannot carry as text are base64-encoded; the attribute `litepost-encoding` is then
    /// `base64`, or `empty` for an empty body.
    #[serde(default)]
    format: Body,
    /// Additional message attributes. Values are templates.
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// Compresses bodies over `above_bytes` (default 1024), which are then base64-encoded: `{ algorithm = "zstd" }` or
    /// `"gzip"`. Sets the attribute `content-encoding`.
    #[serde(default)]
    compression: Option<Compression>,
    /// Maximum concurrent requests, 1 to 64. Each carries up to ten events.
    #[serde(default = "defaults::size::<8>")]
    parallel: usize,
    /// Maximum request size in bytes, including attributes. A larger event is sent alone, and dead-lettered if the
    /// service rejects it.
    #[serde(default = "defaults::size::<{ 256 << 10 }>")]
    request_bytes_max: usize,
    /// Connection timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    connect_timeout_ms: u64,
    /// Request timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    timeout_ms: u64,
}

/// The checked settings, shared by all connections of the destination.
pub(super) struct Settings {
    /// The queue or topic.
    pub(super) target: NameTemplate,
    /// `None`: the profile's.
    pub(super) region: Option<String>,
    pub(super) profile: Option<String>,
    pub(super) endpoint: Option<Url>,
    pub(super) access_key: Option<AccessKey>,
    pub(super) messages: MessageSettings,
    pub(super) parallel: usize,
    pub(super) request_bytes_max: usize,
    pub(super) connect_timeout: Duration,
    pub(super) timeout: Duration,
    /// The service, for messages.
    pub(super) shown: &'static str,
    /// What it has, for messages: queues or topics.
    pub(super) what: &'static str,
}

/// The differences between SQS and SNS.
pub(super) struct ServiceKind {
    /// The key that names it.
    pub(super) key: &'static str,
    /// What the key means.
    pub(super) description: &'static str,
    /// The rules of its template.
    pub(super) rules: &'static NameRules,
    /// The service, for messages.
    pub(super) shown: &'static str,
    /// `queue` or `topic`.
    pub(super) what: &'static str,
    /// Extracts the region from a name.
    pub(super) region: fn(&str) -> Option<&str>,
}

/// Ten attributes are all that a message can have: what does not fit among them, and what AWS does not allow in them, stands
/// in one that holds JSON. So there is no header that cannot travel.
pub(super) static HEADERS: HeaderRules = HeaderRules {
    cloudevents_prefix: "ce-",
    cloudevents_percent: false,
    reserved: &[],
    name: |name| !name.is_empty(),
    value: |_| true,
};

/// Whether a queue or topic of this name keeps order, by AWS's own rule.
pub(super) fn keeps_order(name: &str) -> bool {
    name.strip_suffix(".fifo").is_some()
}

/// JSON Schema of the connection.
pub(super) fn schema(kind: &ServiceKind) -> Schema {
    let mut schema = schemars::schema_for!(Keys);
    let target = serde_json::json!({ "type": "string", "description": kind.description });
    if let Some(properties) = schema.get_mut("properties").and_then(serde_json::Value::as_object_mut) {
        properties.insert(kind.key.to_owned(), target);
    }
    schema.insert("required".to_owned(), serde_json::json!([kind.key]));
    schema
}

/// Checks the connection.
pub(super) fn read(settings: &SinkSettings, kind: &ServiceKind) -> Result<Settings, SinkConfigError> {
    let error = |key: &str, message: String| SinkConfigError::new(format!("connection.{key}"), message);
    let mut rest = settings.clone();
    let target = match rest.connection.remove(kind.key) {
        Some(toml::Value::String(text)) => text,
        Some(other) => return Err(error(kind.key, format!("expected a string, found {}", other.type_str()))),
        None => return Err(SinkConfigError::new("connection", format!("requires {}", kind.key))),
    };
    let keys: Keys = settings::connection(&rest)?;
    settings::within([
        ("parallel", keys.parallel as u64, Some(64)),
        ("request_bytes_max", keys.request_bytes_max as u64, Some(1 << 20)),
        ("connect_timeout_ms", keys.connect_timeout_ms, None),
        ("timeout_ms", keys.timeout_ms, None),
    ])?;
    let environment = || ["AWS_REGION", "AWS_DEFAULT_REGION"].into_iter().find_map(|name| std::env::var(name).ok());
    let plain = |region: &&str| region.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let told = (kind.region)(&target).filter(plain).map(str::to_owned);
    let region = keys.region.clone().or(told).or_else(environment).filter(|region| !region.is_empty());
    let endpoint = access::endpoint("connection", keys.endpoint.as_deref())?;
    let access_key = AccessKey::read("connection", keys.access_key_id, keys.secret_access_key, keys.session_token)?;
    access::one_login("connection", access_key.as_ref(), keys.profile.as_deref())?;
    if region.is_none() && access_key.is_some() {
        return Err(error("region", NO_REGION.into()));
    }
    Ok(Settings {
        target: NameTemplate::compile(&target, kind.rules).map_err(|e| error(kind.key, e.to_string()))?,
        region,
        profile: keys.profile,
        endpoint,
        access_key,
        messages: MessageSettings::new(keys.format, &keys.headers, &HEADERS, keys.compression)?,
        parallel: keys.parallel,
        request_bytes_max: keys.request_bytes_max,
        connect_timeout: Duration::from_millis(keys.connect_timeout_ms),
        timeout: Duration::from_millis(keys.timeout_ms),
        shown: kind.shown,
        what: kind.what,
    })
}
