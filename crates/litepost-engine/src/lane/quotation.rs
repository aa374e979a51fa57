//! Masks an event's payload in a destination's error.
//!
//! Invariant: no word or number of the payload's values is logged. Words are compared without escapes and case, because destinations
//! reformat what they quote.

use std::collections::HashSet;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, Engine as _};
use serde_json::Value;

const MASK: &str = "[payload]";
/// A single letter or digit reveals nothing, and masking it would garble addresses.
const WORD_BYTES_MIN: usize = 2;
/// Words are compared by their beginning, because destinations shorten long values.
const PREFIX_CHARS: usize = 8;
/// This many leading bytes of the payload are also matched in Base64 and in hexadecimal.
const ENCODED_BYTES: usize = 6_144;
/// Scripts from this code point on have no spaces between words, so each character counts as a word.
const FIRST_IDEOGRAPH: char = '\u{2e80}';

/// The words of a payload's values.
pub(super) struct PayloadWords {
    words: HashSet<String>,
    /// In lower case.
    values: Vec<String>,
}

impl PayloadWords {
    pub(super) fn of(payload: &[u8]) -> Self {
        let text = String::from_utf8_lossy(payload);
        let mut values = serde_json::from_slice(payload).map_or_else(|_| vec![text.to_string()], strings);
        // From the text, because parsing rounds numbers and does not find those in a statement.
        values.extend(pieces(&text).filter(|piece| piece.starts_with(|c: char| c.is_ascii_digit())).map(str::to_owned));
        values.extend(encodings(&payload[..payload.len().min(ENCODED_BYTES)]));
        let mut words = HashSet::new();
        for value in &values {
            words.extend(pieces(&unescaped(value)).filter_map(comparable));
        }
        Self { words, values: values.iter().map(|value| value.to_lowercase()).collect() }
    }

    /// Whether a value contains all of `text`, in any case.
    pub(super) fn quotes(&self, text: &str) -> bool {
        let text = text.to_lowercase();
        self.values.iter().any(|value| value.contains(&text))
    }

    /// Replaces each run of these words in `error` with one mask.
    pub(super) fn mask(&self, error: &str) -> String {
        let (mut masked, mut run_end, mut is_changed) = (String::new(), None, false);
        for piece in pieces(&unescaped(error)) {
            match comparable(piece).map(|word| self.words.contains(&word)) {
                Some(true) => {
                    match run_end {
                        Some(end) => masked.truncate(end),
                        None => masked.push_str(MASK),
                    }
                    (run_end, is_changed) = (Some(masked.len()), true);
                    continue;
                }
                Some(false) => run_end = None,
                None => {}
            }
            masked.push_str(piece);
        }
        if is_changed { masked } else { error.to_owned() }
    }
}

/// The strings of a JSON value, at any depth. From a SQL statement, only the literals are taken.
fn strings(value: Value) -> Vec<String> {
    let of_member = |(name, value): (String, Value)| match value {
        Value::String(sql) if name == "sql" => sql.split('\'').skip(1).step_by(2).map(str::to_owned).collect(),
        value => strings(value),
    };
    match value {
        Value::Object(members) => members.into_iter().flat_map(of_member).collect(),
        Value::Array(items) => items.into_iter().flat_map(strings).collect(),
        Value::String(text) => vec![text],
        _ => Vec::new(),
    }
}

fn encodings(bytes: &[u8]) -> [String; 4] {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    let hex: String = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
    [BASE64_STANDARD.encode(bytes), BASE64_URL_SAFE.encode(bytes), format!("0x{hex}"), hex]
}

/// Splits `text` into words and single other characters.
fn pieces(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let first = text.chars().next()?;
        let word = text.find(|c: char| !c.is_alphanumeric() || c >= FIRST_IDEOGRAPH).unwrap_or(text.len());
        let piece;
        (piece, text) = text.split_at(word.max(first.len_utf8()));
        Some(piece)
    })
}

fn comparable(piece: &str) -> Option<String> {
    (piece.len() >= WORD_BYTES_MIN).then(|| piece.chars().flat_map(char::to_lowercase).take(PREFIX_CHARS).collect())
}

fn unescaped(text: &str) -> String {
    let (mut rest, mut plain) = (text.as_bytes(), Vec::with_capacity(text.len()));
    while let Some(first) = rest.first() {
        if let Some((length, bytes)) = unescape(rest) {
            plain.extend(bytes);
            rest = &rest[length..];
        } else {
            plain.push(*first);
            rest = &rest[1..];
        }
    }
    String::from_utf8_lossy(&plain).into_owned()
}

/// The length and the value of the escape at the start of `text`: of JSON, a string or bytes literal, HTML or a URL.
fn unescape(text: &[u8]) -> Option<(usize, Vec<u8>)> {
    let number = |digits: &[u8], radix| u32::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok();
    let byte = |digits: &[u8]| Some(vec![u8::try_from(number(digits, 16)?).ok()?]);
    let utf8 = |code| char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER).to_string().into_bytes();
    match text {
        [b'\\', b'n' | b'r' | b't', ..] => Some((2, vec![b' '])),
        [b'\\', b'x', rest @ ..] => Some((4, byte(rest.get(..2)?)?)),
        [b'\\', b'u', rest @ ..] => Some((6, utf8(number(rest.get(..4)?, 16)?))),
        [b'%', rest @ ..] => Some((3, byte(rest.get(..2)?)?)),
        [b'&', b'#', rest @ ..] => {
            let digits = &rest[..rest.iter().take(8).position(|byte| *byte == b';')?];
            let code = digits.strip_prefix(b"x").map_or_else(|| number(digits, 10), |digits| number(digits, 16))?;
            Some((digits.len() + 3, utf8(code)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::PayloadWords;

    #[test]
    fn the_words_of_a_payload_are_masked() {
        let payload = br#"{"email":"ada@example.com","user":{"pin":4711,"name":"Li","n":1}}"#;
        for (error, logged) in [
            (r#"422: {"email":"ada@example.com"}"#, r#"422: {"email":"[payload]"}"#),
            ("Duplicate entry 'LI-4711' for key 'pin'", "Duplicate entry '[payload]' for key 'pin'"),
            ("<pre>&#34;ada&#64;example.com&#x22;</pre>", r#"<pre>"[payload]"</pre>"#),
            ("302: /error?email=ada%40example.com", "302: /error?email=[payload]"),
            ("bad eyJlbWFpbCI6ImFkYUBleGFtcGxlLmNvbSJ9", "bad [payload]"),
            ("bad 0x7B22656D61696C223A22616461", "bad [payload]"),
            ("127.0.0.1/a%20b: email is invalid at line 47110", "127.0.0.1/a%20b: email is invalid at line 47110"),
        ] {
            assert_eq!(PayloadWords::of(payload).mask(error), logged);
        }
        for (payload, error, logged) in [
            (r#"{"a":"\u0410da L"}"#, "bad «Аda»", "bad «[payload]»"),
            (r#"{"a":"Аda"}"#, r#"bad "\u0410da" b'\xd0\x90da'"#, r#"bad "[payload]'"#),
            (r#"{"a":"张三"}"#, "用户张三不存在", "用户[payload]不存在"),
            (r#"{"a":"0123456789abcdef"}"#, "too long: '0123456789...'", "too long: '[payload]...'"),
            ("[123456789012345678901234]", "card 123456789012345678901234 declined", "card [payload] declined"),
            (r#"{"sql":"SELECT 42 'Ada'"}"#, "near 42 'Ada': syntax error", "near [payload]': syntax error"),
            (r#"{"sql":"SELECT 'Ada' FROM customers"}"#, "no such table: customers", "no such table: customers"),
            ("Dear Ada,\nyour card", r"bad 'Dear Ada,\nyour card'", "bad '[payload]'"),
        ] {
            assert_eq!(PayloadWords::of(payload.as_bytes()).mask(error), logged);
        }
    }
}
