//! The relay's random numbers, which the operating system seeds.

/// A number in `0.0..1.0`.
#[must_use]
pub fn chance() -> f64 {
    rand::random()
}

/// 128 random bits in hexadecimal.
pub fn identity() -> String {
    format!("{:032x}", rand::random::<u128>())
}
