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
    lowercase_values: Vec<String>,
}

impl PayloadWords {
    /// Collects the words to mask: those of the payload's JSON strings (or of its whole text, if it is not JSON), its
    /// numbers, and its binary encodings.
    pub(super) fn of(payload: &[u8]) -> Self {
        let text = String::from_utf8_lossy(payload);
        let mut values = serde_json::from_slice(payload).map_or_else(|_| vec![text.to_string()], collect_strings);

        // Numbers come from the text, because parsing rounds them and does not find those in a SQL statement.
        let numbers = tokenize(&text).filter(|token| token.starts_with(|c: char| c.is_ascii_digit()));
        values.extend(numbers.map(str::to_owned));

        let leading_bytes = &payload[..payload.len().min(ENCODED_BYTES)];
        values.extend(binary_encodings(leading_bytes));

        let mut words = HashSet::new();
        for value in &values {
            words.extend(tokenize(&decode_escapes(value)).filter_map(comparison_key));
        }
        Self { words, lowercase_values: values.iter().map(|value| value.to_lowercase()).collect() }
    }

    /// Whether a value contains all of `text`, in any case.
    pub(super) fn any_value_contains(&self, text: &str) -> bool {
        let text = text.to_lowercase();
        self.lowercase_values.iter().any(|value| value.contains(&text))
    }

    /// Replaces each run of payload words in `error` with one mask.
    pub(super) fn mask(&self, error: &str) -> String {
        let mut masked_error = String::new();
        // Set during a run of payload words.
        let mut mask_end = None;
        let mut is_changed = false;

        for token in tokenize(&decode_escapes(error)) {
            let is_payload_word = comparison_key(token).map(|word| self.words.contains(&word));
            match is_payload_word {
                Some(true) => {
                    match mask_end {
                        // The run continues, so its mask also covers the separators before this word.
                        Some(end) => masked_error.truncate(end),
                        None => masked_error.push_str(MASK),
                    }
                    mask_end = Some(masked_error.len());
                    is_changed = true;
                    continue;
                }
                Some(false) => mask_end = None,
                // A token that is too short to compare, such as a space, does not end a run.
                None => {}
            }
            masked_error.push_str(token);
        }

        if is_changed { masked_error } else { error.to_owned() }
    }
}

/// The strings of a JSON value, at any depth. From a SQL statement, only the literals are taken.
fn collect_strings(value: Value) -> Vec<String> {
    let strings_of_member = |(name, value): (String, Value)| match value {
        // Every second part is between quotes.
        Value::String(sql) if name == "sql" => sql.split('\'').skip(1).step_by(2).map(str::to_owned).collect(),
        value => collect_strings(value),
    };

    match value {
        Value::Object(members) => members.into_iter().flat_map(strings_of_member).collect(),
        Value::Array(items) => items.into_iter().flat_map(collect_strings).collect(),
        Value::String(text) => vec![text],
        _ => Vec::new(),
    }
}

/// The forms in which a destination may quote binary data: Base64 in both alphabets, and hexadecimal.
fn binary_encodings(bytes: &[u8]) -> [String; 4] {
    let nibbles = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    let hex: String = nibbles.filter_map(|nibble| char::from_digit(nibble.into(), 16)).collect();
    [BASE64_STANDARD.encode(bytes), BASE64_URL_SAFE.encode(bytes), format!("0x{hex}"), hex]
}

/// Splits `text` into words and single other characters. Ideographic scripts have no spaces between words, so each of
/// their characters is a token.
fn tokenize(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let first_char = text.chars().next()?;
        let word_len = text.find(|c: char| !c.is_alphanumeric() || c >= FIRST_IDEOGRAPH).unwrap_or(text.len());

        let (token, remaining_text) = text.split_at(word_len.max(first_char.len_utf8()));
        text = remaining_text;
        Some(token)
    })
}

/// The lower-case prefix by which a word is compared; `None` if the token is too short to be masked.
fn comparison_key(token: &str) -> Option<String> {
    (token.len() >= WORD_BYTES_MIN).then(|| token.chars().flat_map(char::to_lowercase).take(PREFIX_CHARS).collect())
}

fn decode_escapes(text: &str) -> String {
    let mut input = text.as_bytes();
    let mut output = Vec::with_capacity(text.len());

    while let Some(first_byte) = input.first() {
        if let Some((escape_len, decoded_bytes)) = parse_escape(input) {
            output.extend(decoded_bytes);
            input = &input[escape_len..];
        } else {
            output.push(*first_byte);
            input = &input[1..];
        }
    }

    String::from_utf8_lossy(&output).into_owned()
}

/// The length and the value of the escape at the start of `text`: of JSON, a string or bytes literal, HTML or a URL.
fn parse_escape(text: &[u8]) -> Option<(usize, Vec<u8>)> {
    let parse_number = |digits: &[u8], radix| u32::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok();
    let parse_hex_byte = |digits: &[u8]| Some(vec![u8::try_from(parse_number(digits, 16)?).ok()?]);
    let encode_utf8 =
        |code_point| char::from_u32(code_point).unwrap_or(char::REPLACEMENT_CHARACTER).to_string().into_bytes();

    match text {
        // Whitespace only separates words, so a space stands for every kind.
        [b'\\', b'n' | b'r' | b't', ..] => Some((2, vec![b' '])),
        [b'\\', b'x', tail @ ..] => Some((4, parse_hex_byte(tail.get(..2)?)?)),
        [b'\\', b'u', tail @ ..] => Some((6, encode_utf8(parse_number(tail.get(..4)?, 16)?))),
        [b'%', tail @ ..] => Some((3, parse_hex_byte(tail.get(..2)?)?)),
        [b'&', b'#', tail @ ..] => {
            let max_tail_len = 8;
            let semicolon_index = tail.iter().take(max_tail_len).position(|byte| *byte == b';')?;
            let digits = &tail[..semicolon_index];
            let code_point = digits
                .strip_prefix(b"x")
                .map_or_else(|| parse_number(digits, 10), |digits| parse_number(digits, 16))?;
            let delimiter_count = 3;
            Some((digits.len() + delimiter_count, encode_utf8(code_point)))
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
