//! A payload as a database stores it.

/// A stored payload. Producers can only write text and bytes; the other variants appear if a store's checks were bypassed.
#[derive(Clone, Debug, PartialEq)]
pub enum StoredValue {
    /// No value.
    Null,
    /// An integer.
    Integer(i64),
    /// A floating-point number.
    Real(f64),
    /// Valid UTF-8 text.
    Text(String),
    /// Bytes, or text that is not valid UTF-8.
    Blob(Vec<u8>),
}

impl StoredValue {
    /// Returns text if `bytes` is valid UTF-8, and otherwise a blob. If `bytes` was truncated from a longer text, an
    /// incomplete last character is dropped first.
    pub fn from_text(mut bytes: Vec<u8>, is_truncated: bool) -> Self {
        // `error_len` is `None` if the input ends in the middle of a character.
        if is_truncated
            && let Err(error) = std::str::from_utf8(&bytes)
            && error.error_len().is_none()
        {
            bytes.truncate(error.valid_up_to());
        }

        String::from_utf8(bytes).map_or_else(|error| Self::Blob(error.into_bytes()), Self::Text)
    }
}
