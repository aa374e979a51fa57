//! Reads the times that are counted from another epoch than 1970.

use std::ops::RangeInclusive;

use jiff::SignedDuration;
use jiff::civil::DateTime;

const SECOND_NS: i64 = 1_000_000_000;

/// A platform's way to count time.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Epoch {
    /// The unit's name in a chosen type.
    pub(super) name: &'static str,
    pub(super) description: &'static str,
    start: DateTime,
    unit_ns: i64,
    /// What a fraction is rounded to, because a float has no more precision.
    resolution_ns: i64,
    /// Whether its times have no offset, as opposed to being in UTC.
    pub(super) is_local: bool,
    /// The years in which its numbers are recognised by their size. Apple's look like Unix seconds in any year.
    recognised_years: Option<RangeInclusive<i16>>,
}

const fn midnight(year: i16, month: i8, day: i8) -> DateTime {
    DateTime::constant(year, month, day, 0, 0, 0, 0)
}

pub(super) static EPOCHS: [Epoch; 5] = [
    Epoch {
        name: "ticks",
        description: ".NET ticks",
        start: midnight(1, 1, 1),
        unit_ns: 100,
        resolution_ns: 1,
        is_local: true,
        recognised_years: Some(1900..=2100),
    },
    Epoch {
        name: "filetime",
        description: "Windows file times",
        start: midnight(1601, 1, 1),
        unit_ns: 100,
        resolution_ns: 1,
        is_local: false,
        recognised_years: Some(2000..=2100),
    },
    Epoch {
        name: "chrome",
        description: "Chrome's microseconds",
        start: midnight(1601, 1, 1),
        unit_ns: 1_000,
        resolution_ns: 1,
        is_local: false,
        recognised_years: Some(2000..=2100),
    },
    Epoch {
        name: "apple",
        description: "Apple's seconds",
        start: midnight(2001, 1, 1),
        unit_ns: SECOND_NS,
        resolution_ns: 1_000,
        is_local: false,
        recognised_years: None,
    },
    Epoch {
        name: "spreadsheet",
        description: "spreadsheet days",
        start: midnight(1899, 12, 30),
        unit_ns: 86_400 * SECOND_NS,
        resolution_ns: 1_000_000,
        is_local: true,
        recognised_years: Some(1920..=2100),
    },
];

impl Epoch {
    /// The time of the decimal `number`; `None` outside the years 1 to 9999.
    #[allow(clippy::cast_possible_truncation, clippy::cast_precision_loss, reason = "a unit has fewer than 2^53 steps")]
    pub(super) fn read(&self, number: &str) -> Option<DateTime> {
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let fraction: f64 = format!("0.{fraction}").parse().ok()?;
        let fraction_ns = (fraction * (self.unit_ns / self.resolution_ns) as f64).round() as i64 * self.resolution_ns;

        let sign = if number.starts_with('-') { -1 } else { 1 };
        let nanos = i128::from(whole.parse::<i64>().ok()?) * i128::from(self.unit_ns) + i128::from(sign * fraction_ns);
        let elapsed = SignedDuration::try_from_nanos_i128(nanos)?;
        self.start.checked_add(elapsed).ok().filter(|datetime| datetime.year() > 0)
    }

    /// Whether the decimal `number` has the size of its times.
    pub(super) fn recognises(&self, number: &str) -> bool {
        let years_and_time = self.recognised_years.as_ref().zip(self.read(number));
        years_and_time.is_some_and(|(years, datetime)| years.contains(&datetime.year()))
    }
}

/// Whether the decimal `number` may count from another epoch. As Unix nanoseconds, such numbers are in 1974, 1989 or 1990.
pub(super) fn is_recognised(number: &str) -> bool {
    EPOCHS.iter().any(|epoch| epoch.recognises(number))
}
