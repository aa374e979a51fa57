//! Primary keys as text, for the log and for copy positions.
//!
//! A key is its values joined by commas. An integer is decimal; any other value starts with a letter that names its type.
//! Triggers prefer a form that is cheaper to parse: the result of `typeof()`, followed by that of `hex()`.
//! Invariant: the text is ASCII and decodes to exactly the stored values or not at all, whichever SQLite version wrote it.

use rusqlite::Connection;

use crate::Error;
use crate::table::{RowIdentity, RowKey, SourceValue, Table};

/// How a database stores text, which is what `hex()` shows.
#[derive(Clone, Copy, Debug)]
pub(super) struct TextEncoding(char);

impl TextEncoding {
    /// Reads the database's encoding, as the letter that tags text values in a key.
    pub(super) fn read(connection: &Connection) -> Result<Self, Error> {
        let encoding_name: String = connection.query_row("PRAGMA main.encoding", [], |row| row.get(0))?;
        Ok(Self(match encoding_name.as_str() {
            "UTF-16le" => 'l',
            "UTF-16be" => 'm',
            _ => 't',
        }))
    }
}

/// SQL for the encoded key of a row of `table`. `row_prefix` is `NEW.`, `OLD.` or empty.
pub(super) fn encoded_key_sql(table: &Table, row_prefix: &str, TextEncoding(text_tag): TextEncoding) -> String {
    let encode_column = |column_index: &usize| {
        let value = format!("{row_prefix}{}", table.column_sql_name(*column_index));
        let column = &table.columns[*column_index];
        if is_rowid(table) {
            return value;
        }

        // This short form is cheaper to parse, but it rounds floats and does not name the text's encoding.
        let is_utf8 = text_tag == 't';
        if is_utf8 && !may_hold_floats(&column.declared) {
            return format!("typeof({value})||hex({value})");
        }

        // In the long form, every value but an integer starts with a letter for its type.
        let number_cases = if has_text_affinity(&column.declared) {
            String::new()
        } else {
            format!("WHEN 'integer' THEN {value} WHEN 'real' THEN 'r' || {} ", exact_float_sql(&value))
        };
        format!(
            "CASE typeof({value}) {number_cases}WHEN 'text' THEN '{text_tag}' || hex({value}) \
             WHEN 'blob' THEN 'b' || hex({value}) ELSE 'n' END"
        )
    };
    table.key.iter().map(encode_column).collect::<Vec<_>>().join("||','||")
}

/// Whether the key is the rowid, with or without an alias.
pub(crate) fn is_rowid(table: &Table) -> bool {
    table.key_is_rowid || matches!(table.identity, RowIdentity::Rowid(_))
}

/// Whether floats are to be expected in a column of this type. In any other column `hex()` rounds a float. Such a key
/// does not decode, and its table is copied again.
fn may_hold_floats(declared_type: &str) -> bool {
    let declared_type = declared_type.to_ascii_uppercase();
    !["INT", "CHAR", "CLOB", "TEXT", "BLOB", "UUID", "GUID", "BOOL"].iter().any(|word| declared_type.contains(word))
}

/// Whether a column of this type converts numbers to text.
fn has_text_affinity(declared_type: &str) -> bool {
    let declared_type = declared_type.to_ascii_uppercase();
    !declared_type.contains("INT") && ["CHAR", "CLOB", "TEXT"].iter().any(|word| declared_type.contains(word))
}

/// SQL for a float as `MANTISSApEXPONENT`, in base 2. SQLite's decimal output is not exact on every version and
/// platform; scaling by powers of two is. ALTER TABLE cannot resolve a column inside the recursion, so none is there.
fn exact_float_sql(value: &str) -> String {
    // The query tries the exponents `litepost_e` in steps of 8, until the scaled value is a whole number that fits in
    // 64 bits. `litepost_f` is the square root of the scale, which itself could overflow.
    // 9e18 is just below 2^63, and 1080 covers the smallest float, 2^-1074. Only an infinity finds no exponent.
    let scaled =
        format!("iif(abs({value}) < 9e18, {value} * litepost_f * litepost_f, {value} / litepost_f / litepost_f)");
    format!(
        "coalesce((WITH RECURSIVE litepost_scale (litepost_e, litepost_f) AS (SELECT 0, 1.0 UNION ALL \
         SELECT litepost_e + 8, litepost_f * 16 FROM litepost_scale WHERE litepost_e < 1080) \
         SELECT CAST({scaled} AS INTEGER) || iif(abs({value}) < 9e18, 'p-', 'p') || litepost_e FROM litepost_scale \
         WHERE abs({scaled}) < 9e18 AND {scaled} = CAST({scaled} AS INTEGER) LIMIT 1), iif({value} > 0, 'inf', '-inf'))"
    )
}

/// The text of `key`. Equal keys have equal texts.
pub(super) fn encode(key: &[SourceValue]) -> String {
    let encode_value = |value: &SourceValue| match value {
        SourceValue::Null => "n".to_owned(),
        SourceValue::Integer(number) => number.to_string(),
        // Adding zero removes the sign of a negative zero, which a trigger cannot see.
        SourceValue::Real(number) => format!("r{:e}", number + 0.0),
        SourceValue::Text(bytes) => format!("t{}", hex::encode_upper(bytes)),
        SourceValue::Blob(bytes) => format!("b{}", hex::encode_upper(bytes)),
    };
    key.iter().map(encode_value).collect::<Vec<_>>().join(",")
}

/// Reads what [`encode`] or a trigger wrote.
pub(super) fn decode(text: &str) -> Option<RowKey> {
    text.split(',').map(decode_value).collect()
}

/// Decodes one value of a key; `None` if it is malformed or not exact.
fn decode_value(text: &str) -> Option<SourceValue> {
    // The short form of the triggers: the result of `typeof()`, followed by that of `hex()`.
    let (type_name, digits) = text.split_at(text.find(|c: char| !c.is_ascii_lowercase()).unwrap_or(text.len()));
    let decode_hex = || hex::decode(digits).ok();
    match type_name {
        "null" => return Some(SourceValue::Null),
        "integer" => return String::from_utf8(decode_hex()?).ok()?.parse().ok().map(SourceValue::Integer),
        "text" => return decode_hex().map(SourceValue::Text),
        "blob" => return decode_hex().map(SourceValue::Blob),
        // `hex()` has rounded it.
        "real" => return None,
        _ => {}
    }

    // The long form: a decimal integer, or a letter for the type and then the value.
    Some(match text.split_at_checked(1)? {
        ("n", "") => SourceValue::Null,
        ("r", number) => SourceValue::Real(decode_real(number)?),
        ("b", digits) => SourceValue::Blob(hex::decode(digits).ok()?),
        ("t", digits) => SourceValue::Text(hex::decode(digits).ok()?),
        // Text from a UTF-16 database, little-endian or big-endian.
        ("l", digits) => SourceValue::Text(from_utf16(&hex::decode(digits).ok()?, u16::from_le_bytes)),
        ("m", digits) => SourceValue::Text(from_utf16(&hex::decode(digits).ok()?, u16::from_be_bytes)),
        _ => SourceValue::Integer(text.parse().ok()?),
    })
}

/// Parses a decimal float, or `MANTISSApEXPONENT` with a binary exponent that is a multiple of 8.
fn decode_real(text: &str) -> Option<f64> {
    let Some((mantissa, exponent)) = text.split_once('p') else { return text.parse().ok() };
    let exponent: i16 = exponent.parse().ok()?;
    let factor = if exponent < 0 { 1.0 / 256.0 } else { 256.0 };
    // In steps, because the whole power may be out of range when the result is not.
    Some((0..exponent.unsigned_abs() / 8).fold(mantissa.parse().ok()?, |number: f64, _| number * factor))
}

fn from_utf16(bytes: &[u8], decode_unit: fn([u8; 2]) -> u16) -> Vec<u8> {
    let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().map(|pair| decode_unit([pair[0], pair[1]])).collect();
    String::from_utf16_lossy(&units).into_bytes()
}

/// `key` as SQL literals, for messages.
pub(super) fn describe(key: &[SourceValue]) -> String {
    let literal = |value: &SourceValue| match value {
        SourceValue::Null => "NULL".to_owned(),
        SourceValue::Integer(number) => number.to_string(),
        SourceValue::Real(number) => format!("{number:?}"),
        SourceValue::Text(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) if !text.contains(char::is_control) => crate::catalog::literal(text),
            _ => format!("CAST(x'{}' AS TEXT)", hex::encode_upper(bytes)),
        },
        SourceValue::Blob(bytes) => format!("x'{}'", hex::encode_upper(bytes)),
    };
    let literals = key.iter().map(literal).collect::<Vec<_>>().join(", ");
    if key.len() == 1 { literals } else { format!("({literals})") }
}
