//! TLS for the clients that take rustls from us.
//!
//! Called by the sinks before they connect. Invariant: one provider, ring, whoever asks first.

use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::crypto::{CryptoProvider, KeyProvider};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{Signer, SigningKey};

#[cfg(feature = "native-roots")]
pub use machine::{client_config, roots as machine_roots};

/// The binary installs its provider first; a program that embeds the relay may not have. Without one a client would
/// panic. Losing the race to another installer is fine.
pub fn ensure_provider() {
    if CryptoProvider::get_default().is_none() {
        let _ = provider().install_default();
    }
}

/// The provider for a configuration that litepost builds itself.
#[must_use]
pub fn provider() -> CryptoProvider {
    CryptoProvider { key_provider: &UnmatchedKeys, ..ring_provider() }
}

#[expect(deprecated, reason = "ring is litepost's only TLS provider")]
fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

pub(crate) fn load_signing_key(key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, rustls::Error> {
    ring_provider().key_provider.load_private_key(key)
}

/// Loads keys that do not show their public half. rustls then does not parse a client's certificate to match the two, which
/// fails for X.509 version 1. [`crate::pem::client_identity`] has matched them.
#[derive(Debug)]
struct UnmatchedKeys;

#[derive(Debug)]
struct UnmatchedKey(Arc<dyn SigningKey>);

impl KeyProvider for UnmatchedKeys {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        Ok(Arc::new(UnmatchedKey(load_signing_key(key)?)))
    }
}

impl SigningKey for UnmatchedKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        self.0.choose_scheme(offered)
    }

    fn algorithm(&self) -> rustls::SignatureAlgorithm {
        self.0.algorithm()
    }
}

#[cfg(feature = "native-roots")]
mod machine {
    use parking_lot::Mutex;
    use std::path::{Path, PathBuf};
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use rustls::{ClientConfig, RootCertStore};

    use litepost_engine::clock;

    use crate::pem;

    /// A relay runs for months, and the machine's certificates are renewed meanwhile.
    const FRESH_FOR: Duration = Duration::from_secs(600);

    static KNOWN: Mutex<Option<(Instant, Arc<RootCertStore>)>> = Mutex::new(None);

    /// The certificates that the machine trusts; none when they cannot be read. To read them takes a processor for milliseconds,
    /// and while a destination is down every lane connects again and again.
    pub fn roots() -> Arc<RootCertStore> {
        let now = clock::instant();
        let mut known = KNOWN.lock();
        if let Some((read, roots)) = &*known
            && now.duration_since(*read) < FRESH_FOR
        {
            return Arc::clone(roots);
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let roots = Arc::new(roots);
        *known = (!roots.is_empty()).then(|| (now, Arc::clone(&roots)));
        roots
    }

    /// Trusts `root_cert`, or else the machine's certificates, and presents the client's certificate and key if there are any.
    pub fn client_config(
        root_cert: Option<&Path>,
        client: Option<&(PathBuf, PathBuf)>,
    ) -> Result<ClientConfig, Box<dyn std::error::Error>> {
        let mut own_roots = RootCertStore::empty();
        if let Some(path) = root_cert {
            own_roots.add_parsable_certificates(pem::certificates(path)?.items);
        }

        let builder =
            ClientConfig::builder_with_provider(super::provider().into()).with_safe_default_protocol_versions()?;
        let builder = builder.with_root_certificates(if root_cert.is_some() { Arc::new(own_roots) } else { roots() });
        let Some((certificate, key)) = client else { return Ok(builder.with_no_client_auth()) };

        let identity = pem::client_identity(certificate, key)?;
        Ok(builder.with_client_auth_cert(identity.chain.items, identity.key.items)?)
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn the_machines_certificates_are_read_once_and_not_for_each_connection() {
            let first = roots();
            assert!(!first.is_empty(), "install the package ca-certificates");
            assert!(Arc::ptr_eq(&first, &roots()));
        }
    }
}

/// The library's names for a failed handshake, and what a user can do about each.
const HANDSHAKE_ERRORS: [(&str, &str); 6] = [
    ("InvalidContentType", "the server does not answer with TLS on this port"),
    ("alert: UnknownCA", "the server does not trust the CA of the client certificate"),
    ("CertificateRequired", "the server demands a client certificate; configure one, with its key"),
    (
        "CaUsedAsEndEntity",
        "the server presents a CA certificate as its own, which is what a self-signed one from `openssl req -x509` is; \
         create it with -addext basicConstraints=critical,CA:FALSE, or sign a server certificate with it",
    ),
    (
        "UnsupportedCertVersion",
        "the server's certificate is of X.509 version 1; issue it again with a subjectAltName, which makes it version 3",
    ),
    (
        "UnknownIssuer",
        "the server's certificate is self-signed, or its CA is not trusted; name that certificate as the root certificate",
    ),
];

/// `error`, with an explanation if it is about the TLS handshake.
#[must_use]
pub fn explained(error: &str) -> String {
    match HANDSHAKE_ERRORS.iter().find(|(name, meaning)| error.contains(name) && !error.contains(meaning)) {
        Some((_, meaning)) => format!("{error} ({meaning})"),
        None => error.to_owned(),
    }
}

/// How clients report that a server has hung up, or has answered with a TLS alert, in lower case.
const SIGNS_OF_A_TLS_PORT: [&str; 8] =
    ["broken pipe", "connection reset", "end of file", "eof", "closed", "aborted", "parse", "packet"];

/// `error`, from opening a connection without TLS, with a suggestion if a port that expects TLS would cause it.
/// `secure_prefix` is the start of an address with TLS.
#[must_use]
pub fn with_suggestion(error: &str, secure_prefix: &str) -> String {
    // The error begins with the address, which may contain any word.
    let cause = error.split_once(": ").map_or(error, |(_, cause)| cause).to_ascii_lowercase();
    if SIGNS_OF_A_TLS_PORT.iter().any(|sign| cause.contains(sign)) {
        format!("{} ({})", error.trim_end(), suggestion(secure_prefix))
    } else {
        error.to_owned()
    }
}

/// The advice for an address without TLS whose server does not answer in its protocol.
#[must_use]
pub fn suggestion(secure_prefix: &str) -> String {
    format!("if that port expects TLS, begin the address with {secure_prefix}")
}
