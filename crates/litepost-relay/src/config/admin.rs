//! `[admin]`: where `litepost run` serves its dashboard, who may ask, and where its heartbeat goes.
//!
//! Read by `load.rs`. Invariants: without a token only this machine is served; the token is never shown.

use std::net::SocketAddr;

use super::admin_values::{AdminToken, HeartbeatUrl, ListenAddress};
use super::keys::{AdminKeys, AdminLimitKeys, ConfiguredValue, HeartbeatKeys};
use super::problem::ConfigProblem;
use super::reader::TomlEntry;
use super::spec;
use super::words::AdminAuth;

/// The settings of `[admin]`.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct AdminConfig {
    /// The address to listen on, if one is configured.
    pub listen: Option<SocketAddr>,
    /// What every request must carry.
    pub token: Option<AdminToken>,
    /// What is required without that token.
    pub auth: AdminAuth,
    /// How long an event may be pending before `/ready` fails, in milliseconds.
    pub freshness_ms: Option<i64>,
    /// The largest request body.
    pub max_request_bytes: Option<usize>,
    /// Wrong tokens that one address may send per minute.
    pub max_failed_logins: Option<u32>,
    /// The URL that is requested while the relay is ready.
    pub heartbeat_url: Option<HeartbeatUrl>,
    /// The time between those requests, milliseconds.
    pub heartbeat_interval_ms: Option<i64>,
}

/// Reads only `freshness`, for commands that serve nothing and resolve no secret. `litepost check` reports an invalid value.
pub(crate) fn read_freshness(entry: &TomlEntry) -> AdminConfig {
    let mut keys = AdminKeys::default();
    for entry in spec::table_entries(entry, "admin", "[admin]", &mut Vec::new()) {
        keys.take(entry, "admin", &mut Vec::new());
    }
    AdminConfig { freshness_ms: keys.freshness.map(|given| given.value.0), ..AdminConfig::default() }
}

/// Reads the table; what is wrong goes to `problems`.
pub(crate) fn read(entry: &TomlEntry, problems: &mut Vec<ConfigProblem>) -> AdminConfig {
    const PATH: &str = "admin";
    let (mut keys, mut limits) = (AdminKeys::default(), AdminLimitKeys::default());
    let mut heartbeat = HeartbeatKeys::default();
    let before = problems.len();
    // A value that a variable or a secret did not give was reported when the file was read.
    let mut unreadable = false;
    for entry in spec::table_entries(entry, PATH, "[admin]", problems) {
        unreadable |= entry.node.is_none();
        if !keys.take(entry, PATH, problems)
            && !limits.take(entry, PATH, problems)
            && !heartbeat.take(entry, PATH, problems)
        {
            spec::unknown(entry, PATH, &[AdminKeys::KEYS, AdminLimitKeys::KEYS, HeartbeatKeys::KEYS], &[], problems);
        }
    }
    let admin = AdminConfig {
        listen: keys.listen.as_ref().map(|given| given.value.0),
        token: keys.token.as_ref().map(|given| given.value.clone()),
        auth: keys.auth.as_ref().map_or_default(|given| given.value),
        freshness_ms: keys.freshness.as_ref().map(|given| given.value.0),
        max_request_bytes: limits
            .max_request_bytes
            .as_ref()
            .map(|given| given.value.0.try_into().unwrap_or(usize::MAX)),
        max_failed_logins: limits.max_failed_logins.as_ref().map(|given| given.value.0.try_into().unwrap_or(u32::MAX)),
        heartbeat_url: heartbeat.heartbeat_url.map(|given| given.value),
        heartbeat_interval_ms: heartbeat.heartbeat_interval.as_ref().map(|given| given.value.0),
    };
    if unreadable || problems.len() > before {
        // What cannot be used was reported where it stands.
        return admin;
    }
    if let Some(ConfiguredValue { key, span, .. }) =
        heartbeat.heartbeat_interval.filter(|_| admin.heartbeat_url.is_none())
    {
        let problem = ConfigProblem::warning(&key, format!("{key} has no effect without heartbeat_url"));
        problems.push(problem.at(span).label("needs heartbeat_url"));
    }
    match &keys.listen {
        Some(ConfiguredValue { value: ListenAddress(address), key, span })
            if !address.ip().is_loopback() && keys.token.is_none() =>
        {
            let message = format!("{key}: {address} is reachable from other machines, but no token is set");
            let hint = "add token = \"${LITEPOST_ADMIN_TOKEN}\" to [admin], or listen on 127.0.0.1";
            problems.push(ConfigProblem::error(key, message).at(span.clone()).label("needs a token").hint(hint));
        }
        None if admin.heartbeat_url.is_none() && keys.auth.is_none() => problems.push(
            ConfigProblem::warning(
                PATH,
                "[admin] has no listen address; the admin server starts only if `--admin` is given",
            )
            .at(entry.key_span.clone())
            .label("needs listen = \"127.0.0.1:8765\""),
        ),
        _ => {}
    }
    admin
}

#[cfg(test)]
mod tests {
    use crate::config::{AdminBuilder, AdminOptions as _, AppBuilder, AppOptions as _, ConfigBuilder, ConfigError};

    fn built(admin: AdminBuilder) -> Result<super::AdminConfig, Vec<String>> {
        let app = AppBuilder::new("shop").database("shop.db");
        match ConfigBuilder::new().admin(admin).app(app).build("/nowhere") {
            Ok(config) => Ok(config.admin),
            Err(ConfigError::Invalid { problems, .. }) => Err(problems
                .into_iter()
                .filter(|problem| problem.key.starts_with("admin"))
                .map(|problem| problem.message)
                .collect()),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn who_is_not_this_machine_needs_a_token() {
        let token = "hunter2hunter2hunter2";
        let admin = built(AdminBuilder::new().listen("127.0.0.1:1").freshness("30s")).unwrap();
        assert_eq!((admin.listen, admin.freshness_ms), (Some("127.0.0.1:1".parse().unwrap()), Some(30_000)));
        let admin = built(AdminBuilder::new().listen("0.0.0.0:1").token(token)).unwrap();
        assert_eq!(admin.token.as_ref().unwrap().expose(), token);
        assert!(!format!("{admin:?}").contains("hunter2"), "{admin:?}");
        for address in ["0.0.0.0:1", "[::]:1", "192.168.0.1:1"] {
            let refused = built(AdminBuilder::new().listen(address)).unwrap_err();
            assert!(refused[0].ends_with("is reachable from other machines, but no token is set"), "{refused:?}");
        }
        for (admin, message) in [
            (AdminBuilder::new().listen("localhost:1"), "expected an address and a port"),
            (AdminBuilder::new().listen("[::1]:1").token("hunter2"), "expected a token of at least 16 characters"),
            (AdminBuilder::new().listen("[::1]:1").token(5), "expected a string"),
        ] {
            let refused = built(admin).unwrap_err();
            assert!(refused[0].contains(message) && !refused[0].contains("hunter2"), "{refused:?}");
        }
    }
}
