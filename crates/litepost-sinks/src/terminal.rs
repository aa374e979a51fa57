//! Keeps untrusted text from controlling a terminal.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Whether a terminal would act on the character instead of showing it: a control character, a line separator, or one that changes
/// the direction of text.
#[must_use]
pub fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the unsafe characters other than line feeds and tabs. The escapes are JSON's, so a JSON document keeps its value.
#[must_use]
pub fn escape(text: &str) -> Cow<'_, str> {
    let needs_escape = |c: char| is_unsafe(c) && !matches!(c, '\n' | '\t');
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) {
            // Writing into a String cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_json_keeps_its_value() {
        let value = "a\u{202e}\u{9b}\u{7f}\\\u{2066}grün שלום";
        let escaped = escape(&serde_json::to_string(value).unwrap()).into_owned();
        assert!(!escaped.contains(is_unsafe) && escaped.contains("grün שלום"), "{escaped}");
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), value);
    }
}
