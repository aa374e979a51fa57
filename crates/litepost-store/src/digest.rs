//! The digest that a receipt holds of a range of the log.
//!
//! It is the sum of the events' hashes, so a range can grow event by event. It detects damage and is not a signature.

/// The digest of some events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeDigest {
    sum: u128,
    /// The number of events.
    pub events: i64,
}

impl RangeDigest {
    /// Adds the hash of one event.
    #[inline]
    pub fn add(&mut self, hash: u128) {
        self.sum = self.sum.wrapping_add(hash);
        self.events += 1;
    }

    /// The digest of both ranges.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { sum: self.sum.wrapping_add(other.sum), events: self.events + other.events }
    }

    /// Parses the 32 hexadecimal digits from [`RangeDigest::to_text`].
    pub fn parse(text: &str, event_count: i64) -> Option<Self> {
        if text.len() != 32 {
            return None;
        }

        let sum = u128::from_str_radix(text, 16).ok()?;
        Some(Self { sum, events: event_count })
    }

    /// The sum of the hashes as 32 hexadecimal digits.
    pub fn to_text(self) -> String {
        format!("{:032x}", self.sum)
    }
}
