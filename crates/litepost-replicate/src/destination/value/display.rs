//! Formats the keys of rows for messages.

use crate::catalog;
use crate::destination::dialect::cut;
use crate::table::SourceValue;

/// A key for a message, as SQL literals. Long values are cut.
pub(in crate::destination) fn show_key<'a>(values: impl Iterator<Item = &'a SourceValue>) -> String {
    const SHOWN_MAX: usize = 100;
    let more = |bytes: &[u8]| if bytes.len() > SHOWN_MAX { "…" } else { "" };
    let mut parts: Vec<String> = values
        .map(|value| match value {
            SourceValue::Null => "NULL".into(),
            SourceValue::Integer(number) => number.to_string(),
            SourceValue::Real(number) => format!("{number:?}"),
            SourceValue::Text(bytes) => {
                let text = String::from_utf8_lossy(bytes);
                catalog::literal(&cut(&text, SHOWN_MAX).replace(char::is_control, "\u{fffd}")) + more(bytes)
            }
            SourceValue::Blob(bytes) => {
                format!("x'{}'{}", hex::encode(&bytes[..bytes.len().min(SHOWN_MAX)]), more(bytes))
            }
        })
        .collect();
    if parts.len() == 1 { parts.remove(0) } else { format!("({})", parts.join(", ")) }
}
