//! Finds the settings of a PostgreSQL address that do not do what they say.
//!
//! The warnings are about the key `url`, or about `tls_root_cert`.

use std::time::Duration;

use litepost_engine::inspect::InspectionFinding;
use litepost_engine::warning::ConnectionWarning;

use super::OpenConnection;
use super::address::{HostEntry, PostgresAddress};
use super::tls::TlsMode;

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

        if self.tls.accepts_invalid_certificates && self.tls.requires_trusted_certificate() {
            let predicate = "has sslaccept=accept_invalid_certs, which is ignored: sslmode or a root certificate demands \
                a valid one";
            warnings.push(ConnectionWarning::new("url", predicate, "remove one of them"));
        }
        warnings
    }

    /// Connects if the address has certificates and does not require TLS, and reports a connection in clear text.
    pub async fn find_clear_text(&self, timeout: Duration) -> Option<InspectionFinding> {
        self.unused_certificates()?;
        self.clear_text_finding(&self.open(timeout).await.ok()?)
    }

    /// Reports `connection` if it is in clear text, although the address has certificates.
    pub fn clear_text_finding(&self, connection: &OpenConnection) -> Option<InspectionFinding> {
        // Nothing that is sent over a Unix socket leaves the machine.
        let warning = self.unused_certificates().filter(|_| !self.has_only_unix_sockets())?;
        (!connection.is_encrypted).then(|| warning.clear_text_finding())
    }

    fn has_only_unix_sockets(&self) -> bool {
        self.servers.iter().all(HostEntry::is_unix_socket)
    }

    /// The warning for certificates beside an address that may do without TLS.
    fn unused_certificates(&self) -> Option<ConnectionWarning> {
        let files = self.tls.files();
        let (key, subject) = match self.tls.configured_root_cert {
            Some(_) => ("tls_root_cert", ""),
            None if files.is_empty() => return None,
            None => ("url", "has a certificate that "),
        };
        if self.has_only_unix_sockets() {
            let predicate = format!("{subject}has no effect: a Unix socket has no TLS");
            return Some(ConnectionWarning::new(key, predicate, "remove the certificate"));
        }

        let condition = match self.tls.mode {
            TlsMode::Disable => "",
            TlsMode::Allow => " unless the server demands TLS",
            TlsMode::Prefer => " unless the server offers TLS",
            TlsMode::Require | TlsMode::VerifyCa | TlsMode::VerifyFull => return None,
        };
        let predicate = format!("{subject}does not turn TLS on: the connection is in clear text{condition}");
        Some(ConnectionWarning::new(key, predicate, "set sslmode=require or verify-full in the URL").with_files(files))
    }
}
