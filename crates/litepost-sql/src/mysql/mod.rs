//! MySQL and MariaDB: URLs, TLS and errors.

pub mod errors;
mod url;

use std::fmt;
use std::path::PathBuf;

use litepost_connect::defaults;
use litepost_connect::hidden::SecretUrl;
use litepost_connect::settings::{self, SinkConfigError, SinkSettings};
use litepost_engine::warning::ConnectionWarning;
use serde::Deserialize;

pub use self::url::MySqlUrl;
use crate::time_limits::{TimeLimits, default_batch_ms, default_connect_ms};

/// `[app.N.db.D.connection]` of a mysql destination.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Connection {
    /// Database URL: `mysql://user:password@host:port/database`, with options such as `?ssl-mode=REQUIRED`, `ssl-ca`
    /// and `charset`.
    url: SecretUrl,
    /// Require TLS and verify the server's certificate.
    #[serde(default)]
    tls: bool,
    /// PEM file of CA certificates to trust instead of the built-in ones. Implies `tls = true`.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// Connection timeout in milliseconds.
    #[serde(default = "default_connect_ms")]
    connect_timeout_ms: u64,
    /// Timeout for one batch, including its commit, in milliseconds.
    #[serde(default = "default_batch_ms")]
    batch_timeout_ms: u64,
    /// Merge identical INSERTs and, on MariaDB, send other statements as one compound statement. If false, each is sent
    /// separately with bound parameters.
    #[serde(default = "defaults::yes")]
    combine_statements: bool,
}

/// A MySQL or MariaDB database. It is displayed without secrets.
pub struct Database {
    /// The server, and how to log in.
    pub url: MySqlUrl,
    /// The timeouts.
    pub limits: TimeLimits,
    /// `combine_statements`.
    pub combines: bool,
}

impl Database {
    /// Reads the `connection` table.
    pub fn new(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let connection: Connection = settings::connection(settings)?;
        let url_error = |message: String| SinkConfigError::new("connection.url", message);
        let url = MySqlUrl::parse(connection.url.expose(), &settings.base_dir).map_err(url_error)?;
        if url.opts().db_name().is_none() {
            return Err(url_error("has no database name; use mysql://user:password@host:port/database".into()));
        }

        // With `client_found_rows`, an UPDATE counts the rows that it matches, even if it leaves them unchanged.
        let mut url = url.with_opts(|opts| opts.tcp_nodelay(true).client_found_rows(true).stmt_cache_size(256_usize));
        let root_cert = settings::tls_root_cert(settings, connection.tls_root_cert.as_deref())?;
        if root_cert.is_some() || connection.tls {
            url = url.with_verified_tls(root_cert).map_err(url_error)?;
        }
        url.check_files().map_err(|error| url_error(format!("names an unusable file: {error}")))?;

        let limits = TimeLimits::from_ms(connection.connect_timeout_ms, connection.batch_timeout_ms)?;
        Ok(Self { url, limits, combines: connection.combine_statements })
    }

    /// The settings that do not do what they say.
    pub fn warnings(&self) -> Vec<ConnectionWarning> {
        self.url.warnings()
    }
}

impl fmt::Display for Database {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let opts = self.url.opts();
        write!(
            formatter,
            "mysql://{}:{}/{}",
            opts.ip_or_hostname(),
            opts.tcp_port(),
            opts.db_name().unwrap_or_default()
        )
    }
}
