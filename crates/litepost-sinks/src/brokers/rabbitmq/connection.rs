//! Connects to RabbitMQ.

use lapin::tcp::{OwnedIdentity, OwnedTLSConfig};
use lapin::uri::AMQPScheme;
use lapin::{ConnectionProperties, runtime};
use litepost_connect::pem::{self, PemError};
use litepost_core::{Unavailable, UnavailableKind};

use super::Settings;
use super::alarm::WatchedConnection;
use super::errors::unavailable;

/// Requested in case the broker has disabled heartbeats. Nothing else shows that a blocked connection has lost its peer.
const HEARTBEAT_SECONDS: u16 = 60;

pub(super) async fn open(settings: &Settings) -> Result<WatchedConnection, Unavailable> {
    let name = format!("litepost {}", settings.destination);
    let properties = ConnectionProperties::default().with_connection_name(name.into());
    let runtime = runtime::default_runtime().map_err(|error| unavailable(settings, &error))?;
    let tls_config =
        load_tls_config(settings).map_err(|error| Unavailable::new(UnavailableKind::Connect, error.to_string()))?;
    let mut uri = settings.uri.expose().clone();
    uri.query.heartbeat.get_or_insert(HEARTBEAT_SECONDS);

    let connecting = lapin::Connection::connect_uri_with_config(uri, properties, tls_config, runtime);
    connecting.await.map(WatchedConnection::new).map_err(|error| {
        let mut outage = unavailable(settings, &error);
        if outage.kind == UnavailableKind::Connect && settings.uri.expose().scheme == AMQPScheme::AMQP {
            outage.message = litepost_connect::tls::with_suggestion(&outage.message, "amqps://");
        }
        outage
    })
}

fn load_tls_config(settings: &Settings) -> Result<OwnedTLSConfig, PemError> {
    if settings.uri.expose().scheme == AMQPScheme::AMQPS {
        litepost_connect::tls::ensure_provider();
    }

    let cert_chain = settings.tls_root_cert.as_deref().map(pem::certificates).transpose()?.map(|roots| roots.text);
    let identity = settings.tls_client.as_ref().map(|(cert, key)| pem::client_identity(cert, key)).transpose()?;
    let identity = identity.map(|own| OwnedIdentity::PKCS8 { pem: own.chain.text.into(), key: own.key.text.into() });
    Ok(OwnedTLSConfig { identity, cert_chain })
}
