//! The secret that admits a client to the listener.
//!
//! Invariants: it is compared in constant time, and its `Debug` does not show it.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use subtle::ConstantTimeEq as _;

/// The shortest token that is accepted.
const TOKEN_CHARACTERS_MIN: usize = 16;

/// A secret that an operator's client sends: `Authorization: Bearer …`, or as the password of Basic, which browsers ask
/// for.
#[derive(Clone)]
pub struct AccessToken {
    secret: Arc<str>,
    origin: TokenOrigin,
}

#[derive(Clone)]
enum TokenOrigin {
    Configured,
    Generated { file: Option<PathBuf> },
}

impl AccessToken {
    /// Takes a token of at least 16 characters.
    pub fn new(text: &str) -> Result<Self, &'static str> {
        // A shell that reads a variable from a file keeps its byte order mark.
        let text = text.trim_start_matches('\u{feff}').trim();
        if text.len() < TOKEN_CHARACTERS_MIN {
            return Err("the admin token is shorter than 16 characters");
        }
        Ok(Self { secret: text.into(), origin: TokenOrigin::Configured })
    }

    /// Marks it as one that the relay has generated, and keeps in `file`. Such a token serves only a loopback address,
    /// leaves `/ready` and `/metrics` open, and signs a browser in through the link `/?token=…`.
    #[must_use]
    pub fn generated(self, file: Option<PathBuf>) -> Self {
        Self { origin: TokenOrigin::Generated { file }, ..self }
    }

    pub(crate) fn is_generated(&self) -> bool {
        matches!(self.origin, TokenOrigin::Generated { .. })
    }

    pub(crate) fn matches(&self, given: &[u8]) -> bool {
        self.secret.as_bytes().ct_eq(given).into()
    }

    /// What a person without the token should do.
    pub(crate) fn sign_in_advice(&self) -> String {
        const DIALOG: &str = "Reload this page, and sign in with any user name and the token as the password.";
        match &self.origin {
            TokenOrigin::Configured => DIALOG.to_owned(),
            TokenOrigin::Generated { file: Some(file) } => format!("{DIALOG} The token is in {}", file.display()),
            TokenOrigin::Generated { file: None } => {
                "Open the link that the relay has printed, or restart it with LITEPOST_ADMIN_TOKEN.".to_owned()
            }
        }
    }

    /// What a client without the token should do.
    pub(crate) fn hint(&self) -> String {
        const HEADER: &str = "send Authorization: Bearer TOKEN";
        match &self.origin {
            TokenOrigin::Configured => HEADER.to_owned(),
            TokenOrigin::Generated { file: Some(file) } => {
                format!("{HEADER}, or enter it as the password; the token is in {}", file.display())
            }
            TokenOrigin::Generated { file: None } => {
                "open the link that the relay has printed, or restart it with LITEPOST_ADMIN_TOKEN".to_owned()
            }
        }
    }
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}
