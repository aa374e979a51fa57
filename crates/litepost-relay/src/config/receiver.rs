//! Identifies the receiver of a sink without a ledger, so that the outbox recognises it under another name.
//!
//! Invariants: the hash is stored, so its input must never change; no credential and no value of a variable goes into it.

use serde_json::{Value as Json, json};

use super::connection::BuiltDestination;
use super::reader::{TomlNode, TomlValue};
use super::spec::{AppSpec, TargetSpec};
use super::words::StartSetting;
use crate::sink::SinkType;

/// The keys of `connection` that say where events go.
const ADDRESS: [&str; 15] = [
    "brokers",
    "command",
    "endpoint",
    "exchange",
    "node",
    "path",
    "python",
    "queue_url",
    "requests",
    "routing_key",
    "stream",
    "subject",
    "topic",
    "topic_arn",
    "url",
];

/// A URL's parameter is a credential if its name ends with one of these.
const CREDENTIAL_SUFFIXES: [&str; 8] = ["token", "password", "passphrase", "secret", "key", "sig", "signature", "auth"];

/// Marks a sink without a ledger with a hash of where it delivers, by which the outbox recognises it
/// under another name. `start = "continue"` is marked too, and changes the fingerprint.
pub(super) fn apply(built: &mut BuiltDestination, kind: &SinkType, app: &AppSpec, target: &TargetSpec) {
    let has_ledger = kind.statements || built.factory.capabilities().remembers;
    if has_ledger {
        return;
    }

    // The destination's `start` overrides the app's.
    let level_with_start = [&target.level, &app.level].into_iter().find(|level| level.delivery.start.is_some());
    // With `start` omitted or "continue", the sink may succeed an earlier one. Any other `start` goes into the hash.
    let start = level_with_start.filter(|level| !level.continues).and_then(|level| level.delivery.start.as_ref());
    let continues = start.is_none();
    let start = start.map(|start| match start.value {
        StartSetting::Earliest => json!("earliest"),
        StartSetting::Now => json!("now"),
        StartSetting::At(time) => json!(time),
    });

    let address_value =
        |key: &str| target.connection.iter().find(|entry| entry.key == key)?.node.as_ref().map(stable_address_value);
    let address: Vec<Json> = ADDRESS.iter().filter_map(|key| Some(json!([key, address_value(key)?]))).collect();
    let digest = ring::digest::digest(&ring::digest::SHA256, json!([kind.name, start, address]).to_string().as_bytes());
    let hash = hex::encode(&digest.as_ref()[..16]);

    // A reload detects changed settings by the fingerprint.
    built.fingerprint = built.fingerprint.wrapping_add(continues.into());
    built.settings.receiver = Some(hash);
    built.settings.continues = continues;
}

/// A value as it is written in the file, with its `${…}` unresolved and without credentials.
fn stable_address_value(node: &TomlNode) -> Json {
    match &node.value {
        TomlValue::Text(text) => without_credentials(node.written.as_ref().unwrap_or(text)).into(),
        TomlValue::Array(items) => items.iter().map(stable_address_value).collect(),
        // An entry of a webhook's `requests`.
        TomlValue::Table(entries) => {
            let path = entries.iter().find(|entry| entry.key == "path").and_then(|entry| entry.node.as_ref());
            let Some(TomlNode { value: TomlValue::Text(text), written, .. }) = path else { return Json::Null };
            // The prefix makes the path count as a URL, so that its query is cleaned.
            without_credentials(&format!("://{}", written.as_ref().unwrap_or(text))).into()
        }
        _ => Json::Null,
    }
}

/// Removes the logins of the URLs in `text`, and the parameters that are named like a credential.
fn without_credentials(text: &str) -> String {
    let clean_url = |url: &str| {
        let (authority_and_path, query) = url.split_once('?').unwrap_or((url, ""));
        let (authority, path) =
            authority_and_path.split_at(authority_and_path.find('/').unwrap_or(authority_and_path.len()));
        let host = authority.rsplit('@').next().unwrap_or_default();

        let is_credential = |pair: &str| {
            let name = pair.split('=').next().unwrap_or_default().to_lowercase();
            CREDENTIAL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        };
        let public_parameters: Vec<&str> = query.split('&').filter(|pair| !is_credential(pair)).collect();
        format!("://{host}{path}?{}", public_parameters.join("&"))
    };

    // Every part but the first is a URL without its scheme.
    let mut parts = text.split("://");
    parts.next().map(str::to_owned).into_iter().chain(parts.map(clean_url)).collect()
}

/// In the system tier, whose build has the brokers.
#[cfg(test)]
mod system {
    use super::ADDRESS;

    /// The other keys of `connection`. The hash is stored, so a released key must stay in the list that it is in.
    const OTHER_KEYS: [&str; 5] = [
        // Credentials and TLS.
        "access_key_id credentials nkey_secret password profile secret_access_key session_token signing_secrets \
         tls_client_cert tls_client_key tls_required tls_root_cert token user",
        // The form of a message.
        "batch claim_check compression content_type encryption format headers keyless method",
        // What counts as delivered.
        "create_stream delivered_if no_subscriber persistent qos retain sync unroutable",
        // Limits and timeouts.
        "ack_timeout_ms connect_timeout_ms delivery_timeout_ms host_parallel host_per_second keep_alive_s packet_bytes_max \
         max_calls parallel per_key_in_flight processes record_bytes_max request_bytes_max timeout_ms window",
        // The setup of a client or a program.
        "allow_private_addresses client_id cwd env exact_client_id export_dotenv interpreter options region settings version",
    ];

    #[test]
    fn every_connection_key_is_listed_as_an_address_or_as_another_key() {
        let listed: Vec<&str> = OTHER_KEYS.iter().flat_map(|keys| keys.split(' ')).chain(ADDRESS).collect();
        let mut wrong = Vec::new();
        // SQL databases and Redis have a ledger.
        for kind in crate::sinks::registry().iter().filter(|kind| !kind.statements && kind.name != "redis") {
            for key in kind.schema().as_value()["properties"].as_object().unwrap().keys() {
                if listed.iter().filter(|name| *name == key).count() != 1 {
                    wrong.push(format!("{}: {key}", kind.name));
                }
            }
        }
        assert!(
            wrong.is_empty(),
            "list each in ADDRESS if it says where events go, otherwise in OTHER_KEYS: {wrong:?}"
        );
    }
}
