//! Connects to the first server of an address that accepts the login and has the wanted role.
//!
//! Called by the sink and by the `inbox` commands. Invariants: a server that does not answer uses only its share of the timeout;
//! a setting in `options` takes effect or is an error, also behind a pooler that refuses or ignores that startup parameter.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use litepost_core::{Unavailable, UnavailableKind};
use litepost_engine::rng;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::address::{HostEntry, PostgresAddress, TargetSessionAttrs};
use super::errors::refused;
use super::tls::TlsMode;

/// An open connection.
pub struct OpenConnection {
    /// The driver's client.
    pub client: Client,
    /// Whether TLS is used with a certificate that could not be verified.
    pub(super) untrusted: bool,
    /// The settings of `options` that each transaction must apply.
    pub settings: Vec<(String, String)>,
}

impl PostgresAddress {
    /// A client whose session has the settings in `options`. A pooler that does not pass them on is an error.
    pub async fn connect(&self, timeout: Duration) -> Result<Client, Unavailable> {
        const APPLIED: &str =
            "SELECT pg_catalog.current_setting($1, true) IS NOT DISTINCT FROM pg_catalog.set_config($1, $2, true)";
        let OpenConnection { client, settings, .. } = self.open(timeout).await?;
        for (at, (name, value)) in settings.iter().enumerate() {
            let row = client.query_typed_one(APPLIED, &[(name, Type::TEXT), (value, Type::TEXT)]).await;
            let applied: bool = row.and_then(|row| row.try_get(0)).map_err(|error| refused(&error))?;
            if !applied && !settings[at + 1..].iter().any(|(later, _)| later == name) {
                let message = format!(
                    "the connection pooler does not pass on the setting {name} in `options`; set it with ALTER ROLE and \
                     remove it from the URL"
                );
                return Err(Unavailable::new(UnavailableKind::Server, message));
            }
        }
        Ok(client)
    }

    /// Connects. The caller applies [`OpenConnection::settings`].
    pub async fn open(&self, timeout: Duration) -> Result<OpenConnection, Unavailable> {
        let mut servers: Vec<&HostEntry> = self.servers.iter().collect();
        if self.shuffle {
            servers.sort_by_cached_key(|_| rng::identity());
        }
        let share = timeout / u32::try_from(servers.len()).unwrap_or(u32::MAX).max(1);
        let share = self.connect_timeout.map_or(share, |own| own.min(share));
        let (mut failures, mut primary): (Vec<Unavailable>, _) = (Vec::new(), None);
        for server in servers {
            let answer = tokio::time::timeout(share, self.open_server(server)).await.unwrap_or_else(|_| {
                Err(Unavailable::new(
                    UnavailableKind::Timeout,
                    format!("no connection within {} ms", share.as_millis()),
                ))
            });
            match answer {
                Ok((connected, None)) => return Ok(connected),
                Ok((connected, Some(_))) if self.wanted == TargetSessionAttrs::PreferStandby => {
                    primary = primary.or(Some(connected));
                }
                Ok((_, Some(role))) => {
                    let message = format!("the server is {role}, which target_session_attrs excludes");
                    failures.push(Unavailable::new(UnavailableKind::Connect, message));
                }
                Err(failure) => failures.push(failure),
            }
        }
        primary.ok_or_else(|| {
            // A refused login matters more than a server that is down.
            let denied = failures.iter().find(|failure| failure.kind == UnavailableKind::Denied);
            let kind = denied.or(failures.last()).map_or(UnavailableKind::Connect, |failure| failure.kind);
            Unavailable::new(kind, failures.iter().map(|failure| &*failure.message).collect::<Vec<_>>().join("; "))
        })
    }

    /// With the server's role, when that is not the wanted one.
    async fn open_server(&self, server: &HostEntry) -> Result<(OpenConnection, Option<&'static str>), Unavailable> {
        let untrusted = Arc::new(AtomicBool::new(false));
        let tls = self
            .tls
            .connector(Arc::clone(&untrusted))
            .map_err(|why| Unavailable::new(UnavailableKind::Connect, why))?;
        let (client, with_options) = match self.log_in(server, &tls, true).await {
            Err(error) if !self.settings.is_empty() && refuses_options(&error) => {
                (self.log_in(server, &tls, false).await, false)
            }
            answer => (answer, true),
        };
        let client = client.map_err(|error| refused(&error))?;
        let role = self.unwanted_role(&client).await.map_err(|error| refused(&error))?;
        let settings = self.local_settings(&client, with_options).await.map_err(|error| refused(&error))?;
        Ok((OpenConnection { client, untrusted: untrusted.load(Ordering::Relaxed), settings }, role))
    }

    /// Tries the transports of `sslmode` in libpq's order.
    async fn log_in(&self, server: &HostEntry, tls: &MakeRustlsConnect, with_options: bool) -> Result<Client, Error> {
        let mut config = self.config.clone();
        config.host(&server.host).port(server.port);
        if let Some(address) = server.address {
            config.hostaddr(address);
        }
        if let Some(options) = self.options.as_ref().filter(|_| with_options) {
            config.options(options);
        }
        let (first, second) = match self.tls.mode {
            _ if server.host.starts_with('/') && server.address.is_none() => (SslMode::Disable, None),
            TlsMode::Disable => (SslMode::Disable, None),
            TlsMode::Allow => (SslMode::Disable, Some(SslMode::Require)),
            TlsMode::Prefer => (SslMode::Prefer, (!self.tls.verifies()).then_some(SslMode::Disable)),
            TlsMode::Require | TlsMode::VerifyCa | TlsMode::VerifyFull => (SslMode::Require, None),
        };
        config.ssl_mode(first);
        let (client, connection) = match (config.connect(tls.clone()).await, second) {
            (Err(error), Some(second)) if refuses_transport(&error) => {
                config.ssl_mode(second);
                config
                    .connect(tls.clone())
                    .await
                    .map_err(|later| if later.as_db_error().is_some() { later } else { error })?
            }
            (answer, _) => answer?,
        };
        // Ends when the client is dropped or the connection breaks; the client's own calls report the error.
        tokio::spawn(connection);
        Ok(client)
    }

    async fn unwanted_role(&self, client: &Client) -> Result<Option<&'static str>, Error> {
        const ROLE: &str =
            "SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('transaction_read_only') = 'on'";
        if self.wanted == TargetSessionAttrs::Any {
            return Ok(None);
        }
        let row = client.query_typed_one(ROLE, &[]).await?;
        let (standby, read_only): (bool, bool) = (row.try_get(0)?, row.try_get(1)?);
        Ok(match self.wanted {
            TargetSessionAttrs::ReadWrite if read_only => Some("read-only"),
            TargetSessionAttrs::ReadOnly if !read_only => Some("writable"),
            TargetSessionAttrs::Primary if standby => Some("a standby"),
            TargetSessionAttrs::Standby | TargetSessionAttrs::PreferStandby if !standby => Some("a primary"),
            _ => None,
        })
    }

    /// Leaves out settings that only a login can make, and unknown ones, which a proxy has taken for itself.
    async fn local_settings(&self, client: &Client, with_options: bool) -> Result<Vec<(String, String)>, Error> {
        const SETTABLE: &str =
            "SELECT (pg_catalog.current_setting($1, true) IS NOT NULL OR pg_catalog.strpos($1, '.') > 0)
            AND NOT EXISTS (SELECT FROM pg_catalog.pg_settings WHERE name = $1 AND context LIKE '%backend')";
        let mut local = Vec::new();
        for setting in &self.settings {
            if !with_options
                || client.query_typed_one(SETTABLE, &[(&setting.0, Type::TEXT)]).await?.try_get::<_, bool>(0)?
            {
                local.push(setting.clone());
            }
        }
        Ok(local)
    }
}

/// Poolers report all their errors with one code, so only the message tells.
fn refuses_options(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| error.message().contains("startup parameter"))
}

/// `pg_hba.conf` has no entry for the transport, or a pooler requires TLS.
fn refuses_transport(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| {
        *error.code() == SqlState::INVALID_AUTHORIZATION_SPECIFICATION || error.message().contains("SSL required")
    })
}
