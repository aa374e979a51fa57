//! Finds where a destination's error quotes an event's payload.
//!
//! Destinations reformat what they echo, so both texts are compared without escapes, quotes, spaces and case, and with `=` and `=>` as `:`.

use std::collections::{BTreeMap, HashSet};

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, Engine as _};
use serde_json::Value;
use serde_json::value::RawValue;

/// A shorter payload is not looked for, because it would match by chance.
const BYTES_MIN: usize = 4;
/// A quotation is recognised by this many bytes, because the error may contain only the payload's beginning.
const PREFIX_BYTES: usize = 12;
/// A member of a JSON object is recognised by its name and this much of its value.
const VALUE_BYTES: usize = 4;
/// Outside its object, a shorter member or value would match by chance.
const LONE_MEMBER_BYTES_MIN: usize = 8;
const ENTITIES: [(&str, u8); 5] =
    [("&quot;", b'"'), ("&apos;", b'\''), ("&amp;", b'&'), ("&lt;", b'<'), ("&gt;", b'>')];

/// Cuts `error` where it begins to quote `payload`. The rest may be a shortened or reformatted quotation.
pub(super) fn without_payload(error: &str, payload: &[u8]) -> String {
    let start = |text: &[u8], length: usize| content(text).map(|(_, byte)| byte).take(length).collect::<Vec<u8>>();
    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(payload).unwrap_or_default();
    let mut starts = HashSet::from([start(payload, PREFIX_BYTES)]);
    // An echoed object may begin with any of its members. An excerpt, a form or another language's map has no brace before it.
    for (name, value) in members {
        let value = start(value.get().as_bytes(), VALUE_BYTES);
        let member = [&start(format!("{name}:").as_bytes(), usize::MAX)[..], &value].concat();
        starts.insert([b"{", &member[..]].concat());
        starts.extend((!value.is_empty() && member.len() >= LONE_MEMBER_BYTES_MIN).then_some(member));
    }
    let mut lone = values(payload);
    let literals = statement_literals(payload);
    // With its quotes, even a short literal does not match by chance.
    let quoted = literals.iter().filter_map(|literal| error.find(&format!("'{literal}'"))).min();
    lone.extend(literals);
    lone.extend(encodings(payload));
    let lone = lone.iter().map(|text| start(text.as_bytes(), PREFIX_BYTES));
    starts.extend(lone.filter(|text| text.len() >= LONE_MEMBER_BYTES_MIN));
    let lengths: HashSet<usize> = starts.iter().map(Vec::len).filter(|length| *length >= BYTES_MIN).collect();

    let (offsets, text): (Vec<usize>, Vec<u8>) = content(error.as_bytes()).unzip();
    let is_quotation = |at: &usize| lengths.iter().filter_map(|n| text.get(*at..at + n)).any(|s| starts.contains(s));
    match (0..text.len()).find(is_quotation).map(|at| offsets[at]).into_iter().chain(quoted).min() {
        Some(at) => format!("{}[payload]", String::from_utf8_lossy(&error.as_bytes()[..at])),
        None => error.to_owned(),
    }
}

/// The strings and numbers of a JSON payload, at any depth.
fn values(payload: &[u8]) -> Vec<String> {
    let (mut left, mut found) = (vec![serde_json::from_slice(payload).unwrap_or(Value::Null)], Vec::new());
    while let Some(value) = left.pop() {
        match value {
            Value::Object(members) => left.extend(members.into_values()),
            Value::Array(items) => left.extend(items),
            Value::String(text) => found.push(text),
            other => found.push(other.to_string()),
        }
    }
    found
}

/// The strings and numbers in the text of a statement event.
fn statement_literals(payload: &[u8]) -> Vec<String> {
    let statement = serde_json::from_slice(payload).unwrap_or(Value::Null);
    let sql = statement["sql"].as_str().unwrap_or_default();
    let (strings, numbers) = (sql.split('\'').skip(1).step_by(2), sql.split(|c: char| !c.is_ascii_digit()));
    strings.chain(numbers).filter(|literal| !literal.is_empty()).map(str::to_owned).collect()
}

/// The beginning of the payload in Base64 and in hexadecimal.
fn encodings(payload: &[u8]) -> [String; 3] {
    let first = &payload[..payload.len().min(PREFIX_BYTES)];
    let digits = first.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    let hex = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
    [BASE64_STANDARD.encode(first), BASE64_URL_SAFE.encode(first), hex]
}

/// The significant bytes of `text`, each with the offset of its spelling.
fn content(text: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    let mut at = 0;
    let spellings = std::iter::from_fn(move || {
        let (offset, first) = (at, *text.get(at)?);
        let (length, bytes) = unescape(&text[at..]).unwrap_or_else(|| (1, vec![first]));
        at += length;
        Some(bytes.into_iter().map(move |byte| (offset, if byte == b'=' { b':' } else { byte.to_ascii_lowercase() })))
    });
    spellings.flatten().filter(|(_, byte)| !byte.is_ascii_whitespace() && !b"\"'\\+>".contains(byte))
}

/// The length and the value of the escape at the start of `text`: of JSON, a string or bytes literal, HTML or a URL.
fn unescape(text: &[u8]) -> Option<(usize, Vec<u8>)> {
    let number = |digits: &[u8], radix| u32::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok();
    let byte = |digits: &[u8]| Some(vec![u8::try_from(number(digits, 16)?).ok()?]);
    let utf8 = |code| char::from_u32(code).map(|c| c.to_string().into_bytes());
    match text {
        [b'\\', b'n' | b'r' | b't', ..] => Some((2, Vec::new())),
        [b'\\', b'x', rest @ ..] => Some((4, byte(rest.get(..2)?)?)),
        [b'\\', b'u', rest @ ..] => {
            let first = u16::try_from(number(rest.get(..4)?, 16)?).ok()?;
            let second =
                rest[4..].strip_prefix(b"\\u").and_then(|rest| u16::try_from(number(rest.get(..4)?, 16)?).ok());
            let decoded = char::decode_utf16([first].into_iter().chain(second)).next()?.ok()?;
            Some((6 * decoded.len_utf16(), decoded.to_string().into_bytes()))
        }
        [b'%', rest @ ..] => Some((3, byte(rest.get(..2)?)?)),
        [b'&', b'#', rest @ ..] => {
            let digits = &rest[..rest.iter().take(8).position(|byte| *byte == b';')?];
            let code = digits.strip_prefix(b"x").map_or_else(|| number(digits, 10), |digits| number(digits, 16))?;
            Some((digits.len() + 3, utf8(code)?))
        }
        _ => {
            ENTITIES.iter().find(|(name, _)| text.starts_with(name.as_bytes())).map(|(name, c)| (name.len(), vec![*c]))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::without_payload;

    #[test]
    fn an_error_is_cut_where_it_quotes_the_payload() {
        let payload = br#"{"email":"ada@example.com"}"#;
        for (error, logged) in [
            (r#"422: bad {"email":"ada@example.com"}"#, "422: bad [payload]"),
            (r#"422: {"email":"ada@ex"#, "422: [payload]"),
            (r#"422: {"body":"{\"email\":\"ada@example.com\"}"}"#, r#"422: {"body":"[payload]"#),
            ("cannot {'email': 'ada@example.com'}", "cannot [payload]"),
            (r#"422: [{"input": {"email": "ada@example.com"}}]"#, r#"422: [{"input": [payload]"#),
            ("<pre>{&quot;email&quot;:&#34;ada@example.com&#x22;}</pre>", "<pre>[payload]"),
            ("302: /error?body=%7B%22email%22%3A+%22ada%40example.com", "302: /error?body=[payload]"),
            ("bad email=ada%40example.com", "bad [payload]"),
            (r#"bad {"email"=>"ada@example.com"}"#, "bad [payload]"),
            ("bad map[email:ada@example.com]", "bad map[[payload]"),
            (r#"near: , "email": "ada@example.com"}"#, r#"near: , "[payload]"#),
            ("Key (address)=(ada@example.com) already exists", "Key (address)=([payload]"),
            ("bad eyJlbWFpbCI6ImFkYUBleGFtcGxlLmNvbSJ9", "bad [payload]"),
            ("bad 0x7B22656D61696C223A22616461", "bad 0x[payload]"),
            ("422: email is invalid", "422: email is invalid"),
        ] {
            assert_eq!(without_payload(error, payload), logged);
        }
        assert_eq!(without_payload("HTTP 422", b"2"), "HTTP 422");
        assert_eq!(without_payload(r"bad b'\xff\x00card 4111'", b"\xff\x00card 4111"), "bad b'[payload]");
        for (payload, error, logged) in [
            (r#"{"name":"Ada","card":"41111"}"#, r#"400: { "card": "41111", "name": "Ada" }"#, "400: [payload]"),
            (r#"{"name":"Ada","card":"41111"}"#, r#"400: {"card": "is invalid"}"#, r#"400: {"card": "is invalid"}"#),
            (r#"{"\u0438":"\u0410da L"}"#, "bad {'и': 'Аda L'}", "bad [payload]"),
            (r#"{"и":"Аda L"}"#, r#"bad {"\u0438": "\u0410da L"}"#, "bad [payload]"),
            (r#"{"и":"Аda L"}"#, r#"bad b'{"\xd0\xb8":"\xd0\x90da L"}'"#, "bad b'[payload]"),
            ("{\"a\":\"\u{1f642} hello\"}", r#"bad {"a": "\ud83d\ude42 hello"}"#, "bad [payload]"),
            (r#"{"args":[{"card":4111111111111111}]}"#, "card 4111111111111111 declined", "card [payload]"),
            (r#"{"sql":"SELECT 1 'Ada'"}"#, r#"near "'Ada'": syntax error"#, r#"near "[payload]"#),
            (r#"{"sql":"SELECT 'ada@example.com'::int"}"#, r#"invalid: "ada@example.com""#, r#"invalid: "[payload]"#),
            (r#"{"sql":"SELECT 1 4111111111111111"}"#, r#"near "4111111111111111""#, r#"near "[payload]"#),
            (r#"{"sql":"SELECT 'Ada' FROM customers"}"#, "no such table: customers", "no such table: customers"),
            ("<p>Dear Ada</p>", "bad &lt;p&gt;Dear Ada&lt;/p&gt;", "bad [payload]"),
            ("Dear Ada,\nyour card", r"bad 'Dear Ada,\nyour card'", "bad '[payload]"),
        ] {
            assert_eq!(without_payload(error, payload.as_bytes()), logged);
        }
    }
}
