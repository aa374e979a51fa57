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
const UNAVAILABLE_PLACEHOLDER: &str = "__debezium_unavailable_value";

/// Whether a BLOB payload that begins with `prefix` is a captured change.
#[must_use]
#[inline]
pub fn is_change(prefix: &[u8]) -> bool {
    ChangeFieldReader::after_magic(prefix).is_some()
}

/// Renders a BLOB payload as JSON in Debezium's envelope. Returns `None` unless it is a well-formed captured change.
#[must_use]
pub fn render(payload: &[u8]) -> Option<String> {
    let mut reader = ChangeFieldReader::after_magic(payload)?;
    // Debezium's codes: `c` is a create, `r` a snapshot read, `u` an update, `d` a delete and `m` a message.
    let op = reader.read_field()?;
    let time_ms = reader.read_field()?;
    let seq = reader.read_field()?;
    let source_members = reader.read_field()?;

    let mut json = String::with_capacity(2 * payload.len());
    if op == "m" {
        let message_members = reader.read_field()?;
        json.extend(["{\"before\":null,\"after\":null,\"message\":{", &*message_members, "}"]);
    } else {
        let column_count: usize = reader.read_field()?.parse().ok()?;
        let column_names = (0..column_count).map(|_| reader.read_field()).collect::<Option<Vec<_>>>()?;

        let has_old_row = op != "c" && op != "r";
        let has_new_row = op != "d";
        for (member_prefix, has_row) in [("{\"before\":", has_old_row), (",\"after\":", has_new_row)] {
            json.push_str(member_prefix);
            if has_row {
                reader.render_row(&column_names, &mut json)?;
            } else {
                json.push_str("null");
            }
        }
    }

    json.extend([",\"source\":{\"version\":\"1\",\"connector\":\"sqlite\",", &*source_members]);
    json.push_str(if op == "r" { ",\"snapshot\":\"incremental\"" } else { ",\"snapshot\":\"false\"" });
    json.extend([",\"ts_ms\":", &*time_ms, ",\"seq\":", &*seq, "},\"op\":\"", &*op, "\",\"ts_ms\":", &*time_ms, "}"]);

    reader.unread_bytes.is_empty().then_some(json)
}

#[derive(Clone, Copy)]
enum TextEncoding {
    Utf8,
    Utf16(fn([u8; 2]) -> u16),
}

struct ChangeFieldReader<'a> {
    unread_bytes: &'a [u8],
    encoding: TextEncoding,
}

impl<'a> ChangeFieldReader<'a> {
    /// Detects the text encoding, and returns a reader of the fields after [`MAGIC`]; `None` if that prefix is missing.
    #[inline]
    fn after_magic(payload: &'a [u8]) -> Option<Self> {
        let (encoding, magic_length) = match payload {
            [b'l', b'i', ..] => (TextEncoding::Utf8, MAGIC.len()),
            [b'l', 0, ..] => (TextEncoding::Utf16(u16::from_le_bytes), MAGIC_BYTES_MAX),
            [0, b'l', ..] => (TextEncoding::Utf16(u16::from_be_bytes), MAGIC_BYTES_MAX),
            _ => return None,
        };

        let (magic, unread_bytes) = payload.split_at_checked(magic_length)?;
        let reader = Self { unread_bytes, encoding };
        (reader.decode_text(magic)? == MAGIC).then_some(reader)
    }

    fn decode_text(&self, bytes: &'a [u8]) -> Option<Cow<'a, str>> {
        match self.encoding {
            TextEncoding::Utf8 => std::str::from_utf8(bytes).ok().map(Cow::Borrowed),
            TextEncoding::Utf16(decode_unit) => {
                let (byte_pairs, []) = bytes.as_chunks::<2>() else { return None };
                let code_units = byte_pairs.iter().copied().map(decode_unit);
                char::decode_utf16(code_units).collect::<Result<String, _>>().ok().map(Cow::Owned)
            }
        }
    }

    fn take_bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, unread_bytes) = self.unread_bytes.split_at_checked(length)?;
        self.unread_bytes = unread_bytes;
        Some(bytes)
    }

    /// Reads the text up to the next `;`, and consumes that terminator.
    fn read_field(&mut self) -> Option<Cow<'a, str>> {
        let (unit_count, bytes_per_unit) = match self.encoding {
            TextEncoding::Utf8 => (self.unread_bytes.iter().position(|byte| *byte == b';')?, 1),
            TextEncoding::Utf16(decode_unit) => {
                let (byte_pairs, _) = self.unread_bytes.as_chunks::<2>();
                (byte_pairs.iter().position(|pair| decode_unit(*pair) == u16::from(b';'))?, 2)
            }
        };

        let field = self.take_bytes(unit_count * bytes_per_unit)?;
        let _terminator = self.take_bytes(bytes_per_unit)?;
        self.decode_text(field)
    }

    /// Reads one value per column, and appends the row to `json` as an object. The names are already JSON strings.
    fn render_row(&mut self, column_names: &[Cow<'_, str>], json: &mut String) -> Option<()> {
        json.push('{');
        for (index, name) in column_names.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            json.extend([separator, &**name, ":"]);
            self.render_value(json)?;
        }
        json.push('}');
        Some(())
    }

    /// Reads a column's value, whose first character is a type tag, and appends it to `json`. `None` if it is
    /// malformed.
    fn render_value(&mut self, json: &mut String) -> Option<()> {
        let field = self.read_field()?;

        match field.split_at_checked(1)? {
            ("n", "") => json.push_str("null"),
            // A text (`u`) or a BLOB (`U`) that was too large to store.
            ("u", "") => json.extend(["\"", UNAVAILABLE_PLACEHOLDER, "\""]),
            ("U", "") => json.extend(["\"", BASE64.encode(UNAVAILABLE_PLACEHOLDER).as_str(), "\""]),
            ("?", digit) => json.push_str(if digit == "0" { "false" } else { "true" }),
            ("i", digits) => json.push_str(digits),
            ("r", "Inf" | "+Inf") => json.push_str("\"Infinity\""),
            ("r", "-Inf") => json.push_str("\"-Infinity\""),
            ("r", digits) => json.push_str(&serde_json::to_string(&digits.parse::<f64>().ok()?).ok()?),
            ("b", digits) => json.extend(["\"", BASE64.encode(hex::decode(digits).ok()?).as_str(), "\""]),
            ("t", length) => {
                let bytes = self.take_bytes(length.parse().ok()?)?;
                match self.decode_text(bytes) {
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
