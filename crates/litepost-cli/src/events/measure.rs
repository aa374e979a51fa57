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

/// Finds the depth, the number of top-level fields and a lower bound for the serialised size of `json` in one pass.
pub(super) fn measure(json: &str) -> JsonMeasurements {
    let mut measurements = JsonMeasurements::default();
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut in_number = false;

    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        // A number counts as one byte, and white space outside strings as none.
        let is_number_byte = !in_string && matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E');
        let is_uncounted = (is_number_byte && in_number) || (!in_string && byte.is_ascii_whitespace());
        measurements.bytes_min += usize::from(!is_uncounted);
        in_number = is_number_byte;

        match byte {
            // Skips the escaped character, and the four digits after `\u`.
            b'\\' => _ = bytes.next().filter(|escape| *escape == b'u').and_then(|_| bytes.nth(3)),
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            b':' if depth == 1 => measurements.fields += 1,
            _ => {}
        }
        measurements.depth = measurements.depth.max(depth);
    }
    measurements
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
