//! A listener that speaks only the opening of a protocol, and records what one client does.
//!
//! It is no server. It accepts TLS and clear text alike, so only the client's settings decide between them.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use litepost_testkit::tls::Certificate;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use serde::Deserialize;
use tokio::sync::oneshot;

const TLS_HANDSHAKE: u8 = 0x16;

/// What precedes a client's login.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
pub(super) enum Opening {
    #[default]
    Nothing,
    Nats,
    Postgres,
    Mysql,
    Kafka,
    Redis,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Observation {
    pub(super) has_started_tls: bool,
    pub(super) has_finished_handshake: bool,
    pub(super) has_client_certificate: bool,
    /// The client's first message after the opening, decrypted.
    pub(super) message: String,
}

/// TLS with `certificate`, which is also the one that a client may present.
pub(super) fn server_config(certificate: &Certificate) -> Arc<ServerConfig> {
    #[expect(deprecated, reason = "ring is litepost's only TLS provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let cert = CertificateDer::from_pem_file(certificate.cert()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(cert.clone()).unwrap();

    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_client_cert_verifier(verifier.allow_unauthenticated().build().unwrap());
    Arc::new(builder.with_single_cert(vec![cert], PrivateKeyDer::from_pem_file(certificate.key()).unwrap()).unwrap())
}

/// Serves one client up to its first message, and then stays silent until the client hangs up.
pub(super) fn listen(opening: Opening, tls: Arc<ServerConfig>) -> (SocketAddr, oneshot::Receiver<Observation>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, receiver) = oneshot::channel();

    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut observation = Observation::default();
        // A client that does not trust the certificate hangs up.
        let _ = serve(&mut stream, opening, tls, &mut observation);
        let _ = sender.send(observation);
        let _ = std::io::copy(&mut stream, &mut std::io::sink());
    });
    (address, receiver)
}

fn serve(
    stream: &mut TcpStream,
    opening: Opening,
    tls: Arc<ServerConfig>,
    observation: &mut Observation,
) -> std::io::Result<()> {
    offer_tls(stream, opening)?;
    let mut first_byte = [0];
    stream.peek(&mut first_byte)?;
    if first_byte != [TLS_HANDSHAKE] {
        observation.message = read_login(stream, opening)?;
        return Ok(());
    }

    observation.has_started_tls = true;
    let mut connection = ServerConnection::new(tls).unwrap();
    while connection.is_handshaking() {
        connection.complete_io(stream)?;
    }
    observation.has_finished_handshake = true;
    observation.has_client_certificate = connection.peer_certificates().is_some();

    observation.message = read_login(&mut StreamOwned::new(connection, stream), opening)?;
    Ok(())
}

/// The exchange that comes before TLS, in the protocols that have one.
fn offer_tls(stream: &mut TcpStream, opening: Opening) -> std::io::Result<()> {
    let mut start = [0; 8];
    match opening {
        Opening::Nothing | Opening::Kafka | Opening::Redis => Ok(()),
        Opening::Nats => stream.write_all(
            b"INFO {\"tls_available\":true,\"nonce\":\"n\",\"headers\":true,\"jetstream\":true,\"max_payload\":9999}\r\n",
        ),
        Opening::Postgres => {
            const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
            stream.peek(&mut start)?;
            if start != SSL_REQUEST {
                return Ok(());
            }
            stream.read_exact(&mut start)?;
            stream.write_all(b"S")
        }
        Opening::Mysql => {
            let capabilities = b"\xff\xff\x2d\x02\0\xff\0\x15\0\0\0\0\0\0\0\0\0\0";
            let greeting =
                [&b"\x0a8.0.0\0\x01\0\0\0saltsalt\0"[..], capabilities, b"saltsaltsalt\0mysql_native_password\0"].concat();
            stream.write_all(&[&[u8::try_from(greeting.len()).unwrap(), 0, 0, 0][..], &greeting].concat())?;

            // A request for TLS has 32 bytes after its header, and a login has more.
            stream.peek(&mut start)?;
            if start[0] == 32 { stream.read_exact(&mut [0; 36]) } else { Ok(()) }
        }
    }
}

fn read_login(stream: &mut (impl Read + Write), opening: Opening) -> std::io::Result<String> {
    let mut buffer = vec![0; 8_192];
    let mut length = stream.read(&mut buffer)?;

    match opening {
        // The request was ApiVersions. The answer lists Metadata, SaslHandshake and SaslAuthenticate.
        Opening::Kafka => {
            let apis = b"\0\0\x04\0\x03\0\0\0\x04\0\0\x11\0\0\0\x01\0\0\x24\0\0\0\x01\0\0\0\0\0\0";
            let correlation_id = &buffer[8..12];
            let size = u32::try_from(correlation_id.len() + apis.len()).unwrap().to_be_bytes();
            stream.write_all(&[&size[..], correlation_id, apis].concat())?;
            length = stream.read(&mut buffer)?;
        }
        Opening::Nats => stream.write_all(b"PONG\r\n")?,
        // Each command begins with an asterisk.
        Opening::Redis => {
            let commands = buffer[..length].split(|byte| *byte == b'*').skip(1);
            stream.write_all(&b"+OK\r\n".repeat(commands.count()))?;
        }
        _ => {}
    }
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// An address at which connecting never ends, because its queue of connections is full.
pub(super) struct Unreachable {
    pub(super) address: SocketAddr,
    _listener: tokio::net::TcpListener,
    _queued_connection: TcpStream,
}

impl Unreachable {
    pub(super) fn new() -> Self {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        Self { address, _queued_connection: TcpStream::connect(address).unwrap(), _listener: listener }
    }
}
