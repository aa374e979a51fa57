//! Broker addresses with a protocol prefix, and the root certificates that librdkafka trusts.
//!
//! Called when the configuration is read. Invariant: an address that asks for TLS is never used without it.

use std::ffi::OsString;

/// The `brokers` setting without protocol prefixes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BrokerList {
    /// `host:port`, separated by commas.
    pub(super) addresses: String,
    /// Whether the prefixes ask for TLS.
    pub(super) tls: bool,
    /// Whether they ask for clear text.
    pub(super) plaintext: bool,
}

/// Accepts `SASL_SSL://host:9092` and `kafka+ssl://host:9096`, as hosted services print them.
pub(super) fn parse_brokers(setting: &str) -> Result<BrokerList, &'static str> {
    const INVALID_FORMAT: &str =
        "must be host:port, or several separated by commas; SSL:// or SASL_SSL:// may precede each";

    let mut brokers = BrokerList { addresses: String::new(), tls: false, plaintext: false };
    let mut addresses = Vec::new();
    for broker in setting.split(',').map(str::trim).filter(|broker| !broker.is_empty()) {
        let (prefix, address) = broker.split_once("://").unwrap_or(("", broker));
        match prefix.to_ascii_lowercase().as_str() {
            "" => {}
            "plaintext" | "sasl_plaintext" => brokers.plaintext = true,
            "ssl" | "sasl_ssl" | "kafka+ssl" => brokers.tls = true,
            _ => return Err(INVALID_FORMAT),
        }

        // librdkafka would ignore whatever follows the port.
        let address = address.trim_end_matches('/');
        if address.is_empty() || address.contains(['@', '/', '?', '#', ';']) {
            return Err(INVALID_FORMAT);
        }
        addresses.push(address);
    }

    if addresses.is_empty() {
        return Err(INVALID_FORMAT);
    }
    if brokers.plaintext && brokers.tls {
        return Err("mixes addresses with and without TLS");
    }

    brokers.addresses = addresses.join(",");
    Ok(brokers)
}

/// The default of `ssl.ca.location`. The linked OpenSSL does not know where this system keeps its certificates, so
/// librdkafka is told to search the usual places, unless the environment names a file or directory.
pub(super) fn ca_location(read_env_var: impl Fn(&'static str) -> Option<OsString>) -> String {
    let mut paths =
        ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(|name| read_env_var(name)?.into_string().ok());
    paths.find(|path| !path.is_empty()).unwrap_or_else(|| "probe".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_prefixes_select_tls() {
        for (given, addresses, tls) in [
            ("a:1, b:2", "a:1,b:2", false),
            ("PLAINTEXT://a:1", "a:1", false),
            ("SASL_SSL://a:9092", "a:9092", true),
            ("kafka+ssl://a:9096,kafka+ssl://b:9096", "a:9096,b:9096", true),
        ] {
            assert_eq!(
                parse_brokers(given),
                Ok(BrokerList { addresses: addresses.into(), tls, plaintext: given.starts_with("PLAIN") })
            );
        }
        for wrong in ["", " , ", "https://a", "SSL://a,PLAINTEXT://b", "SSL://user:secret@a", "a:1?ssl=true", "a:1/x"] {
            assert!(parse_brokers(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_environment_overrides_the_system_certificates() {
        assert_eq!(ca_location(|_| None), "probe");
        assert_eq!(ca_location(|name| Some(name.into())), "SSL_CERT_FILE");
        assert_eq!(ca_location(|name| Some(if name == "SSL_CERT_DIR" { "/certs" } else { "" }.into())), "/certs");
    }
}
