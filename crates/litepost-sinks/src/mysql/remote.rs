//! A MySQL or MariaDB server for table replication.

use std::fmt;
use std::time::Duration;

use mysql_async::Conn;

use super::{Factory, errors, factory};
use crate::remote::{Failure, connection_only};
use crate::sink::{SinkConfigError, SinkSettings};

/// The server of a `mysql` destination. It is displayed without secrets.
pub struct MySql(Factory);

impl MySql {
    /// Reads the `connection` table.
    pub fn new(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        factory(&connection_only(settings)).map(Self)
    }

    /// Connects, without a time limit.
    pub async fn connect(&self) -> Result<Conn, mysql_async::Error> {
        self.0.url.connect().await
    }

    /// The time allowed for connecting.
    pub fn connect_timeout(&self) -> Duration {
        self.0.connect_timeout
    }

    /// The time allowed for one batch.
    pub fn timeout(&self) -> Duration {
        self.0.batch_timeout
    }

    /// Classifies an error of the driver.
    pub fn failure(error: &mysql_async::Error) -> Failure {
        Failure::of(errors::sort(error))
    }
}

impl fmt::Display for MySql {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let opts = self.0.url.opts();
        write!(out, "mysql://{}:{}/{}", opts.ip_or_hostname(), opts.tcp_port(), opts.db_name().unwrap_or_default())
    }
}
