//! Reads a MySQL URL as hosting consoles print it, and connects with its TLS mode.
//!
//! Used by the destination and by `litepost inbox`. Invariants: no message holds a value from the URL; an unknown
//! option or value is an error, so a mistyped `ssl-mode` never weakens a connection.

use std::path::{Path, PathBuf};

use litepost_connect::hidden::Redacted;
use litepost_connect::one_line;
use mysql_async::{ClientIdentity, Conn, DriverError, Error, Opts, OptsBuilder, SslOpts, UrlError};
use reqwest::Url;

/// Options of other clients that change nothing here, in lower case without `-` and `_`. The connection always uses
/// utf8mb4, and the server converts to each column's character set.
const IGNORED: [&str; 20] = [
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
    "enabledtlsprotocols",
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
        let given = url.strip_prefix("jdbc:").unwrap_or(url);
        let (scheme, rest) = given.split_once(':').unwrap_or_default();
        if !Self::has_scheme(scheme) {
            return Err("must begin with mysql:// or mariadb://".into());
        }
        let mut url = Url::parse(&format!("mysql:{rest}")).map_err(|e| format!("is not a URL: {e}"))?;
        let options: Vec<(String, String)> = url.query_pairs().into_owned().collect();
        // An unescaped /, ? or # has ended the password early.
        let ends_login = |text: &str| text.split_once('@').is_some_and(|(_, host)| host.contains(['/', ':', '.']));
        let is_misread = |text: &str| text.contains('@');
        if ends_login(url.path())
            || url.fragment().is_some_and(is_misread)
            || options.iter().any(|(name, _)| is_misread(name))
        {
            return Err(litepost_connect::uri::AMBIGUOUS.into());
        }
        url.set_query(None);
        let (mut tls, mut user, mut password) = (TlsOptions::default(), None, None);
        for (name, value) in options {
            match name.to_ascii_lowercase().replace(['-', '_'], "").as_str() {
                "sslca" | "sslrootcert" => tls.ca = Some(directory.join(value)),
                "sslcert" => tls.cert = Some(directory.join(value)),
                "sslkey" => tls.key = Some(directory.join(value)),
                "user" => user = Some(value),
                "password" => password = Some(value),
                key if IGNORED.contains(&key) => {}
                // `require_ssl` is the driver's; `requireSSL` is JDBC's.
                key if name != "require_ssl" && is_mode(key) => {
                    let known = "DISABLED, PREFERRED, REQUIRED, VERIFY_CA and VERIFY_IDENTITY";
                    let unknown = || format!("has an unknown value for {name}; the values of ssl-mode are {known}");
                    tls.mode = tls.mode.max(Some(mode(key, &value).ok_or_else(unknown)?));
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
        Ok(Self { opts: Redacted::new(opts.into()), tls })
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
        Self { opts: Redacted::new(change(OptsBuilder::from_opts(self.opts().clone())).into()), ..self }
    }

    /// Demands a checked certificate, signed by `ca` if given. Only an explicit `VERIFY_CA` leaves the host name out.
    pub(super) fn verified(mut self, ca: Option<PathBuf>) -> Result<Self, String> {
        if self.tls.mode == Some(TlsMode::Disabled) {
            return Err("disables TLS, but connection.tls or connection.tls_root_cert requires it".into());
        }
        self.tls.mode = self.tls.mode.filter(|mode| *mode == TlsMode::VerifyCa).or(Some(TlsMode::VerifyIdentity));
        self.tls.ca = ca.or(self.tls.ca);
        Ok(self)
    }

    /// The mode in effect; `None` leaves TLS to the driver's own options. As in MySQL's client, a CA is always used.
    fn mode(&self) -> Option<TlsMode> {
        let TlsOptions { mode, ca, cert, .. } = &self.tls;
        let drivers =
            self.opts().ssl_opts().map(|_| TlsMode::VerifyIdentity).filter(|_| mode.is_some() || ca.is_some());
        let implied = ca.as_ref().map(|_| TlsMode::VerifyCa).or(cert.as_ref().map(|_| TlsMode::Required));
        drivers.max(if *mode == Some(TlsMode::Disabled) { *mode } else { implied.max(*mode) })
    }

    /// Connects.
    pub async fn connect(&self) -> Result<Conn, Error> {
        litepost_connect::tls::ensure_provider();
        let with = |ssl: Option<SslOpts>| Conn::new(OptsBuilder::from_opts(self.opts().clone()).ssl_opts(ssl));
        let mode = match self.mode() {
            None => return Conn::new(self.opts().clone()).await,
            Some(TlsMode::Disabled) => return with(None).await,
            Some(mode) => mode,
        };
        let mut ssl = SslOpts::default().with_danger_accept_invalid_certs(mode < TlsMode::VerifyCa);
        if let Some(ca) = &self.tls.ca {
            ssl = ssl.with_root_certs(vec![read(ca).await?.into()]).with_disable_built_in_roots(true);
        }
        if let (Some(cert), Some(key)) = (&self.tls.cert, &self.tls.key) {
            let identity = ClientIdentity::new(read(cert).await?.into(), read(key).await?.into());
            ssl = ssl.with_client_identity(Some(identity));
        }
        match with(Some(ssl.clone())).await {
            Err(Error::Driver(DriverError::NoClientSslFlagFromServer)) if mode == TlsMode::Preferred => {
                with(None).await
            }
            // The driver's switch for this does not recognise the error of current rustls. The chain is checked again.
            Err(error) if mode == TlsMode::VerifyCa => match presented_name(&one_line(&error)) {
                Some(name) => with(Some(ssl.with_danger_tls_hostname_override(Some(name)))).await,
                None => Err(error),
            },
            connected => connected,
        }
    }
}

/// Reads a certificate or key file; the error names it.
async fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let named = |e: std::io::Error| std::io::Error::new(e.kind(), format!("{} cannot be read: {e}", path.display()));
    tokio::fs::read(path).await.map_err(named)
}

/// Whether an option, in lower case without `-` and `_`, is some client's way to say `ssl-mode`.
fn is_mode(key: &str) -> bool {
    let switches = ["usessl", "requiressl", "verifyservercertificate", "sslverifycert", "sslverifyidentity"];
    matches!(key, "sslmode" | "ssl" | "tls" | "sslaccept") || switches.contains(&key)
}

/// The least that such an option asks for.
fn mode(key: &str, value: &str) -> Option<TlsMode> {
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
    let (_, name) = ["DnsName(", "IpAddress("].iter().find_map(|kind| names.split_once(kind))?;
    Some(name.split_once(')')?.0.trim_matches('"').replace('*', "any"))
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
            ("mariadb://u:p@h/d?ssl-mode=DISABLED&ssl-ca=ca.pem", Some(TlsMode::Disabled)),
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
            assert_eq!(read.mode(), mode, "{url}");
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
            ("hunter2://h/d", "must begin with mysql://"),
        ] {
            let error = parse(url).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
        assert!(parse("mysql://h/d?ssl-mode=DISABLED").unwrap().verified(None).is_err());
    }
}
