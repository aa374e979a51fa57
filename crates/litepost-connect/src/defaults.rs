//! Default values of keys, for `#[serde(default = "…")]`, which takes a function.

/// `N`, such as a timeout in milliseconds.
pub const fn number<const N: u64>() -> u64 {
    N
}

/// `N`, for a count or a size in bytes.
pub const fn size<const N: usize>() -> usize {
    N
}

/// `true`.
pub const fn yes() -> bool {
    true
}

/// The template for the event's topic.
pub fn topic() -> String {
    "{topic}".into()
}
