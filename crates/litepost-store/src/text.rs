//! Formats numbers, ages and arguments for messages.

pub use litepost_core::quoted;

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

/// At most the first `chars_max` characters of `text`, with an ellipsis if it is longer.
pub fn clip(text: &str, chars_max: usize) -> String {
    text.char_indices().nth(chars_max).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}
