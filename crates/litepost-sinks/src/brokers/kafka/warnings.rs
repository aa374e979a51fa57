//! Finds the settings of a Kafka connection that its security protocol leaves unused.

use super::{Connection, Settings};
use crate::warning::ConnectionWarning;

/// The warnings for `settings`, which were made from `connection`.
pub(super) fn find_all(connection: &Connection, settings: &Settings) -> Vec<ConnectionWarning> {
    let protocol = settings.protocol();
    let has_sasl = protocol.starts_with("sasl");
    let first_setting = |is_wanted: fn(&str) -> bool| {
        connection.settings.keys().find(|key| is_wanted(key)).map(|key| format!("settings.{key}"))
    };
    let mut warnings = Vec::new();

    let tls_key = first_setting(|key| key.starts_with("ssl.") || key.starts_with("enable.ssl."));
    if let Some(key) = tls_key.filter(|_| !settings.has_tls()) {
        let prefix = if has_sasl { "SASL_SSL" } else { "SSL" };
        let hint = if connection.settings.contains_key("security.protocol") {
            format!("set \"security.protocol\" = \"{prefix}\" in connection.settings")
        } else {
            format!("begin each address in connection.brokers with {prefix}://")
        };
        let warning = ConnectionWarning::new(key, "does not turn TLS on: the connection is in clear text", hint);
        warnings.push(warning.strict());
    }

    let login_key = connection.user.as_ref().map(|_| "user".to_owned());
    if let Some(key) = login_key.or_else(|| first_setting(|key| key.starts_with("sasl."))).filter(|_| !has_sasl) {
        let predicate = "has no effect: the security protocol has no SASL, so the relay does not log in";
        let protocol = if settings.has_tls() { "SASL_SSL" } else { "SASL_PLAINTEXT" };
        let hint = format!("set \"security.protocol\" = \"{protocol}\" in connection.settings");
        warnings.push(ConnectionWarning::new(key, predicate, hint));
    }

    if connection.user.is_some() && connection.settings.contains_key("sasl.username") {
        let predicate = "has no effect: connection.user replaces it";
        warnings.push(ConnectionWarning::new("settings.sasl.username", predicate, "remove it"));
    }
    warnings
}
