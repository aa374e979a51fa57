//! The value types of `[admin]`: the listen address, the token and the heartbeat URL.

use std::net::SocketAddr;

use secrecy::{ExposeSecret as _, SecretString};

use super::reader::{TomlNode, TomlValue};
use super::values::{ValueKind, expected};

/// A shorter token could be guessed.
const TOKEN_CHARACTERS_MIN: usize = 16;

/// An address and a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenAddress(pub SocketAddr);

impl ValueKind for ListenAddress {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match &node.value {
            // `expected` is the error that names the expected and the actual value.
            TomlValue::Text(text) => text.parse().map(Self).or_else(|_| expected(&Self::describe(), node)),
            _ => expected(&Self::describe(), node),
        }
    }

    fn describe() -> String {
        "an address and a port, such as \"127.0.0.1:8765\" or \"[::1]:8765\"".into()
    }
}

/// The token of `[admin]`.
#[derive(Clone, Debug)]
pub struct AdminToken(SecretString);

impl AdminToken {
    /// The token, for comparison.
    #[must_use]
    pub fn expose(&self) -> &str {
        self.0.expose_secret()
    }
}

/// Detects a change at reload. Not constant-time, so not for checking a client's token.
impl PartialEq for AdminToken {
    fn eq(&self, other: &Self) -> bool {
        self.expose() == other.expose()
    }
}

impl ValueKind for AdminToken {
    fn read(node: &TomlNode) -> Result<Self, String> {
        // The value may be a secret, so no message quotes it.
        match &node.value {
            TomlValue::Text(text)
                if text.chars().count() >= TOKEN_CHARACTERS_MIN && !text.contains(char::is_control) =>
            {
                Ok(Self(text.clone().into()))
            }
            TomlValue::Text(_) => Err(format!(
                "expected a token of at least {TOKEN_CHARACTERS_MIN} characters; generate one with `openssl rand -hex \
                 32`"
            )),
            _ => Err("expected a string".into()),
        }
    }

    fn describe() -> String {
        format!("a string of at least {TOKEN_CHARACTERS_MIN} characters")
    }
}

/// The `heartbeat_url` of `[admin]`. All of it is secret, because a request to it suppresses an alert.
#[derive(Clone, Debug)]
pub struct HeartbeatUrl(SecretString);

impl HeartbeatUrl {
    /// The URL, for the request.
    #[must_use]
    pub fn expose(&self) -> &str {
        self.0.expose_secret()
    }
}

impl PartialEq for HeartbeatUrl {
    fn eq(&self, other: &Self) -> bool {
        self.expose() == other.expose()
    }
}

impl ValueKind for HeartbeatUrl {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let is_http_url = |text| reqwest::Url::parse(text).is_ok_and(|url| matches!(url.scheme(), "http" | "https"));
        match &node.value {
            TomlValue::Text(text) if is_http_url(text) => Ok(Self(text.clone().into())),
            _ => Err(format!("expected {}", Self::describe())),
        }
    }

    fn describe() -> String {
        "an http:// or https:// URL".into()
    }
}
