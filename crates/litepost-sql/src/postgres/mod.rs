//! PostgreSQL: libpq's connection strings, TLS and errors.

mod address;
mod connect;
mod conninfo;
pub mod errors;
mod outbox;
mod tls;
pub mod vanished;
mod warnings;

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Once};

use litepost_connect::defaults;
use litepost_connect::hidden::SecretUrl;
use litepost_connect::settings::{self, SinkConfigError, SinkSettings};
use litepost_core::Unavailable;
use litepost_engine::inspect::InspectionFinding;
use litepost_engine::warning::ConnectionWarning;
use serde::Deserialize;

pub use self::address::PostgresAddress;
pub use self::connect::OpenConnection;
pub use self::outbox::PoolKey;
use crate::time_limits::{TimeLimits, default_batch_ms, default_connect_ms};

const UNTRUSTED_WARNING: &str = "the connection is encrypted, but the server's certificate is not trusted";
const TRUST_HINT: &str = "set sslmode=verify-full, with sslrootcert if the authority is private";

/// `[app.N.db.D.connection]` of a postgres destination.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Connection {
    /// Database URL, `postgres://user:password@host:port/database?sslmode=require`, or libpq's `host=… user=…` form.
    /// The server's certificate is verified with `sslmode=verify-ca` or `verify-full`, or when a root certificate is
    /// set.
    url: SecretUrl,
    /// PEM file of CA certificates to trust instead of the system's. Requires TLS, and overrides `sslrootcert`. The
    /// host name is verified unless `sslmode=verify-ca`.
    #[serde(default)]
    tls_root_cert: Option<PathBuf>,
    /// Connection timeout in milliseconds, which several hosts share. If it is unset, a single host gets the URL's
    /// `connect_timeout`.
    #[serde(default = "default_connect_ms")]
    connect_timeout_ms: u64,
    /// Timeout for one batch, including its commit, in milliseconds.
    #[serde(default = "default_batch_ms")]
    batch_timeout_ms: u64,
    /// Run consecutive small statements in one `DO` block. If false, each is sent separately with bound parameters.
    #[serde(default = "defaults::yes")]
    combine_statements: bool,
}

/// A PostgreSQL database. It is displayed without secrets.
pub struct Database {
    /// The servers, and how to log in.
    pub address: PostgresAddress,
    /// The timeouts.
    pub limits: TimeLimits,
    /// `combine_statements`.
    pub combines: bool,
    destination: Arc<str>,
    untrusted_warning: Once,
}

impl Database {
    /// Reads the `connection` table.
    pub fn new(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let connection: Connection = settings::connection(settings)?;
        let destination = Arc::clone(&settings.destination);

        let application_name = format!("litepost {destination}");
        let mut address = PostgresAddress::parse(connection.url.expose(), &settings.base_dir, &application_name)
            .map_err(|message| SinkConfigError::new("connection.url", message))?;
        address.tls.configured_root_cert = settings::tls_root_cert(settings, connection.tls_root_cert.as_deref())?;
        address.apply_certificates().map_err(|message| SinkConfigError::new("connection.url", message))?;

        let mut limits = TimeLimits::from_ms(connection.connect_timeout_ms, connection.batch_timeout_ms)?;
        // Several hosts keep their shares, or a silent first one would use up the destination's `timeout`.
        if address.servers.len() == 1 && !settings.connection.contains_key("connect_timeout_ms") {
            limits.connect = limits.connect.max(address.connect_timeout.unwrap_or_default());
        }

        Ok(Self {
            address,
            limits,
            combines: connection.combine_statements,
            destination,
            untrusted_warning: Once::new(),
        })
    }

    /// The settings that do not do what they say.
    pub fn warnings(&self) -> Vec<ConnectionWarning> {
        // With a `timeout` below `connect_timeout_ms`, a silent host can keep the later ones from being tried.
        let hint = "remove it, or raise connection.connect_timeout_ms, and the destination's timeout above that";
        let mut warnings = self.address.warnings(self.limits.connect, hint);

        let share = self.address.equal_share(self.limits.connect);
        if let Some(url_timeout) = self.address.connect_timeout.filter(|url_timeout| *url_timeout <= share) {
            let predicate = "has a connect_timeout that is never reached: the destination's `timeout` is shorter";
            let mut warning = ConnectionWarning::new("url", predicate, "raise timeout too");
            warning.needed_timeout = Some(url_timeout);
            warnings.push(warning);
        }
        warnings
    }

    /// Connects in order to write. The first connection with an untrusted certificate logs a warning.
    pub async fn connect(&self) -> Result<OpenConnection, Unavailable> {
        let connection = self.address.open(self.limits.connect).await?;
        if connection.is_untrusted {
            self.untrusted_warning
                .call_once(|| tracing::warn!(destination = %self.destination, "{UNTRUSTED_WARNING}; {TRUST_HINT}"));
        }
        Ok(connection)
    }
}

impl PostgresAddress {
    /// Whether it chooses one schema, and does not leave the choice to a search path.
    pub fn names_schema(&self) -> bool {
        let search_path = self.settings.iter().rfind(|(name, _)| name == "search_path");
        self.has_schema_option || search_path.is_some_and(|(_, schemas)| !schemas.contains(','))
    }
}

impl OpenConnection {
    /// A finding that the connection's security is weakened, if the server's certificate could not be verified.
    pub fn tls_finding(&self) -> Option<InspectionFinding> {
        self.is_untrusted.then(|| InspectionFinding::weaker(UNTRUSTED_WARNING, TRUST_HINT))
    }
}

impl fmt::Display for Database {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = &self.address;
        let servers: Vec<String> =
            address.servers.iter().map(|server| format!("{}:{}", server.host, server.port)).collect();
        let database = address.config.get_dbname().or(address.config.get_user()).unwrap_or_default();
        write!(formatter, "postgres://{}/{database}", servers.join(","))?;

        match address.settings.iter().rfind(|(name, _)| name == "search_path") {
            Some((_, search_path)) => write!(formatter, "?schema={}", search_path.trim_matches('"')),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_host_without_connect_timeout_ms_gets_a_longer_connect_timeout() {
        for (connection, expected_seconds) in [
            ("url = 'postgres://a/d?connect_timeout=25'", 25),
            ("url = 'postgres://a/d?connect_timeout=3'", 10),
            ("url = 'postgres://a,b/d?connect_timeout=25'", 10),
            ("url = 'postgres://a/d?connect_timeout=25'\nconnect_timeout_ms = 10000", 10),
        ] {
            let settings = SinkSettings {
                destination: "shop.copy".into(),
                base_dir: PathBuf::new(),
                connection: connection.parse().unwrap(),
                options: "".parse().unwrap(),
                tables: std::collections::BTreeMap::new(),
            };
            assert_eq!(Database::new(&settings).unwrap().limits.connect.as_secs(), expected_seconds, "{connection}");
        }
    }
}
