//! Connecting to an MQTT broker, and the task that keeps the connection going.
//!
//! Called by the factory for each connection. Invariant: a connection that breaks stays broken; the client's own
//! reconnect would send what it had queued behind what a new sink has sent meanwhile.

use std::io;
use std::sync::{Arc, OnceLock};

use litepost_core::{Rejection, Unavailable, UnavailableKind};
use rumqttc::mqttbytes::v5::{ConnAck, ConnectReturnCode, DisconnectReasonCode, Packet};
use rumqttc::tokio_rustls::TlsConnector;
use rumqttc::{
    AsyncClient, ConnectionError, Event, EventLoop, MqttOptions, SessionMode, StateError, TlsConfiguration, Transport,
};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use secrecy::ExposeSecret as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::{PACKET_MAX, Settings, Version, v3};
use crate::sink::SinkContext;

/// A client, what the broker allows, and why its connection ended.
pub(super) struct ConnectedClient {
    pub(super) client: AsyncClient,
    /// The largest packet that the broker takes, bytes.
    pub(super) packet_bytes_max: usize,
    pub(super) trouble: watch::Receiver<Option<Unavailable>>,
    /// Set before `trouble` if the broker closed the connection to refuse a message in flight.
    pub(super) refusal: Arc<OnceLock<Rejection>>,
    pub(super) driver: AbortOnDropHandle<()>,
}

/// Connects with MQTT 5, or returns `None` if 3.1.1 is to be used.
///
/// Over 3.1.1, a broker may acknowledge and drop an oversized message. Unless the configuration states the limit, the same
/// messages are sent over MQTT 5 if the broker speaks it. Subscribers see no difference.
pub(super) async fn negotiate(
    settings: &Settings,
    context: &SinkContext,
) -> Result<Option<ConnectedClient>, Unavailable> {
    if settings.version == Version::V5 {
        return connect(settings, context).await.map(Some);
    }
    if settings.packet_bytes_max < PACKET_MAX {
        return Ok(None);
    }
    // Comes first, so that an outage is not mistaken for a broker without MQTT 5.
    v3::open(settings, context).await?.close().await;
    Ok(connect(settings, context).await.ok())
}

/// Connects and waits for the broker's CONNACK.
pub(super) async fn connect(settings: &Settings, context: &SinkContext) -> Result<ConnectedClient, Unavailable> {
    let (client, mut events) =
        AsyncClient::builder(options(settings, context)?).capacity(settings.width.window).build();
    let acknowledged = tokio::time::timeout(settings.connect_timeout, greeting(&mut events)).await;
    let connack = match acknowledged {
        Ok(Ok(connack)) => connack,
        Ok(Err(error)) => return Err(suggest_tls(settings, unavailable(settings, &error))),
        Err(_) => {
            let message = format!("{}: no CONNACK within {:?}", shown(settings), settings.connect_timeout);
            return Err(Unavailable::new(UnavailableKind::Timeout, message));
        }
    };
    let limits = connack.properties;
    if limits.as_ref().and_then(|p| p.max_qos).is_some_and(|qos| qos < u8::from(settings.exactly_once) + 1) {
        let message = format!("{}: the broker does not support this qos; lower it", shown(settings));
        return Err(Unavailable::new(UnavailableKind::Server, message));
    }
    if settings.retain && limits.as_ref().and_then(|p| p.retain_available) == Some(0) {
        let message = format!("{}: the broker does not support retained messages; set retain = false", shown(settings));
        return Err(Unavailable::new(UnavailableKind::Server, message));
    }
    let packet_max = limits.and_then(|p| p.max_packet_size).and_then(|max| usize::try_from(max).ok());
    let packet_bytes_max = packet_max.unwrap_or(usize::MAX).min(settings.packet_bytes_max);
    let (sender, trouble) = watch::channel(None);
    let tell = ErrorReporter(shown(settings));
    let refusal = Arc::new(OnceLock::new());
    let refused = Arc::clone(&refusal);
    let driver = tokio::spawn(async move {
        loop {
            if let Err(error) = events.poll().await {
                if let Some(rejection) = tell.refusal(&error) {
                    let _ = refused.set(rejection);
                }
                sender.send_replace(Some(tell.unavailable(&error)));
                return;
            }
        }
    });
    Ok(ConnectedClient { client, packet_bytes_max, trouble, refusal, driver: AbortOnDropHandle::new(driver) })
}

/// Adds a suggestion to the `outage` of a login, if a missing `mqtts://` may have caused it.
pub(super) fn suggest_tls(settings: &Settings, mut outage: Unavailable) -> Unavailable {
    if outage.kind == UnavailableKind::Connect && !settings.tls {
        outage.message = litepost_connect::tls::with_suggestion(&outage.message, "mqtts://");
    }
    outage
}

/// Opens a connection and completes its TLS handshake, without logging in.
pub(super) async fn reach(settings: &Settings) -> Result<(), Unavailable> {
    let config = settings.tls.then(|| tls(settings)).transpose()?;
    let reach = async {
        let stream = TcpStream::connect((settings.host.trim_matches(['[', ']']), settings.port)).await?;
        let Some(config) = config else { return Ok(()) };
        let name = ServerName::try_from(settings.host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await.map(drop)
    };
    let reached = tokio::time::timeout(settings.connect_timeout, reach).await;
    reached
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|error| Unavailable::new(UnavailableKind::Connect, format!("{}: {error}", shown(settings))))
}

async fn greeting(events: &mut EventLoop) -> Result<ConnAck, ConnectionError> {
    loop {
        if let Event::Incoming(Packet::ConnAck(connack)) = events.poll().await? {
            return Ok(connack);
        }
    }
}

/// Who connects, to the broker.
pub(super) fn client_id(settings: &Settings, context: &SinkContext) -> String {
    if let Some(id) = &settings.exact_client_id {
        return id.clone();
    }
    let prefix = settings.client_id.clone().unwrap_or_else(|| {
        let origin: String = context.origin.chars().take(12).collect();
        format!("litepost-{origin}-{}", settings.destination)
    });
    format!("{prefix}-{}-{}", context.lane.index, context.slot)
}

fn options(settings: &Settings, context: &SinkContext) -> Result<MqttOptions, Unavailable> {
    let id = client_id(settings, context);
    let mut options = MqttOptions::new(id, (settings.host.clone(), settings.port));
    options.set_session_mode(SessionMode::Clean);
    // Later than the caller's limit, whose error names the setting's value.
    options.set_connect_timeout(settings.connect_timeout.saturating_add(std::time::Duration::from_secs(1)));
    options.set_keep_alive(settings.keep_alive_s);
    if let Some((user, password)) = &settings.user {
        options.set_credentials(user.clone(), password.expose_secret().as_bytes().to_vec());
    }
    if settings.tls {
        options.set_transport(Transport::tls_with_config(TlsConfiguration::Rustls(Arc::new(tls(settings)?))));
    }
    Ok(options)
}

/// The certificates that are trusted, and the client's own.
pub(super) fn tls(settings: &Settings) -> Result<ClientConfig, Unavailable> {
    litepost_connect::tls::client_config(settings.tls_root_cert.as_deref(), settings.tls_client.as_ref())
        .map_err(|error| Unavailable::new(UnavailableKind::Connect, error.to_string()))
}

/// The broker as people may see it.
pub(super) fn shown(settings: &Settings) -> String {
    format!("mqtt {}:{}", settings.host, settings.port)
}

fn unavailable(settings: &Settings, error: &ConnectionError) -> Unavailable {
    ErrorReporter(shown(settings)).unavailable(error)
}

/// Adds the broker's name to connection errors.
struct ErrorReporter(String);

impl ErrorReporter {
    /// The rejection, when the error says that a message is wrong. It does not say which.
    fn refusal(&self, error: &ConnectionError) -> Option<Rejection> {
        const TOO_LARGE: u8 = DisconnectReasonCode::PacketTooLarge as u8;
        let ConnectionError::MqttState(error) = error else { return None };
        let (code, what) = match error {
            // Mosquitto's `message_size_limit` puts this code into a PUBACK or PUBREC, where the specification has no such
            // code, and the client ends the connection.
            StateError::Deserialization(rumqttc::mqttbytes::Error::InvalidConnectReturnCode(TOO_LARGE))
            | StateError::ServerDisconnect { reason_code: DisconnectReasonCode::PacketTooLarge, .. } => {
                ("0x95", "the message is too large for the broker")
            }
            StateError::ServerDisconnect { reason_code: DisconnectReasonCode::TopicNameInvalid, .. } => {
                ("0x90", "the broker rejected the topic name")
            }
            StateError::ServerDisconnect { reason_code: DisconnectReasonCode::PayloadFormatInvalid, .. } => {
                ("0x99", "the broker rejected the payload")
            }
            _ => return None,
        };
        Some(Rejection::never(code, format!("{}: {what} ({code})", self.0)))
    }

    fn unavailable(&self, error: &ConnectionError) -> Unavailable {
        let kind = match error {
            ConnectionError::ConnectionRefused(code)
            | ConnectionError::MqttState(StateError::ConnFail { reason: code }) => refused(*code),
            ConnectionError::Timeout(_) | ConnectionError::MqttState(StateError::AwaitPingResp) => {
                UnavailableKind::Timeout
            }
            ConnectionError::MqttState(StateError::ServerDisconnect { reason_code, .. }) => match reason_code {
                DisconnectReasonCode::NotAuthorized => UnavailableKind::Denied,
                DisconnectReasonCode::QuotaExceeded | DisconnectReasonCode::MessageRateTooHigh => {
                    UnavailableKind::Throttled
                }
                _ => UnavailableKind::Server,
            },
            _ => UnavailableKind::Connect,
        };
        Unavailable::new(kind, litepost_connect::tls::explained(&format!("{}: {error}", self.0)))
    }
}

fn refused(code: ConnectReturnCode) -> UnavailableKind {
    use ConnectReturnCode as Code;
    match code {
        Code::BadUserNamePassword
        | Code::NotAuthorized
        | Code::Banned
        | Code::BadAuthenticationMethod
        | Code::BadClientId
        | Code::ClientIdentifierNotValid => UnavailableKind::Denied,
        Code::QuotaExceeded | Code::ConnectionRateExceeded => UnavailableKind::Throttled,
        Code::ServerBusy => UnavailableKind::Busy,
        _ => UnavailableKind::Server,
    }
}
