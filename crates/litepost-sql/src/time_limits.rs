//! The timeouts in the `connection` table of every database server.

use std::time::Duration;

use litepost_connect::settings::SinkConfigError;

/// How long a server may take.
#[derive(Clone, Copy, Debug)]
pub struct TimeLimits {
    /// For connecting and logging in.
    pub connect: Duration,
    /// For one batch, including its commit.
    pub batch: Duration,
}

impl TimeLimits {
    pub(crate) fn from_ms(connect_ms: u64, batch_ms: u64) -> Result<Self, SinkConfigError> {
        let validate_timeout = |key: &str, timeout_ms: u64| match timeout_ms {
            1..=86_400_000 => Ok(Duration::from_millis(timeout_ms)),
            _ => Err(SinkConfigError::new(format!("connection.{key}"), "must be between 1 and 86400000 milliseconds")),
        };

        let connect = validate_timeout("connect_timeout_ms", connect_ms)?;
        let batch = validate_timeout("batch_timeout_ms", batch_ms)?;
        Ok(Self { connect, batch })
    }
}

pub(crate) fn default_connect_ms() -> u64 {
    10_000
}

pub(crate) fn default_batch_ms() -> u64 {
    30_000
}
