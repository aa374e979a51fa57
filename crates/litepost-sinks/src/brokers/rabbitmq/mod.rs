//! `rabbitmq`: publishes events to an exchange of RabbitMQ (AMQP 0-9-1) and waits for the publisher confirms.
//!
//! Events of different lines are under way together; of one line only as many as `per_key_in_flight` says, since a
//! queue that is full refuses one message and takes the next. Own reconnecting is off: the first break ends the sink and
//! the relay makes a new one. A full queue and a resource alarm keep the connection.

mod alarm;
mod channel;
mod connection;
mod deliver;
mod errors;
mod exchanges;
mod inspect;
mod message;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use lapin::uri::{AMQPScheme, AMQPUri};
use litepost_connect::hidden::{Redacted, SecretUrl};
use litepost_connect::url_options::UrlOptions;
use litepost_connect::{defaults, settings};
use litepost_core::{EventRef, Rejection, Unavailable};
use litepost_engine::sink::SinkCapabilities;
use serde::Deserialize;

use crate::inspect::InspectionFinding;
use crate::shared::compress::Compression;
use crate::shared::message::{Body, HeaderRules, MessageSettings};
use crate::shared::template::{EscapePolicy, NameRules, NameTemplate};
use crate::sink::{DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};
use crate::warning;

pub(crate) const TYPE: SinkType = SinkType {
    name: "rabbitmq",
    summary: "publishes to a RabbitMQ exchange (AMQP 0-9-1)",
    acknowledged: "every queue that the event was routed to has confirmed it (durable queues: on disk; quorum queues: \
        on a majority). Unroutable events are never acknowledged",
    duplicates: "events are resent after a lost confirm, a disconnect or a crash. Deduplicate by the property \
        `message_id`",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// `[app.N.sink.S.connection]` of a rabbitmq destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Broker URL: `amqp://user:password@host:port/vhost` or `amqps://…`. Write the virtual host `/` as `%2f`.
    url: SecretUrl,
    /// Exchange name template. Empty selects the default exchange, which routes by queue name.
    #[serde(default)]
    exchange: String,
    /// Routing key template.
    #[serde(default = "defaults::topic")]
    routing_key: String,
    /// Message format: `raw`, `json`, `cloudevents` or `cloudevents_binary`.
    #[serde(default)]
    format: Body,
    /// Additional headers. Values are templates.
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// Compresses bodies over `above_bytes` (default 1024): `{ algorithm = "zstd" }` or `"gzip"`. Sets the property
    /// `content_encoding`.
    #[serde(default)]
    compression: Option<Compression>,
    /// Handling of events that reach no queue: `hold` waits for a binding; `retry` follows the retry policy, then
    /// dead-letters them.
    #[serde(default)]
    unroutable: Unroutable,
    /// Publish persistent messages (delivery mode 2), which survive a broker restart.
    #[serde(default = "defaults::yes")]
    persistent: bool,
    /// Maximum unacknowledged messages per ordering key. Above 1, later messages can arrive before a rejected one, and
    /// again after it.
    #[serde(default = "defaults::size::<1>")]
    per_key_in_flight: usize,
    /// PEM file of CA certificates to trust in addition to the system's.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// PEM file with the client certificate; requires `tls_client_key`.
    #[serde(default)]
    tls_client_cert: Option<PathBuf>,
    /// PEM file with the PKCS#8 private key for `tls_client_cert`.
    #[serde(default)]
    tls_client_key: Option<PathBuf>,
}

/// Handling of events that reach no queue. They are never marked as delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Unroutable {
    /// Wait indefinitely for a binding, blocking the event's key.
    #[default]
    Hold,
    /// Follow the retry policy, then dead-letter the event.
    Retry,
}

/// AMQP's short strings have 255 bytes. In a topic exchange `.` separates words; `*` and `#` mean something in bindings
/// only.
static ROUTING_KEY: NameRules = NameRules {
    what: "routing key",
    bytes_max: 255,
    plain: |c| !c.is_control(),
    otherwise: EscapePolicy::Reject,
    check: |key| if key.contains(char::is_control) { Err("control characters are not allowed") } else { Ok(()) },
};

static EXCHANGE: NameRules = NameRules { what: "exchange", ..ROUTING_KEY };

/// CloudEvents are spelt as Knative's binding to RabbitMQ has it, which the SDKs read (there is none by CNCF for AMQP
/// 0-9-1): <https://github.com/knative-extensions/eventing-rabbitmq/blob/main/cloudevents-protocol-spec/spec.md>. The
/// reserved names are those in which the broker records a message's history.
static HEADERS: HeaderRules = HeaderRules {
    cloudevents_prefix: "ce-",
    cloudevents_percent: false,
    reserved: &[
        "x-death",
        "x-first-death-",
        "x-last-death-",
        "x-delivery-count",
        "x-acquired-count",
        "x-stream-offset",
        "x-received-from",
        "x-shovelled",
        "x-invalid-headers",
    ],
    name: |name| !name.is_empty() && name.len() <= 128 && !name.contains('\0'),
    value: |_| true,
};

/// The client parses `connection_timeout` too, but applies it only to blocking connections.
const URL_OPTIONS: UrlOptions<'_> = UrlOptions {
    honoured: &["heartbeat", "frame_max", "channel_max", "auth_mechanism"],
    refused: &[
        (&["ssl", "tls", "ssloptions"], "remove it, and begin the URL with amqps://; amqp:// is in clear text"),
        (&["cacertfile"], "set connection.tls_root_cert instead, beside an amqps:// URL"),
        (&["certfile", "keyfile"], "set connection.tls_client_cert and tls_client_key instead, beside an amqps:// URL"),
        (&["verify", "servernameindication"], "remove it; amqps:// always verifies the certificate for the URL's host"),
        (&["vhost", "virtualhost"], "write the virtual host as the path, as in amqp://host/shop"),
        (&["user", "username", "login"], "write the login before the host, as in amqp://user:password@host"),
        (&["exchange", "queue", "routingkey"], "set connection.exchange and connection.routing_key"),
    ],
    ignored: &[
        (&["connectiontimeout", "sockettimeout"], "set the destination's timeout, which also limits connecting"),
        (&["heartbeatinterval"], "write heartbeat instead"),
    ],
};

/// The checked settings, shared by all connections of the destination.
struct Settings {
    uri: Redacted<AMQPUri>,
    /// Host and port, for messages.
    shown: String,
    /// `None` is the default exchange.
    exchange: Option<NameTemplate>,
    routing_key: NameTemplate,
    messages: MessageSettings,
    unroutable: Unroutable,
    persistent: bool,
    per_key_in_flight: usize,
    destination: Arc<str>,
    tls_root_cert: Option<PathBuf>,
    tls_client: Option<(PathBuf, PathBuf)>,
    alarm_monitor: alarm::AlarmMonitor,
    exchanges: exchanges::KnownExchanges,
}

impl Settings {
    /// Fails while an alarm is known, so that no further connection gets blocked.
    fn check_alarm(&self) -> Result<(), Unavailable> {
        self.alarm_monitor.current_alarm().map_or(Ok(()), |reason| Err(errors::blocked(self, &reason).unsent()))
    }
}

struct Factory {
    settings: Arc<Settings>,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let connection: Connection = settings::connection(settings)?;
    let error = |key: &str, message: String| SinkConfigError::new(format!("connection.{key}"), message);
    let uri = uri(connection.url.expose()).ok_or_else(|| {
        error("url", "is not an AMQP URL; use amqp://user:password@host:port/vhost (write the vhost / as %2f)".into())
    })?;
    let template =
        |key: &str, text: &str, rules| NameTemplate::compile(text, rules).map_err(|e| error(key, e.to_string()));
    let exchange = match connection.exchange.as_str() {
        "" => None,
        text => Some(template("exchange", text, &EXCHANGE)?),
    };
    let routing_key = template("routing_key", &connection.routing_key, &ROUTING_KEY)?;
    settings::within([("per_key_in_flight", connection.per_key_in_flight as u64, None)])?;
    let tls_root_cert = settings::tls_root_cert(settings, connection.tls_root_cert.as_deref())?;
    let tls_client =
        settings::tls_client(settings, connection.tls_client_cert.as_deref(), connection.tls_client_key.as_deref())?;
    if uri.scheme != AMQPScheme::AMQPS && (tls_root_cert.is_some() || tls_client.is_some()) {
        return Err(error("url", "must begin with amqps:// when certificates are set".into()));
    }
    let factory = Arc::new(Factory {
        settings: Arc::new(Settings {
            shown: format!("rabbitmq {}:{}", uri.authority.host, uri.authority.port),
            uri: Redacted::new(uri),
            exchange,
            routing_key,
            messages: MessageSettings::new(connection.format, &connection.headers, &HEADERS, connection.compression)?,
            unroutable: connection.unroutable,
            persistent: connection.persistent,
            per_key_in_flight: connection.per_key_in_flight,
            destination: Arc::clone(&settings.destination),
            tls_root_cert,
            tls_client,
            alarm_monitor: alarm::AlarmMonitor::default(),
            exchanges: exchanges::KnownExchanges::default(),
        }),
    });
    Ok(warning::attach(factory, URL_OPTIONS.check("url", [connection.url.expose()])?))
}

/// The parser's error is dropped: it repeats the URL, which may contain a password.
fn uri(url: &str) -> Option<AMQPUri> {
    let mut uri: AMQPUri = url.parse().ok()?;
    // A trailing slash means the default virtual host, as in most clients.
    if uri.vhost.is_empty() {
        uri.vhost = "/".into();
    }
    // The parser replaces an IPv6 address with localhost.
    if let Some(address) = reqwest::Url::parse(url).ok()?.host_str().and_then(|host| host.strip_prefix('[')) {
        address.trim_end_matches(']').clone_into(&mut uri.authority.host);
    }
    Some(uri)
}

impl SinkFactory for Factory {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { survives_outages: true, ..SinkCapabilities::default() }
    }

    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        let mut preview = self.settings.messages.preview(&self.settings.routing_key, event, origin)?;
        if let (Some(exchange), Some(routing_key)) = (&self.settings.exchange, &mut preview.target) {
            *routing_key = format!("{} {routing_key}", exchange.render(event)?);
        }
        Ok(preview)
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let connection = connection::open(&self.settings).await?;
            let found = tokio::select! {
                found = inspect::findings(&self.settings, &connection.client, &context.topics) => found,
                reason = connection.wait_until_blocked() => Err(errors::blocked(&self.settings, &reason)),
            };
            connection.close().await;
            found
        })
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let settings = Arc::clone(&self.settings);
            settings.check_alarm()?;
            let connection = Arc::new(connection::open(&settings).await?);
            let publisher = deliver::Publisher::open(settings, connection, context).await?;
            Ok(Box::new(publisher) as Box<dyn Sink>)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_of_hosted_brokers_are_accepted() {
        for (url, host, port, vhost) in [
            ("amqps://u:p@cow.rmq.example/shop", "cow.rmq.example", 5_671, "shop"),
            ("amqps://u:p@b-1.mq.example:5671", "b-1.mq.example", 5_671, "/"),
            ("amqp://u:p@10.0.0.7:5672/", "10.0.0.7", 5_672, "/"),
            ("amqp://u:p@[fd00::7]/%2f", "fd00::7", 5_672, "/"),
        ] {
            let uri = uri(url).unwrap();
            assert_eq!((uri.authority.host.as_str(), uri.authority.port, uri.vhost.as_str()), (host, port, vhost));
        }
    }
}
