//! Finds the settings of a PostgreSQL address that do not do what they say.
//!
//! The warnings are about the key `url`, or about `tls_root_cert`.

use std::time::Duration;

use litepost_engine::warning::ConnectionWarning;

use super::address::PostgresAddress;

impl PostgresAddress {
    /// The warnings for an address that is opened with `timeout`. `timeout_hint` says how to raise that.
    pub fn warnings(&self, timeout: Duration, timeout_hint: &str) -> Vec<ConnectionWarning> {
        let mut warnings = Vec::from_iter(self.unused_certificates());

        let share = self.equal_share(timeout);
        if self.connect_timeout.is_some_and(|url_timeout| url_timeout > share) {
            let predicate =
                format!("has a connect_timeout that is never reached: each server gets {} ms", share.as_millis());
            warnings.push(ConnectionWarning::new("url", predicate, timeout_hint));
        }
        warnings
    }

    /// The warning for certificates beside Unix sockets.
    fn unused_certificates(&self) -> Option<ConnectionWarning> {
        let (key, subject) = match self.tls.configured_root_cert {
            Some(_) => ("tls_root_cert", ""),
            None => ("url", "has a certificate that "),
        };
        let predicate = format!("{subject}has no effect: a Unix socket has no TLS");
        (self.tls.has_files() && self.has_only_unix_sockets())
            .then(|| ConnectionWarning::new(key, predicate, "remove the certificate"))
    }
}
