//! The configured servers: their addresses, the login and the certificates.
//!
//! Invariants: a server's certificate is verified unless its URL ends in `#insecure`; the client certificate is read for each
//! connection, so a renewed one is used.

use std::path::PathBuf;

use litepost_connect::url_options::{Replacements, UrlOptions};
use litepost_connect::{pem, settings};
use redis::{Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _, TlsCertificates};
use secrecy::ExposeSecret as _;

use super::Connection;
use super::topology::{SENTINEL_UNSUPPORTED, split_urls};
use crate::sink::{SinkConfigError, SinkSettings};
use crate::warning::ConnectionWarning;

const REFUSED_OPTIONS: Replacements<'_> = &[
    (&["db", "database"], "write the database's number as the path, as in redis://host:6379/3"),
    (&["ssl", "tls", "usessl", "secure"], "remove it, and begin the URL with rediss://; redis:// is in clear text"),
    (
        &["sslcertreqs", "sslcheckhostname", "skipverify", "insecure", "rejectunauthorized"],
        "remove it, and begin the URL with rediss://, which verifies the certificate unless the URL ends in #insecure; \
         that fails if the server needs SNI",
    ),
    (&["sslcacerts", "sslcapath"], "set connection.tls_root_cert instead, beside a rediss:// URL"),
    (
        &["sslcertfile", "sslkeyfile"],
        "set connection.tls_client_cert and tls_client_key instead, beside a rediss:// URL",
    ),
    (&["user", "username", "pass", "password"], "set connection.user and connection.password"),
];
const IGNORED_OPTIONS: Replacements<'_> = &[
    (&["socketconnecttimeout", "connecttimeout", "dialtimeout"], "set connection.connect_timeout_ms"),
    (&["sockettimeout", "readtimeout", "timeout"], "set connection.timeout_ms"),
];
const TCP_OPTIONS: UrlOptions<'_> =
    UrlOptions { honoured: &["protocol", "db"], refused: REFUSED_OPTIONS, ignored: IGNORED_OPTIONS };
const UNIX_OPTIONS: UrlOptions<'_> = UrlOptions { honoured: &["protocol", "db", "user", "pass"], ..TCP_OPTIONS };

pub(super) struct ConfiguredServers {
    /// One, or several nodes of a cluster.
    pub(super) nodes: Vec<ConnectionInfo>,
    /// Whether `?db=` selects another database than 0.
    pub(super) has_database_option: bool,
    /// The contents of `tls_root_cert`.
    root_cert: Option<Vec<u8>>,
    client_cert_and_key: Option<(PathBuf, PathBuf)>,
}

impl ConfiguredServers {
    /// Reads the `connection` table, and checks that its certificates can be used.
    pub(super) fn new(settings: &SinkSettings, connection: &Connection) -> Result<Self, SinkConfigError> {
        let url_error = |message: &str| SinkConfigError::new("connection.url", message);
        let connection_error = |message: String| SinkConfigError::new("connection", message);
        if connection.url.expose().split_once("://").is_some_and(|(scheme, _)| scheme.contains("sentinel")) {
            return Err(url_error(SENTINEL_UNSUPPORTED));
        }
        litepost_connect::tls::ensure_provider();

        let mut nodes = Vec::new();
        let mut has_database_option = false;
        for url in split_urls(connection.url.expose()) {
            // The parser's message may repeat the URL, and with it a password.
            let node = url
                .into_connection_info()
                .map_err(|_| url_error("is not a URL such as redis://host:6379/0 or rediss://host:6380/0"))?;
            if url.ends_with("#insecure") && !has_tls(&node) {
                return Err(url_error(
                    "turns verification off, but has no TLS; begin it with rediss://, or remove the part from #",
                ));
            }

            let mut login = node.redis_settings().clone();
            // The client reads `db` only for a Unix socket.
            if !matches!(node.addr(), ConnectionAddr::Unix(_))
                && let Some(database) = database_option(url).map_err(url_error)?
            {
                has_database_option |= database != login.db();
                login = login.set_db(database);
            }
            if let Some(user) = &connection.user {
                login = login.set_username(user);
            }
            if let Some(password) = &connection.password {
                login = login.set_password(password.expose_secret());
            }
            nodes.push(node.set_redis_settings(login));
        }

        let root_cert = settings::tls_root_cert(settings, connection.tls_root_cert.as_deref())?;
        let client_cert_and_key = settings::tls_client(
            settings,
            connection.tls_client_cert.as_deref(),
            connection.tls_client_key.as_deref(),
        )?;
        if (root_cert.is_some() || client_cert_and_key.is_some()) && !nodes.iter().all(has_tls) {
            return Err(url_error("must begin with rediss:// when certificates are set"));
        }

        if root_cert.is_some() && nodes.iter().any(is_insecure) {
            return Err(url_error(
                "turns verification off, although tls_root_cert is set; remove that key, or the part from #",
            ));
        }

        let root_cert = root_cert.as_deref().map(pem::certificates).transpose();
        let root_cert = root_cert.map_err(|error| connection_error(error.to_string()))?.map(|roots| roots.text.into());
        let servers = Self { nodes, has_database_option, root_cert, client_cert_and_key };
        servers.clients().map_err(connection_error)?;
        Ok(servers)
    }

    /// `None` if the configuration has none.
    pub(super) fn certificates(&self) -> Result<Option<TlsCertificates>, String> {
        let client_tls = match &self.client_cert_and_key {
            Some((cert, key)) => {
                let identity = pem::client_identity(cert, key).map_err(|error| error.to_string())?;
                Some(ClientTlsConfig { client_cert: identity.chain.text.into(), client_key: identity.key.text.into() })
            }
            None => None,
        };
        let root_cert = self.root_cert.clone();
        Ok((client_tls.is_some() || root_cert.is_some()).then_some(TlsCertificates { client_tls, root_cert }))
    }

    /// A client for each node.
    pub(super) fn clients(&self) -> Result<Vec<Client>, String> {
        let certificates = self.certificates()?;
        let build_client = |node: &ConnectionInfo| match &certificates {
            Some(certificates) => Client::build_with_tls(node.clone(), certificates.clone()),
            None => Client::open(node.clone()),
        };
        self.nodes.iter().map(|node| build_client(node).map_err(|error| error.to_string())).collect()
    }

    /// The settings that do not do what they say. `connection` is what these servers were read from.
    pub(super) fn warnings(&self, connection: &Connection) -> Result<Vec<ConnectionWarning>, SinkConfigError> {
        let urls = split_urls(connection.url.expose());
        let is_unix_socket = self.nodes.iter().all(|node| matches!(node.addr(), ConnectionAddr::Unix(_)));
        let url_options = if is_unix_socket { UNIX_OPTIONS } else { TCP_OPTIONS };
        let mut warnings = url_options.check("url", urls)?;

        if self.nodes.iter().any(is_insecure) {
            let predicate = "ends in #insecure: the connection is encrypted, but any server can pose as this one";
            let hint = "if your provider publishes its CA, set connection.tls_root_cert and remove #insecure";
            warnings.push(ConnectionWarning::new("url", predicate, hint));
        }

        // Without a password, the client does not log in. That is harmless for the default user.
        let mut logins = self.nodes.iter().map(ConnectionInfo::redis_settings);
        if logins.any(|login| login.password().is_none() && login.username().is_some_and(|user| user != "default")) {
            let (key, predicate) = if connection.user.is_some() {
                ("user", "has no effect")
            } else {
                ("url", "has a user that is ignored")
            };
            let predicate = format!("{predicate} without a password: the relay is the server's default user");
            warnings.push(ConnectionWarning::new(key, predicate, "set connection.password"));
        }
        Ok(warnings)
    }
}

/// The database that `?db=` selects. Fails if the path or a second option selects another.
fn database_option(url: &str) -> Result<Option<i64>, &'static str> {
    let Some(url) = redis::parse_redis_url(url) else { return Ok(None) };
    let mut options = url.query_pairs().filter(|(name, _)| name == "db").map(|(_, value)| value.parse::<u32>().ok());
    let Some(first_option) = options.next() else { return Ok(None) };
    let database = first_option.ok_or("has an option `db` that is not a number")?;

    let path = url.path().trim_matches('/');
    if options.any(|option| option != first_option) || !(path.is_empty() || path.parse() == Ok(database)) {
        return Err("selects one database with `db` and another with its path; remove one of them");
    }
    Ok(Some(database.into()))
}

pub(super) fn has_tls(node: &ConnectionInfo) -> bool {
    matches!(node.addr(), ConnectionAddr::TcpTls { .. })
}

pub(super) fn is_insecure(node: &ConnectionInfo) -> bool {
    matches!(node.addr(), ConnectionAddr::TcpTls { insecure: true, .. })
}
