//! libpq's `sslmode` and certificate options, on rustls.
//!
//! Called for each connection, so renewed files are picked up. Invariants: a certificate is always verified when a root
//! certificate is given or the mode says so; the server must always prove that it holds its certificate's key.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use litepost_connect::tls::machine_roots;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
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

pub(super) struct TlsOptions {
    pub(super) mode: TlsMode,
    /// `sslrootcert`, unless it is `system`.
    pub(super) root: Option<PathBuf>,
    /// `connection.tls_root_cert`. It also requires the host name to match, except with `verify-ca`.
    pub(super) configured_root: Option<PathBuf>,
    /// `sslcert` and `sslkey`.
    pub(super) client: Option<(PathBuf, PathBuf)>,
    /// `sslcrl`.
    pub(super) revoked: Option<PathBuf>,
    pub(super) only_tls13: bool,
    pub(super) sni: bool,
    /// Direct negotiation requires ALPN.
    pub(super) alpn: bool,
}

impl TlsOptions {
    /// Whether an untrusted certificate is refused.
    pub(super) fn verifies(&self) -> bool {
        self.mode >= TlsMode::VerifyCa || self.root.is_some() || self.configured_root.is_some()
    }

    /// The driver's connector. It sets `untrusted` when it accepts a certificate that it cannot verify.
    pub(super) fn connector(&self, untrusted: Arc<AtomicBool>) -> Result<MakeRustlsConnect, String> {
        let provider = Arc::new(crypto::ring::default_provider());
        let used = self.mode != TlsMode::Disable;
        let root = self.configured_root.as_ref().or(self.root.as_ref()).filter(|_| used);
        let pinned: Vec<CertificateDer<'static>> = root.map(|path| read(path)).transpose()?.unwrap_or_default();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pinned.iter().cloned());
        let roots = if root.is_none() && used { machine_roots() } else { Arc::new(roots) };
        let revoked = self.revoked.as_deref().filter(|_| used).map(read).transpose()?.unwrap_or_default();
        let chain = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider)).with_crls(revoked);
        let chain = match chain.allow_unknown_revocation_status().build() {
            Err(error) if used && self.verifies() => {
                return Err(format!(
                    "no usable root certificates ({error}); install ca-certificates, or set sslrootcert"
                ));
            }
            chain => chain.ok(),
        };
        // Any site can get a certificate from a public authority, so without a root of one's own the name must match.
        let check_name = root.is_none()
            || self.mode == TlsMode::VerifyFull
            || self.configured_root.is_some() && self.mode != TlsMode::VerifyCa;
        let algorithms = provider.signature_verification_algorithms;
        let verifier = CertificateVerifier {
            chain,
            pinned,
            check_name,
            untrusted: (!self.verifies()).then_some(untrusted),
            algorithms,
        };
        let versions = if self.only_tls13 { &[&rustls::version::TLS13][..] } else { rustls::ALL_VERSIONS };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions);
        let builder =
            builder.map_err(|e| e.to_string())?.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.client.as_ref().filter(|_| used) {
            Some((certificate, path)) => {
                let unusable =
                    || format!("{} contains no usable private key; it must be unencrypted PEM", path.display());
                let pem = std::fs::read(path).map_err(|error| format!("{} cannot be read: {error}", path.display()))?;
                let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| unusable())?;
                let key = provider.key_provider.load_private_key(key).map_err(|_| unusable())?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(
                    read(certificate)?,
                    key,
                ))))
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

fn read<T: PemObject>(path: &Path) -> Result<Vec<T>, String> {
    match T::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<T>, _>>) {
        Ok(items) if items.is_empty() => Err(format!("{} contains no certificate", path.display())),
        Ok(items) => Ok(items),
        Err(error) => Err(format!("{} cannot be read: {error}", path.display())),
    }
}

#[derive(Debug)]
struct CertificateVerifier {
    chain: Option<Arc<WebPkiServerVerifier>>,
    /// The certificates of the root file. A self-signed server presents one of them.
    pinned: Vec<CertificateDer<'static>>,
    check_name: bool,
    /// Present when an untrusted certificate is accepted.
    untrusted: Option<Arc<AtomicBool>>,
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
        let verified = match &self.chain {
            Some(chain) => chain.verify_server_cert(certificate, intermediates, name, ocsp, now).map(drop),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        let verified = match verified {
            // The name is checked last, after the chain.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if !self.check_name => Ok(()),
            // `openssl req -x509` marks a self-signed certificate as an authority, which rustls refuses for a server.
            Err(Error::InvalidCertificate(CertificateError::Other(_))) if self.pinned.contains(certificate) => {
                if self.check_name {
                    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
                } else {
                    Ok(())
                }
            }
            verified => verified,
        };
        match (verified, &self.untrusted) {
            (Ok(()), _) => {}
            (Err(_), Some(untrusted)) => untrusted.store(true, Ordering::Relaxed),
            (Err(error), None) => return Err(error),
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
    // An anchor keeps the contents of the DER sequence without its header.
    let header = match length.to_be_bytes() {
        [0, low] if low < 0x80 => vec![0x30, low],
        [0, low] => vec![0x30, 0x81, low],
        [high, low] => vec![0x30, 0x82, high, low],
    };
    Ok([header.as_slice(), contents].concat().into())
}
