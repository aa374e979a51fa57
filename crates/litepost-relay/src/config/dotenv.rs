//! Reads a `.env` file that litepost shares with the application.
//!
//! The syntax is python-dotenv's, with the differences listed in docs/reference/configuration.md. The Python package has the same
//! rules and the same test cases. Invariant: a malformed line affects only its own variable.

use std::collections::BTreeMap;

/// A variable's value, or the number of its malformed line.
pub(super) type DotenvEntries = BTreeMap<String, Result<String, usize>>;

/// References can double a value on every line.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// What decoding puts in place of invalid bytes.
const REPLACEMENT_CHARACTER: char = '\u{fffd}';

/// Whether a backslash escapes the next character.
const WITH_ESCAPES: bool = true;
const WITHOUT_ESCAPES: bool = false;

/// Parses a file into each variable's value, or the number of its line if that is malformed. In references,
/// `environment` overrides earlier lines.
pub(super) fn parse(bytes: &[u8], environment: impl Fn(&str) -> Option<String>) -> DotenvEntries {
    // A byte order mark is removed, and selects the UTF-16 that Windows PowerShell writes.
    let text = encoding_rs::UTF_8.decode(bytes).0.replace("\r\n", "\n").replace('\r', "\n");
    let mut entries = DotenvEntries::new();
    let mut rest = text.as_str();
    let mut line_number = 1;

    while !rest.is_empty() {
        let mut after_entry = rest;
        if let Some((name, value_text)) = split_assignment(rest) {
            let lookup = |name: &str| environment(name).map(Ok).or_else(|| entries.get(name).cloned());
            let parsed_value = parse_value(value_text, &lookup);
            after_entry = parsed_value.as_ref().map_or(rest, |(_, after_value)| *after_value);

            let valid_value =
                parsed_value.map(|(value, _)| value).filter(|value| !value.contains(['\0', REPLACEMENT_CHARACTER]));
            entries.insert(name.to_owned(), valid_value.ok_or(line_number));
        }

        // A quoted value may have spanned several lines.
        let next_lines = after_entry.split_once('\n').map_or("", |(_, next_lines)| next_lines);
        line_number += rest[..rest.len() - next_lines.len()].matches('\n').count();
        rest = next_lines;
    }
    entries
}

fn is_blank(character: char) -> bool {
    character != '\n' && character.is_whitespace()
}

/// Splits a leading `[export] NAME=…` or `NAME: …` into the name and all text after the separator.
fn split_assignment(text: &str) -> Option<(&str, &str)> {
    fn split_at_separator(text: &str) -> Option<(&str, &str)> {
        let text = text.trim_start_matches(is_blank);
        let name_end = text.find(|character: char| character.is_whitespace() || "=#\0".contains(character))?;
        let (name, rest) = text.split_at(name_end);

        let name_and_value = match rest.trim_start_matches(is_blank).strip_prefix('=') {
            Some(value) => (name.trim_matches('\''), value),
            None => (name.strip_suffix(':')?, rest),
        };
        Some(name_and_value).filter(|(name, _)| !name.is_empty())
    }

    // `export` may also be the variable's name.
    let after_export =
        text.trim_start_matches(is_blank).strip_prefix("export").filter(|rest| rest.starts_with(is_blank));
    after_export.and_then(split_at_separator).or_else(|| split_at_separator(text))
}

type VariableLookup<'a> = dyn Fn(&str) -> Option<Result<String, usize>> + 'a;

/// The value at the start of `text`, and the text after it; `None` if it is malformed.
fn parse_value<'a>(text: &'a str, lookup: &VariableLookup<'_>) -> Option<(String, &'a str)> {
    let trimmed_text = text.trim_start_matches(is_blank);

    // Single quotes are literal. `\'` is an escape only if the value cannot be read otherwise.
    if let Some(after_quote) = trimmed_text.strip_prefix('\'') {
        let literal = split_at_closing_quote(after_quote, '\'', WITHOUT_ESCAPES)
            .map(|(raw_value, rest)| (raw_value.to_owned(), rest));
        return literal.or_else(|| {
            let (raw_value, rest) = split_at_closing_quote(after_quote, '\'', WITH_ESCAPES)?;
            Some((raw_value.replace("\\'", "'"), rest))
        });
    }

    // In double quotes, the second attempt accepts a value that ends with a backslash.
    if let Some(after_quote) = trimmed_text.strip_prefix('"') {
        let (raw_value, rest) = split_at_closing_quote(after_quote, '"', WITH_ESCAPES)
            .or_else(|| split_at_closing_quote(after_quote, '"', WITHOUT_ESCAPES))?;
        return Some((expand_text(raw_value, WITH_ESCAPES, lookup)?, rest));
    }

    // An unquoted value ends with its line, or at a `#` that follows a blank.
    let (line, rest) = text.split_at(text.find('\n').unwrap_or(text.len()));
    let comment_start =
        line.match_indices('#').map(|(index, _)| index).find(|index| line[..*index].ends_with(is_blank));
    let raw_value = line[..comment_start.unwrap_or(line.len())].trim();
    Some((expand_text(raw_value, WITHOUT_ESCAPES, lookup)?, rest))
}

/// Splits at the closing quote, which only a comment may follow.
fn split_at_closing_quote(text: &str, quote: char, allows_escapes: bool) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    let quote_index = text.find(|character: char| {
        let is_closing_quote = character == quote && !is_escaped;
        is_escaped = allows_escapes && character == '\\' && !is_escaped;
        is_closing_quote
    })?;

    let rest = text[quote_index + 1..].trim_start_matches(is_blank);
    (rest.is_empty() || rest.starts_with(['\n', '#'])).then_some((&text[..quote_index], rest))
}

/// Replaces references and escapes. `None` if a referenced variable is malformed or the result is too long.
fn expand_text(mut rest: &str, allows_escapes: bool, lookup: &VariableLookup<'_>) -> Option<String> {
    let mut value = String::new();
    while let Some(index) = rest.find(['\\', '$']) {
        value.push_str(&rest[..index]);
        let (sign, after_sign) = rest[index..].split_at(1);

        let replacement_and_rest = if sign == "$" {
            resolve_reference(after_sign, lookup)
        } else {
            decode_escape(after_sign, allows_escapes).map(|character| (Ok(character.into()), &after_sign[1..]))
        };
        // A sign that begins neither a reference nor an escape stands for itself.
        let (replacement, after_replacement) =
            replacement_and_rest.unwrap_or_else(|| (Ok(sign.to_owned()), after_sign));

        value.push_str(&replacement.ok()?);
        rest = after_replacement;
        if value.len() > VALUE_BYTES_MAX {
            return None;
        }
    }
    Some(value + rest)
}

/// The character that a backslash before `text` stands for. Without `allows_escapes`, only `\$` is recognised.
fn decode_escape(text: &str, allows_escapes: bool) -> Option<char> {
    const ESCAPE_LETTERS: &str = "$\\'\"abfnrtv";
    const DECODED_BYTES: &[u8] = b"$\\'\"\x07\x08\x0c\n\r\t\x0b";
    const DOLLAR_INDEX: usize = 0;

    let letter = text.chars().next()?;
    let index = ESCAPE_LETTERS.find(letter).filter(|index| allows_escapes || *index == DOLLAR_INDEX)?;
    Some(char::from(DECODED_BYTES[index]))
}

/// The value of the reference after a `$`, and the text after it. The error is the line number of a malformed variable.
/// `None` if the `$` is an ordinary character.
fn resolve_reference<'a>(text: &'a str, lookup: &VariableLookup<'_>) -> Option<(Result<String, usize>, &'a str)> {
    // `${NAME}` or `${NAME:-default}`.
    if let Some(after_brace) = text.strip_prefix('{') {
        let (reference, rest) = after_brace.split_once('}')?;
        let (name, default) = reference.split_once(":-").unwrap_or((reference, ""));
        return (!name.contains(':')).then(|| (lookup(name).unwrap_or_else(|| Ok(default.to_owned())), rest));
    }

    // `$NAME` is a reference only if the variable exists.
    let name_end = text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    let (name, rest) = text.split_at(name_end.unwrap_or(text.len()));
    if !name.starts_with(|character: char| character.is_ascii_alphabetic()) {
        return None;
    }
    lookup(name).map(|value| (value, rest))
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
