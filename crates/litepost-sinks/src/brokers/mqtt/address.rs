//! The broker's URL, in the spellings that brokers and hosted services print.
//!
//! Called when the configuration is read. Invariant: an error never repeats the URL, which may contain a password.

use litepost_connect::uri::decoded;
use reqwest::Url;
use secrecy::SecretString;

/// The registered port of MQTT over TLS.
const TLS_PORT: u16 = 8_883;

/// Where the broker is, and the credentials that the URL contains.
#[derive(Debug)]
pub(super) struct BrokerAddress {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) tls: bool,
    pub(super) user: Option<String>,
    pub(super) password: Option<SecretString>,
}

/// Parses the broker's URL. The error is a message for the user.
pub(super) fn parse(url: &str) -> Result<BrokerAddress, &'static str> {
    const INVALID_URL: &str = "is not a URL such as mqtt://host:1883 or mqtts://host:8883";

    // Without a scheme, only the TLS port says whether the connection is encrypted.
    let implies_tls = !url.contains("://") && url.ends_with(&format!(":{TLS_PORT}"));
    let implied_scheme = if implies_tls { "mqtts://" } else { "" };
    let url = Url::parse(&format!("{implied_scheme}{url}")).map_err(|_| INVALID_URL)?;

    let (tls, default_port) = match url.scheme() {
        "mqtt" | "tcp" => (false, 1_883),
        "mqtts" | "ssl" | "tls" | "mqtt+ssl" => (true, TLS_PORT),
        "ws" | "wss" => return Err("MQTT over WebSocket is not supported; use the broker's mqtts:// address"),
        _ => return Err(INVALID_URL),
    };
    if !matches!(url.path(), "" | "/") || url.query().is_some() {
        return Err(
            "must not have a path or query; for TLS, begin it with mqtts://, and set the topic in connection.topic",
        );
    }

    let host = url.host_str().filter(|host| !host.is_empty()).ok_or(INVALID_URL)?;
    Ok(BrokerAddress {
        host: host.trim_matches(['[', ']']).to_owned(),
        port: url.port().unwrap_or(default_port),
        tls,
        user: Some(decoded(url.username())).filter(|user| !user.is_empty()),
        password: url.password().map(|password| decoded(password).into()),
    })
}

#[cfg(test)]
mod tests {
    use secrecy::ExposeSecret as _;

    use super::*;

    #[test]
    fn urls_of_hosted_brokers_are_accepted() {
        for (url, host, port, tls) in [
            ("mqtt://h", "h", 1_883, false),
            ("tcp://h:1884", "h", 1_884, false),
            ("mqtt://[::1]:1", "::1", 1, false),
            ("mqtts://h/", "h", 8_883, true),
            ("ssl://h:8884", "h", 8_884, true),
            ("tls://h", "h", 8_883, true),
            ("mqtt+ssl://b-1.mq.example:8883", "b-1.mq.example", 8_883, true),
            ("s1.eu.example:8883", "s1.eu.example", 8_883, true),
        ] {
            let address = parse(url).unwrap();
            assert_eq!((address.host.as_str(), address.port, address.tls), (host, port, tls), "{url}");
        }
        let address = parse("mqtts://shop%3Arelay:p%40ss@h").unwrap();
        assert_eq!(address.user.as_deref(), Some("shop:relay"));
        assert_eq!(address.password.unwrap().expose_secret(), "p@ss");
    }

    #[test]
    fn other_urls_are_refused_and_not_repeated() {
        for wrong in ["http://h", "h:1883", "mqtt://u:secret@h/topic", "mqtt://"] {
            assert!(!parse(wrong).unwrap_err().contains("secret"), "{wrong}");
        }
        assert!(parse("wss://h:8884/mqtt").unwrap_err().contains("WebSocket"));
    }
}
