//! Measures JSON text without parsing it, because a parsed document can be many times larger than its text.

/// What one pass over the text finds.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct JsonMeasurements {
    /// The deepest nesting.
    pub(super) depth: usize,
    /// The members of the outermost object.
    pub(super) fields: usize,
    /// A lower bound for the size of the document when it is serialised again: an escape or a number counts as one byte, and
    /// white space outside strings as none.
    pub(super) bytes_min: usize,
}

pub(super) fn measure(json: &str) -> JsonMeasurements {
    let mut found = JsonMeasurements::default();
    let (mut depth, mut in_string, mut in_number) = (0_usize, false, false);
    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        let is_digit = !in_string && matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E');
        let is_free = is_digit && in_number || !in_string && byte.is_ascii_whitespace();
        found.bytes_min += usize::from(!is_free);
        in_number = is_digit;
        match byte {
            b'\\' => _ = bytes.next().filter(|escape| *escape == b'u').and_then(|_| bytes.nth(3)),
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            b':' if depth == 1 => found.fields += 1,
            _ => {}
        }
        found.depth = found.depth.max(depth);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_is_never_above_that_of_the_stored_form() {
        let text = r#"{ "a\"[:" : [ 1.000000, true, {"b": "\u0041 \/"} ], "c": null }"#;
        let stored = serde_json::from_str::<serde_json::Value>(text).unwrap().to_string();
        assert_eq!(measure(text), JsonMeasurements { depth: 3, fields: 2, bytes_min: stored.len() - 3 });
    }
}
