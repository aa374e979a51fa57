//! URI syntax (RFC 3986): references for CloudEvents, and percent-decoding for credentials in URLs.
//!
//! Called by the encoders and by the sinks that read a user and password from a URL. Invariant: a valid URI reference is
//! never changed.

use std::net::Ipv6Addr;

use percent_encoding::{percent_decode_str, percent_encode_byte};

/// The error for a URL in which part of a password could be read as something else.
pub const AMBIGUOUS: &str = "is ambiguous; percent-encode special characters in the user and the password (@ is %40)";

/// Whether the URL has a scheme of MySQL or MariaDB. Needs no driver.
#[must_use]
pub fn is_mysql_url(url: &str) -> bool {
    let scheme = url.strip_prefix("jdbc:").unwrap_or(url).split([':', '+']).next();
    matches!(scheme, Some("mysql" | "mysql2" | "mariadb"))
}

/// `text` as a URI reference: unchanged when it is one, otherwise percent-encoded.
pub fn reference(text: &str) -> String {
    // Keep the structure where possible: `https://shop.example/my jobs` stays a URL.
    let with_delimiters =
        percent_encode_unless(text, |index, byte| is_uri_byte(byte) || starts_with_escape(&text.as_bytes()[index..]));
    if is_well_formed(&with_delimiters) {
        with_delimiters
    } else {
        percent_encode_unless(text, |_, byte| is_unreserved(byte) || byte == b'/')
    }
}

fn percent_encode_unless(text: &str, should_keep: impl Fn(usize, u8) -> bool) -> String {
    let mut encoded = String::with_capacity(text.len());
    for (index, byte) in text.bytes().enumerate() {
        if should_keep(index, byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(percent_encode_byte(byte));
        }
    }
    encoded
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

fn is_uri_byte(byte: u8) -> bool {
    is_unreserved(byte) || b":/?#[]@!$&'()*+,;=".contains(&byte)
}

fn starts_with_escape(bytes: &[u8]) -> bool {
    matches!(bytes, [b'%', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit())
}

/// Whether the delimiters are where the grammar allows them. `text` has only characters that a URI may contain.
fn is_well_formed(text: &str) -> bool {
    let first_segment_end = |text: &str| text.find(['/', '?', '#']).unwrap_or(text.len());
    let mut rest = text;

    if let Some((scheme, _)) = text[..first_segment_end(text)].split_once(':') {
        let is_scheme_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
        if !scheme.starts_with(|c: char| c.is_ascii_alphabetic()) || !scheme.bytes().all(is_scheme_byte) {
            return false;
        }
        rest = &text[scheme.len() + 1..];
    }

    if let Some(after_slashes) = rest.strip_prefix("//") {
        let (authority, path) = after_slashes.split_at(first_segment_end(after_slashes));
        if !is_authority(authority) {
            return false;
        }
        rest = path;
    }

    // Brackets are allowed only around a host, and there is at most one fragment.
    !rest.contains(['[', ']']) && rest.matches('#').count() <= 1
}

/// Whether `authority` has the form `[user@]host[:port]`.
fn is_authority(authority: &str) -> bool {
    let (user, address) = authority.split_once('@').unwrap_or(("", authority));
    let (host, port) = match address.rsplit_once(':') {
        // A colon inside the brackets of an IPv6 address begins no port.
        Some((host, port)) if !address.ends_with(']') => (host, port),
        _ => (address, ""),
    };

    let is_valid_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ipv6_literal) => ipv6_literal.parse::<Ipv6Addr>().is_ok(),
        None => !host.contains([':', '@', '[', ']']),
    };
    is_valid_host && !user.contains(['[', ']']) && port.bytes().all(|byte| byte.is_ascii_digit())
}

/// A part of a URL without its `%XX`; unchanged when the result would not be UTF-8.
pub fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8().unwrap_or(text.into()).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn valid_references_are_unchanged() {
        for text in [
            "billing",
            "/sensors/tn-1234567/alerts",
            "urn:uuid:6e8bc430-9c3a-11d9-9669-0800200c9a66",
            "https://user:pw@[::1]:8080/a%20b?c=d/e?#f",
            "mailto:billing@shop.example",
            "1-555-123-4567",
            "jobs/12:30",
        ] {
            assert_eq!(reference(text), text);
        }
    }

    #[test]
    fn other_text_is_percent_encoded() {
        for (text, expected) in [
            ("billing job 100%", "billing%20job%20100%25"),
            ("https://shop.example/caf\u{e9} 1", "https://shop.example/caf%C3%A9%201"),
            ("my job: nightly", "my%20job%3A%20nightly"),
            ("12:30", "12%3A30"),
            ("worker[3]", "worker%5B3%5D"),
            ("a#b#c", "a%23b%23c"),
            ("http://host:port/x", "http%3A//host%3Aport/x"),
            ("//a@b@c", "//a%40b%40c"),
            ("a\r\n\"b\"", "a%0D%0A%22b%22"),
        ] {
            assert_eq!(reference(text), expected);
        }
    }

    proptest! {
        #[test]
        fn every_result_is_a_valid_reference(text in "[a1:/?#\\[\\]@% \u{e9}]{1,12}") {
            let once = reference(&text);
            prop_assert!(is_well_formed(&once));
            prop_assert_eq!(reference(&once), once);
        }
    }
}
