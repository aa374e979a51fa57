//! A URL whose path and query have placeholders.
//!
//! Invariants: a value changes neither the host nor anything outside its own path segment or parameter; no error repeats the URL, which
//! may be a secret.

use litepost_core::{EventRef, Rejection};
use percent_encoding::percent_decode_str;
use reqwest::Url;

use crate::shared::template::{EscapePolicy, NameRules, NameTemplate};

/// Everything but the unreserved characters of RFC 3986 is escaped.
static RULES: NameRules = NameRules {
    what: "URL",
    bytes_max: 32 << 10,
    plain: |c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | '~'),
    otherwise: EscapePolicy::Percent,
    check: |_| Ok(()),
};

/// In an HTTP URL, a backslash is a slash.
const SLASHES: [char; 2] = ['/', '\\'];

pub(super) struct UrlTemplate(NameTemplate);

impl UrlTemplate {
    /// `None` if `text` has no braces.
    pub(super) fn compile(text: &str) -> Result<Option<Self>, String> {
        let Some(first_brace) = text.find(['{', '}']) else { return Ok(None) };
        // URL parsers drop these, which could join two values into `..`.
        if text.contains(char::is_control) || text.trim() != text {
            return Err("must not contain control characters or surrounding spaces".into());
        }

        let after_scheme =
            text[..first_brace].split_once("://").map_or("", |(_, rest)| rest.trim_start_matches(SLASHES));
        let is_past_host = after_scheme.contains(['/', '?']);
        if !is_past_host || text.contains('#') {
            return Err("can have placeholders only in its path and query; write a literal brace as %7B or %7D".into());
        }

        let template = Self(NameTemplate::compile(text, &RULES).map_err(|error| error.message)?);
        let sample_url = template.with_every_value("x");
        let starts_with_hex_pair = |rest: &str| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 2;
        if has_dot_segment(&sample_url) || !sample_url.split('%').skip(1).all(starts_with_hex_pair) {
            return Err("must not have `.` or `..` in its path, nor an incomplete % escape".into());
        }
        Ok(Some(template))
    }

    pub(super) fn with_every_value(&self, value: &str) -> String {
        self.0.with_every_value(value)
    }

    pub(super) fn render(&self, event: &EventRef) -> Result<Url, Rejection> {
        let text = self.0.render(event)?;
        if has_dot_segment(&text) {
            return Err(Rejection::never("template", "a value of the event would be `.` or `..` in the URL's path"));
        }
        Url::parse(&text).map_err(|error| Rejection::never("template", format!("the event's URL is invalid: {error}")))
    }
}

/// Whether the URL's path has a segment `.` or `..`.
/// Such a segment is resolved even if it is escaped. Some servers ignore what follows a semicolon in it.
fn has_dot_segment(url: &str) -> bool {
    let before_query = url.split('?').next().unwrap_or_default();
    let mut segments = before_query.split(SLASHES).filter_map(|segment| segment.split(';').next());
    segments.any(|segment| matches!(&*percent_decode_str(segment).decode_utf8_lossy(), "." | ".."))
}

#[cfg(test)]
mod tests {
    use litepost_core::{Event, Seq};
    use proptest::prelude::*;

    use super::*;

    fn render(text: &str, key: &str) -> Result<Url, Rejection> {
        let event = Event { key: Some(key.into()), ..Event::new(Seq(1), "id", "orders", "") };
        UrlTemplate::compile(text).unwrap().unwrap().render(&event.into())
    }

    #[test]
    fn placeholders_outside_the_path_and_query_are_refused() {
        for rest in
            ["{key}/s3cret", "/{key}", "h{key}/", "h:{key}/", "{key}@h/", "h/#{key}", "h/%2{key}", "h/s3cret/{kye}"]
        {
            let error = UrlTemplate::compile(&format!("https://{rest}")).err().unwrap();
            assert!(!error.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn values_cannot_form_a_dot_segment_together() {
        for path in ["{key}{key}", ".{key}/b", "%2E{key}", "{key};v=1"] {
            assert!(render(&format!("https://h/a/{path}"), ".").is_err(), "{path}");
        }
    }

    proptest! {
        #[test]
        fn a_value_arrives_unchanged_in_its_own_place(key in "([./\\\\?#&=@:;+ \t\n]|%2[eEfF]|.){1,4}") {
            let rendered = render("https://api.example/a/{key}/b?q={key}&r=1", &key);
            prop_assert_eq!(rendered.is_err(), key == "." || key == "..");
            if let Ok(url) = rendered {
                let decoded = |part| percent_decode_str(part).decode_utf8().unwrap();
                prop_assert_eq!(url.host_str(), Some("api.example"));
                prop_assert_eq!(url.path_segments().unwrap().map(decoded).collect::<Vec<_>>(), ["a", &key, "b"]);
                prop_assert_eq!(url.query_pairs().map(|pair| pair.1).collect::<Vec<_>>(), [&key, "1"]);
            }
        }
    }
}
