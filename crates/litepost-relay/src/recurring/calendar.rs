//! The instants of a cron expression in a time zone.
//!
//! Invariant: every instant comes from a forward search, so all relays agree on it, whenever they ask.

use std::cmp::Ordering;

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{CivilDateTime, Cron, CronDateTime, CronError, Resolution, Weekday};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp, Zoned};
use litepost_core::Millis;

/// A parsed cron expression.
#[derive(Clone, Debug, PartialEq)]
pub struct CronExpression(Cron);

impl CronExpression {
    /// Reads five fields, or six with the seconds first.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        // As in Vixie cron, lists and ranges of times are fixed times too.
        let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed);
        let parser = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build();
        parser.parse(text).map(Self).map_err(|error| match text.split_whitespace().collect::<Vec<_>>()[..] {
            [first, ..] if first.contains("TZ=") => "remove the zone from the expression, and set `time_zone`".into(),
            [first, ..] if first.starts_with('@') => "for an interval, write \"*/5 * * * *\" (every five minutes); the names are \
                @hourly, @daily, @weekly, @monthly and @yearly".into(),
            [_, _, _, _, _] | [_, _, _, _, _, _] => error.to_string(),
            _ => "write five fields (minute, hour, day of the month, month, day of the week), or six with the second first".into(),
        })
    }

    /// Whether either day field may match, although Vixie cron would require both because one starts with `*`.
    pub(crate) fn has_ambiguous_days(&self) -> bool {
        let [.., day, _, weekday] = self.0.as_str().split_whitespace().collect::<Vec<_>>()[..] else { return false };
        [day, weekday].iter().any(|field| field.starts_with("*/"))
            && [day, weekday].iter().all(|field| !matches!(*field, "*" | "?") && !field.starts_with('+'))
    }

    /// Its text, in a form that does not depend on case or spacing.
    pub(crate) fn text(&self) -> String {
        self.0.as_str().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// The first occurrence after `after`.
    pub(crate) fn next(&self, zone: &TimeZone, after: Millis) -> Option<Millis> {
        let start = ZonedCronTime(Timestamp::from_second(after.0.div_euclid(1_000)).ok()?.to_zoned(zone.clone()));
        Some(Millis(self.0.find_next_occurrence(&start, false).ok()?.0.timestamp().as_millisecond()))
    }

    /// The latest occurrence after `after` and not after `now`. It bisects, because years of seconds may lie between them.
    pub(crate) fn latest(&self, zone: &TimeZone, after: Millis, now: Millis) -> Option<Millis> {
        let due_after = |time| self.next(zone, time).filter(|next| *next <= now);
        // No occurrence after `end` is due.
        let (mut latest, mut end) = (due_after(after)?, now);
        while let Some(later) = due_after(latest) {
            let middle = Millis(later.0.midpoint(end.0));
            (latest, end) = due_after(middle).map_or((later, middle), |found| (found, end));
        }
        Some(latest)
    }
}

/// Lets croner search with our version of jiff.
#[derive(Clone)]
struct ZonedCronTime(Zoned);

impl CronDateTime for ZonedCronTime {
    fn to_civil(&self) -> CivilDateTime {
        let (at, part) = (&self.0, |value: i8| u32::from(value.unsigned_abs()));
        let date = croner::CivilDate::from_parts_unchecked(at.year().into(), part(at.month()), part(at.day()));
        let time = croner::CivilTime::from_parts_unchecked(part(at.hour()), part(at.minute()), part(at.second()));
        CivilDateTime::new(date, time)
    }

    fn civil_weekday(&self) -> Weekday {
        Weekday::from_days_from_sunday(self.0.weekday().to_sunday_zero_offset().unsigned_abs().into())
    }

    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        let [month, day, hour, minute, second] =
            [civil.month(), civil.day(), civil.hour(), civil.minute(), civil.second()]
                .map(|part| i8::try_from(part).unwrap_or(i8::MAX));
        let year = i16::try_from(civil.year()).unwrap_or(i16::MAX);
        let (zone, invalid) = (self.0.time_zone(), |_| CronError::InvalidDate);
        let time = jiff::civil::DateTime::new(year, month, day, hour, minute, second, 0).map_err(invalid)?;
        let at = |offset: jiff::tz::Offset| {
            offset.to_timestamp(time).map(|at| Self(at.to_zoned(zone.clone()))).map_err(invalid)
        };
        Ok(match zone.to_ambiguous_timestamp(time).offset() {
            AmbiguousOffset::Unambiguous { offset } => Resolution::Single(at(offset)?),
            AmbiguousOffset::Fold { before, after } => Resolution::Ambiguous(at(before)?, at(after)?),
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
    use super::*;

    fn at(text: &str) -> Millis {
        Millis(format!("2038-{text}Z").parse::<Timestamp>().unwrap().as_millisecond())
    }

    fn occurrences(cron: &str, zone: &TimeZone, after: Millis, until: Millis) -> Vec<Millis> {
        let cron = CronExpression::parse(cron).unwrap();
        std::iter::successors(cron.next(zone, after), |last| cron.next(zone, *last))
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

    proptest::proptest! {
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
            proptest::prop_assert_eq!(CronExpression::parse(cron).unwrap().latest(&zone, after, now), expected);
        }
    }
}
