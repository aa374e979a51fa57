//! Formats the keys of rows for messages.

use crate::catalog;
use crate::destination::dialect::truncate_to_bytes;
use crate::table::SourceValue;

/// A key for a message, as SQL literals. Long values are cut.
pub(in crate::destination) fn display_values<'a>(values: impl Iterator<Item = &'a SourceValue>) -> String {
    const MAX_DISPLAY_BYTES: usize = 100;
    let ellipsis = |bytes: &[u8]| if bytes.len() > MAX_DISPLAY_BYTES { "…" } else { "" };

    let mut parts: Vec<String> = values
        .map(|value| match value {
            SourceValue::Null => "NULL".into(),
            SourceValue::Integer(number) => number.to_string(),
            SourceValue::Real(number) => format!("{number:?}"),
            SourceValue::Text(bytes) => {
                let text = String::from_utf8_lossy(bytes);
                catalog::literal(&truncate_to_bytes(&text, MAX_DISPLAY_BYTES).replace(char::is_control, "\u{fffd}"))
                    + ellipsis(bytes)
            }
            SourceValue::Blob(bytes) => {
                format!("x'{}'{}", hex::encode(&bytes[..bytes.len().min(MAX_DISPLAY_BYTES)]), ellipsis(bytes))
            }
        })
        .collect();
    if parts.len() == 1 { parts.remove(0) } else { format!("({})", parts.join(", ")) }
}
