//! Changes text so that storing it cannot fail, whatever the database's encoding.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Replaces NUL, which PostgreSQL cannot store in text.
pub(crate) fn replace_nul(text: &str) -> Cow<'_, str> {
    if text.contains('\0') { text.replace('\0', "\u{fffd}").into() } else { text.into() }
}

/// The characters that the database is certain to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Charset {
    Unicode,
    /// The encoding is not UTF-8.
    Ascii,
}

impl Charset {
    /// A destination's message, with escapes for the other characters.
    pub(crate) fn escape_unsupported(self, text: &str) -> String {
        let text = replace_nul(text);
        if self == Self::Unicode {
            return text.into_owned();
        }
        text.chars().map(|c| if c.is_ascii() { c.to_string() } else { c.escape_unicode().to_string() }).collect()
    }

    /// JSON with the same value, and escapes for the other characters.
    pub(crate) fn escape_json(self, json: &str) -> String {
        if self == Self::Unicode {
            return json.to_owned();
        }
        json.encode_utf16().fold(String::new(), |mut escaped, unit| {
            match u8::try_from(unit).ok().filter(u8::is_ascii) {
                Some(byte) => escaped.push(byte.into()),
                None => _ = write!(escaped, "\\u{unit:04x}"),
            }
            escaped
        })
    }
}
