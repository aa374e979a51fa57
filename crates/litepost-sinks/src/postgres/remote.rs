//! A PostgreSQL server for table replication.

use std::fmt;
use std::time::Duration;

use litepost_core::Unavailable;
use tokio_postgres::Client;

use super::{Factory, TRUST, UNTRUSTED, errors, factory};
use crate::remote::{Failure, connection_only};
use crate::sink::{SinkConfigError, SinkSettings};

/// The server of a `postgres` destination. It is displayed without secrets.
pub struct Postgres(Factory);

impl Postgres {
    /// Reads the `connection` table.
    pub fn new(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        factory(&connection_only(settings)).map(Self)
    }

    /// A client, and the settings that each of its transactions must apply.
    pub async fn connect(&self) -> Result<(Client, Vec<(String, String)>), Unavailable> {
        let connected = self.0.address.open(self.0.connect_timeout).await?;
        if connected.untrusted {
            self.0.warned.call_once(|| tracing::warn!("{UNTRUSTED}; {TRUST}"));
        }
        Ok((connected.client, connected.settings))
    }

    /// A client whose session has those settings. A pooler that does not pass them on is an error.
    pub async fn connect_with_settings(&self) -> Result<Client, Unavailable> {
        self.0.address.connect(self.0.connect_timeout).await
    }

    /// The time allowed for one batch.
    pub fn timeout(&self) -> Duration {
        self.0.batch_timeout
    }

    /// Classifies an error of the driver.
    pub fn failure(error: &tokio_postgres::Error) -> Failure {
        Failure::of(errors::sort(error))
    }
}

impl fmt::Display for Postgres {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = &self.0.address;
        let servers: Vec<String> = address.servers.iter().map(|at| format!("{}:{}", at.host, at.port)).collect();
        let database = address.config.get_dbname().or(address.config.get_user()).unwrap_or_default();
        write!(out, "postgres://{}/{database}", servers.join(","))?;
        match address.settings.iter().rfind(|(name, _)| name == "search_path") {
            Some((_, path)) => write!(out, "?schema={}", path.trim_matches('"')),
            None => Ok(()),
        }
    }
}
