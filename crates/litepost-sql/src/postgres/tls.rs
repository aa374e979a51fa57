//! libpq's `sslmode` and certificate options, on rustls.
//!
//! Called for each connection, so renewed files are picked up. Invariants: a certificate is always verified when a root
//! certificate is given or the mode says so; the server must always prove that it holds its certificate's key.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use litepost_connect::pem::{self, PemError};
use litepost_connect::tls::machine_roots;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_postgres_rustls::MakeRustlsConnect;

/// `sslmode`, from the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TlsMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

#[derive(Clone)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent options")]
pub(super) struct TlsOptions {
    pub(super) mode: TlsMode,
    /// `sslmode=disable`, or `ssl=false`, which other clients read in that way.
    pub(super) is_turned_off: bool,
    /// `sslrootcert`, unless it is `system`.
    pub(super) root_cert: Option<PathBuf>,
    /// `connection.tls_root_cert`. It also requires the host name to match, except with `verify-ca`.
    pub(super) configured_root_cert: Option<PathBuf>,
    /// `sslrootcert=system`.
    pub(super) uses_system_roots: bool,
    /// `sslaccept=accept_invalid_certs`.
    pub(super) accepts_invalid_certificates: bool,
    /// `sslcert`: the client's certificate, or for Prisma the root certificate. See [`TlsOptions::resolve_certificate`].
    pub(super) certificate: Option<PathBuf>,
    /// `sslkey`. Without it, the key is in the certificate's file.
    pub(super) key: Option<PathBuf>,
    /// `sslcrl`.
    pub(super) revocation_list: Option<PathBuf>,
    pub(super) only_tls13: bool,
    pub(super) sni: bool,
    /// Direct negotiation requires ALPN.
    pub(super) alpn: bool,
}

/// What the verifier has seen in the handshakes of a connector.
#[derive(Debug, Default)]
pub(super) struct HandshakeRecord {
    /// The server has presented a certificate, so it speaks TLS.
    pub(super) has_certificate: AtomicBool,
    /// A certificate that could not be verified was accepted.
    pub(super) is_untrusted: AtomicBool,
}

impl TlsOptions {
    /// Whether the options name a certificate, a key or a revocation list.
    pub(super) fn has_files(&self) -> bool {
        [&self.configured_root_cert, &self.root_cert, &self.certificate, &self.revocation_list]
            .iter()
            .any(|path| path.is_some())
    }

    /// These options, with `sslcert` as the root certificate if it cannot be the client's and there is no other root.
    pub(super) fn resolve_certificate(&self) -> Self {
        let mut options = self.clone();
        let has_root = self.uses_system_roots || self.root_cert.is_some() || self.configured_root_cert.is_some();

        if self.key.is_none() && !has_root && self.certificate.as_deref().is_some_and(pem::lacks_private_key) {
            // With `accept_invalid_certs`, Prisma does not hold the server to it.
            let is_enforced = !self.accepts_invalid_certificates || self.mode >= TlsMode::VerifyCa;
            options.root_cert = options.certificate.take().filter(|_| is_enforced);
        }
        options
    }

    /// Fails if a certificate, a key or a revocation list cannot be used.
    pub(super) fn check_files(&self) -> Result<(), PemError> {
        let Self { configured_root_cert, root_cert, certificate, key, revocation_list, .. } =
            self.resolve_certificate();
        configured_root_cert.or(root_cert).iter().try_for_each(|path| pem::check(pem::certificates(path)))?;
        revocation_list.iter().try_for_each(|path| pem::check(pem::revocation_lists(path)))?;
        certificate.iter().try_for_each(|path| pem::check(pem::client_identity(path, key.as_ref().unwrap_or(path))))
    }

    /// Whether an untrusted certificate is refused.
    pub(super) fn requires_trusted_certificate(&self) -> bool {
        self.mode >= TlsMode::VerifyCa || self.root_cert.is_some() || self.configured_root_cert.is_some()
    }

    /// The driver's connector. It writes to `record` during a handshake.
    pub(super) fn build_connector(&self, record: Arc<HandshakeRecord>) -> Result<MakeRustlsConnect, String> {
        let provider = Arc::new(litepost_connect::tls::provider());
        let uses_tls = self.mode != TlsMode::Disable;

        // `configured_root_cert` is `connection.tls_root_cert`. It overrides `root_cert`, the URL's `sslrootcert`.
        let root_cert = self.configured_root_cert.as_ref().or(self.root_cert.as_ref()).filter(|_| uses_tls);
        let own_roots = root_cert.map(|path| pem::certificates(path)).transpose().map_err(|error| error.to_string())?;
        let pinned_certificates = own_roots.map_or_default(|roots| roots.items);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pinned_certificates.iter().cloned());
        let roots = if root_cert.is_none() && uses_tls { machine_roots() } else { Arc::new(roots) };

        let revocation_list =
            self.revocation_list.as_deref().filter(|_| uses_tls).map(pem::revocation_lists).transpose();
        let revocation_list = revocation_list.map_err(|error| error.to_string())?.map_or_default(|lists| lists.items);
        let verifier_builder =
            WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider)).with_crls(revocation_list);
        let chain_verifier = match verifier_builder.allow_unknown_revocation_status().build() {
            Err(error) if uses_tls && self.requires_trusted_certificate() => {
                return Err(format!(
                    "no usable root certificates ({error}); install ca-certificates, or set sslrootcert"
                ));
            }
            result => result.ok(),
        };

        // Any site can get a certificate from a public authority, so without a root of one's own the name must match.
        // `tls_root_cert` requires that too, unless `verify-ca` waives it.
        let checks_host_name = root_cert.is_none()
            || self.mode == TlsMode::VerifyFull
            || self.configured_root_cert.is_some() && self.mode != TlsMode::VerifyCa;
        let algorithms = provider.signature_verification_algorithms;
        let verifier = CertificateVerifier {
            chain_verifier,
            pinned_certificates,
            checks_host_name,
            accepts_untrusted: !self.requires_trusted_certificate(),
            record,
            algorithms,
        };

        let versions = if self.only_tls13 { &[&rustls::version::TLS13][..] } else { rustls::ALL_VERSIONS };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions);
        let builder = builder
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.certificate.as_ref().filter(|_| uses_tls) {
            Some(certificate_path) => {
                let key_path = self.key.as_ref().unwrap_or(certificate_path);
                let identity = pem::client_identity(certificate_path, key_path).map_err(|error| error.to_string())?;
                builder
                    .with_client_auth_cert(identity.chain.items, identity.key.items)
                    .map_err(|error| error.to_string())?
            }
            None => builder.with_no_client_auth(),
        };

        config.enable_sni = self.sni;
        if self.alpn {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        Ok(MakeRustlsConnect::new(config))
    }
}

#[derive(Debug)]
struct CertificateVerifier {
    chain_verifier: Option<Arc<WebPkiServerVerifier>>,
    /// The certificates of the root file. A self-signed server presents one of them.
    pinned_certificates: Vec<CertificateDer<'static>>,
    checks_host_name: bool,
    accepts_untrusted: bool,
    record: Arc<HandshakeRecord>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verification = match &self.chain_verifier {
            Some(verifier) => verifier.verify_server_cert(certificate, intermediates, name, ocsp, now).map(drop),
            None => Err(CertificateError::UnknownIssuer.into()),
        };

        let verification = match verification {
            // The name is checked last, after the chain.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if !self.checks_host_name => Ok(()),
            // `openssl req -x509` marks a self-signed certificate as an authority, which rustls refuses for a server.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if self.pinned_certificates.contains(certificate) =>
            {
                if self.checks_host_name {
                    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
                } else {
                    Ok(())
                }
            }
            verification => verification,
        };

        self.record.has_certificate.store(true, Ordering::Relaxed);
        match verification {
            Ok(()) => {}
            Err(_) if self.accepts_untrusted => self.record.is_untrusted.store(true, Ordering::Relaxed),
            Err(error) => return Err(error),
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The certificate's key. It is parsed as a trust anchor, since only that parser takes the X.509 v1 certificates that
/// `openssl x509 -req` makes.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let mut store = RootCertStore::empty();
    store.add(certificate.clone())?;
    let contents: &[u8] = store.roots.first().map_or(&[], |anchor| anchor.subject_public_key_info.as_ref());
    let length = u16::try_from(contents.len()).map_err(|_| CertificateError::BadEncoding)?;

    // An anchor keeps the contents of the DER sequence without its header. That is the tag 0x30 and the length; from
    // 0x80 on, the length follows a byte of 0x80 plus its size.
    let header = match length.to_be_bytes() {
        [0, low] if low < 0x80 => vec![0x30, low],
        [0, low] => vec![0x30, 0x81, low],
        [high, low] => vec![0x30, 0x82, high, low],
    };
    Ok([header.as_slice(), contents].concat().into())
}
