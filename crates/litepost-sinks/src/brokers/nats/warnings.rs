//! Finds the settings of a NATS connection that do not do what they say.

use async_nats::ServerAddr;
use litepost_connect::url_options::UrlOptions;

use crate::sink::SinkConfigError;
use crate::warning::ConnectionWarning;

const URL_OPTIONS: UrlOptions<'_> = UrlOptions {
    honoured: &[],
    refused: &[
        (
            &["tls", "ssl", "secure", "tlsrequired"],
            "remove it, and begin the URL with tls://; nats:// can be in clear text",
        ),
        (&["tlsca", "ca", "cafile"], "set connection.tls_root_cert instead, beside a tls:// URL"),
        (&["tlscert", "tlskey"], "set connection.tls_client_cert and tls_client_key instead, beside a tls:// URL"),
        (&["user", "username", "pass", "password"], "set connection.user and connection.password"),
        (&["token", "authtoken"], "set connection.token"),
        (&["creds", "credentials", "nkey", "seed"], "set connection.credentials"),
        (&["stream", "subject"], "set connection.stream and connection.subject"),
    ],
    ignored: &[(&["timeout", "connecttimeout"], "set connection.connect_timeout_ms")],
};

/// The warnings for `servers`, which are as configured, with their logins.
pub(super) fn find_all(servers: &[ServerAddr]) -> Result<Vec<ConnectionWarning>, SinkConfigError> {
    let mut warnings = URL_OPTIONS.check("url", servers.iter().map(ServerAddr::as_url_str))?;
    warnings.extend(unused_login(servers));
    Ok(warnings)
}

/// The first login with a user serves all servers.
fn unused_login(servers: &[ServerAddr]) -> Option<ConnectionWarning> {
    let logins = || servers.iter().map(|server| (server.username(), server.password()));
    let used_login = logins().find(|(user, _)| user.is_some());

    logins().any(|login| login != (None, None) && Some(login) != used_login).then(|| {
        let predicate = "has a login that is ignored: only the first with a user or a token counts";
        ConnectionWarning::new("url", predicate, "write one login for all servers, as user:password@ or token@")
    })
}
