//! Formats numbers, ages and arguments for messages.

/// A number and the words that agree with it: `1 key is`, `2 keys are`.
pub fn agreeing(number: impl std::fmt::Display, singular: &str, plural: &str) -> String {
    let number = number.to_string();
    format!("{number} {}", if number == "1" { singular } else { plural })
}

/// An age for people: `350 ms`, `12 s`, `3 min`, `5 h`, `2 d`.
pub fn age(ms: i64) -> String {
    match ms {
        ..1_000 => format!("{} ms", ms.max(0)),
        1_000..120_000 => format!("{} s", ms / 1_000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
        _ => format!("{} d", ms / 86_400_000),
    }
}

/// A number of bytes for people: `512 B`, `12 KiB`, `3 MiB`, `2 GiB`.
pub fn size(bytes: impl Into<i128>) -> String {
    match bytes.into().max(0) {
        bytes @ ..10_240 => format!("{bytes} B"),
        bytes @ 10_240..10_485_760 => format!("{} KiB", bytes >> 10),
        bytes @ 10_485_760..10_737_418_240 => format!("{} MiB", bytes >> 20),
        bytes => format!("{} GiB", bytes >> 30),
    }
}

/// Quotes `text` for a POSIX shell, if it needs it.
pub fn quoted(text: &str) -> String {
    let is_safe_unquoted = !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "/._-+:@".contains(c));
    if is_safe_unquoted {
        return text.to_owned();
    }

    let escaped_text: String = text.chars().map(quote_character).collect();
    format!("'{escaped_text}'")
}

/// Escapes a character for use within a shell's single quotes. litepost does not print control and bidirectional
/// characters as they are, so the shell must produce them from octal escapes in `$'…'`.
fn quote_character(character: char) -> String {
    let is_bidirectional =
        matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if character.is_control() || is_bidirectional {
        let escapes: Vec<String> = character.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect();
        format!("'$'{}''", escapes.concat())
    } else if character == '\'' {
        r"'\''".to_owned()
    } else {
        character.to_string()
    }
}

/// At most the first `chars_max` characters of `text`, with an ellipsis if it is longer.
pub fn clip(text: &str, chars_max: usize) -> String {
    text.char_indices().nth(chars_max).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}
