//! libSQL and Turso, over the protocol Hrana.

mod address;
pub mod client;
pub mod errors;
pub mod proxied;
#[allow(missing_docs, reason = "the types and fields are those of Hrana's specification")]
pub mod wire;

use std::fmt;
use std::path::PathBuf;

use litepost_connect::hidden::{SecretUrl, without_secrets};
use litepost_connect::mask::{HIDDEN, SecretMasks};
use litepost_connect::settings::{self, SinkConfigError, SinkSettings};
use reqwest::Url;
use reqwest::header::HeaderValue;
use secrecy::{ExposeSecret as _, SecretString};
use serde::Deserialize;

use crate::time_limits::{TimeLimits, default_batch_ms, default_connect_ms};

/// `[app.N.db.D.connection]` of a libsql destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Connection {
    /// Database URL: `libsql://name-org.turso.io` or `https://…`; without TLS, `http://…` or `libsql://…?tls=0`. Also accepted as
    /// `db_url`.
    url: SecretUrl,
    /// Database token. Never logged. Also accepted as `db_token`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    auth_token: Option<SecretString>,
    /// PEM file of CA certificates to trust instead of the system's.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// Connection timeout in milliseconds.
    #[serde(default = "default_connect_ms")]
    connect_timeout_ms: u64,
    /// Timeout for one batch, including its commit, in milliseconds.
    #[serde(default = "default_batch_ms")]
    batch_timeout_ms: u64,
}

/// A libSQL database. It is displayed without secrets.
pub struct Database {
    /// The timeouts.
    pub limits: TimeLimits,
    base_url: Url,
    display_url: String,
    auth_header: Option<HeaderValue>,
    secrets: SecretMasks,
    tls_root_cert: Option<PathBuf>,
}

impl Database {
    /// Reads the `connection` table.
    pub fn new(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let connection: Connection = settings::connection(settings)?;
        let address = address::parse(connection.url.expose())?;
        if address.token.is_some() && connection.auth_token.is_some() {
            return Err(SinkConfigError::new("connection.auth_token", "is also set in url; remove one of them"));
        }

        let tls_root_cert = match &connection.tls_root_cert {
            Some(_) if address.base.scheme() != "https" => {
                return Err(SinkConfigError::new(
                    "connection.tls_root_cert",
                    "requires https:// or libsql:// with TLS",
                ));
            }
            Some(path) => settings::tls_root_cert(settings, Some(path))?,
            None => None,
        };

        let configured_token = connection.auth_token.map(|token| token.expose_secret().to_owned());
        let auth_token = configured_token.or(address.token).filter(|token| !token.is_empty());
        let mut secrets = SecretMasks::default();
        secrets.add(auth_token.as_deref().unwrap_or_default(), HIDDEN);

        let auth_header = match &auth_token {
            Some(auth_token) => {
                // The error must not repeat the token.
                let mut header = HeaderValue::from_str(&format!("Bearer {auth_token}")).map_err(|_| {
                    SinkConfigError::new("connection.auth_token", "contains a line break or another invalid character")
                })?;
                header.set_sensitive(true);
                Some(header)
            }
            None => None,
        };

        let limits = TimeLimits::from_ms(connection.connect_timeout_ms, connection.batch_timeout_ms)?;
        let display_url = without_secrets(&address.base).trim_end_matches('/').to_owned();
        Ok(Self { limits, base_url: address.base, display_url, auth_header, secrets, tls_root_cert })
    }
}

impl fmt::Display for Database {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.display_url)
    }
}
