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
    /// Text as far as `start` is valid UTF-8, otherwise bytes. If `start` was cut from a longer text, an incomplete last
    /// character is dropped.
    pub fn from_text(mut start: Vec<u8>, is_cut: bool) -> Self {
        if is_cut
            && let Err(error) = std::str::from_utf8(&start)
            && error.error_len().is_none()
        {
            start.truncate(error.valid_up_to());
        }
        String::from_utf8(start).map_or_else(|error| Self::Blob(error.into_bytes()), Self::Text)
    }
}
