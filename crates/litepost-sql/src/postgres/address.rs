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

const DEFAULT_PORT: u16 = 5432;

/// Options that the driver reads as libpq does.
const DRIVER_OPTIONS: [&str; 9] = [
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
const IGNORED_OPTIONS: [&str; 14] = [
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
    "prepared_statement_cache_size",
    "supa",
    "workaround",
    "uselibpqcompat",
];

/// A parsed PostgreSQL connection string.
pub struct PostgresAddress {
    /// Everything except the servers, TLS and `options`.
    pub(super) config: Config,
    pub(super) servers: Vec<HostEntry>,
    pub(super) shuffles_servers: bool,
    pub(super) required_role: TargetSessionAttrs,
    pub(super) tls: TlsOptions,
    /// The startup parameter of that name.
    pub(super) options: Option<String>,
    /// The settings in `options`.
    pub(super) settings: Vec<(String, String)>,
    /// Whether the option `schema` was given, even as `public`.
    pub(super) has_schema_option: bool,
    /// For each server.
    pub(super) connect_timeout: Option<Duration>,
}

impl std::fmt::Debug for PostgresAddress {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("PostgresAddress").finish_non_exhaustive()
    }
}

/// One entry of the host list.
pub(super) struct HostEntry {
    /// A name, an address, or the directory of a Unix socket.
    pub(super) host: String,
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

impl HostEntry {
    pub(super) fn is_unix_socket(&self) -> bool {
        self.host.starts_with('/') && self.address.is_none()
    }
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

/// The options of a connection string that have not been interpreted yet.
struct UnreadOptions {
    values: ConninfoOptions,
}

impl UnreadOptions {
    /// Removes an option and returns its text. An empty value counts as none.
    fn take_text(&mut self, key: &str) -> Result<Option<String>, String> {
        let Some(bytes) = self.values.remove(key).filter(|value| !value.is_empty()) else { return Ok(None) };
        let valid_text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        valid_text.map(Some).ok_or_else(|| invalid_value_message(key))
    }

    fn take_number<T: std::str::FromStr>(&mut self, key: &str) -> Result<Option<T>, String> {
        self.take_text(key)?.map(|text| text.trim().parse().map_err(|_| invalid_value_message(key))).transpose()
    }

    /// Zero and less mean no limit.
    fn take_duration(&mut self, key: &str, to_duration: fn(u64) -> Duration) -> Result<Option<Duration>, String> {
        let number = self.take_number::<i32>(key)?;
        let positive_number = number.and_then(|number| u64::try_from(number).ok()).filter(|number| *number > 0);
        Ok(positive_number.map(to_duration))
    }

    /// Removes an option and looks its text up in `choices`. Any other text is an error.
    fn take_choice<T: Copy>(&mut self, key: &str, choices: &[(&str, T)]) -> Result<Option<T>, String> {
        let Some(text) = self.take_text(key)? else { return Ok(None) };
        let matching_choice = choices.iter().find(|(name, _)| *name == text).map(|(_, choice)| *choice);
        matching_choice.map(Some).ok_or_else(|| {
            let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
            format!("{}; use {}", invalid_value_message(key), names.join(", "))
        })
    }

    fn take_list(&mut self, key: &str) -> Result<Vec<String>, String> {
        Ok(self.take_text(key)?.map_or_else(Vec::new, |text| text.split(',').map(str::to_owned).collect()))
    }
}

fn invalid_value_message(key: &str) -> String {
    format!("invalid value for option `{key}`")
}

impl PostgresAddress {
    /// Reads a URL or a `keyword=value` list. Relative file names start at `directory`.
    pub fn parse(text: &str, directory: &Path, application_name: &str) -> Result<Self, String> {
        let mut unread_options = UnreadOptions { values: conninfo::parse(text)? };
        let config = take_driver_config(&mut unread_options, application_name)?;
        let roles = [
            ("any", TargetSessionAttrs::Any),
            ("read-write", TargetSessionAttrs::ReadWrite),
            ("read-only", TargetSessionAttrs::ReadOnly),
            ("primary", TargetSessionAttrs::Primary),
            ("standby", TargetSessionAttrs::Standby),
            ("prefer-standby", TargetSessionAttrs::PreferStandby),
        ];

        let mut options = unread_options.take_text("options")?;
        // Prisma's spelling of the search path.
        let has_schema_option = unread_options.values.contains_key("schema");
        if let Some(schema) = unread_options.take_text("schema")?.filter(|schema| schema != "public") {
            let escaped_schema = litepost_store::quote::identifier(&schema).replace('\\', r"\\").replace(' ', r"\ ");
            options = Some(format!("{} -c search_path={escaped_schema}", options.unwrap_or_default()));
        }

        let is_direct_tls = config.get_ssl_negotiation() == SslNegotiation::Direct;
        let mut address = Self {
            servers: take_servers(&mut unread_options)?,
            shuffles_servers: unread_options
                .take_choice("load_balance_hosts", &[("disable", false), ("random", true)])?
                .unwrap_or(false),
            required_role: unread_options
                .take_choice("target_session_attrs", &roles)?
                .unwrap_or(TargetSessionAttrs::Any),
            tls: take_tls_options(&mut unread_options, directory, is_direct_tls)?,
            settings: conninfo::parse_settings(options.as_deref().unwrap_or_default()),
            options,
            has_schema_option,
            connect_timeout: unread_options.take_duration("connect_timeout", Duration::from_secs)?,
            config,
        };

        // GSS encryption is not supported, so only the modes that work without it are accepted.
        unread_options.take_choice("gssencmode", &[("disable", ()), ("prefer", ())])?;

        // A key that does not look like an option may be part of a password, and is not shown.
        match unread_options.values.keys().find(|key| !IGNORED_OPTIONS.contains(&key.as_str())) {
            Some(key) if key.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_') => {
                Err(format!("unknown or unsupported option `{key}`; remove it"))
            }
            Some(_) => Err("unknown option; percent-encode special characters in the password".to_owned()),
            None => address.apply_certificates().map(|()| address),
        }
    }

    /// Makes TLS mandatory if the address has a certificate. Fails if an option contradicts that.
    pub(super) fn apply_certificates(&mut self) -> Result<(), String> {
        if self.has_only_unix_sockets() {
            return Ok(());
        }

        if self.tls.has_files() {
            if self.tls.is_turned_off {
                return Err(
                    "disables TLS, but a certificate is set; write sslmode=require, or remove the certificate".into()
                );
            }
            self.tls.mode = self.tls.mode.max(TlsMode::Require);
        }
        if self.tls.accepts_invalid_certificates && self.tls.requires_trusted_certificate() {
            return Err("has sslaccept=accept_invalid_certs, but sslmode or a root certificate demands a valid one; remove one of them".into());
        }
        self.tls.check_files().map_err(|error| format!("names an unusable file: {error}"))
    }

    pub(super) fn has_only_unix_sockets(&self) -> bool {
        self.servers.iter().all(HostEntry::is_unix_socket)
    }
}

/// Removes the options that the driver applies, and returns them as its configuration.
fn take_driver_config(unread_options: &mut UnreadOptions, application_name: &str) -> Result<Config, String> {
    let mut pairs = Vec::new();
    for key in DRIVER_OPTIONS {
        let value = unread_options.take_text(key)?;
        pairs.extend(value.map(|value| format!("{key}='{}'", value.replace('\\', r"\\").replace('\'', r"\'"))));
    }
    // The parser's message names the option and never its value.
    let mut config: Config = pairs.join(" ").parse().map_err(|error| litepost_connect::one_line(&error))?;

    if let Some(password) = unread_options.values.remove("password").filter(|password| !password.is_empty()) {
        config.password(password);
    }
    let fallback_name = unread_options.take_text("fallback_application_name")?;
    if config.get_application_name().is_none() {
        config.application_name(fallback_name.as_deref().unwrap_or(application_name));
    }

    if let Some(count) = unread_options.take_number("keepalives_count")?.filter(|count: &u32| *count > 0) {
        config.keepalives_retries(count);
    }
    if let Some(timeout) = unread_options.take_duration("tcp_user_timeout", Duration::from_millis)? {
        config.tcp_user_timeout(timeout);
    }
    Ok(config)
}

/// Combines the parallel lists `host`, `hostaddr` and `port` into one entry per server.
fn take_servers(unread_options: &mut UnreadOptions) -> Result<Vec<HostEntry>, String> {
    let hosts = unread_options.take_list("host")?;
    let addresses = unread_options.take_list("hostaddr")?;
    let ports = unread_options.take_list("port")?;

    // Any list may be absent, and a single port applies to all servers.
    let server_count = hosts.len().max(addresses.len());
    let has_host_mismatch = [hosts.len(), addresses.len()].iter().any(|len| ![0, server_count].contains(len));
    let has_port_mismatch = ![0, 1, server_count].contains(&ports.len());
    if has_host_mismatch || has_port_mismatch {
        return Err("`host`, `hostaddr` and `port` list different numbers of servers".to_owned());
    }

    let entry_at = |list: &[String], index: usize| list.get(index).filter(|entry| !entry.is_empty()).cloned();
    let build_server = |index: usize| -> Result<HostEntry, String> {
        let host = entry_at(&hosts, index).or(entry_at(&addresses, index));
        let port = entry_at(&ports, if ports.len() == 1 { 0 } else { index });
        Ok(HostEntry {
            host: host.ok_or("has no host; use postgres://user:password@host:port/database")?,
            address: entry_at(&addresses, index)
                .map(|text| text.parse().map_err(|_| invalid_value_message("hostaddr")))
                .transpose()?,
            port: port.map_or(Ok(DEFAULT_PORT), |text| text.parse().map_err(|_| invalid_value_message("port")))?,
        })
    };
    // Build at least one, so that a missing host is an error.
    (0..server_count.max(1)).map(build_server).collect()
}

/// Removes the options that select a TLS mode. `ssl` is a mode for asyncpg, and a switch for other drivers.
fn take_tls_mode(unread_options: &mut UnreadOptions) -> Result<Option<TlsMode>, String> {
    let modes = [
        ("disable", TlsMode::Disable),
        ("allow", TlsMode::Allow),
        ("prefer", TlsMode::Prefer),
        ("require", TlsMode::Require),
        ("no-verify", TlsMode::Require),
        ("verify-ca", TlsMode::VerifyCa),
        ("verify-full", TlsMode::VerifyFull),
    ];
    let asyncpg_spellings = [("verify_ca", TlsMode::VerifyCa), ("verify_full", TlsMode::VerifyFull)];
    let switches =
        [("true", TlsMode::Require), ("1", TlsMode::Require), ("false", TlsMode::Prefer), ("0", TlsMode::Prefer)];

    let is_ssl_a_switch =
        unread_options.values.get("ssl").is_some_and(|value| switches.iter().any(|(name, _)| name.as_bytes() == value));
    let sslmode = unread_options.take_choice("sslmode", &modes)?;
    let ssl = unread_options.take_choice("ssl", &[&modes[..], &asyncpg_spellings, &switches].concat())?;
    let requiressl = unread_options.take_choice("requiressl", &switches)?;

    // A mode overrides a switch. Of two modes the stricter one applies, so that neither is weakened unnoticed.
    let mode = if is_ssl_a_switch { sslmode.or(ssl) } else { sslmode.max(ssl) };
    Ok(mode.or(requiressl))
}

/// Removes and validates the TLS options. Relative file names start at `directory`.
fn take_tls_options(
    unread_options: &mut UnreadOptions,
    directory: &Path,
    is_direct_tls: bool,
) -> Result<TlsOptions, String> {
    // Prisma's option. `strict` counts as a mode, so the stricter one applies.
    let is_strict = unread_options.take_choice("sslaccept", &[("strict", true), ("accept_invalid_certs", false)])?;
    let is_switched_off = !unread_options.values.contains_key("sslmode")
        && unread_options.values.get("ssl").is_some_and(|value| matches!(&value[..], b"false" | b"0"));
    let mode = take_tls_mode(unread_options)?.max((is_strict == Some(true)).then_some(TlsMode::VerifyFull));
    let root_cert = unread_options.take_text("sslrootcert")?;
    let uses_system_roots = root_cert.as_deref() == Some("system");
    let mode = match mode {
        None | Some(TlsMode::VerifyFull) if uses_system_roots => TlsMode::VerifyFull,
        Some(_) if uses_system_roots => return Err("sslrootcert=system needs sslmode=verify-full".to_owned()),
        mode => mode.unwrap_or(TlsMode::Prefer),
    };
    if is_direct_tls && mode < TlsMode::Require {
        return Err("sslnegotiation=direct needs sslmode=require or stricter".to_owned());
    }

    let mut take_path = |key: &str| unread_options.take_text(key).map(|name| name.map(|name| directory.join(name)));
    let certificate = take_path("sslcert")?;
    let key = take_path("sslkey")?;
    let revocation_list = take_path("sslcrl")?;
    if certificate.is_none() && key.is_some() {
        return Err("sslkey needs sslcert".to_owned());
    }

    let is_tls13_by_version = [("TLSv1", false), ("TLSv1.1", false), ("TLSv1.2", false), ("TLSv1.3", true)];
    Ok(TlsOptions {
        mode,
        is_turned_off: mode == TlsMode::Disable || (is_switched_off && mode < TlsMode::Require),
        root_cert: root_cert.filter(|_| !uses_system_roots).map(|name| directory.join(name)),
        configured_root_cert: None,
        uses_system_roots,
        accepts_invalid_certificates: is_strict == Some(false),
        certificate,
        key,
        revocation_list,
        only_tls13: unread_options.take_choice("ssl_min_protocol_version", &is_tls13_by_version)?.unwrap_or(false),
        sni: unread_options.take_choice("sslsni", &[("0", false), ("1", true)])?.unwrap_or(true),
        alpn: is_direct_tls,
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
            ("sslmode=require&sslaccept=strict&sslcert=ca.pem", TlsMode::VerifyFull),
            ("sslaccept=accept_invalid_certs", TlsMode::Prefer),
            ("sslrootcert=ca.pem", TlsMode::Require),
            ("sslmode=allow&sslcert=client.pem", TlsMode::Require),
            ("ssl=true&gssencmode=disable&keepalives_count=3&connect_timeout=15", TlsMode::Require),
        ] {
            let address = parse(&format!("postgresql://postgres.ref:secret@db.example:6543/postgres?{query}")).unwrap();
            assert_eq!((address.tls.mode, address.servers[0].port), (mode, 6543), "{query}");
            assert!(address.settings.is_empty(), "{query}");
        }
    }

    #[test]
    fn ssl_takes_the_modes_of_sslmode() {
        let mode_of = |query: &str| parse(&format!("postgres://u@h/d?{query}")).unwrap().tls.mode;
        let modes = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];
        for (index, mode) in modes.iter().enumerate() {
            let expected = mode_of(&format!("sslmode={mode}"));
            assert_eq!(mode_of(&format!("ssl={mode}")), expected);
            assert_eq!(mode_of(&format!("ssl={}", mode.replace('-', "_"))), expected);

            for switch in ["ssl=true", "ssl=0", "requiressl=1"] {
                assert_eq!(mode_of(&format!("sslmode={mode}&{switch}")), expected, "{switch}");
            }
            for weaker_mode in &modes[..index] {
                assert_eq!(mode_of(&format!("ssl={mode}&sslmode={weaker_mode}")), expected);
                assert_eq!(mode_of(&format!("ssl={weaker_mode}&sslmode={mode}")), expected);
            }
        }
    }

    #[test]
    fn a_bad_option_is_named_without_its_value() {
        for (query, named) in [
            ("sslmode=hunter2", "sslmode"),
            ("ssl=hunter2", "`ssl`"),
            ("channel_binding=hunter2", "channel_binding"),
            ("sslpassword=hunter2", "sslpassword"),
            ("gssencmode=require", "gssencmode"),
            ("sslrootcert=system&sslmode=require", "verify-full"),
            ("sslmode=disable&sslrootcert=hunter2", "disables TLS"),
            ("ssl=false&sslcert=hunter2", "disables TLS"),
            ("sslaccept=accept_invalid_certs&sslrootcert=hunter2", "remove one of them"),
            ("port=1,2", "different numbers"),
            ("host=", "has no host"),
        ] {
            let error = parse(&format!("postgres://u:hunter2@h/d?{query}")).unwrap_err();
            assert!(error.contains(named) && !error.contains("hunter2"), "{query}: {error}");
        }
    }
}
