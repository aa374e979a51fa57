//! `http` and `webhook`: sends events to a URL, one a request or a batch in one body.
//!
//! Events of one line go one after the other; the relay sends different lines side by side, up to `parallel`. Redirects are not
//! followed, names that lead inside the own networks are refused, response bodies are read up to a bound, and what is
//! configured as a header or a secret never appears in a message.

mod addresses;
mod answer;
mod deliver;
mod delivered_if;
mod inspect;
mod limit;
mod method;
mod redirect;
mod request;
mod route;
mod sign;
mod url_template;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_connect::hidden::SecretUrl;
use litepost_connect::mask::{HIDDEN, SecretMasks};
use litepost_connect::{defaults, settings};
use litepost_core::{Event, EventRef, Rejection, Unavailable, UnavailableKind};
use litepost_engine::sink::PerEventSettings;
use litepost_engine::sink::SinkCapabilities;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderName, HeaderValue};
use reqwest::{Certificate, Client, ClientBuilder};
use secrecy::{ExposeSecret as _, SecretString};
use serde::Deserialize;

use self::deliver::HttpSink;
use self::delivered_if::DeliveredIfSetting;
use self::limit::{HostLimiter, HostLimits};
use self::method::MethodSetting;
use self::route::{RequestRoutes, RequestSetting, RequestUrl};
use self::sign::WebhookSigner;
use crate::inspect::InspectionFinding;
use crate::shared::compress::Compression;
use crate::shared::message::Body;
use crate::shared::template::{EscapePolicy, NameRules, NameTemplate};
use crate::sink::{DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};
use crate::warning::{self, ConnectionWarning};

pub(crate) const TYPE: SinkType = SinkType {
    name: "http",
    summary: "posts events to a URL, optionally signed (Standard Webhooks)",
    acknowledged: "the server has responded with a 2xx status, or as `delivered_if` requires",
    duplicates: "events are resent after a lost response or a crash. Deduplicate by `id`; single-event requests also \
        carry it in the headers `webhook-id` and `Idempotency-Key`",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// The word that most people look for.
pub(crate) const WEBHOOK: SinkType = SinkType { name: "webhook", summary: "alias of `http`", ..TYPE };

/// How long before the end of a delivery its request times out.
const DEADLINE_MARGIN: Duration = Duration::from_millis(50);

/// `[app.N.sink.S.connection]` of an http destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// `http://` or `https://` URL. Its path and query are a template. `user:password@` is sent as basic authentication.
    url: SecretUrl,
    /// `POST`, `PUT`, `PATCH`, `DELETE` or `GET`, or a table of them by event type, which rejects events of other types.
    #[serde(default)]
    method: MethodSetting,
    /// Table of SQLite expressions that [judge a response](../deliver-events/webhooks.md#judge-the-response), under the key `2xx`,
    /// `302`, `303` or a 4xx status. True means delivered.
    #[serde(default)]
    delivered_if: DeliveredIfSetting,
    /// List of [requests](../deliver-events/webhooks.md#choose-the-request), each with an optional `when`, `method`, `path` and
    /// `delivered_if`. The first whose `when` is true or absent applies.
    #[serde(default)]
    requests: Option<Vec<RequestSetting>>,
    /// Additional request headers, such as `Authorization`. Values are templates. Constant values are treated as
    /// secrets and never logged.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, String>")]
    headers: BTreeMap<String, SecretString>,
    /// Standard Webhooks secrets, each `whsec_` followed by 24 to 64 bytes in base64. Requests are signed with all of
    /// them, which allows rotation.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    signing_secrets: Vec<SecretString>,
    /// Body format: `raw`, `json`, `cloudevents` or `cloudevents_binary`. If unset, `raw` for a sink with `body`, and
    /// otherwise `json`.
    #[serde(default)]
    format: Option<Body>,
    /// `Content-Type` template for the formats `raw` and `cloudevents_binary`, such as `application/xml`. If unset,
    /// the event's `content-type` header, or else detected from the payload: JSON, a `form_encode` form, text or
    /// binary.
    #[serde(default)]
    content_type: Option<String>,
    /// Compresses bodies over `above_bytes` (default 1024): `{ algorithm = "zstd" }` or `"gzip"`. Sets the header
    /// `content-encoding`.
    #[serde(default)]
    compression: Option<Compression>,
    /// Sends each batch in one request, as `array` or `ndjson`. Requires the format `json` or `cloudevents`, or a sink
    /// with `body`, and a constant `url` and `method`. If unset, one request per event.
    #[serde(default)]
    batch: Option<BatchForm>,
    /// Allow loopback, private and link-local addresses.
    #[serde(default)]
    allow_private_addresses: bool,
    /// PEM file of CA certificates to trust instead of the system's.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// Maximum concurrent requests, for each lane and unit of `concurrency`. Order per key is preserved.
    #[serde(default = "defaults::size::<8>")]
    parallel: usize,
    /// Maximum concurrent requests to this host, shared by all destinations in the process that have the same limits.
    /// If unset, unlimited.
    #[serde(default)]
    host_parallel: Option<usize>,
    /// Maximum requests per second to this host, shared by all destinations in the process that have the same limits.
    /// If unset, unlimited.
    #[serde(default)]
    host_per_second: Option<u32>,
    /// Connection timeout in milliseconds.
    #[serde(default = "defaults::number::<10_000>")]
    connect_timeout_ms: u64,
    /// Request timeout in milliseconds, including connecting. If unset, the destination's `timeout`. If both are set,
    /// the shorter one applies.
    #[serde(default)]
    timeout_ms: Option<u64>,
}

/// Encoding of a batch in one request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
enum BatchForm {
    /// One JSON array.
    Array,
    /// One JSON object per line (`application/x-ndjson`).
    Ndjson,
}

/// The checked settings, shared by all connections of the destination.
struct Endpoint {
    /// `url` itself, without the paths of `requests`.
    base: RequestUrl,
    routes: RequestRoutes,
    /// Whether the sink has a `body` expression.
    has_body: bool,
    /// Whether that expression calls `form_encode`.
    builds_form: bool,
    headers: Vec<(HeaderName, ConfiguredHeaderValue)>,
    signer: WebhookSigner,
    /// Configured values that must never appear in a message.
    secrets: SecretMasks,
    destination: Arc<str>,
    body: Body,
    content_type: Option<NameTemplate>,
    batch: Option<BatchForm>,
    compression: Option<Compression>,
    private: bool,
    tls_root_cert: Option<PathBuf>,
    parallel: usize,
    limits: HostLimits,
    connect_timeout: Duration,
    timeout: Option<Duration>,
    /// Set by the first response, which shows that the URL has the right scheme.
    has_responded: AtomicBool,
}

#[derive(Debug)]
enum ConfiguredHeaderValue {
    Secret(HeaderValue),
    Template(NameTemplate),
}

/// A header's value: what HTTP carries unchanged.
static VALUE: NameRules = NameRules {
    what: "header value",
    bytes_max: 16 << 10,
    plain: |c| !c.is_control(),
    otherwise: EscapePolicy::Reject,
    check: |value| {
        if value.contains(|c: char| c.is_control()) {
            Err("control characters are not allowed")
        } else if value.trim_matches([' ', '\t']).len() != value.len() {
            Err("leading and trailing whitespace is not allowed")
        } else {
            Ok(())
        }
    },
};

/// Headers that the configuration cannot set: they belong to the connection or to the signature.
const NOT_CONFIGURED: [&str; 12] = [
    "host",
    "content-length",
    "content-encoding",
    "content-type",
    "transfer-encoding",
    "connection",
    "te",
    "trailer",
    "upgrade",
    "webhook-id",
    "webhook-timestamp",
    "webhook-signature",
];

struct Factory {
    endpoint: Arc<Endpoint>,
    limiter: Arc<HostLimiter>,
    client: SharedClient,
}

/// The client of all connections, which is costly to build. It is replaced after a connection has failed.
#[derive(Clone, Default)]
struct SharedClient(Arc<Mutex<ClientCache>>);

#[derive(Default)]
struct ClientCache {
    current: Weak<Client>,
    /// The same, if it outlives the connections.
    kept: Option<Arc<Client>>,
}

impl SharedClient {
    fn get(&self, endpoint: &Endpoint, keep: bool) -> Result<Arc<Client>, Unavailable> {
        let mut shared = self.0.lock();
        let client = shared.current.upgrade().map_or_else(|| client(endpoint, |builder| builder).map(Arc::new), Ok)?;
        *shared = ClientCache { current: Arc::downgrade(&client), kept: keep.then(|| Arc::clone(&client)) };
        Ok(client)
    }

    fn discard(&self) {
        let mut shared = self.0.lock();
        (shared.current, shared.kept) = (Weak::new(), None);
    }
}

fn error(key: &str, message: impl Into<String>) -> SinkConfigError {
    SinkConfigError::new(format!("connection.{key}"), message)
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let given: Connection = settings::connection(settings)?;
    let base = RequestUrl::new(&given, "url", given.url.expose())?;
    settings::within([
        ("parallel", given.parallel as u64, None),
        ("host_parallel", given.host_parallel.unwrap_or(1) as u64, None),
        ("host_per_second", given.host_per_second.unwrap_or(1).into(), None),
        ("timeout_ms", given.timeout_ms.unwrap_or(1), None),
        ("connect_timeout_ms", given.connect_timeout_ms, None),
    ])?;
    // Set by the configuration if the sink has a `body` expression.
    let has_body = settings.options.contains_key("body");
    let format = given.format.unwrap_or(if has_body { Body::Raw } else { Body::Json });
    let content_type = content_type(&given, format)?;
    if given.batch.is_some() && (format == Body::CloudeventsBinary || (format == Body::Raw && !has_body)) {
        let message = "requires format = \"json\" or \"cloudevents\", or a `body` expression whose results are joined";
        return Err(error("batch", message));
    }
    let routes = RequestRoutes::new(&given, &settings.destination)?;
    let (headers, shown) = headers(&given)?;
    let (mut secrets, url) = (routes.secrets(), base.url.expose());
    let signing = given.signing_secrets.iter().map(|secret| secret.expose_secret().to_owned());
    shown.into_iter().chain(signing).for_each(|secret| secrets.add(&secret, HIDDEN));
    let host = format!("{}:{}", url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default());
    let limits = HostLimits { host, parallel: given.host_parallel, per_second: given.host_per_second };
    let factory = Arc::new(Factory {
        limiter: HostLimiter::of(&limits),
        client: SharedClient::default(),
        endpoint: Arc::new(Endpoint {
            base,
            routes,
            has_body,
            builds_form: settings.options.contains_key("form"),
            headers,
            signer: WebhookSigner::new(&given.signing_secrets).map_err(|why| error("signing_secrets", why))?,
            secrets,
            destination: Arc::clone(&settings.destination),
            body: format,
            content_type,
            batch: given.batch,
            compression: given.compression,
            private: given.allow_private_addresses,
            tls_root_cert: settings::tls_root_cert(settings, given.tls_root_cert.as_deref())?,
            parallel: given.parallel,
            limits,
            connect_timeout: Duration::from_millis(given.connect_timeout_ms),
            timeout: given.timeout_ms.map(Duration::from_millis),
            has_responded: AtomicBool::new(false),
        }),
    });

    let warnings = [unused_login(&factory.endpoint), factory.endpoint.routes.missing_404_rule_warning(&given)];
    Ok(warning::attach(factory, warnings.into_iter().flatten().collect()))
}

fn unused_login(endpoint: &Endpoint) -> Option<ConnectionWarning> {
    let url = endpoint.base.url.expose();
    let has_login = !url.username().is_empty() || url.password().is_some();

    (has_login && endpoint.headers.iter().any(|(name, _)| name == AUTHORIZATION)).then(|| {
        let predicate = "has a login that is ignored: the header Authorization replaces it";
        ConnectionWarning::new("url", predicate, "remove one of them")
    })
}

fn content_type(given: &Connection, format: Body) -> Result<Option<NameTemplate>, SinkConfigError> {
    let Some(text) = &given.content_type else { return Ok(None) };
    if !matches!(format, Body::Raw | Body::CloudeventsBinary) {
        return Err(error(
            "content_type",
            "requires format = \"raw\" or \"cloudevents_binary\"; the other formats have a fixed content type",
        ));
    }
    let template = NameTemplate::compile(text, &VALUE).map_err(|e| error("content_type", e.to_string()))?;
    if given.batch.is_some() && template.constant().is_none() {
        return Err(error("content_type", "cannot use a template together with `batch`; remove one of them"));
    }
    Ok(Some(template))
}

/// The headers, and the secrets in them.
type ConfiguredHeaders = (Vec<(HeaderName, ConfiguredHeaderValue)>, Vec<String>);

fn headers(given: &Connection) -> Result<ConfiguredHeaders, SinkConfigError> {
    let (mut headers, mut secrets) = (Vec::new(), Vec::new());
    for (name, text) in &given.headers {
        let text = text.expose_secret();
        let key = format!("headers.{name}");
        let parsed = HeaderName::from_bytes(name.as_bytes()).map_err(|_| error(&key, "is not a valid header name"))?;
        if NOT_CONFIGURED.contains(&parsed.as_str()) {
            let advice = match parsed.as_str() {
                "content-type" => "use connection.content_type instead, with format = \"raw\" or a `body`",
                "content-encoding" => "use connection.compression instead",
                "webhook-signature" => "use connection.signing_secrets instead",
                _ => "remove it",
            };
            return Err(error(&key, format!("is set by litepost; {advice}")));
        }
        // The value may be a secret: not repeated here.
        let bad = |_| error(&key, "contains a line break or another character that is invalid in a header");
        HeaderValue::from_str(text).map_err(bad)?;
        let template = NameTemplate::compile(text, &VALUE).map_err(|_| {
            error(&key, "is not a valid template; write a placeholder as in {key}, and {{ for a literal brace")
        })?;
        let value = match template.constant() {
            Some(constant) => {
                secrets.extend(constant.split_whitespace().next_back().map(str::to_owned));
                secrets.push(constant.to_owned());
                let mut value = HeaderValue::from_str(constant).map_err(bad)?;
                value.set_sensitive(true);
                ConfiguredHeaderValue::Secret(value)
            }
            None if given.batch.is_some() => {
                return Err(error(&key, "cannot use a template together with `batch`; remove one of them"));
            }
            None => ConfiguredHeaderValue::Template(template),
        };
        headers.push((parsed, value));
    }
    Ok((headers, secrets))
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        request::preview(&self.endpoint, &request::mapping(&self.endpoint, origin), event)
    }

    fn inspect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move { inspect::inspect(&self.endpoint).await.map(|()| Vec::new()) })
    }

    fn sends_payload(&self, event: &Event) -> bool {
        self.endpoint
            .routes
            .route_for(event)
            .is_ok_and(|route| route.methods.method_for(event).is_ok_and(method::has_body))
    }

    fn capabilities(&self) -> SinkCapabilities {
        let per_event = PerEventSettings { parallel: self.endpoint.parallel, limits_time: false };
        SinkCapabilities {
            per_event: self.endpoint.batch.is_none().then_some(per_event),
            ..SinkCapabilities::default()
        }
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let endpoint = &self.endpoint;
            // A request ends just before its delivery, so that a status still counts if the response's body is slow.
            let limit = context.deadline.saturating_sub(DEADLINE_MARGIN.min(context.deadline / 20));
            let timeout_alone = endpoint.timeout.map_or(limit, |timeout| timeout.min(limit));
            // One request must not take the answers of the others with it: beside others it ends before the delivery does.
            let timeout = timeout_alone.min(context.deadline * 3 / 4);
            let client = self.client.get(endpoint, context.sharing.is_some_and(|sharing| !sharing.sleeps))?;
            let mapping = request::mapping(endpoint, &context.origin);
            let limited = endpoint.limits.parallel.is_some() || endpoint.limits.per_second.is_some();
            Ok(Box::new(HttpSink {
                endpoint: Arc::clone(endpoint),
                limiter: limited.then(|| Arc::clone(&self.limiter)),
                prepared: None,
                client,
                shared_client: self.client.clone(),
                mapping,
                ordering: context.ordering,
                timeout_alone,
                // The last request that is begun may take its whole time and still be answered within the deadline.
                timeout,
                patience: context.deadline.saturating_sub(timeout),
            }) as Box<dyn Sink>)
        })
    }
}

fn client(endpoint: &Endpoint, adjust: impl FnOnce(ClientBuilder) -> ClientBuilder) -> Result<Client, Unavailable> {
    litepost_connect::tls::ensure_provider();
    let mut client = Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(endpoint.connect_timeout)
        .user_agent(concat!("litepost/", env!("CARGO_PKG_VERSION")));
    if let Some(timeout) = endpoint.timeout {
        client = client.timeout(timeout);
    }
    if !endpoint.private {
        // Behind a proxy the proxy resolves names: nothing could be refused here.
        client = client.no_proxy().dns_resolver(addresses::PublicOnlyResolver);
    }
    if let Some(path) = &endpoint.tls_root_cert {
        let roots = root_certificates(path)
            .map_err(|why| Unavailable::new(UnavailableKind::Connect, format!("tls_root_cert {why}")))?;
        client = client.tls_certs_only(roots);
    }
    adjust(client).build().map_err(|e| answer::failed(&endpoint.base, e))
}

/// Read for each new client, so that a renewed file is used after a failed handshake.
fn root_certificates(path: &Path) -> Result<Vec<Certificate>, String> {
    let roots = litepost_connect::pem::certificates(path).map_err(|error| error.to_string())?;
    Certificate::from_pem_bundle(roots.text.as_bytes()).map_err(|error| format!("{}: {error}", path.display()))
}
