//! The meaning of a libpq connection string: which servers to try, as whom, and with what TLS.
//!
//! Called by the sink's `build` and by the `inbox` commands. Invariants: an option is applied, known to be irrelevant, or refused
//! by name; no error contains a value.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::SslNegotiation;

use super::conninfo::{self, ConninfoOptions};
use super::tls::{TlsMode, TlsOptions};

/// Options that the driver reads as libpq does.
const DRIVER: [&str; 9] = [
    "user",
    "dbname",
    "application_name",
    "channel_binding",
    "sslnegotiation",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
];
/// Options without effect here: libpq's, then those that hosting consoles add for other client libraries.
const IGNORED: [&str; 13] = [
    "client_encoding",
    "sslcompression",
    "krbsrvname",
    "gsslib",
    "gssdelegation",
    "pgbouncer",
    "connection_limit",
    "pool_timeout",
    "pool_mode",
    "statement_cache_size",
    "supa",
    "workaround",
    "uselibpqcompat",
];

/// A parsed PostgreSQL connection string.
pub struct PostgresAddress {
    /// Everything except the servers, TLS and `options`.
    pub(super) config: Config,
    pub(super) servers: Vec<HostEntry>,
    pub(super) shuffle: bool,
    pub(super) wanted: TargetSessionAttrs,
    pub(super) tls: TlsOptions,
    /// The startup parameter of that name.
    pub(super) options: Option<String>,
    /// The settings in `options`.
    pub(super) settings: Vec<(String, String)>,
    /// For each server.
    pub(super) connect_timeout: Option<Duration>,
}

impl std::fmt::Debug for PostgresAddress {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("PostgresAddress").finish_non_exhaustive()
    }
}

/// One entry of the host list.
pub(super) struct HostEntry {
    /// A name, an address, or the directory of a Unix socket.
    pub(super) host: String,
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetSessionAttrs {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    PreferStandby,
}

struct UnreadOptions(ConninfoOptions);

impl UnreadOptions {
    /// An empty value counts as none.
    fn text(&mut self, key: &str) -> Result<Option<String>, String> {
        let value = self.0.remove(key).filter(|value| !value.is_empty());
        value
            .map(|value| String::from_utf8(value).ok().filter(|text| !text.contains('\0')).ok_or_else(|| invalid(key)))
            .transpose()
    }

    fn number<T: std::str::FromStr>(&mut self, key: &str) -> Result<Option<T>, String> {
        self.text(key)?.map(|text| text.trim().parse().map_err(|_| invalid(key))).transpose()
    }

    /// Zero and less mean no limit.
    fn duration(&mut self, key: &str, unit: fn(u64) -> Duration) -> Result<Option<Duration>, String> {
        Ok(self
            .number::<i32>(key)?
            .and_then(|number| u64::try_from(number).ok())
            .filter(|number| *number > 0)
            .map(unit))
    }

    fn choice<T: Copy>(&mut self, key: &str, choices: &[(&str, T)]) -> Result<Option<T>, String> {
        let Some(text) = self.text(key)? else { return Ok(None) };
        let found = choices.iter().find(|(name, _)| *name == text).map(|(_, choice)| *choice);
        found.map(Some).ok_or_else(|| {
            let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
            format!("{}; use {}", invalid(key), names.join(", "))
        })
    }

    fn list(&mut self, key: &str) -> Result<Vec<String>, String> {
        Ok(self.text(key)?.map_or_else(Vec::new, |text| text.split(',').map(str::to_owned).collect()))
    }
}

fn invalid(key: &str) -> String {
    format!("invalid value for option `{key}`")
}

impl PostgresAddress {
    /// Reads a URL or a `keyword=value` list. Relative file names start at `directory`.
    pub fn parse(text: &str, directory: &Path, application_name: &str) -> Result<Self, String> {
        let mut unread = UnreadOptions(conninfo::parse(text)?);
        let config = driver(&mut unread, application_name)?;
        let wanted = [
            ("any", TargetSessionAttrs::Any),
            ("read-write", TargetSessionAttrs::ReadWrite),
            ("read-only", TargetSessionAttrs::ReadOnly),
            ("primary", TargetSessionAttrs::Primary),
            ("standby", TargetSessionAttrs::Standby),
            ("prefer-standby", TargetSessionAttrs::PreferStandby),
        ];
        let mut options = unread.text("options")?;
        // Prisma's spelling of the search path.
        if let Some(schema) = unread.text("schema")?.filter(|schema| schema != "public") {
            let quoted = litepost_store::quote::identifier(&schema).replace('\\', r"\\").replace(' ', r"\ ");
            options = Some(format!("{} -c search_path={quoted}", options.unwrap_or_default()));
        }
        let address = Self {
            servers: servers(&mut unread)?,
            shuffle: unread.choice("load_balance_hosts", &[("disable", false), ("random", true)])?.unwrap_or(false),
            wanted: unread.choice("target_session_attrs", &wanted)?.unwrap_or(TargetSessionAttrs::Any),
            tls: tls(&mut unread, directory, config.get_ssl_negotiation() == SslNegotiation::Direct)?,
            settings: conninfo::settings(options.as_deref().unwrap_or_default()),
            options,
            connect_timeout: unread.duration("connect_timeout", Duration::from_secs)?,
            config,
        };
        unread.choice("gssencmode", &[("disable", ()), ("prefer", ())])?;
        match unread.0.keys().find(|key| !IGNORED.contains(&key.as_str())) {
            Some(key) if key.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_') => {
                Err(format!("unknown or unsupported option `{key}`; remove it"))
            }
            Some(_) => Err("unknown option; percent-encode special characters in the password".to_owned()),
            None => Ok(address),
        }
    }
}

fn driver(unread: &mut UnreadOptions, application_name: &str) -> Result<Config, String> {
    let mut pairs = Vec::new();
    for key in DRIVER {
        let value = unread.text(key)?;
        pairs.extend(value.map(|value| format!("{key}='{}'", value.replace('\\', r"\\").replace('\'', r"\'"))));
    }
    // The parser's message names the option and never its value.
    let mut config: Config = pairs.join(" ").parse().map_err(|error| litepost_connect::one_line(&error))?;
    if let Some(password) = unread.0.remove("password").filter(|password| !password.is_empty()) {
        config.password(password);
    }
    let fallback = unread.text("fallback_application_name")?;
    if config.get_application_name().is_none() {
        config.application_name(fallback.as_deref().unwrap_or(application_name));
    }
    if let Some(count) = unread.number("keepalives_count")?.filter(|count: &u32| *count > 0) {
        config.keepalives_retries(count);
    }
    if let Some(timeout) = unread.duration("tcp_user_timeout", Duration::from_millis)? {
        config.tcp_user_timeout(timeout);
    }
    Ok(config)
}

fn servers(unread: &mut UnreadOptions) -> Result<Vec<HostEntry>, String> {
    let (hosts, addresses, ports) = (unread.list("host")?, unread.list("hostaddr")?, unread.list("port")?);
    let count = hosts.len().max(addresses.len());
    if [hosts.len(), addresses.len()].iter().any(|len| ![0, count].contains(len))
        || ![0, 1, count].contains(&ports.len())
    {
        return Err("`host`, `hostaddr` and `port` list different numbers of servers".to_owned());
    }
    let entry = |list: &[String], at: usize| list.get(at).filter(|entry| !entry.is_empty()).cloned();
    let server = |at: usize| -> Result<HostEntry, String> {
        let host = entry(&hosts, at).or(entry(&addresses, at));
        let port = entry(&ports, if ports.len() == 1 { 0 } else { at });
        Ok(HostEntry {
            host: host.ok_or("has no host; use postgres://user:password@host:port/database")?,
            address: entry(&addresses, at).map(|text| text.parse().map_err(|_| invalid("hostaddr"))).transpose()?,
            port: port.map_or(Ok(5432), |text| text.parse().map_err(|_| invalid("port")))?,
        })
    };
    (0..count.max(1)).map(server).collect()
}

fn tls(unread: &mut UnreadOptions, directory: &Path, direct: bool) -> Result<TlsOptions, String> {
    let modes = [
        ("disable", TlsMode::Disable),
        ("allow", TlsMode::Allow),
        ("prefer", TlsMode::Prefer),
        ("require", TlsMode::Require),
        ("no-verify", TlsMode::Require),
        ("verify-ca", TlsMode::VerifyCa),
        ("verify-full", TlsMode::VerifyFull),
    ];
    let switch =
        [("true", TlsMode::Require), ("1", TlsMode::Require), ("false", TlsMode::Prefer), ("0", TlsMode::Prefer)];
    let mode =
        unread.choice("sslmode", &modes)?.or(unread.choice("ssl", &switch)?).or(unread.choice("requiressl", &switch)?);
    let root = unread.text("sslrootcert")?;
    let system = root.as_deref() == Some("system");
    let mode = match mode {
        None | Some(TlsMode::VerifyFull) if system => TlsMode::VerifyFull,
        Some(_) if system => return Err("sslrootcert=system needs sslmode=verify-full".to_owned()),
        mode => mode.unwrap_or(TlsMode::Prefer),
    };
    if direct && mode < TlsMode::Require {
        return Err("sslnegotiation=direct needs sslmode=require or stricter".to_owned());
    }
    let mut file = |key: &str| unread.text(key).map(|name| name.map(|name| directory.join(name)));
    let (certificate, key, revoked) = (file("sslcert")?, file("sslkey")?, file("sslcrl")?);
    if certificate.is_none() && key.is_some() {
        return Err("sslkey needs sslcert".to_owned());
    }
    let versions = [("TLSv1", false), ("TLSv1.1", false), ("TLSv1.2", false), ("TLSv1.3", true)];
    Ok(TlsOptions {
        mode,
        root: root.filter(|_| !system).map(|name| directory.join(name)),
        configured_root: None,
        // One file may hold both.
        client: certificate.map(|certificate| (certificate.clone(), key.unwrap_or(certificate))),
        revoked,
        only_tls13: unread.choice("ssl_min_protocol_version", &versions)?.unwrap_or(false),
        sni: unread.choice("sslsni", &[("0", false), ("1", true)])?.unwrap_or(true),
        alpn: direct,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<PostgresAddress, String> {
        PostgresAddress::parse(text, Path::new("/etc"), "test")
    }

    #[test]
    fn the_urls_of_hosting_consoles_are_accepted() {
        for (query, mode) in [
            ("sslmode=require&channel_binding=require&options=endpoint%3Dep-1", TlsMode::Require),
            ("pgbouncer=true&connection_limit=1&supa=base-pooler.x&schema=public", TlsMode::Prefer),
            ("sslmode=verify-full&sslrootcert=global-bundle.pem", TlsMode::VerifyFull),
            ("sslrootcert=system&sslnegotiation=direct", TlsMode::VerifyFull),
            ("ssl=true&gssencmode=disable&keepalives_count=3&connect_timeout=15", TlsMode::Require),
        ] {
            let address = parse(&format!("postgresql://postgres.ref:secret@db.example:6543/postgres?{query}")).unwrap();
            assert_eq!((address.tls.mode, address.servers[0].port), (mode, 6543), "{query}");
            assert!(address.settings.is_empty(), "{query}");
        }
    }

    #[test]
    fn a_bad_option_is_named_without_its_value() {
        for (query, named) in [
            ("sslmode=hunter2", "sslmode"),
            ("channel_binding=hunter2", "channel_binding"),
            ("sslpassword=hunter2", "sslpassword"),
            ("gssencmode=require", "gssencmode"),
            ("sslrootcert=system&sslmode=require", "verify-full"),
            ("port=1,2", "different numbers"),
            ("host=", "has no host"),
        ] {
            let error = parse(&format!("postgres://u:hunter2@h/d?{query}")).unwrap_err();
            assert!(error.contains(named) && !error.contains("hunter2"), "{query}: {error}");
        }
    }
}
