//! Reads the certificates and keys of every connection.
//!
//! Invariants: an error names the file and the cause; a file that cannot be read is no configuration error, because it
//! may be mounted later.

use std::path::Path;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{path} {cause}")]
pub struct PemError {
    path: String,
    cause: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("cannot be read: {0}")]
    Unreadable(std::io::Error),
    #[error("is empty, so it contains no {0}")]
    Empty(&'static str),
    #[error("is binary, such as DER or PKCS #12, so it contains no {0} in PEM format; convert it with openssl")]
    Binary(&'static str),
    #[error("contains no {0} in PEM format")]
    Lacks(&'static str),
    #[error("is damaged: a section is cut off, or is not base64")]
    Damaged,
    #[error("contains an encrypted private key; it must be unencrypted, as `openssl pkey` writes it")]
    Encrypted,
    #[error("contains no usable private key; it must be ECDSA P-256 or P-384, Ed25519, or RSA of 2048 bits or more")]
    UnsupportedKey,
    #[error("is not the key of the first certificate in {0}")]
    OtherKey(String),
}

impl PemError {
    fn new(path: &Path, cause: Cause) -> Self {
        Self { path: path.display().to_string(), cause }
    }
}

/// The result of reading a file while a configuration is checked.
pub fn check<T>(result: Result<T, PemError>) -> Result<(), PemError> {
    match result {
        Ok(_) | Err(PemError { cause: Cause::Unreadable(_), .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// What a file contains.
#[derive(Debug)]
pub struct Pem<T> {
    /// The items, of which there is at least one.
    pub items: T,
    /// The file's plain text, for a library that parses it itself.
    pub text: String,
}

/// A client's certificate chain and its key.
pub struct ClientIdentity {
    /// The client's own certificate comes first.
    pub chain: Pem<Vec<CertificateDer<'static>>>,
    /// Its private key.
    pub key: Pem<PrivateKeyDer<'static>>,
}

impl std::fmt::Debug for ClientIdentity {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ClientIdentity").finish_non_exhaustive()
    }
}

/// Reads a certificate, a chain or a bundle.
pub fn certificates(path: &Path) -> Result<Pem<Vec<CertificateDer<'static>>>, PemError> {
    parse_items(path, read_text(path)?, "certificate")
}

/// Reads certificate revocation lists.
pub fn revocation_lists(path: &Path) -> Result<Pem<Vec<CertificateRevocationListDer<'static>>>, PemError> {
    parse_items(path, read_text(path)?, "revocation list")
}

/// Whether the file can be read, and has no private key.
#[must_use]
pub fn lacks_private_key(path: &Path) -> bool {
    read_text(path).is_ok_and(|text| !text.contains("PRIVATE KEY-----"))
}

/// Reads a client's certificate and key, which may be in one file, and checks that they belong together.
pub fn client_identity(certificate_path: &Path, key_path: &Path) -> Result<ClientIdentity, PemError> {
    let chain = certificates(certificate_path)?;
    let key_error = |cause| PemError::new(key_path, cause);

    let text = read_text(key_path)?;
    if text.contains("ENCRYPTED PRIVATE KEY-----") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(key_error(Cause::Encrypted));
    }
    let Pem { mut items, text } = parse_items::<PrivateKeyDer<'static>>(key_path, text, "private key")?;
    let key = items.swap_remove(0);

    // rustls cannot parse a certificate of version 1, but any version contains its public key as it is.
    let signing_key = crate::tls::load_signing_key(key.clone_key()).map_err(|_| key_error(Cause::UnsupportedKey))?;
    let is_in_certificate = |public_key: &[u8]| chain.items[0].windows(public_key.len()).any(|part| part == public_key);
    if signing_key.public_key().is_some_and(|public_key| !is_in_certificate(&public_key)) {
        return Err(key_error(Cause::OtherKey(certificate_path.display().to_string())));
    }
    Ok(ClientIdentity { chain, key: Pem { items: key, text } })
}

fn read_text(path: &Path) -> Result<String, PemError> {
    let bytes = std::fs::read(path).map_err(|error| PemError::new(path, Cause::Unreadable(error)))?;
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);

    // A bundle that was concatenated from files has the byte order mark of each.
    Ok(text.replace('\u{feff}', "").replace(" X509 CERTIFICATE-----", " CERTIFICATE-----"))
}

fn parse_items<T: PemObject>(path: &Path, text: String, what: &'static str) -> Result<Pem<Vec<T>>, PemError> {
    let cause = match T::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<T>, _>>() {
        Ok(items) if !items.is_empty() => return Ok(Pem { items, text }),
        Ok(_) if text.trim().is_empty() => Cause::Empty(what),
        Ok(_) if text.contains(char::REPLACEMENT_CHARACTER) => Cause::Binary(what),
        Ok(_) => Cause::Lacks(what),
        Err(_) => Cause::Damaged,
    };
    Err(PemError::new(path, cause))
}
