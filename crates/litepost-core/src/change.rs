//! Renders a captured row change as JSON in Debezium's envelope.
//!
//! SQLite's JSON functions round floats and refuse BLOBs, so triggers store a BLOB of fields that each end in `;`, in
//! the text encoding of the database:
//!
//! - [`MAGIC`], the operation (`c`, `r`, `u`, `d` or `m`), the time, the position, and JSON members for `source`;
//! - for `m`, the JSON members of `message`;
//! - otherwise the number of columns, their names as JSON strings, the old row (`u`, `d`) and the new row (`c`, `r`, `u`).
//!
//! A value is `n` (NULL), `i` or `r` and a number, `?0` or `?1` (a boolean), `b` and hex digits, `u` or `U` (a text or
//! BLOB that is too large to store), or `t` and a length in bytes, after which comes the text.
//!
//! Invariant: the JSON depends on the stored bytes alone. Ledgers hash it, so changing the JSON of any stored payload
//! needs a new [`MAGIC`].

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

/// The first field of a captured change.
pub const MAGIC: &str = "litepost-change-1;";

/// How many bytes at the start of a payload [`is_change`] needs.
pub const MAGIC_BYTES_MAX: usize = 2 * MAGIC.len();

/// Debezium's placeholder for a value that the source did not provide.
const UNAVAILABLE: &str = "__debezium_unavailable_value";

/// Whether a BLOB payload that begins with `start` is a captured change.
#[must_use]
#[inline]
pub fn is_change(start: &[u8]) -> bool {
    ChangeFieldReader::after_magic(start).is_some()
}

/// The JSON for a BLOB payload; `None` unless it is a well-formed captured change.
#[must_use]
pub fn render(stored: &[u8]) -> Option<String> {
    let mut fields = ChangeFieldReader::after_magic(stored)?;
    let (op, time, seq, source) = (fields.next()?, fields.next()?, fields.next()?, fields.next()?);
    let mut json = String::with_capacity(2 * stored.len());
    if op == "m" {
        json.extend(["{\"before\":null,\"after\":null,\"message\":{", &*fields.next()?, "}"]);
    } else {
        let count: usize = fields.next()?.parse().ok()?;
        let names = (0..count).map(|_| fields.next()).collect::<Option<Vec<_>>>()?;
        for (member, is_present) in [("{\"before\":", op != "c" && op != "r"), (",\"after\":", op != "d")] {
            json.push_str(member);
            if is_present {
                fields.row(&names, &mut json)?;
            } else {
                json.push_str("null");
            }
        }
    }
    json.extend([",\"source\":{\"version\":\"1\",\"connector\":\"sqlite\",", &*source]);
    json.push_str(if op == "r" { ",\"snapshot\":\"incremental\"" } else { ",\"snapshot\":\"false\"" });
    json.extend([",\"ts_ms\":", &*time, ",\"seq\":", &*seq, "},\"op\":\"", &*op, "\",\"ts_ms\":", &*time, "}"]);
    fields.rest.is_empty().then_some(json)
}

#[derive(Clone, Copy)]
enum TextEncoding {
    Utf8,
    Utf16(fn([u8; 2]) -> u16),
}

struct ChangeFieldReader<'a> {
    rest: &'a [u8],
    encoding: TextEncoding,
}

impl<'a> ChangeFieldReader<'a> {
    #[inline]
    fn after_magic(stored: &'a [u8]) -> Option<Self> {
        let (encoding, length) = match stored {
            [b'l', b'i', ..] => (TextEncoding::Utf8, MAGIC.len()),
            [b'l', 0, ..] => (TextEncoding::Utf16(u16::from_le_bytes), MAGIC_BYTES_MAX),
            [0, b'l', ..] => (TextEncoding::Utf16(u16::from_be_bytes), MAGIC_BYTES_MAX),
            _ => return None,
        };
        let (magic, rest) = stored.split_at_checked(length)?;
        let fields = Self { rest, encoding };
        (fields.decode(magic)? == MAGIC).then_some(fields)
    }

    fn decode(&self, bytes: &'a [u8]) -> Option<Cow<'a, str>> {
        match self.encoding {
            TextEncoding::Utf8 => std::str::from_utf8(bytes).ok().map(Cow::Borrowed),
            TextEncoding::Utf16(unit) => {
                let (pairs, []) = bytes.as_chunks::<2>() else { return None };
                char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>().ok().map(Cow::Owned)
            }
        }
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }

    fn next(&mut self) -> Option<Cow<'a, str>> {
        let (units, width) = match self.encoding {
            TextEncoding::Utf8 => (self.rest.iter().position(|byte| *byte == b';')?, 1),
            TextEncoding::Utf16(unit) => {
                (self.rest.as_chunks::<2>().0.iter().position(|pair| unit(*pair) == u16::from(b';'))?, 2)
            }
        };
        let field = self.take(units * width)?;
        self.take(width)?;
        self.decode(field)
    }

    fn row(&mut self, names: &[Cow<'_, str>], json: &mut String) -> Option<()> {
        json.push('{');
        for (at, name) in names.iter().enumerate() {
            json.extend([if at == 0 { "" } else { "," }, &**name, ":"]);
            self.value(json)?;
        }
        json.push('}');
        Some(())
    }

    fn value(&mut self, json: &mut String) -> Option<()> {
        let field = self.next()?;
        match field.split_at_checked(1)? {
            ("n", "") => json.push_str("null"),
            ("u", "") => json.extend(["\"", UNAVAILABLE, "\""]),
            ("U", "") => json.extend(["\"", BASE64.encode(UNAVAILABLE).as_str(), "\""]),
            ("?", digit) => json.push_str(if digit == "0" { "false" } else { "true" }),
            ("i", digits) => json.push_str(digits),
            ("r", "Inf" | "+Inf") => json.push_str("\"Infinity\""),
            ("r", "-Inf") => json.push_str("\"-Infinity\""),
            ("r", digits) => json.push_str(&serde_json::to_string(&digits.parse::<f64>().ok()?).ok()?),
            ("b", digits) => json.extend(["\"", BASE64.encode(hex::decode(digits).ok()?).as_str(), "\""]),
            ("t", length) => {
                let bytes = self.take(length.parse().ok()?)?;
                match self.decode(bytes) {
                    Some(text) => json.push_str(&serde_json::to_string(&*text).ok()?),
                    // No JSON string can hold these bytes.
                    None => json.extend(["{\"$blob\":\"", BASE64.encode(bytes).as_str(), "\"}"]),
                }
            }
            _ => return None,
        }
        Some(())
    }
}
