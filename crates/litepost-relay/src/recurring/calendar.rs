//! The instants of a cron expression in a time zone.
//!
//! Invariant: every instant comes from a forward search, so all relays agree on it, whenever they ask.

use std::cmp::Ordering;

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{CivilDateTime, Cron, CronDateTime, CronError, Resolution, Weekday};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use litepost_core::Millis;

/// A parsed cron expression.
#[derive(Clone, Debug, PartialEq)]
pub struct CronExpression(Cron);

impl CronExpression {
    /// Reads five fields, or six with the seconds first.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        // A fixed time occurs exactly once when daylight saving repeats or skips it. As in Vixie cron, lists and ranges
        // of times are fixed times too.
        let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed);
        let parser = parser.fixed_time_rule(FixedTimeRule::NoWildcard);

        // Vixie cron requires both day fields to match if one starts with `*`, even with a step.
        let fields: Vec<_> = text.split_whitespace().collect();
        let has_day_step =
            matches!(fields[..], [.., day, _month, weekday] if day.starts_with("*/") || weekday.starts_with("*/"));
        let parser = parser.dom_and_dow(has_day_step).build();

        parser.parse(text).map(Self).map_err(|error| match fields[..] {
            [first_field, ..] if first_field.contains("TZ=") => "remove the zone from the expression, and set `time_zone`".into(),
            [first_field, ..] if first_field.starts_with('@') => "for an interval, write \"*/5 * * * *\" (every five minutes); the names are \
                @hourly, @daily, @weekly, @monthly and @yearly".into(),
            [_, _, _, _, _] | [_, _, _, _, _, _] => error.to_string(),
            _ => "write five fields (minute, hour, day of the month, month, day of the week), or six with the second first".into(),
        })
    }

    /// Its text, in a form that does not depend on case or spacing.
    pub(crate) fn normalized_text(&self) -> String {
        self.0.as_str().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// The first occurrence after `after`.
    pub(crate) fn next_after(&self, zone: &TimeZone, after: Millis) -> Option<Millis> {
        let Self(cron) = self;
        let Millis(after_ms) = after;
        let start =
            ZonedCronTime(Timestamp::from_second(after_ms.div_euclid(1_000)).ok()?.to_zoned_datetime(zone.clone()));

        let includes_start = false;
        let ZonedCronTime(occurrence) = cron.find_next_occurrence(&start, includes_start).ok()?;
        Some(Millis(occurrence.timestamp().as_millisecond()))
    }

    /// The latest occurrence after `after` and not after `now`. It bisects, because years of seconds may lie between them.
    pub(crate) fn latest_due(&self, zone: &TimeZone, after: Millis, now: Millis) -> Option<Millis> {
        let next_due_after = |time| self.next_after(zone, time).filter(|next| *next <= now);

        let mut latest = next_due_after(after)?;
        // No occurrence after this time is due.
        let mut upper_bound = now;
        while let Some(next_occurrence) = next_due_after(latest) {
            let middle = Millis(next_occurrence.0.midpoint(upper_bound.0));
            if let Some(occurrence) = next_due_after(middle) {
                latest = occurrence;
            } else {
                latest = next_occurrence;
                upper_bound = middle;
            }
        }
        Some(latest)
    }
}

/// Lets croner search with our version of jiff.
#[derive(Clone)]
struct ZonedCronTime(ZonedDateTime);

impl CronDateTime for ZonedCronTime {
    fn to_civil(&self) -> CivilDateTime {
        let Self(zoned) = self;
        let to_u32 = |value: i8| u32::from(value.unsigned_abs());

        let date =
            croner::CivilDate::from_parts_unchecked(zoned.year().into(), to_u32(zoned.month()), to_u32(zoned.day()));
        let time = croner::CivilTime::from_parts_unchecked(
            to_u32(zoned.hour()),
            to_u32(zoned.minute()),
            to_u32(zoned.second()),
        );
        CivilDateTime::new(date, time)
    }

    fn civil_weekday(&self) -> Weekday {
        Weekday::from_days_from_sunday(self.0.weekday().to_sunday_zero_offset().unsigned_abs().into())
    }

    /// The instants that a local time has in this zone: two when the clocks go back, and none when they skip it.
    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        // A part that does not fit becomes a value that `DateTime::new` refuses.
        let [month, day, hour, minute, second] =
            [civil.month(), civil.day(), civil.hour(), civil.minute(), civil.second()]
                .map(|part| i8::try_from(part).unwrap_or(i8::MAX));
        let year = i16::try_from(civil.year()).unwrap_or(i16::MAX);
        let nanosecond = 0;
        let invalid_date = |_| CronError::InvalidDate;
        let local_time =
            jiff::civil::DateTime::new(year, month, day, hour, minute, second, nanosecond).map_err(invalid_date)?;

        let zone = self.0.time_zone();
        let with_offset = |offset: jiff::tz::Offset| {
            offset
                .to_timestamp(local_time)
                .map(|timestamp| Self(timestamp.to_zoned_datetime(zone.clone())))
                .map_err(invalid_date)
        };
        Ok(match zone.to_ambiguous_timestamp(local_time).offset() {
            AmbiguousOffset::Unambiguous { offset } => Resolution::Single(with_offset(offset)?),
            AmbiguousOffset::Fold { before, after } => Resolution::Ambiguous(with_offset(before)?, with_offset(after)?),
            AmbiguousOffset::Gap { .. } => Resolution::Gap,
        })
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        self.0.checked_add(SignedDuration::from_secs(seconds)).ok().map(Self)
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::strategy::{Just, Strategy};

    use super::*;

    fn at(text: &str) -> Millis {
        Millis(format!("2038-{text}Z").parse::<Timestamp>().unwrap().as_millisecond())
    }

    fn occurrences(cron: &str, zone: &TimeZone, after: Millis, until: Millis) -> Vec<Millis> {
        let cron = CronExpression::parse(cron).unwrap();
        std::iter::successors(cron.next_after(zone, after), |last| cron.next_after(zone, *last))
            .take_while(|at| *at <= until)
            .collect()
    }

    #[test]
    fn a_fixed_time_runs_once_when_the_clocks_change_and_an_interval_follows_real_time() {
        let berlin = TimeZone::get("Europe/Berlin").unwrap();
        for (cron, day, expected) in [
            ("30 2 * * *", "03-28", &["01:00"][..]),
            ("30 2,3 * * *", "03-28", &["01:00", "01:30"]),
            ("30 * * * *", "03-28", &["00:30", "01:30", "02:30"]),
            ("30 2 * * *", "10-31", &["00:30"]),
            ("30 2,3 * * *", "10-31", &["00:30", "02:30"]),
            ("30 * * * *", "10-31", &["00:30", "01:30", "02:30"]),
        ] {
            let time = |time: &str| at(&format!("{day}T{time}"));
            let expected: Vec<Millis> = expected.iter().map(|text| time(text)).collect();
            assert_eq!(occurrences(cron, &berlin, time("00:00"), time("03:00")), expected, "{cron} on {day}");
        }
    }

    /// A field of a crontab, and the values that it selects.
    fn field(min: i8, max: i8) -> impl Strategy<Value = (String, Vec<i8>)> {
        let entry = (0..4, min..=max, min..=max, 1..=7_usize).prop_map(move |(form, one, other, step)| {
            let (low, high) = (one.min(other), one.max(other));
            match form {
                0 => (one.to_string(), vec![one]),
                1 => (format!("{low}-{high}"), (low..=high).collect()),
                2 => (format!("{low}-{high}/{step}"), (low..=high).step_by(step).collect()),
                _ => (format!("*/{step}"), (min..=max).step_by(step).collect::<Vec<_>>()),
            }
        });
        let list = proptest::collection::vec(entry, 1..=2).prop_map(|entries| {
            let (texts, values): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
            (texts.join(","), values.concat())
        });
        proptest::prop_oneof![1 => Just(("*".to_owned(), (min..=max).collect())), 4 => list]
    }

    proptest::proptest! {
        /// The rule is that of Vixie cron's `find_jobs`, whose flags record only a field's first character.
        #[test]
        fn a_crontab_line_runs_on_the_days_of_vixie_cron(
            (day_field, days) in field(1, 31),
            (month_field, months) in field(1, 12),
            (weekday_field, weekdays) in field(0, 7),
        ) {
            let is_due = |time: &Millis| {
                let date = TimeZone::UTC.to_datetime(Timestamp::from_millisecond(time.0).unwrap());
                let has_day = days.contains(&date.day());
                let has_weekday = weekdays.iter().any(|weekday| weekday % 7 == date.weekday().to_sunday_zero_offset());
                let needs_both = day_field.starts_with('*') || weekday_field.starts_with('*');
                months.contains(&date.month()) && if needs_both { has_day && has_weekday } else { has_day || has_weekday }
            };
            let expected: Vec<_> = (0..365).map(|day| at("01-01T06:00").plus(day * 86_400_000)).filter(is_due).collect();

            let cron = format!("0 6 {day_field} {month_field} {weekday_field}");
            let found = occurrences(&cron, &TimeZone::UTC, at("01-01T00:00"), at("12-31T23:00"));
            proptest::prop_assert_eq!(found, expected, "{}", cron);
        }

        #[test]
        fn the_latest_occurrence_is_the_last_that_a_running_relay_would_have_met(
            cron in proptest::sample::select(&["30 2 * * *", "*/20 * * * *", "15 10 1-3 * * *", "0 0 * * SUN"][..]),
            zone in proptest::sample::select(&["Europe/Berlin", "Europe/London", "America/Nuuk", "UTC"][..]),
            start in proptest::sample::select(&["03-27T20:00", "10-30T20:00"][..]),
            offset in 0..30_000_000_i64,
            downtime in 0..30_000_000_i64,
        ) {
            let (zone, start) = (TimeZone::get(zone).unwrap(), at(start));
            let (after, now) = (start.plus(offset), start.plus(offset + downtime));
            let expected = occurrences(cron, &zone, start, now).pop().filter(|last| *last > after);
            proptest::prop_assert_eq!(CronExpression::parse(cron).unwrap().latest_due(&zone, after, now), expected);
        }
    }
}
