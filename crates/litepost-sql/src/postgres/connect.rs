//! Connects to the first server of an address that accepts the login and has the wanted role.
//!
//! Called by the sink and by the `inbox` commands. Invariants: a server that does not answer uses only its share of the timeout;
//! a setting in `options` takes effect or is an error, also behind a pooler that refuses or ignores that startup parameter.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use litepost_core::{Unavailable, UnavailableKind};
use litepost_engine::rng;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::address::{HostEntry, PostgresAddress, TargetSessionAttrs};
use super::errors::refused as connection_outage;
use super::tls::{HandshakeRecord, TlsMode, TlsOptions};

/// An open connection.
pub struct OpenConnection {
    /// The driver's client.
    pub client: Client,
    /// Whether TLS is used with a certificate that could not be verified.
    pub(super) is_untrusted: bool,
    /// The settings of `options` that each transaction must apply.
    pub settings: Vec<(String, String)>,
}

impl PostgresAddress {
    /// A client whose session has the settings in `options`. A pooler that does not pass them on is an error.
    pub async fn connect(&self, timeout: Duration) -> Result<Client, Unavailable> {
        const IS_APPLIED_SQL: &str =
            "SELECT pg_catalog.current_setting($1, true) IS NOT DISTINCT FROM pg_catalog.set_config($1, $2, true)";
        let OpenConnection { client, settings, .. } = self.open(timeout).await?;

        for (index, (name, value)) in settings.iter().enumerate() {
            let row = client.query_typed_one(IS_APPLIED_SQL, &[(name, Type::TEXT), (value, Type::TEXT)]).await;
            let is_applied: bool = row.and_then(|row| row.try_get(0)).map_err(|error| connection_outage(&error))?;
            let is_overridden = || settings[index + 1..].iter().any(|(later_name, _)| later_name == name);
            if !is_applied && !is_overridden() {
                let message = format!(
                    "the connection pooler does not pass on the setting {name} in `options`; set it with ALTER ROLE and \
                     remove it from the URL"
                );
                return Err(Unavailable::new(UnavailableKind::Server, message));
            }
        }
        Ok(client)
    }

    /// Connects to the first server that accepts the login and has the required role. The caller applies
    /// [`OpenConnection::settings`].
    pub async fn open(&self, timeout: Duration) -> Result<OpenConnection, Unavailable> {
        let mut servers: Vec<&HostEntry> = self.servers.iter().collect();
        if self.shuffles_servers {
            // An identity is a random string.
            servers.sort_by_cached_key(|_| rng::identity());
        }

        let equal_share = self.equal_share(timeout);
        let server_timeout = self.connect_timeout.map_or(equal_share, |url_timeout| url_timeout.min(equal_share));

        let mut failures: Vec<Unavailable> = Vec::new();
        let mut fallback_primary = None;
        for server in servers {
            let result = tokio::time::timeout(server_timeout, self.open_server(server)).await.unwrap_or_else(|_| {
                Err(Unavailable::new(
                    UnavailableKind::Timeout,
                    format!("no connection within {} ms", server_timeout.as_millis()),
                ))
            });

            // A connection comes with the server's role only if that is not the required one.
            match result {
                Ok((connection, None)) => return Ok(connection),
                Ok((connection, Some(_))) if self.required_role == TargetSessionAttrs::PreferStandby => {
                    fallback_primary = fallback_primary.or(Some(connection));
                }
                Ok((_, Some(excluded_role))) => {
                    let message = format!("the server is {excluded_role}, which target_session_attrs excludes");
                    failures.push(Unavailable::new(UnavailableKind::Connect, message));
                }
                Err(failure) => failures.push(failure),
            }
        }

        fallback_primary.ok_or_else(|| {
            // A refused login matters more than a server that is down.
            let refused_login = failures.iter().find(|failure| failure.kind == UnavailableKind::Denied);
            let kind = refused_login.or(failures.last()).map_or(UnavailableKind::Connect, |failure| failure.kind);
            Unavailable::new(kind, failures.iter().map(|failure| &*failure.message).collect::<Vec<_>>().join("; "))
        })
    }

    /// Each server's part of `timeout`.
    pub(super) fn equal_share(&self, timeout: Duration) -> Duration {
        timeout / u32::try_from(self.servers.len()).unwrap_or(u32::MAX).max(1)
    }

    /// Connects to one server. Also returns the server's role if `target_session_attrs` excludes it.
    async fn open_server(&self, server: &HostEntry) -> Result<(OpenConnection, Option<&'static str>), Unavailable> {
        let record = Arc::new(HandshakeRecord::default());
        let tls_options = self.tls.resolve_certificate();
        let tls = tls_options
            .build_connector(Arc::clone(&record))
            .map_err(|message| Unavailable::new(UnavailableKind::Connect, message))?;

        // A pooler may refuse the startup parameter `options`. Each transaction then applies its settings instead.
        let mut with_options = true;
        let login_result = match self.log_in(server, &tls_options, &tls, with_options).await {
            Err(error) if !self.settings.is_empty() && refuses_options(&error) => {
                with_options = false;
                self.log_in(server, &tls_options, &tls, with_options).await
            }
            result => result,
        };
        let client = login_result.map_err(|error| connection_outage(&error))?;

        let excluded_role = self.query_excluded_role(&client).await.map_err(|error| connection_outage(&error))?;
        let settings =
            self.query_transaction_settings(&client, with_options).await.map_err(|error| connection_outage(&error))?;

        let is_untrusted = record.is_untrusted.load(Ordering::Relaxed);
        Ok((OpenConnection { client, is_untrusted, settings }, excluded_role))
    }

    /// Tries the transports of `sslmode` in libpq's order.
    async fn log_in(
        &self,
        server: &HostEntry,
        tls_options: &TlsOptions,
        tls: &MakeRustlsConnect,
        with_options: bool,
    ) -> Result<Client, Error> {
        let mut config = self.config.clone();
        config.host(&server.host).port(server.port);
        if let Some(address) = server.address {
            config.hostaddr(address);
        }
        if let Some(options) = self.options.as_ref().filter(|_| with_options) {
            config.options(options);
        }

        let (first_mode, fallback_mode) = match tls_options.mode {
            _ if server.is_unix_socket() => (SslMode::Disable, None),
            TlsMode::Disable => (SslMode::Disable, None),
            TlsMode::Allow => (SslMode::Disable, Some(SslMode::Require)),
            TlsMode::Prefer => (SslMode::Prefer, Some(SslMode::Disable)),
            TlsMode::Require | TlsMode::VerifyCa | TlsMode::VerifyFull => (SslMode::Require, None),
        };

        config.ssl_mode(first_mode);
        let (client, connection) = match (config.connect(tls.clone()).await, fallback_mode) {
            (Err(error), Some(fallback_mode)) if refuses_transport(&error) => {
                config.ssl_mode(fallback_mode);
                config.connect(tls.clone()).await.map_err(|fallback_error| {
                    if fallback_error.as_db_error().is_some() { fallback_error } else { error }
                })?
            }
            (result, _) => result?,
        };

        // Ends when the client is dropped or the connection breaks; the client's own calls report the error.
        tokio::spawn(connection);
        Ok(client)
    }

    /// Describes the server's role if `target_session_attrs` excludes it; `None` if the server is acceptable.
    async fn query_excluded_role(&self, client: &Client) -> Result<Option<&'static str>, Error> {
        const ROLE_SQL: &str =
            "SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('transaction_read_only') = 'on'";
        if self.required_role == TargetSessionAttrs::Any {
            return Ok(None);
        }

        let row = client.query_typed_one(ROLE_SQL, &[]).await?;
        let is_standby: bool = row.try_get(0)?;
        let is_read_only: bool = row.try_get(1)?;

        Ok(match self.required_role {
            TargetSessionAttrs::ReadWrite if is_read_only => Some("read-only"),
            TargetSessionAttrs::ReadOnly if !is_read_only => Some("writable"),
            TargetSessionAttrs::Primary if is_standby => Some("a standby"),
            TargetSessionAttrs::Standby | TargetSessionAttrs::PreferStandby if !is_standby => Some("a primary"),
            _ => None,
        })
    }

    /// The settings of `options` that each transaction must apply. If the login sent `options`, this leaves out those
    /// that only a login can make, and unknown ones, which a proxy has taken for itself.
    async fn query_transaction_settings(
        &self,
        client: &Client,
        login_sent_options: bool,
    ) -> Result<Vec<(String, String)>, Error> {
        const IS_SETTABLE_SQL: &str =
            "SELECT (pg_catalog.current_setting($1, true) IS NOT NULL OR pg_catalog.strpos($1, '.') > 0)
            AND NOT EXISTS (SELECT FROM pg_catalog.pg_settings WHERE name = $1 AND context LIKE '%backend')";

        let mut transaction_settings = Vec::new();
        for setting in &self.settings {
            let (name, _) = setting;
            if !login_sent_options
                || client.query_typed_one(IS_SETTABLE_SQL, &[(name, Type::TEXT)]).await?.try_get::<_, bool>(0)?
            {
                transaction_settings.push(setting.clone());
            }
        }
        Ok(transaction_settings)
    }
}

/// Whether a pooler has refused a startup parameter. Poolers use one code for all errors, so this checks the message.
fn refuses_options(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| error.message().contains("startup parameter"))
}

/// `pg_hba.conf` has no entry for the transport, or a pooler requires TLS.
fn refuses_transport(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| {
        *error.code() == SqlState::INVALID_AUTHORIZATION_SPECIFICATION || error.message().contains("SSL required")
    })
}
