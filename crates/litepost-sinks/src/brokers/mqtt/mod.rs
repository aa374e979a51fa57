//! `mqtt`: publishes events to an MQTT broker with QoS 1 or 2, each confirmed by the broker.
//!
//! Lines travel side by side, up to `window` messages waiting for their acknowledgements; events of one line go one after
//! the other. The session is clean and own reconnecting is off: the first break ends the sink and the relay makes a new
//! one. MQTT 5 is the default; 3.1.1 has neither properties nor reasons, so what it cannot carry is refused at start.

mod address;
mod connection;
mod deliver;
mod inspect;
mod v3;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_connect::hidden::SecretUrl;
use litepost_connect::{defaults, settings};
use litepost_core::{EventRef, Rejection, Unavailable};
use secrecy::SecretString;
use serde::Deserialize;

use self::address::BrokerAddress;
use crate::inspect::InspectionFinding;
use crate::shared::compress::Compression;
use crate::shared::lines::InFlightLimits;
use crate::shared::message::{Body, HeaderRules, MessageSettings};
use crate::shared::template::{EscapePolicy, NameRules, NameTemplate};
use crate::sink::{DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

pub(crate) const TYPE: SinkType = SinkType {
    name: "mqtt",
    summary: "publishes to an MQTT 5 or 3.1.1 broker with QoS 1 or 2",
    acknowledged: "the broker has sent PUBACK (QoS 1) or PUBCOMP (QoS 2) without an error. Durability depends on the \
        broker: Mosquitto saves at intervals. An MQTT 3.1.1 broker may acknowledge a message that it discards",
    duplicates: "events are resent after a lost acknowledgement, a disconnect or a crash, even with QoS 2. \
        Deduplicate by the user property `litepost-id` (in 3.1.1, by the ID in the body or topic)",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// Packet identifiers have 16 bits.
const WINDOW_MAX: usize = 10_000;
/// The largest packet that MQTT has.
const PACKET_MAX: usize = 268_435_455 + 5;

/// `[app.N.sink.S.connection]` of an mqtt destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Broker URL: `mqtt://host:1883`, or `mqtts://host:8883` for TLS (also `ssl://`, `tls://`, `mqtt+ssl://`). May
    /// contain `user:password@`.
    url: SecretUrl,
    /// Protocol version: `"5"` or `"3.1.1"`. Version 3.1.1 requires the format `json` or `cloudevents`, or `raw` with
    /// `{id}` in the topic. It does not support `headers`, `compression` or `no_subscriber = "hold"`.
    #[serde(default)]
    version: Version,
    /// Topic template, such as `orders/{key}`. In substituted values, `/`, `+`, `#` and `%` are escaped as `%XX`.
    #[serde(default = "defaults::topic")]
    topic: String,
    /// Quality of service: 1 (at least once) or 2 (exactly once per connection).
    #[serde(default = "default_qos")]
    qos: u8,
    /// Ask the broker to keep each topic's last message for future subscribers.
    #[serde(default)]
    retain: bool,
    /// Handling of events with no subscriber: `accept` marks them delivered; `hold` retries until there is one (with
    /// Mosquitto, only at QoS 1). If unset, `hold`, except with `retain` or version 3.1.1.
    #[serde(default)]
    no_subscriber: Option<NoSubscriber>,
    /// Message format: `raw`, `json`, `cloudevents` or `cloudevents_binary`.
    #[serde(default)]
    format: Body,
    /// Additional user properties. Values are templates.
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// Compresses bodies over `above_bytes` (default 1024): `{ algorithm = "zstd" }` or `"gzip"`. Sets the user
    /// property `content-encoding`.
    #[serde(default)]
    compression: Option<Compression>,
    /// User name.
    #[serde(default)]
    user: Option<String>,
    /// Password for `user`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    password: Option<SecretString>,
    /// Client ID prefix; the lane and slot are appended. If unset, derived from the outbox ID and the destination name.
    #[serde(default)]
    client_id: Option<String>,
    /// The whole client ID, for a broker that prescribes it. Allows only one connection, and excludes `client_id`.
    /// `check --connect` then does not log in.
    #[serde(default)]
    exact_client_id: Option<String>,
    /// PEM file of CA certificates to trust instead of the system's.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// PEM file with the client certificate; requires `tls_client_key`.
    #[serde(default)]
    tls_client_cert: Option<PathBuf>,
    /// PEM file with the private key for `tls_client_cert`.
    #[serde(default)]
    tls_client_key: Option<PathBuf>,
    /// Maximum unacknowledged messages, 1 to 10,000. The broker's limit also applies.
    #[serde(default = "defaults::size::<1_000>")]
    window: usize,
    /// Maximum unacknowledged messages per ordering key. Above 1, a rejected message can be overtaken by later ones.
    #[serde(default = "defaults::size::<1>")]
    per_key_in_flight: usize,
    /// Connection timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    connect_timeout_ms: u64,
    /// Maximum packet size in bytes; larger events are dead-lettered. The broker's limit also applies. If unset with
    /// version 3.1.1, which cannot report an oversized message, the relay connects with MQTT 5 where it can.
    #[serde(default)]
    packet_bytes_max: Option<usize>,
    /// Keep-alive interval in seconds.
    #[serde(default = "default_keep_alive")]
    keep_alive_s: u16,
}

/// MQTT protocol version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, serde::Serialize, schemars::JsonSchema)]
enum Version {
    /// MQTT 3.1.1.
    #[serde(rename = "3.1.1")]
    V3,
    /// MQTT 5.
    #[default]
    #[serde(rename = "5")]
    V5,
}

/// Handling of reason code 0x10, "no matching subscribers".
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
enum NoSubscriber {
    /// Mark the event as delivered.
    Accept,
    /// Retry until there is a subscriber, blocking the event's key. Mosquitto reports missing subscribers only at
    /// QoS 1.
    Hold,
}

fn default_qos() -> u8 {
    1
}

fn default_keep_alive() -> u16 {
    30
}

/// The checked settings, shared by all connections of the destination.
struct Settings {
    destination: Arc<str>,
    host: String,
    port: u16,
    tls: bool,
    version: Version,
    topic: NameTemplate,
    exactly_once: bool,
    retain: bool,
    no_subscriber: NoSubscriber,
    messages: MessageSettings,
    packet_bytes_max: usize,
    user: Option<(String, SecretString)>,
    client_id: Option<String>,
    exact_client_id: Option<String>,
    tls_root_cert: Option<PathBuf>,
    tls_client: Option<(PathBuf, PathBuf)>,
    width: InFlightLimits,
    connect_timeout: Duration,
    keep_alive_s: u16,
}

/// What a broker may take for a malformed packet, at which it ends the connection (MQTT 5, 1.5.4): control characters, and
/// the code points that Unicode has set aside.
fn is_refused(c: char) -> bool {
    c.is_control() || matches!(c, '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe
}

/// What a topic may look like. A value is one level at most, or a part of one.
static TOPIC: NameRules = NameRules {
    what: "topic",
    bytes_max: 65_535,
    plain: |c| !is_refused(c) && !matches!(c, '/' | '+' | '#'),
    otherwise: EscapePolicy::Percent,
    check: |topic| {
        if topic.contains(['+', '#']) {
            Err("wildcards are not allowed")
        } else if topic.starts_with('$') {
            Err("topics that begin with $ are reserved by the broker")
        } else if topic.contains(is_refused) {
            Err("control characters and noncharacters are not allowed")
        } else {
            Ok(())
        }
    },
};

/// The binding of CloudEvents to MQTT 5 names attributes as they are.
static HEADERS: HeaderRules = HeaderRules {
    cloudevents_prefix: "",
    cloudevents_percent: false,
    reserved: &[],
    name: |name| !name.is_empty() && name.len() <= 65_535 && !name.contains(is_refused),
    value: |value| value.len() <= 65_535 && !value.contains(is_refused),
};

struct Factory {
    settings: Arc<Settings>,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let given: Connection = settings::connection(settings)?;
    let error = |key: &str, message: &str| SinkConfigError::new(format!("connection.{key}"), message);
    let BrokerAddress { host, port, tls, user, password } =
        address::parse(given.url.expose()).map_err(|message| error("url", message))?;
    settings::within([
        ("window", given.window as u64, Some(WINDOW_MAX as u64)),
        ("per_key_in_flight", given.per_key_in_flight as u64, Some(given.window as u64)),
        ("connect_timeout_ms", given.connect_timeout_ms, None),
        ("packet_bytes_max", given.packet_bytes_max.unwrap_or(1) as u64, Some(PACKET_MAX as u64)),
        ("keep_alive_s", given.keep_alive_s.into(), None),
    ])?;
    if !matches!(given.qos, 1 | 2) {
        return Err(error("qos", "must be 1 or 2; QoS 0 has no acknowledgements"));
    }
    check_exact_client_id(&given).map_err(|message| error("exact_client_id", message))?;
    let tls_client = settings::tls_client(settings, given.tls_client_cert.as_deref(), given.tls_client_key.as_deref())?;
    if !tls && (given.tls_root_cert.is_some() || tls_client.is_some()) {
        return Err(error("url", "must begin with mqtts:// when certificates are set"));
    }
    let user = match (given.user.or(user), given.password.or(password)) {
        (Some(user), password) => Some((user, password.unwrap_or_default())),
        (None, None) => None,
        (None, Some(_)) => return Err(error("user", "is required when password is set")),
    };
    let tls_root_cert = settings::tls_root_cert(settings, given.tls_root_cert.as_deref())?;
    let topic = NameTemplate::compile(&given.topic, &TOPIC).map_err(|e| error("topic", &e.to_string()))?;
    // The broker keeps a retained message for later subscribers, and cannot report missing ones in 3.1.1.
    let can_hold = !given.retain && given.version == Version::V5;
    let no_subscriber = given.no_subscriber.unwrap_or(if can_hold { NoSubscriber::Hold } else { NoSubscriber::Accept });
    if given.version == Version::V3 {
        fits_3_1_1(given.format, no_subscriber, &given.headers, given.compression.is_some(), &topic)?;
    }
    Ok(Arc::new(Factory {
        settings: Arc::new(Settings {
            destination: Arc::clone(&settings.destination),
            host,
            port,
            tls,
            version: given.version,
            topic,
            exactly_once: given.qos == 2,
            retain: given.retain,
            no_subscriber,
            messages: MessageSettings::new(given.format, &given.headers, &HEADERS, given.compression)?,
            packet_bytes_max: given.packet_bytes_max.unwrap_or(PACKET_MAX),
            user,
            client_id: given.client_id,
            exact_client_id: given.exact_client_id,
            tls_root_cert,
            tls_client,
            width: InFlightLimits { window: given.window, depth: given.per_key_in_flight },
            connect_timeout: Duration::from_millis(given.connect_timeout_ms),
            keep_alive_s: given.keep_alive_s,
        }),
    }))
}

fn check_exact_client_id(given: &Connection) -> Result<(), &'static str> {
    match &given.exact_client_id {
        Some(_) if given.client_id.is_some() => Err("cannot be used together with client_id; remove one of them"),
        Some(id) if id.is_empty() || id.len() > 65_535 || id.contains(is_refused) => {
            Err("must have 1 to 65,535 bytes and no control characters")
        }
        _ => Ok(()),
    }
}

/// MQTT 3.1.1 has no properties: nothing may be lost that another setting would bring over.
fn fits_3_1_1(
    format: Body,
    no_subscriber: NoSubscriber,
    headers: &BTreeMap<String, String>,
    compressed: bool,
    topic: &NameTemplate,
) -> Result<(), SinkConfigError> {
    let error = |key: &str, message: &str| Err(SinkConfigError::new(format!("connection.{key}"), message));
    match format {
        Body::CloudeventsBinary => {
            return error("format", "requires properties, which MQTT 3.1.1 does not support; use \"cloudevents\"");
        }
        Body::Raw if !topic.holds("id") => {
            let message = "raw messages carry no event id in MQTT 3.1.1, so consumers cannot detect duplicates; add \
                {id} to the topic, or set format = \"json\" or \"cloudevents\"";
            return error("format", message);
        }
        _ => {}
    }
    if !headers.is_empty() {
        return error("headers", "require properties, which MQTT 3.1.1 does not support");
    }
    if compressed {
        return error("compression", "requires properties, which MQTT 3.1.1 does not support");
    }
    if no_subscriber == NoSubscriber::Hold {
        return error(
            "no_subscriber",
            "requires version = \"5\": MQTT 3.1.1 brokers do not report missing subscribers",
        );
    }
    Ok(())
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        let Settings { messages, topic, version, .. } = &*self.settings;
        if *version == Version::V3 {
            let body = messages.mapping(origin).body(event).0.into();
            return Ok(DeliveryPreview { target: Some(topic.render(event)?), headers: Vec::new(), body });
        }
        messages.preview(topic, event, origin)
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(inspect::findings(&self.settings, context))
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let settings = Arc::clone(&self.settings);
            let mapping = settings.messages.mapping(&context.origin);
            let Some(connected) = connection::negotiate(&settings, context).await? else {
                return Ok(Box::new(v3::connect(settings, mapping, context).await?) as Box<dyn Sink>);
            };
            Ok(Box::new(deliver::MqttSink::new(settings, connected, mapping, context)) as Box<dyn Sink>)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_3_1_1_cannot_carry_is_refused_at_start() {
        let built = |keys: &str| {
            let settings = SinkSettings {
                destination: "app.out".into(),
                base_dir: ".".into(),
                connection: toml::from_str(&format!("url = 'mqtt://h'\nversion = '3.1.1'\n{keys}")).unwrap(),
                options: toml::Table::new(),
                tables: BTreeMap::new(),
            };
            build(&settings).err().map_or_else(String::new, |e| format!("{}: {}", e.key, e.message))
        };
        for fine in ["format = 'json'", "format = 'cloudevents'\nqos = 2\nretain = true", "topic = 'a/{id|x}/{key}'"] {
            assert_eq!(built(fine), "");
        }
        for (keys, key) in [
            ("", "connection.format: raw messages carry no event id"),
            ("format = 'cloudevents_binary'", "connection.format"),
            ("format = 'json'\nheaders = { a = 'b' }", "connection.headers"),
            ("format = 'json'\ncompression = { algorithm = 'gzip' }", "connection.compression"),
            ("format = 'json'\nno_subscriber = 'hold'", "connection.no_subscriber"),
        ] {
            assert!(built(keys).starts_with(key), "{keys}: {}", built(keys));
        }
    }

    #[test]
    fn a_value_cannot_change_a_topic() {
        let mut event = litepost_core::Event::new(litepost_core::Seq(1), "i", "t", "");
        event.key = Some("a/b+#$%".into());
        let topic = NameTemplate::compile("x/{key}", &TOPIC).unwrap();
        assert_eq!(topic.render(&event.clone().into()).unwrap(), "x/a%2Fb%2B%23$%25");
        for wrong in ["x/+", "x/#", "$SYS/{key}", "a\u{0}b"] {
            assert!(NameTemplate::compile(wrong, &TOPIC).is_err(), "{wrong}");
        }
        event.key = Some("$SYS".into());
        assert!(NameTemplate::compile("{key}", &TOPIC).unwrap().render(&event.into()).is_err());
    }
}
