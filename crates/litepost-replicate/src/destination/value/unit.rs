//! Converts the numbers that stand for times and durations.
//!
//! Invariant: only a Unix unit is ever inferred, and not for a number that may count from another epoch.

use jiff::civil::{Date, DateTime, Time};

use super::epochs::{self, EPOCHS, Epoch};
use super::time::{self, TimeUnit};
use super::{Affinity, ColumnCodec, ConversionError, KeyForm, TargetValue, TypeKind, calendar, spelling};
use crate::table::SourceValue;

/// How a number stands for a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NumberUnit {
    /// A count since 1970, or the length of a duration.
    Unix(TimeUnit),
    /// Days since noon UTC on 24 November 4714 BC.
    Julian,
    /// The digits of a date and time, such as `20270104204207`.
    Compact,
    /// A count from another epoch.
    Epoch(&'static Epoch),
}

impl NumberUnit {
    /// Splits a chosen type such as `timestamptz:ms` into the SQL type and the unit, if it names one.
    pub(crate) fn split(chosen_type: &str) -> (&str, Option<Self>) {
        let type_and_unit = chosen_type.rsplit_once(':').and_then(|(sql_type, name)| {
            let units = TimeUnit::ALL.map(Self::Unix).into_iter().chain([Self::Julian, Self::Compact]);
            let mut units = units.chain(EPOCHS.iter().map(Self::Epoch));
            units.find(|unit| unit.name() == name.trim()).map(|unit| (sql_type, Some(unit)))
        });
        type_and_unit.unwrap_or((chosen_type, None))
    }

    /// What follows the colon in a chosen type.
    pub(in crate::destination) fn name(self) -> &'static str {
        match self {
            Self::Unix(TimeUnit::Seconds) => "s",
            Self::Unix(TimeUnit::Millis) => "ms",
            Self::Unix(TimeUnit::Micros) => "us",
            Self::Unix(TimeUnit::Nanos) => "ns",
            Self::Julian => "julian",
            Self::Compact => "compact",
            Self::Epoch(epoch) => epoch.name,
        }
    }

    /// What its numbers are called.
    pub(in crate::destination) fn description(self) -> &'static str {
        match self {
            Self::Unix(_) => "Unix times",
            Self::Julian => "Julian days",
            Self::Compact => "compact dates",
            Self::Epoch(epoch) => epoch.description,
        }
    }

    /// Whether its times have no offset, as opposed to being in UTC.
    pub(crate) fn is_local(self) -> bool {
        matches!(self, Self::Compact | Self::Epoch(Epoch { is_local: true, .. }))
    }

    /// The Unix unit that the size of `value` suggests, whatever else it may be.
    pub(in crate::destination) fn unix_by_size(value: &SourceValue) -> Option<Self> {
        TimeUnit::detect(decimal_of(value)?.parse().ok()?).map(Self::Unix)
    }

    /// The time that `value` stands for, in a column with this affinity.
    pub(in crate::destination) fn read(self, value: &SourceValue, affinity: Affinity) -> Option<DateTime> {
        let number = decimal_of(value)?;
        match self {
            Self::Unix(unit) => time::EPOCH.checked_add(unit.to_duration(&number, true).ok()?).ok(),
            Self::Julian => calendar::read_julian_day(&number),
            Self::Compact => calendar::read_compact_time(value, affinity),
            Self::Epoch(epoch) => epoch.read(&number),
        }
    }

    pub(super) fn as_unix(self) -> Option<TimeUnit> {
        if let Self::Unix(unit) = self { Some(unit) } else { None }
    }
}

/// The digits of a number, or of text that is one, without an exponent.
pub(in crate::destination) fn decimal_of(value: &SourceValue) -> Option<String> {
    match value {
        SourceValue::Integer(number) => Some(number.to_string()),
        SourceValue::Real(number) if number.is_finite() => Some(number.to_string()),
        SourceValue::Text(bytes) if !bytes.contains(&b':') => {
            spelling::normalize_decimal(std::str::from_utf8(bytes).ok()?)
        }
        _ => None,
    }
}

impl ColumnCodec {
    /// The chosen unit, unless it is a Unix unit.
    pub(in crate::destination) fn calendar_unit(&self) -> Option<NumberUnit> {
        self.unit.filter(|unit| unit.as_unix().is_none())
    }

    /// Whether the type, or that of its elements, can hold the times of such a unit.
    pub(in crate::destination) fn can_hold_calendar_times(&self) -> bool {
        use TypeKind::{Date, Native, Text, Time, Timestamp};
        let kind = self.element.as_ref().map_or(self.kind, |element| element.kind);
        matches!(kind, Date | Time(_) | Timestamp { .. } | Text { .. } | Native(_))
    }

    /// Whether a number is a duration, or a time since 1970.
    pub(super) fn reads_numbers_as_time(&self) -> bool {
        match self.kind {
            TypeKind::Timestamp { .. } => self.is_type_chosen || self.unit.is_some(),
            TypeKind::Date => self.is_type_chosen,
            kind => kind == TypeKind::Interval,
        }
    }

    /// Whether the column's numbers become times, as opposed to numbers or durations.
    pub(in crate::destination) fn converts_numbers_to_times(&self) -> bool {
        self.calendar_unit().is_some() || (self.kind != TypeKind::Interval && self.reads_numbers_as_time())
    }

    /// The unit in which `value` is read as a time; `None` if it is no number, or its unit is unclear.
    pub(in crate::destination) fn unit_of(&self, value: &SourceValue) -> Option<NumberUnit> {
        if !self.converts_numbers_to_times() {
            return None;
        }

        let number = decimal_of(value)?;
        self.calendar_unit().or_else(|| self.unix_unit_of(&number).map(NumberUnit::Unix))
    }

    /// The Unix unit of all the column's numbers: the user's, a framework's, or the one chosen for a key.
    fn fixed_unix_unit(&self) -> Option<TimeUnit> {
        match (self.unit, &self.key_form) {
            (Some(NumberUnit::Unix(unit)), _) | (None, &Some(KeyForm::Epoch(unit))) => Some(unit),
            _ => None,
        }
    }

    /// Without a fixed unit, an interval is in microseconds, zero is the same in any unit, and the unit of a time is
    /// guessed from the number's size.
    fn unix_unit_of(&self, number: &str) -> Option<TimeUnit> {
        let is_ambiguous =
            |unit: &TimeUnit| *unit == TimeUnit::Nanos && !self.has_unix_nanoseconds && epochs::is_recognised(number);
        self.fixed_unix_unit().or_else(|| match number.parse().ok()? {
            _ if self.kind == TypeKind::Interval => Some(TimeUnit::Micros),
            _ if number == "0" => Some(TimeUnit::Seconds),
            number if self.detects_unit => TimeUnit::detect(number).filter(|unit| !is_ambiguous(unit)),
            number => TimeUnit::detect_never(number),
        })
    }

    /// Converts a number of time units to an interval, or to a time that long after the start of 1970.
    pub(super) fn convert_numeric_time(&self, number: &str) -> Result<TargetValue<'static>, ConversionError> {
        const NO_UNIT: &str =
            "the number's unit is unclear; add one such as :s, :ms, :us, :ns or :ticks to the type in --type";
        const MIXED_UNITS: &str = "the number's unit is unclear, because the column mixes units; convert its numbers to \
            one unit in the source, or add :s, :ms, :us or :ns to the type in --type if they all have that";
        let has_mixed_units = self.is_type_chosen && !self.detects_unit;
        let unit = self.unix_unit_of(number).ok_or(if has_mixed_units { MIXED_UNITS } else { NO_UNIT })?;
        let means_never =
            || self.fixed_unix_unit().is_none() && number.parse().ok().and_then(TimeUnit::detect_never).is_some();

        let duration = unit.to_duration(number, self.allows_rounding)?;
        Ok(match self.kind {
            TypeKind::Timestamp { digits, has_time_zone } => {
                self.timestamp_value(time::timestamp_after_epoch(duration, self.precision(digits))?, has_time_zone)
            }
            TypeKind::Date if means_never() => TargetValue::Text(Date::MAX.to_string().into()),
            TypeKind::Date => {
                let microsecond_precision = self.precision(6);
                let timestamp = time::timestamp_after_epoch(duration, microsecond_precision)?;
                TargetValue::Text(time::normalize_date(&timestamp)?.to_owned().into())
            }
            _ => TargetValue::Text(time::format_interval(duration, self.allows_rounding)?.into()),
        })
    }

    /// `None` unless the column has a [`ColumnCodec::calendar_unit`] and `value` is a number.
    pub(super) fn convert_calendar_number(
        &self,
        value: &SourceValue,
    ) -> Option<Result<TargetValue<'static>, ConversionError>> {
        let unit = self.calendar_unit()?;
        decimal_of(value)?;

        let datetime = unit.read(value, self.source_affinity).ok_or(match unit {
            NumberUnit::Julian => "the value is not a Julian day of the years 1 to 9999",
            NumberUnit::Compact => "the value is not a time of the form YYYYMMDD, YYYYMMDDHHMM or YYYYMMDDHHMMSS",
            _ => "the value is outside the years 1 to 9999",
        });
        Some(datetime.map_err(ConversionError::from).and_then(|datetime| self.convert_datetime(datetime, unit)))
    }

    /// Converts a time by the rules for its text.
    fn convert_datetime(&self, datetime: DateTime, unit: NumberUnit) -> Result<TargetValue<'static>, ConversionError> {
        // SQLite's functions and Rails give a time of day this date.
        const DATE_OF_PLAIN_TIMES: Date = Date::constant(2000, 1, 1);
        let mut text = format!("{} {}", datetime.date(), datetime.time());

        match self.kind {
            TypeKind::Timestamp { digits, has_time_zone } => {
                let zone = self.zone.as_ref().filter(|_| unit.is_local());
                let utc = time::normalize_timestamp(&text, self.precision(digits), has_time_zone, zone)?;
                return Ok(self.timestamp_value(utc, has_time_zone));
            }
            TypeKind::Date if datetime.time() == Time::midnight() => text = datetime.date().to_string(),
            TypeKind::Date => return Err("the value has a time of day, which the type would lose".into()),
            TypeKind::Time(digits) if datetime.date() == DATE_OF_PLAIN_TIMES => {
                text = time::normalize_time(&text, self.precision(digits))?;
            }
            TypeKind::Time(_) => return Err("the value has a date, which the type would lose".into()),
            TypeKind::Text { max, padded } => {
                if let TargetValue::Text(fitted_text) = self.fit_text(&text, max, padded)? {
                    text = fitted_text.into_owned();
                }
            }
            TypeKind::Native(_) => {}
            _ => return Err("the value is a time".into()),
        }
        Ok(TargetValue::Text(text.into()))
    }
}
