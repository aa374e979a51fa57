//! Reads a MySQL URL as hosting consoles print it, and connects with its TLS mode.
//!
//! Used by the destination and by `litepost inbox`. Invariants: no message holds a value from the URL; an unknown
//! option or value is an error, so a mistyped `ssl-mode` never weakens a connection.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

use litepost_connect::hidden::Redacted;
use litepost_connect::one_line;
use litepost_connect::pem::{self, PemError};
use litepost_engine::warning::ConnectionWarning;
use mysql_async::{ClientIdentity, Conn, DriverError, Error, IoError, Opts, OptsBuilder, SslOpts, UrlError};
use reqwest::Url;

/// Options of other clients that change nothing here, in lower case without `-` and `_`. The connection always uses
/// utf8mb4, and the server converts to each column's character set.
const IGNORED_OPTIONS: [&str; 19] = [
    "charset",
    "characterencoding",
    "encoding",
    "useunicode",
    "collation",
    "reconnect",
    "autoreconnect",
    "parsetime",
    "loc",
    "timezone",
    "servertimezone",
    "allowpublickeyretrieval",
    "interpolateparams",
    "connectionlimit",
    "connecttimeout",
    "pooltimeout",
    "sockettimeout",
    "timeout",
    "pool",
];

/// The values of `ssl-mode`, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TlsMode {
    Disabled,
    Preferred,
    Required,
    VerifyCa,
    VerifyIdentity,
}

/// A MySQL or MariaDB server, and how the connection to it is secured. Its `Debug` shows no secret.
#[derive(Clone, Debug)]
pub struct MySqlUrl {
    opts: Redacted<Opts>,
    tls: TlsOptions,
    /// The names of the URL's options.
    option_names: Vec<String>,
    clear_text_warning: Arc<Once>,
}

/// The URL's TLS options, apart from the driver's own (`require_ssl`).
#[derive(Clone, Debug, Default)]
struct TlsOptions {
    mode: Option<TlsMode>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl MySqlUrl {
    /// Reads `url`. Relative paths in it start from `directory`.
    pub fn parse(url: &str, directory: &Path) -> Result<Self, String> {
        let without_jdbc = url.strip_prefix("jdbc:").unwrap_or(url);
        let (scheme, rest) = without_jdbc.split_once(':').unwrap_or_default();
        if !Self::has_scheme(scheme) {
            return Err("must begin with mysql:// or mariadb://".into());
        }
        let mut url = Url::parse(&format!("mysql:{rest}")).map_err(|error| format!("is not a URL: {error}"))?;
        let options: Vec<(String, String)> = url.query_pairs().into_owned().collect();

        // An unescaped /, ? or # has ended the password early.
        let has_host_after_at_sign =
            |text: &str| text.split_once('@').is_some_and(|(_, host)| host.contains(['/', ':', '.']));
        let has_at_sign = |text: &str| text.contains('@');
        if has_host_after_at_sign(url.path())
            || url.fragment().is_some_and(has_at_sign)
            || options.iter().any(|(name, _)| has_at_sign(name))
        {
            return Err(litepost_connect::uri::AMBIGUOUS.into());
        }

        // Take out the options that are handled here, and put the others back for the driver.
        url.set_query(None);
        let option_names = options.iter().map(|(name, _)| name.clone()).collect();
        let mut tls = TlsOptions::default();
        let mut user = None;
        let mut password = None;
        for (name, value) in options {
            match plain_name(&name).as_str() {
                "sslca" | "sslrootcert" => tls.ca = Some(directory.join(value)),
                "sslcert" => tls.cert = Some(directory.join(value)),
                "sslkey" => tls.key = Some(directory.join(value)),
                "user" => user = Some(value),
                "password" => password = Some(value),
                "enabledtlsprotocols" if value.contains("TLSv1.2") && value.contains("TLSv1.3") => {}
                "enabledtlsprotocols" => {
                    return Err(format!(
                        "has the option `{name}`, but the relay speaks TLS 1.2 and 1.3; list both, or remove it"
                    ));
                }
                key if IGNORED_OPTIONS.contains(&key) => {}
                // `require_ssl` is the driver's; `requireSSL` is JDBC's.
                key if name != "require_ssl" && is_tls_mode_option(key) => {
                    let valid_modes = "DISABLED, PREFERRED, REQUIRED, VERIFY_CA and VERIFY_IDENTITY";
                    let unknown_value_error =
                        || format!("has an unknown value for {name}; the values of ssl-mode are {valid_modes}");
                    let requested_mode = parse_tls_mode(key, &value).ok_or_else(unknown_value_error)?;
                    // The strictest of several options wins.
                    tls.mode = tls.mode.max(Some(requested_mode));
                }
                _ => drop(url.query_pairs_mut().append_pair(&name, &value)),
            }
        }

        match (&tls.cert, &tls.key, &tls.ca) {
            // Prisma's name for the certificate to trust.
            (Some(_), None, None) => tls.ca = tls.cert.take(),
            (Some(_), None, _) | (None, Some(_), _) => return Err("needs both ssl-cert and ssl-key, or neither".into()),
            _ => {}
        }

        let opts = Opts::from_url(url.as_str()).map_err(|error| match error {
            UrlError::InvalidParamValue { param, .. } => format!("has an unknown value for {param}"),
            other => one_line(&other),
        })?;
        let user = user.or_else(|| opts.user().map(str::to_owned));
        let password = password.or_else(|| opts.pass().map(str::to_owned));

        // A forwarded port may lead to another server than the socket file of the same name.
        let opts = OptsBuilder::from_opts(opts).user(user).pass(password).prefer_socket(false);
        let url =
            Self { opts: Redacted::new(opts.into()), tls, option_names, clear_text_warning: Arc::new(Once::new()) };
        url.refuse_unused_tls_options().map(|()| url)
    }

    /// Whether `url` begins with a scheme of MySQL: `mysql`, `mariadb`, `mysql2`, `mysql+DRIVER`, or one behind `jdbc:`.
    #[must_use]
    pub fn has_scheme(url: &str) -> bool {
        litepost_connect::uri::is_mysql_url(url)
    }

    pub(super) fn opts(&self) -> &Opts {
        self.opts.expose()
    }

    pub(super) fn with_opts(self, change: impl FnOnce(OptsBuilder) -> OptsBuilder) -> Self {
        let builder = change(OptsBuilder::from_opts(self.opts().clone()));
        Self { opts: Redacted::new(builder.into()), ..self }
    }

    /// Demands a checked certificate, signed by `ca` if given. Only an explicit `VERIFY_CA` leaves the host name out.
    pub(super) fn with_verified_tls(mut self, ca: Option<PathBuf>) -> Result<Self, String> {
        if self.tls.mode == Some(TlsMode::Disabled) {
            return Err("disables TLS, but connection.tls or connection.tls_root_cert requires it".into());
        }

        self.tls.mode = self.tls.mode.filter(|mode| *mode == TlsMode::VerifyCa).or(Some(TlsMode::VerifyIdentity));
        self.tls.ca = ca.or(self.tls.ca);
        self.refuse_unused_tls_options().map(|()| self)
    }

    /// The mode in effect; `None` if only the driver's own options ask for TLS, or none does. As in MySQL's client, a CA is always used.
    fn effective_tls_mode(&self) -> Option<TlsMode> {
        let TlsOptions { mode, ca, cert, .. } = &self.tls;
        // Beside a mode or a CA, the driver's own `require_ssl` counts as full verification.
        let driver_mode =
            self.opts().ssl_opts().map(|_| TlsMode::VerifyIdentity).filter(|_| mode.is_some() || ca.is_some());
        let implied_by_files = ca.as_ref().map(|_| TlsMode::VerifyCa).or(cert.as_ref().map(|_| TlsMode::Required));

        // Modes are ordered from the weakest, so `max` picks the stricter one.
        let requested_mode = if *mode == Some(TlsMode::Disabled) { *mode } else { implied_by_files.max(*mode) };
        driver_mode.max(requested_mode)
    }

    /// Fails if the URL has a TLS option or a certificate that would have no effect.
    fn refuse_unused_tls_options(&self) -> Result<(), String> {
        let mode = self.effective_tls_mode();
        if mode == Some(TlsMode::Disabled) && (self.tls.ca.is_some() || self.tls.cert.is_some()) {
            return Err(
                "disables TLS, but has a certificate; write ssl-mode=VERIFY_IDENTITY, or remove the certificate".into(),
            );
        }

        // The driver reads these only for its own `require_ssl`.
        let is_driver_tls = mode.is_none() && self.opts().ssl_opts().is_some();
        let is_driver_option =
            |name: &&String| matches!(plain_name(name).as_str(), "verifyca" | "verifyidentity" | "builtinroots");
        match self.option_names.iter().find(is_driver_option) {
            Some(name) if !is_driver_tls => {
                Err(format!("has the option `{name}`, which is not supported here; choose the checks with ssl-mode"))
            }
            _ => Ok(()),
        }
    }

    /// The timeouts that are accepted and have no effect.
    pub(super) fn warnings(&self) -> Vec<ConnectionWarning> {
        let option_warning = |name: &String| {
            let hint = match plain_name(name).as_str() {
                "connecttimeout" | "timeout" => "set connection.connect_timeout_ms",
                "sockettimeout" => "set connection.batch_timeout_ms",
                _ => return None,
            };
            Some(ConnectionWarning::new("url", format!("has the option `{name}`, which is ignored"), hint))
        };
        self.option_names.iter().filter_map(option_warning).collect()
    }

    async fn connect_with(&self, ssl: Option<SslOpts>) -> Result<Conn, Error> {
        Conn::new(OptsBuilder::from_opts(self.opts().clone()).ssl_opts(ssl)).await
    }

    /// Uses TLS if the server offers it and the handshake succeeds, and otherwise clear text.
    async fn connect_with_offered_tls(&self) -> Result<Conn, Error> {
        let ssl = SslOpts::default().with_danger_accept_invalid_certs(true);
        let mut result = self.connect_with(Some(ssl.clone())).await;

        // One dropped connection must not turn TLS off for the next one.
        if result.as_ref().is_err_and(may_be_failed_handshake) {
            result = self.connect_with(Some(ssl)).await;
        }
        match result {
            Err(Error::Driver(DriverError::NoClientSslFlagFromServer)) => self.connect_with(None).await,
            Err(error) if may_be_failed_handshake(&error) => {
                let connection = self.connect_with(None).await?;
                self.clear_text_warning.call_once(|| {
                    tracing::warn!(
                        error = litepost_connect::tls::explained(&one_line(&error)),
                        "the MySQL server's TLS cannot be used, so the connection is in clear text; \
                         repair it, or set ssl-mode=DISABLED"
                    );
                });
                Ok(connection)
            }
            result => result,
        }
    }

    /// Fails if a certificate or a key cannot be used.
    pub(super) fn check_files(&self) -> Result<(), PemError> {
        self.tls.ca.iter().try_for_each(|path| pem::check(pem::certificates(path)))?;
        let mut identity = self.tls.cert.iter().zip(&self.tls.key);
        identity.try_for_each(|(cert, key)| pem::check(pem::client_identity(cert, key)))
    }

    /// Connects.
    pub async fn connect(&self) -> Result<Conn, Error> {
        litepost_connect::tls::ensure_provider();
        let mode = match self.effective_tls_mode() {
            // Nothing that is sent over a Unix socket leaves the machine.
            None if self.opts().ssl_opts().is_some() || self.opts().socket().is_some() => {
                return Conn::new(self.opts().clone()).await;
            }
            None => return self.connect_with_offered_tls().await,
            Some(TlsMode::Disabled) => return self.connect_with(None).await,
            Some(mode) => mode,
        };

        let mut ssl = SslOpts::default().with_danger_accept_invalid_certs(mode < TlsMode::VerifyCa);
        if let Some(ca) = &self.tls.ca {
            let roots = pem::certificates(ca).map_err(std::io::Error::other)?;
            ssl = ssl.with_root_certs(vec![roots.text.into_bytes().into()]).with_disable_built_in_roots(true);
        }
        if let (Some(cert), Some(key)) = (&self.tls.cert, &self.tls.key) {
            let own = pem::client_identity(cert, key).map_err(std::io::Error::other)?;
            let identity = ClientIdentity::new(own.chain.text.into_bytes().into(), own.key.text.into_bytes().into());
            ssl = ssl.with_client_identity(Some(identity));
        }

        match self.connect_with(Some(ssl.clone())).await {
            Err(Error::Driver(DriverError::NoClientSslFlagFromServer)) if mode == TlsMode::Preferred => {
                self.connect_with(None).await
            }
            // `VERIFY_CA` ignores the host name, but the driver's switch for that does not recognise the error of
            // current rustls. So retry with the name that the certificate presents. The chain is checked again.
            Err(error) if mode == TlsMode::VerifyCa => match presented_name(&one_line(&error)) {
                Some(name) => self.connect_with(Some(ssl.with_danger_tls_hostname_override(Some(name)))).await,
                None => Err(error),
            },
            result => result,
        }
    }
}

/// Whether the server was reached, and the connection then failed below the MySQL protocol. A server with an unusable
/// certificate or an old TLS version causes that.
fn may_be_failed_handshake(error: &Error) -> bool {
    match error {
        Error::Io(IoError::Io(error)) => matches!(
            error.kind(),
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        ),
        Error::Io(IoError::Tls(_)) => true,
        _ => false,
    }
}

/// An option's name in lower case without `-` and `_`.
fn plain_name(name: &str) -> String {
    name.to_ascii_lowercase().replace(['-', '_'], "")
}

/// Reads a certificate or key file; the error names it.
/// Whether an option, in lower case without `-` and `_`, is some client's way to say `ssl-mode`.
fn is_tls_mode_option(key: &str) -> bool {
    let switches = ["usessl", "requiressl", "verifyservercertificate", "sslverifycert", "sslverifyidentity"];
    matches!(key, "sslmode" | "ssl" | "tls" | "sslaccept") || switches.contains(&key)
}

/// The weakest mode that satisfies a TLS option in any client's spelling; `None` for an unknown value. `key` is in
/// lower case without `-` and `_`.
fn parse_tls_mode(key: &str, value: &str) -> Option<TlsMode> {
    let value = value.to_ascii_lowercase().replace(['-', '_', ' ', '"', '\''], "");
    Some(match (key, value.as_str()) {
        (_, "disabled" | "disable") | ("ssl" | "tls" | "usessl", "false" | "0") => TlsMode::Disabled,
        (_, "preferred" | "prefer") | ("requiressl", "false") => TlsMode::Preferred,
        (_, "required" | "require" | "skipverify" | "acceptinvalidcerts" | "{rejectunauthorized:false}")
        | ("usessl" | "requiressl", "true")
        | ("verifyservercertificate" | "sslverifycert" | "sslverifyidentity", "false" | "0") => TlsMode::Required,
        (_, "verifyca") | ("verifyservercertificate" | "sslverifycert", "true" | "1") => TlsMode::VerifyCa,
        (_, "verifyidentity" | "verifyfull" | "strict" | "{rejectunauthorized:true}")
        | ("ssl" | "tls" | "sslverifyidentity", "true" | "1") => TlsMode::VerifyIdentity,
        _ => return None,
    })
}

/// The first name of a certificate that rustls has refused only for its names.
fn presented_name(error: &str) -> Option<String> {
    let (_, names) = error.split_once("is only valid for ")?;
    let (_, name_and_rest) = ["DnsName(", "IpAddress("].iter().find_map(|kind| names.split_once(kind))?;
    let (quoted_name, _) = name_and_rest.split_once(')')?;

    // A wildcard is not a valid host name, but matches any label in its place.
    Some(quoted_name.trim_matches('"').replace('*', "any"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<MySqlUrl, String> {
        MySqlUrl::parse(url, Path::new("/etc/shop"))
    }

    #[test]
    fn urls_of_hosting_consoles_are_read() {
        for (url, mode) in [
            ("mysql://u:p@h/d", None),
            ("mysql://u:p@h/d?require_ssl=true&verify_identity=false", None),
            ("mysql://u:p@h/d?reconnect=true&charset=utf8mb4", None),
            ("mariadb://u:p@h/d?ssl-mode=DISABLED", Some(TlsMode::Disabled)),
            ("mysql://u:p@h/d?sslmode=preferred", Some(TlsMode::Preferred)),
            ("mysql://u:p@h:25060/d?ssl-mode=REQUIRED", Some(TlsMode::Required)),
            ("mysql://u:p@h/d?ssl-mode=REQUIRED&ssl-ca=ca.pem", Some(TlsMode::VerifyCa)),
            ("mysql://u:p@h/d?ssl-mode=PREFERRED&require_ssl=true", Some(TlsMode::VerifyIdentity)),
            ("mysql://u:p@h/d?sslaccept=strict", Some(TlsMode::VerifyIdentity)),
            ("mysql://u:p@h/d?ssl={\"rejectUnauthorized\":true}", Some(TlsMode::VerifyIdentity)),
            ("mysql2://u:p@h/d?ssl_mode=verify_identity", Some(TlsMode::VerifyIdentity)),
            (
                "mysql+pymysql://u:p@h/d?ssl_ca=c&ssl_verify_cert=true&ssl_verify_identity=true",
                Some(TlsMode::VerifyIdentity),
            ),
            ("jdbc:mysql://h/d?user=u&password=p&useSSL=true&requireSSL=false", Some(TlsMode::Required)),
        ] {
            let read = parse(url).unwrap();
            assert_eq!(read.effective_tls_mode(), mode, "{url}");
            let opts = read.opts();
            assert_eq!((opts.user(), opts.pass(), opts.db_name()), (Some("u"), Some("p"), Some("d")), "{url}");
        }
        assert_eq!(parse("mysql://h/d?ssl-ca=ca.pem").unwrap().tls.ca.unwrap(), Path::new("/etc/shop/ca.pem"));
    }

    #[test]
    fn mistakes_are_named_without_their_values() {
        for (url, expected) in [
            ("mysql://u:hunter2@h/d?ssl-mode=hunter2", "unknown value for ssl-mode"),
            ("mysql://u:hunter2@h/d?ssl-mod=hunter2", "`ssl-mod'"),
            ("mysql://u:hunter2@h/d?pool_min=hunter2", "unknown value for pool_min"),
            ("mysql://u:hunter2@h/d?ssl-key=hunter2", "both ssl-cert and ssl-key"),
            ("mysql://h/d?ssl-mode=DISABLED&ssl-ca=hunter2", "disables TLS"),
            ("mysql://h/d?verify_identity=true", "`verify_identity`"),
            ("mysql://h/d?enabledTLSProtocols=TLSv1.3", "list both"),
            ("hunter2://h/d", "must begin with mysql://"),
        ] {
            let error = parse(url).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
        assert!(parse("mysql://h/d?ssl-mode=DISABLED").unwrap().with_verified_tls(None).is_err());
    }
}
