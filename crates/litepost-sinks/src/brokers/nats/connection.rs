//! Connecting to NATS.
//!
//! Called by the factory for each connection. Invariant: a connection that breaks stays broken. The client's own
//! reconnect would send what it had queued on a new connection, behind our back and perhaps behind what a new sink has
//! sent meanwhile; the relay makes a new sink instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_nats::{Client, ConnectErrorKind, ConnectOptions, Event, ServerError, jetstream};
use litepost_core::{Unavailable, UnavailableKind};
use secrecy::ExposeSecret as _;
use tokio::sync::{Notify, watch};

use super::{Credentials, Settings};

/// An address where nobody listens: what the client may reconnect to.
const NOWHERE: &str = "nats://127.0.0.1:0";

const NO_TLS: &str = "the server does not answer with TLS on this port; turn TLS on there, or use a nats:// URL \
    without certificates and tls_required";

/// A client, its JetStream context, and the server's last error.
pub(super) struct ConnectedClient {
    pub(super) context: jetstream::Context,
    pub(super) trouble: watch::Receiver<Option<Unavailable>>,
    api_denied: Arc<Notify>,
    is_api_closed: AtomicBool,
}

impl ConnectedClient {
    /// Waits for a request to JetStream's API. `None` if the user may not send it; delivery does not need that permission.
    pub(super) async fn ask<T>(&self, request: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            answer = request => Some(answer),
            () = self.api_denied.notified() => {
                self.stop_asking();
                None
            }
        }
    }

    /// Notes that the API cannot be used. The server logs each denied request, and one without an answer delays delivery.
    pub(super) fn stop_asking(&self) {
        self.is_api_closed.store(true, Ordering::Relaxed);
    }

    pub(super) fn may_ask(&self) -> bool {
        !self.is_api_closed.load(Ordering::Relaxed)
    }

    /// The JetStream domain of the server. Its API does not show the streams of other domains.
    pub(super) fn domain(&self) -> Option<String> {
        self.context.client().server_info().domain.filter(|domain| !domain.is_empty())
    }
}

pub(super) async fn connect(settings: &Settings) -> Result<ConnectedClient, Unavailable> {
    litepost_connect::tls::ensure_provider();
    let (sender, trouble) = watch::channel(None);
    let shown = settings.shown.clone();
    let api_denied = Arc::new(Notify::new());
    let denied = Arc::clone(&api_denied);
    let options = options(settings).await?.event_callback(move |event| {
        if is_api_denial(&event) {
            denied.notify_one();
        } else if let Some(trouble) = complaint(&event, &shown) {
            // The first says most: what follows is its consequence.
            sender.send_if_modified(|known| {
                let first = known.is_none();
                known.get_or_insert(trouble);
                first
            });
        }
        async {}
    });
    let client = options.connect(&settings.servers[..]).await.map_err(|e| {
        let kind = match e.kind() {
            ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => UnavailableKind::Denied,
            ConnectErrorKind::TimedOut => UnavailableKind::Timeout,
            _ => UnavailableKind::Connect,
        };
        // The client's error names the methods of its builder.
        if e.kind() == ConnectErrorKind::Tls && litepost_connect::one_line(&e).contains("does not offer it") {
            return Unavailable::new(kind, format!("{}: {NO_TLS}", settings.shown));
        }

        unavailable(settings, kind, &e)
    })?;
    client.set_server_pool(NOWHERE).await.map_err(|e| unavailable(settings, UnavailableKind::Connect, &e))?;
    let context = jetstream::ContextBuilder::new()
        .timeout(settings.ack_timeout)
        .ack_timeout(settings.ack_timeout)
        .max_ack_inflight(super::WINDOW_MAX)
        .backpressure_on_inflight(true)
        .build(client);
    Ok(ConnectedClient { context, trouble, api_denied, is_api_closed: AtomicBool::new(false) })
}

async fn options(settings: &Settings) -> Result<ConnectOptions, Unavailable> {
    let mut options = ConnectOptions::new()
        .name(format!("litepost {}", settings.destination))
        .connection_timeout(settings.connect_timeout)
        // One round over the servers; 0 would mean no limit.
        .max_reconnects(settings.servers.len())
        .ignore_discovered_servers()
        .require_tls(settings.tls_required);
    if settings.tls_root_cert.is_some() || settings.tls_client.is_some() {
        let config =
            litepost_connect::tls::client_config(settings.tls_root_cert.as_deref(), settings.tls_client.as_ref())
                .map_err(|error| Unavailable::new(UnavailableKind::Connect, error.to_string()))?;
        options = options.tls_client_config(config).require_tls(true);
    }
    Ok(match &settings.credentials {
        Credentials::None => options,
        Credentials::Password(user, password) => {
            options.user_and_password(user.clone(), password.expose_secret().to_owned())
        }
        Credentials::Token(token) => options.token(token.expose_secret().to_owned()),
        Credentials::Nkey(seed) => options.nkey(seed.expose_secret().to_owned()),
        Credentials::File(path) => options.credentials_file(path).await.map_err(|e| {
            let message = format!("the credentials in {} cannot be read: {e}", path.display());
            Unavailable::new(UnavailableKind::Denied, message)
        })?,
    })
}

/// What an event of the connection means for what is under way.
fn complaint(event: &Event, shown: &str) -> Option<Unavailable> {
    let (kind, message) = match event {
        Event::Disconnected | Event::Closed => {
            (UnavailableKind::Connect, format!("{shown}: the connection has been closed"))
        }
        Event::ServerError(ServerError::AuthorizationViolation) => {
            (UnavailableKind::Denied, format!("{shown}: authorization violation"))
        }
        Event::ServerError(ServerError::Other(text)) if is_denial(text) => {
            (UnavailableKind::Denied, format!("{shown}: {text}"))
        }
        _ => return None,
    };
    Some(Unavailable::new(kind, message))
}

/// A missing permission, or a login that has expired or was revoked.
fn is_denial(text: &str) -> bool {
    let text = text.to_lowercase();
    ["permissions violation", "authentication expired", "authentication revoked"]
        .iter()
        .any(|words| text.contains(words))
}

fn is_api_denial(event: &Event) -> bool {
    matches!(event, Event::ServerError(ServerError::Other(text)) if text.to_lowercase().contains("publish to \"$js.api."))
}

/// Why the destination cannot be used, with the causes.
pub(super) fn unavailable(
    settings: &Settings,
    kind: UnavailableKind,
    error: &(dyn std::error::Error + 'static),
) -> Unavailable {
    Unavailable::new(kind, format!("{}: {}", settings.shown, litepost_connect::one_line(error)))
}

/// Says good-bye: what was published is flushed by then, since every acknowledgement was awaited.
pub(super) async fn close(client: &Client) {
    let _ = client.drain().await;
}
