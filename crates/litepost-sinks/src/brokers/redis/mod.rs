//! `redis`: adds events to Redis streams, each once, as the server itself sees to it.
//!
//! One script adds a batch and remembers the position in a hash beside the streams, atomically: what is sent again is
//! recognised there, whatever was lost in between, and a relay with an older fencing token adds nothing. In a cluster this takes
//! two steps: see cluster.rs. The server assigns the entries' ids.

mod acl;
mod cluster;
mod connection;
mod deliver;
mod earlier;
mod gaps;
mod inspect;
mod limit;
mod servers;
mod topology;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_connect::hidden::{Redacted, SecretUrl};
use litepost_connect::{defaults, settings};
use litepost_core::{EventRef, Rejection, Unavailable};
use litepost_engine::sink::SinkCapabilities;
use secrecy::SecretString;
use serde::Deserialize;

use self::cluster::ClusterSink;
use self::deliver::RedisSink;
use self::servers::ConfiguredServers;
use self::topology::ConnectedServer;
use crate::inspect::InspectionFinding;
use crate::shared::compress::Compression;
use crate::shared::message::{Body, HeaderRules, MessageSettings};
use crate::shared::template::{EscapePolicy, NameRules, NameTemplate};
use crate::sink::{DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};
use crate::warning;

pub(crate) const TYPE: SinkType = SinkType {
    name: "redis",
    summary: "appends to Redis streams",
    acknowledged: "the server, and `replicas` replicas, have stored the entry and its position. To survive power \
        cuts, set `appendfsync always` on the server",
    duplicates: "none while the server keeps its data, because it records the last position. If it loses acknowledged \
        entries, `on_loss` applies. After `adopt` or `restore`, pending events may be added again, with the same id",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// `[app.N.sink.S.connection]` of a redis destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Server URL: `redis://user:password@host:6379/0`, or `rediss://…` for TLS, with `#insecure` at its end to accept
    /// any certificate. For Redis Cluster, one or more nodes separated by commas. Sentinel is not supported.
    url: SecretUrl,
    /// User name, as an alternative to one in `url`.
    #[serde(default)]
    user: Option<String>,
    /// Password, as an alternative to one in `url`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    password: Option<SecretString>,
    /// Stream key template, such as `orders:{type}`.
    #[serde(default = "defaults::topic")]
    stream: String,
    /// Create missing streams.
    #[serde(default = "defaults::yes")]
    create_stream: bool,
    /// Approximate maximum entries per stream (`MAXLEN ~`); older entries are trimmed. If unset, unlimited.
    #[serde(default)]
    max_len: Option<u64>,
    /// Format of the entry's `payload` field: `raw`, `json`, `cloudevents` or `cloudevents_binary`. Headers become the
    /// other fields.
    #[serde(default)]
    format: Body,
    /// Additional entry fields. Values are templates.
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// Compresses bodies over `above_bytes` (default 1024): `{ algorithm = "zstd" }` or `"gzip"`. Sets the field
    /// `content-encoding`.
    #[serde(default)]
    compression: Option<Compression>,
    /// Number of replicas that must have a batch before it is acknowledged (`WAIT`).
    #[serde(default)]
    replicas: u32,
    /// Action when the server has lost acknowledged entries: `stop` delivery, or `continue` without them.
    #[serde(default)]
    on_loss: OnLoss,
    /// PEM file of CA certificates to trust instead of the system's.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// PEM file with the client certificate; requires `tls_client_key`.
    #[serde(default)]
    tls_client_cert: Option<PathBuf>,
    /// PEM file with the private key for `tls_client_cert`.
    #[serde(default)]
    tls_client_key: Option<PathBuf>,
    /// Connection timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    connect_timeout_ms: u64,
    /// Response timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    timeout_ms: u64,
}

/// Action when the server has lost acknowledged entries, for example after a failover, a restore or a flush.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
enum OnLoss {
    /// Stop delivery until an operator intervenes.
    #[default]
    Stop,
    /// Log a warning and resume after the last acknowledged event.
    Continue,
}

/// The checked settings, shared by all connections of the destination.
struct Settings {
    servers: Redacted<ConfiguredServers>,
    /// The server as people may see it: host and port.
    shown: String,
    stream: NameTemplate,
    create_stream: bool,
    max_len: Option<u64>,
    messages: MessageSettings,
    replicas: u32,
    on_loss: OnLoss,
    connect_timeout: Duration,
    timeout: Duration,
}

/// Any key will do; only its length has a bound, of our own.
static STREAM: NameRules = NameRules {
    what: "stream",
    bytes_max: 1_024,
    plain: |_| true,
    otherwise: EscapePolicy::Reject,
    check: |stream| {
        if stream.starts_with(connection::STATE) {
            Err("keys that begin with litepost: are reserved for delivery positions")
        } else {
            Ok(())
        }
    },
};

/// The field of the body.
const PAYLOAD: &str = "payload";

static HEADERS: HeaderRules = HeaderRules {
    cloudevents_prefix: "ce-",
    cloudevents_percent: false,
    reserved: &[],
    name: |name| !name.is_empty() && name != PAYLOAD,
    value: |_| true,
};

struct Factory {
    settings: Arc<Settings>,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let given: Connection = settings::connection(settings)?;
    settings::within([
        ("connect_timeout_ms", given.connect_timeout_ms, None),
        ("timeout_ms", given.timeout_ms, None),
        ("max_len", given.max_len.unwrap_or(1), None),
    ])?;
    let servers = ConfiguredServers::new(settings, &given)?;
    let warnings = servers.warnings(&given)?;
    let shown: Vec<String> = servers.nodes.iter().map(|node| node.addr().to_string()).collect();
    let factory = Arc::new(Factory {
        settings: Arc::new(Settings {
            servers: Redacted::new(servers),
            shown: shown.join(","),
            stream: NameTemplate::compile(&given.stream, &STREAM)
                .map_err(|e| SinkConfigError::new("connection.stream", e.to_string()))?,
            create_stream: given.create_stream,
            max_len: given.max_len,
            messages: MessageSettings::new(given.format, &given.headers, &HEADERS, given.compression)?,
            replicas: given.replicas,
            on_loss: given.on_loss,
            connect_timeout: Duration::from_millis(given.connect_timeout_ms),
            timeout: Duration::from_millis(given.timeout_ms),
        }),
    });
    Ok(warning::attach(factory, warnings))
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        self.settings.messages.preview(&self.settings.stream, event, origin)
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let mapping = self.settings.messages.mapping(&context.origin);
            let settings = Arc::clone(&self.settings);
            let ConnectedServer { mut server, cluster } = topology::connect(&settings).await?;
            let limit = limit::SizeLimitEstimate::read_from_server(&mut server).await;
            if let Some(cluster) = cluster {
                let sink = ClusterSink::open(settings, cluster, limit, mapping, context).await?;
                return Ok(Box::new(sink) as Box<dyn Sink>);
            }
            let session = connection::open(&settings, context, server, limit).await?;
            Ok(Box::new(RedisSink::new(settings, session, mapping, context)) as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(inspect::inspect(&self.settings, context))
    }

    fn recheck<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Option<Unavailable>, Unavailable>> {
        Box::pin(async move {
            match topology::connect(&self.settings).await? {
                ConnectedServer { cluster: Some(mut cluster), .. } => {
                    cluster::recheck(&self.settings, context, &mut cluster).await
                }
                ConnectedServer { mut server, .. } => connection::recheck(&self.settings, context, &mut server).await,
            }
        })
    }

    fn capabilities(&self) -> SinkCapabilities {
        // The server remembers one position per lane.
        SinkCapabilities { needs_watermark: true, remembers: true, ..SinkCapabilities::default() }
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
    fn settings_are_checked_before_anything_connects() {
        assert_eq!(refused("url = 'redis://u:s3cret@127.0.0.1:6379/3'\nstream = 'a:{key|none}'"), "");
        assert_eq!(refused("url = 'rediss://127.0.0.1'\nuser = 'u'\npassword = 'p'\nmax_len = 5"), "");
        for (keys, message) in [
            ("stream = '{kye}'", "connection.stream: unknown placeholder {kye}"),
            ("stream = 'litepost:x'", "reserved for delivery positions"),
            ("max_len = 0", "connection.max_len: must be at least 1"),
            ("timeout_ms = 0", "connection.timeout_ms: must be at least 1"),
            ("headers = { payload = 'x' }", "connection.headers.payload"),
            ("tls_root_cert = '/none.pem'", "cannot be read"),
        ] {
            let refused = refused(&format!("url = 'rediss://127.0.0.1'\n{keys}"));
            assert!(refused.contains(message), "{keys}: {refused}");
        }
        for url in ["redis+sentinel://:s3cret@h:26379/primary", "sentinel://h"] {
            assert!(refused(&format!("url = '{url}'")).starts_with("connection.url: Redis Sentinel is not supported"));
        }
        let bad = refused("url = 'redis//u:s3cret@h'");
        assert!(bad.starts_with("connection.url") && !bad.contains("s3cret"), "{bad}");
    }
}
