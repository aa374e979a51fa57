//! Reads a `.env` file that litepost shares with the application.
//!
//! The syntax is python-dotenv's, with the differences listed in docs/reference/configuration.md. The Python package has the same
//! rules and the same test cases. Invariant: a malformed line affects only its own variable.

use std::collections::BTreeMap;

/// A variable's value, or the number of its malformed line.
pub(super) type DotenvEntries = BTreeMap<String, Result<String, usize>>;

/// References can double a value on every line.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Parses a file. In references, `environment` overrides earlier lines.
pub(super) fn parse(bytes: &[u8], environment: impl Fn(&str) -> Option<String>) -> DotenvEntries {
    let text = decode(bytes).replace("\r\n", "\n").replace('\r', "\n");
    let (mut entries, mut rest, mut number) = (DotenvEntries::new(), text.trim_start_matches('\u{feff}'), 1);
    while !rest.is_empty() {
        let mut end = rest;
        if let Some((name, start)) = assignment(rest) {
            let lookup = |name: &str| environment(name).map(Ok).or_else(|| entries.get(name).cloned());
            let found = value(start, &lookup);
            end = found.as_ref().map_or(rest, |(_, after)| *after);
            let valid = found.map(|(value, _)| value).filter(|value| !value.contains(['\0', '\u{fffd}']));
            entries.insert(name.to_owned(), valid.ok_or(number));
        }
        let next = end.split_once('\n').map_or("", |(_, next)| next);
        number += rest[..rest.len() - next.len()].matches('\n').count();
        rest = next;
    }
    entries
}

/// Windows PowerShell writes UTF-16.
fn decode(bytes: &[u8]) -> String {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    String::from_utf16_lossy(&bytes.as_chunks::<2>().0.iter().copied().map(unit).collect::<Vec<_>>())
}

fn is_blank(c: char) -> bool {
    c != '\n' && c.is_whitespace()
}

/// The name that the first line assigns, and the text after its `=`.
fn assignment(text: &str) -> Option<(&str, &str)> {
    fn plain(text: &str) -> Option<(&str, &str)> {
        let text = text.trim_start_matches(is_blank);
        let (name, rest) = text.split_at(text.find(|c: char| c.is_whitespace() || "=#\0".contains(c))?);
        let found = match rest.trim_start_matches(is_blank).strip_prefix('=') {
            Some(value) => (name.trim_matches('\''), value),
            None => (name.strip_suffix(':')?, rest),
        };
        Some(found).filter(|(name, _)| !name.is_empty())
    }
    let exported = text.trim_start_matches(is_blank).strip_prefix("export").filter(|rest| rest.starts_with(is_blank));
    exported.and_then(plain).or_else(|| plain(text))
}

type VariableLookup<'a> = dyn Fn(&str) -> Option<Result<String, usize>> + 'a;

/// The value at the start of `text`, and the text after it.
fn value<'a>(text: &'a str, lookup: &VariableLookup<'_>) -> Option<(String, &'a str)> {
    let start = text.trim_start_matches(is_blank);
    if let Some(inner) = start.strip_prefix('\'') {
        let literal = quoted(inner, '\'', false).map(|(raw, after)| (raw.to_owned(), after));
        return literal.or_else(|| quoted(inner, '\'', true).map(|(raw, after)| (raw.replace("\\'", "'"), after)));
    }
    if let Some(inner) = start.strip_prefix('"') {
        let (raw, after) = quoted(inner, '"', true).or_else(|| quoted(inner, '"', false))?;
        return Some((expand(raw, true, lookup)?, after));
    }
    let (line, after) = text.split_at(text.find('\n').unwrap_or(text.len()));
    let comment = line.match_indices('#').map(|(at, _)| at).find(|at| line[..*at].ends_with(is_blank));
    Some((expand(line[..comment.unwrap_or(line.len())].trim(), false, lookup)?, after))
}

/// Splits at the closing quote, which only a comment may follow.
fn quoted(text: &str, quote: char, escapes: bool) -> Option<(&str, &str)> {
    let mut escaped = false;
    let end = text.find(|c: char| {
        let closes = c == quote && !escaped;
        escaped = escapes && c == '\\' && !escaped;
        closes
    })?;
    let after = text[end + 1..].trim_start_matches(is_blank);
    (after.is_empty() || after.starts_with(['\n', '#'])).then_some((&text[..end], after))
}

/// Replaces references and escapes. `None` if a referenced variable is malformed or the result is too long.
fn expand(mut rest: &str, escapes: bool, lookup: &VariableLookup<'_>) -> Option<String> {
    let mut value = String::new();
    while let Some(at) = rest.find(['\\', '$']) {
        value.push_str(&rest[..at]);
        let (sign, after) = rest[at..].split_at(1);
        let replaced = if sign == "$" {
            reference(after, lookup)
        } else {
            escape(after, escapes).map(|c| (Ok(c.into()), &after[1..]))
        };
        let (text, next) = replaced.unwrap_or_else(|| (Ok(sign.to_owned()), after));
        value.push_str(&text.ok()?);
        rest = next;
        if value.len() > VALUE_BYTES_MAX {
            return None;
        }
    }
    Some(value + rest)
}

fn escape(text: &str, is_quoted: bool) -> Option<char> {
    let at = "$\\'\"abfnrtv".find(text.chars().next()?).filter(|at| is_quoted || *at == 0)?;
    Some(char::from(b"$\\'\"\x07\x08\x0c\n\r\t\x0b"[at]))
}

/// The value of the reference after a `$`, and the text after it. `None` if the `$` is an ordinary character.
fn reference<'a>(text: &'a str, lookup: &VariableLookup<'_>) -> Option<(Result<String, usize>, &'a str)> {
    if let Some(braced) = text.strip_prefix('{') {
        let (inner, after) = braced.split_once('}')?;
        let (name, default) = inner.split_once(":-").unwrap_or((inner, ""));
        return (!name.contains(':')).then(|| (lookup(name).unwrap_or_else(|| Ok(default.to_owned())), after));
    }
    let (name, after) =
        text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()));
    name.starts_with(|c: char| c.is_ascii_alphabetic()).then(|| lookup(name))?.map(|found| (found, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_same_values_as_the_python_package() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/python/tests/dotenv_cases.json");
        let cases: Vec<(String, Option<String>)> = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        for (text, expected) in cases {
            let mut entries = parse(text.as_bytes(), |name| (name == "OUTER").then(|| "outer".into()));
            assert_eq!(entries.remove("A").and_then(Result::ok), expected, "{text}");
        }
    }

    #[test]
    fn other_encodings_affect_only_their_own_line() {
        let entries = parse(b"A='1\n2'\nB=caf\xe9\nC=3", |_| None);
        assert_eq!((&entries["B"], &entries["C"]), (&Err(3), &Ok("3".to_owned())));
        let wide: Vec<u8> = "\u{feff}A=é\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse(&wide, |_| None)["A"], Ok("é".to_owned()));
    }
}
