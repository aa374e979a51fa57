//! `nats`: publishes events to a NATS JetStream stream, each confirmed by the stream.
//!
//! Lines travel side by side, up to `window` events waiting for their acknowledgements; events of one line go one after
//! the other. Every message carries the event's id as `Nats-Msg-Id`, so that the stream itself drops what is sent again
//! within its duplicate window. Unless the stream is known to take its subject, it also carries `Nats-Expected-Stream`, so that
//! no other stream stores it.

mod connection;
mod deliver;
mod inspect;
mod stream;
mod subjects;
mod warnings;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_connect::hidden::SecretUrl;
use litepost_connect::uri::decoded;
use litepost_connect::{defaults, settings};
use litepost_core::{EventRef, Rejection, Unavailable};
use secrecy::SecretString;
use serde::Deserialize;

use self::deliver::NatsSink;
use crate::inspect::InspectionFinding;
use crate::shared::compress::Compression;
use crate::shared::lines::InFlightLimits;
use crate::shared::message::{self, Body, HeaderRules, MessageSettings};
use crate::shared::template::{EscapePolicy, NameRules, NameTemplate};
use crate::sink::{DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};
use crate::warning;

pub(crate) const TYPE: SinkType = SinkType {
    name: "nats",
    summary: "publishes to a NATS JetStream stream",
    acknowledged: "the stream, or a majority of its replicas, has stored the message. To survive power cuts, set \
        `sync_interval: always` on the server (default: two minutes)",
    duplicates: "the stream drops repeats by `Nats-Msg-Id` within its duplicate window (default: two minutes). After \
        that, deduplicate by the header `litepost-id`",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// More publishes than this waiting for acknowledgements at once, and the client locks up.
const WINDOW_MAX: usize = 1_000;

/// `[app.N.sink.S.connection]` of a nats destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Server URL: `nats://user:password@host:4222` or `tls://…`. Separate a cluster's URLs with commas.
    url: SecretUrl,
    /// Stream name. An acknowledgement from another stream does not count as delivery.
    stream: String,
    /// Subject template, such as `orders.{key}`. In substituted values, spaces, `.`, `*`, `>` and `%` are escaped as
    /// `%XX`.
    #[serde(default = "defaults::topic")]
    subject: String,
    /// Create a missing stream, with file storage and subjects that match `subject`. A `subject` of several tokens must
    /// begin with fixed text, and the server must have no JetStream domain.
    #[serde(default)]
    create_stream: bool,
    /// Message format: `raw`, `json`, `cloudevents` or `cloudevents_binary`.
    #[serde(default)]
    format: Body,
    /// Additional headers. Values are templates.
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// Compresses bodies over `above_bytes` (default 1024): `{ algorithm = "zstd" }` or `"gzip"`. Sets the header
    /// `content-encoding`.
    #[serde(default)]
    compression: Option<Compression>,
    /// User name; requires `password`.
    #[serde(default)]
    user: Option<String>,
    /// Password for `user`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    password: Option<SecretString>,
    /// Authentication token.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    token: Option<SecretString>,
    /// NKey seed (`SU…`).
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    nkey_secret: Option<SecretString>,
    /// Credentials file (JWT and seed), relative to the configuration file.
    #[serde(default)]
    credentials: Option<PathBuf>,
    /// PEM file of CA certificates to trust instead of the system's.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// PEM file with the client certificate; requires `tls_client_key`.
    #[serde(default)]
    tls_client_cert: Option<PathBuf>,
    /// PEM file with the private key for `tls_client_cert`.
    #[serde(default)]
    tls_client_key: Option<PathBuf>,
    /// Refuse to connect without TLS. A certificate or a `tls://` URL has the same effect.
    #[serde(default)]
    tls_required: bool,
    /// Maximum unacknowledged messages, 1 to 1,000.
    #[serde(default = "defaults::size::<WINDOW_MAX>")]
    window: usize,
    /// Maximum unacknowledged messages per ordering key. Above 1, a rejected message can be overtaken by later ones.
    #[serde(default = "defaults::size::<1>")]
    per_key_in_flight: usize,
    /// Connection timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    connect_timeout_ms: u64,
    /// Acknowledgement timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    ack_timeout_ms: u64,
}

/// How a client proves who it is.
enum Credentials {
    None,
    Password(String, SecretString),
    Token(SecretString),
    Nkey(SecretString),
    File(PathBuf),
}

/// The checked settings, shared by all connections of the destination.
struct Settings {
    destination: Arc<str>,
    servers: Vec<async_nats::ServerAddr>,
    /// The servers as people may see them: hosts and ports.
    shown: String,
    stream: String,
    subject: NameTemplate,
    create_stream: bool,
    messages: MessageSettings,
    credentials: Credentials,
    tls_root_cert: Option<PathBuf>,
    tls_client: Option<(PathBuf, PathBuf)>,
    tls_required: bool,
    width: InFlightLimits,
    connect_timeout: Duration,
    ack_timeout: Duration,
}

/// What a subject may look like. A value is one token at most: what separates tokens is escaped.
static SUBJECT: NameRules = NameRules {
    what: "subject",
    bytes_max: 1_024,
    plain: |c| !c.is_whitespace() && !c.is_control() && !matches!(c, '.' | '*' | '>'),
    otherwise: EscapePolicy::Percent,
    check: |subject| {
        if subject.split('.').any(str::is_empty) {
            Err("a token between dots is empty")
        } else if subject.contains(|c: char| c.is_whitespace() || c.is_control()) {
            Err("spaces and control characters are not allowed")
        } else if subject.split('.').any(|token| matches!(token, "*" | ">")) {
            Err("wildcards are not allowed")
        } else if subject.starts_with('$') {
            Err("subjects that begin with $ are reserved by the server")
        } else {
            Ok(())
        }
    },
};

static HEADERS: HeaderRules = HeaderRules {
    cloudevents_prefix: "ce-",
    cloudevents_percent: true,
    reserved: &["nats-"],
    name: message::is_token,
    // Clients take blanks from the ends of a value, as those of HTTP do.
    value: |value| value.trim_matches([' ', '\t']).len() == value.len(),
};

struct Factory {
    settings: Arc<Settings>,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let given: Connection = settings::connection(settings)?;
    let error = |key: &str, message: String| SinkConfigError::new(format!("connection.{key}"), message);
    let servers = servers(given.url.expose()).map_err(|message| error("url", message))?;
    let bad_stream = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '.' | '*' | '>' | '/' | '\\');
    if given.stream.is_empty() || given.stream.contains(bad_stream) {
        return Err(error("stream", "must be a name without spaces, dots, wildcards or slashes".into()));
    }
    settings::within([
        ("window", given.window as u64, Some(WINDOW_MAX as u64)),
        ("per_key_in_flight", given.per_key_in_flight as u64, Some(given.window as u64)),
        ("connect_timeout_ms", given.connect_timeout_ms, None),
        ("ack_timeout_ms", given.ack_timeout_ms, None),
    ])?;
    let checked_settings = Settings {
        destination: Arc::clone(&settings.destination),
        shown: shown(&servers),
        subject: NameTemplate::compile(&given.subject, &SUBJECT).map_err(|e| error("subject", e.to_string()))?,
        messages: MessageSettings::new(given.format, &given.headers, &HEADERS, given.compression)?,
        credentials: credentials(
            &given,
            &servers,
            settings::file(settings, given.credentials.as_deref(), "credentials")?,
        )?,
        servers: servers.iter().cloned().map(without_user).collect(),
        stream: given.stream,
        create_stream: given.create_stream,
        tls_root_cert: settings::tls_root_cert(settings, given.tls_root_cert.as_deref())?,
        tls_client: settings::tls_client(settings, given.tls_client_cert.as_deref(), given.tls_client_key.as_deref())?,
        tls_required: given.tls_required,
        width: InFlightLimits { window: given.window, depth: given.per_key_in_flight },
        connect_timeout: Duration::from_millis(given.connect_timeout_ms),
        ack_timeout: Duration::from_millis(given.ack_timeout_ms),
    };

    let warnings = warnings::find_all(&servers)?;
    Ok(warning::attach(Arc::new(Factory { settings: Arc::new(checked_settings) }), warnings))
}

fn servers(url: &str) -> Result<Vec<async_nats::ServerAddr>, String> {
    let servers: Result<Vec<async_nats::ServerAddr>, _> = url.split(',').map(|one| one.trim().parse()).collect();
    // The parser's message may repeat the URL, and with it a password.
    let servers = servers.map_err(|_| "is not a comma-separated list of URLs such as nats://host:4222".to_owned())?;

    if servers.iter().any(async_nats::ServerAddr::is_websocket) {
        return Err("asks for WebSocket, which is not supported; use the server's tls:// or nats:// address".to_owned());
    }
    Ok(servers)
}

/// The client is told user and password beside the URL, and prints URLs into its log.
fn without_user(server: async_nats::ServerAddr) -> async_nats::ServerAddr {
    let mut url = server.clone().into_inner();
    // Both fail only for a URL without a host, which names no server either.
    let _ = url.set_username("");
    let _ = url.set_password(None);
    async_nats::ServerAddr::from_url(url).unwrap_or(server)
}

fn shown(servers: &[async_nats::ServerAddr]) -> String {
    let all: Vec<String> = servers.iter().map(|server| format!("{}:{}", server.host(), server.port())).collect();
    all.join(",")
}

/// At most one way to prove who it is. The client looks at none in a URL, so that one is read here.
fn credentials(
    given: &Connection,
    servers: &[async_nats::ServerAddr],
    file: Option<PathBuf>,
) -> Result<Credentials, SinkConfigError> {
    let mut ways = Vec::new();
    if let Some((user, password)) = servers.iter().find_map(|server| Some((server.username()?, server.password()))) {
        ways.push(match password {
            Some(password) => Credentials::Password(decoded(user), decoded(password).into()),
            // As NATS has it: a name alone is a token.
            None => Credentials::Token(decoded(user).into()),
        });
    }
    match (&given.user, &given.password) {
        (Some(user), Some(password)) => ways.push(Credentials::Password(user.clone(), password.clone())),
        (None, None) => {}
        _ => return Err(SinkConfigError::new("connection.user", "and password must be set together")),
    }
    ways.extend(given.token.clone().map(Credentials::Token));
    ways.extend(given.nkey_secret.clone().map(Credentials::Nkey));
    ways.extend(file.map(Credentials::File));
    if ways.len() > 1 {
        return Err(SinkConfigError::new(
            "connection",
            "set only one of: user and password (as keys or in url), token, nkey_secret, credentials",
        ));
    }
    Ok(ways.pop().unwrap_or(Credentials::None))
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        self.settings.messages.preview(&self.settings.subject, event, origin)
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let mapping = self.settings.messages.mapping(&context.origin);
            let connected = connection::connect(&self.settings).await?;
            let stream = stream::prepare_stream(&self.settings, &connected).await?;
            let sink = NatsSink::new(Arc::clone(&self.settings), connected, stream, mapping, context);
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(inspect::findings(&self.settings, &context.topics))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(connection: &str) -> String {
        let settings = SinkSettings {
            destination: "shop.out".into(),
            base_dir: "/".into(),
            connection: toml::from_str(connection).unwrap(),
            options: toml::Table::new(),
            tables: BTreeMap::new(),
        };
        build(&settings).err().map_or_else(String::new, |e| format!("{}: {}", e.key, e.message))
    }

    #[test]
    fn a_password_in_a_url_is_read_as_it_was_meant() {
        assert_eq!(decoded("a%40b%2fc%"), "a@b/c%");
        assert_eq!(decoded("%ff"), "%ff");
    }

    #[test]
    fn the_client_gets_no_password_in_a_url() {
        let with = servers("nats://u:s3cret@h:4222, tls://token@i").unwrap();
        let without: Vec<_> = with.into_iter().map(without_user).collect();
        assert_eq!(
            without.iter().map(async_nats::ServerAddr::as_url_str).collect::<Vec<_>>(),
            ["nats://h:4222", "tls://i"]
        );
    }

    #[test]
    fn settings_are_checked_before_anything_connects() {
        let base = "url = 'nats://127.0.0.1:4222, tls://b'\nstream = 'S'\n";
        assert_eq!(refused(base), "");
        for (keys, message) in [
            ("subject = 'a.{key'", "connection.subject: unclosed {"),
            ("subject = 'a..{key}'", "a token between dots is empty"),
            ("subject = 'a.*'", "wildcards are not allowed"),
            ("subject = '$JS.{key}'", "reserved by the server"),
            ("window = 1001", "connection.window: must be between 1 and 1000"),
            ("window = 10\nper_key_in_flight = 11", "connection.per_key_in_flight: must be between 1 and 10"),
            ("ack_timeout_ms = 0", "connection.ack_timeout_ms: must be at least 1"),
            ("user = 'u'", "and password must be set together"),
            ("user = 'u'\npassword = 'p'\ntoken = 't'", "set only one of"),
            ("credentials = 'c'\nnkey_secret = 'S'", "set only one of"),
            ("tls_client_cert = 'c'", "and tls_client_key must be set together"),
            ("headers = { a = '{kye}' }", "connection.headers.a: unknown placeholder {kye}"),
            ("headers = { Nats-Msg-Id = 'x' }", "is reserved by"),
        ] {
            let refused = refused(&format!("{base}{keys}"));
            assert!(refused.contains(message), "{keys}: {refused}");
        }
        let bad = refused("url = 'nats://u:s3cret@:x'\nstream = 'S'");
        assert!(bad.starts_with("connection.url") && !bad.contains("s3cret"), "{bad}");
    }
}
