//! Whether a column keeps a value as it is, for databases that would change it without a word.
//!
//! Called by the MySQL and PostgreSQL sessions for parameters that a statement stores as they are (`dialect::StatementWrites`).
//! Invariant: a value that the column would round or cut is refused with the reason before it is sent. Not judged: `real`
//! and `float` columns keep fewer digits of every float, which is what they are for.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use litepost_core::{BindValue, Rejection};
use litepost_sql::dialect::{ColumnRef, StatementWrites, StoredParameter, TableRef};

/// Statement texts remembered before the memory is emptied.
const TEXTS_MAX: usize = 1_024;

/// The values that a column stores exactly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ColumnPrecision {
    /// Not judged here: the database itself refuses what does not fit.
    Anything,
    /// Whole numbers.
    Whole,
    /// Decimals with so many digits behind the point.
    Scaled(i32),
    /// 64-bit floats.
    Double,
    /// 32-bit floats.
    Single,
    /// Moments with so many digits of a second.
    Seconds(i32),
    /// A date.
    Date,
    /// A time of day with so many digits of a second.
    Time(i32),
    /// A year of four digits.
    Year,
    /// Text of at most so many characters, from which MySQL cuts trailing blanks and digits of a float.
    Characters(usize),
    /// Exactly so many bytes; MySQL pads fewer with zeros.
    Bytes(usize),
}

#[derive(Clone, Debug)]
pub(crate) struct TargetColumn {
    pub(crate) name: String,
    pub(crate) holds: ColumnPrecision,
    /// Whether it stores characters, so that the spelling of a number matters.
    pub(crate) is_text: bool,
    /// Whether it stores floats, with or without a scale.
    pub(crate) is_float: bool,
}

/// The known columns of tables, and of statements' parameters.
#[derive(Debug, Default)]
pub(crate) struct ColumnCache {
    tables: HashMap<String, Arc<[TargetColumn]>>,
    /// For each text, the column of each of its stores.
    texts: HashMap<String, Arc<[Option<TargetColumn>]>>,
}

impl ColumnCache {
    /// The tables may have changed: they are asked for again.
    pub(crate) fn clear(&mut self) {
        self.tables.clear();
        self.texts.clear();
    }

    /// Whether the columns of `table` must be told first.
    pub(crate) fn misses(&self, table: &TableRef) -> bool {
        !self.tables.contains_key(&table.written)
    }

    /// Tells the columns of a table, in their order.
    pub(crate) fn tell(&mut self, table: &TableRef, columns: Vec<TargetColumn>) {
        self.tables.insert(table.written.clone(), columns.into());
    }

    /// The table and the column that `store` means.
    pub(crate) fn find<'w>(
        &self,
        writes: &'w StatementWrites,
        store: &StoredParameter,
    ) -> Option<(&'w TableRef, &TargetColumn)> {
        writes.tables[store.tables.clone()].iter().find_map(|table| {
            let columns = self.tables.get(&table.written)?;
            let column = match &store.column {
                ColumnRef::At(place) => columns.get(*place),
                ColumnRef::Named(name) => columns.iter().find(|c| c.name.to_lowercase() == name.to_lowercase()),
            };
            Some((table, column?))
        })
    }

    /// The columns called `name`, which is in lower case, in all tables of a statement.
    pub(crate) fn named<'a>(
        &'a self,
        writes: &'a StatementWrites,
        name: &'a str,
    ) -> impl Iterator<Item = &'a TargetColumn> {
        let tables = writes.tables.iter().filter_map(|table| self.tables.get(&table.written));
        tables.flat_map(|columns| columns.iter()).filter(move |column| column.name.to_lowercase() == name)
    }

    /// Refuses a value that its column would change.
    pub(crate) fn check(&mut self, sql: &str, writes: &StatementWrites, values: &[BindValue]) -> Result<(), Rejection> {
        let judged = match self.texts.get(sql) {
            Some(judged) => Arc::clone(judged),
            None => self.cache_target_columns(sql, writes),
        };
        for (store, column) in writes.stores.iter().zip(judged.iter()) {
            let at = store.value.parameter;
            let (Some(value), Some(column)) = (values.get(at), column) else { continue };
            if let Err(why) = column.holds.check(value)
                && store.value.is_taken(values)
            {
                let message = format!(
                    "parameter {}: the column {} {why}; if that is intended, convert it in the statement, as in \
                     round(?, 2) or CAST(? AS date)",
                    at + 1,
                    column.name
                );
                return Err(Rejection::new("22023", message));
            }
        }
        Ok(())
    }

    fn cache_target_columns(&mut self, sql: &str, writes: &StatementWrites) -> Arc<[Option<TargetColumn>]> {
        let columns = writes.stores.iter().map(|store| self.find(writes, store).map(|(_, column)| column));
        let judged: Arc<[Option<TargetColumn>]> =
            columns.map(|column| column.filter(|c| c.holds != ColumnPrecision::Anything).cloned()).collect();
        if self.texts.len() >= TEXTS_MAX {
            self.texts.clear();
        }
        self.texts.insert(sql.to_owned(), Arc::clone(&judged));
        judged
    }
}

impl ColumnPrecision {
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "whether something is lost is asked"
    )]
    fn check(self, value: &BindValue) -> Result<(), String> {
        let digits = |text: &str, kept: i32| match DecimalNumber::read(text) {
            Some(number) if number.fraction() > kept => {
                Err(format!("would round {text} to {kept} digits after the decimal point"))
            }
            _ => Ok(()),
        };
        let exact = |is: bool, text: &dyn std::fmt::Display| {
            if is { Ok(()) } else { Err(format!("stores floats and would change {text}")) }
        };
        // The database reads every kind of text by the column's type, whatever its tag.
        let text = match value {
            BindValue::Text(t)
            | BindValue::Decimal(t)
            | BindValue::Timestamp(t)
            | BindValue::Uuid(t)
            | BindValue::Json(t) => Some(&**t),
            BindValue::Blob(bytes) => std::str::from_utf8(bytes).ok(),
            _ => None,
        };
        let part = |t: &dyn std::fmt::Display| Err(format!("would store only part of {t}; send that part as text"));
        match (self, value, text) {
            (Self::Whole | Self::Year, BindValue::Real(r), _) if r.fract() != 0.0 => digits(&format!("{r:?}"), 0),
            (Self::Year, BindValue::Integer(1..=99), _) => Err("would add a century to a two-digit year".into()),
            (Self::Year, _, Some(t)) if t.trim().len() <= 2 => Err(format!("would add a century to {t}")),
            (Self::Whole | Self::Year, _, Some(t)) => digits(t, 0),
            (Self::Scaled(kept) | Self::Seconds(kept) | Self::Time(kept), BindValue::Real(r), _) => {
                digits(&format!("{r:?}"), kept)
            }
            (Self::Scaled(kept), _, Some(t)) => digits(t, kept),
            (Self::Double, BindValue::Integer(i), _) => exact((*i as f64) as i128 == i128::from(*i), i),
            (Self::Single, BindValue::Integer(i), _) => exact((*i as f32) as i128 == i128::from(*i), i),
            (Self::Single, BindValue::Real(r), _) => exact(fits::<f32>(&format!("{r:?}")), r),
            (Self::Double, _, Some(t)) => exact(fits_double(t), &t),
            (Self::Single, _, Some(t)) => exact(fits::<f32>(t), &t),
            (Self::Date | Self::Time(_), BindValue::Timestamp(t), _) if t.parse::<Timestamp>().is_ok() => part(t),
            (Self::Date | Self::Seconds(_), _, Some(t)) if is_time_of_day(t) => {
                Err(format!("would read the time of day {t} as a date"))
            }
            (Self::Date, _, Some(t)) if has_time(t) => part(&t),
            (Self::Date, BindValue::Integer(i), _) if has_time(&i.to_string()) => part(i),
            (Self::Date, BindValue::Real(r), _) if has_time(&r.to_string()) => part(r),
            (Self::Time(_), _, Some(t)) if has_date(t) => part(&t),
            (Self::Time(_), BindValue::Integer(i), _) if has_date(&i.to_string()) => part(i),
            (Self::Seconds(kept) | Self::Time(kept), _, Some(t)) if second_digits(t) > kept => {
                Err(format!("would cut {t} to {kept} digits of a second"))
            }
            (Self::Characters(most), BindValue::Real(r), _)
                if r.to_string().len().min(format!("{r:e}").len()) > most =>
            {
                Err(format!("would round {r:?} to {most} characters"))
            }
            (Self::Characters(most), _, Some(t)) if t.ends_with(char::is_whitespace) && t.chars().count() > most => {
                Err(format!("would cut the text to {most} characters"))
            }
            (Self::Bytes(all), BindValue::Blob(bytes), _) if bytes.len() < all => {
                Err(format!("would pad to {all} bytes"))
            }
            (Self::Bytes(all), _, Some(t)) if t.len() < all => Err(format!("would pad to {all} bytes")),
            _ => Ok(()),
        }
    }
}

/// Refuses text for a text column that would lose its spelling on the way, because parameter `position` (from 1) has a numeric
/// type: `007` in `COALESCE(?, 0)`.
pub(crate) fn must_keep_spelling(text: &str, column: &str, position: usize) -> Result<(), Rejection> {
    let whole = text.strip_prefix('-').unwrap_or(text).split('.').next().unwrap_or("");
    let is_plain = text.bytes().all(|b| b.is_ascii_digit() || b"-.".contains(&b))
        && (whole == "0" || whole.starts_with(|c: char| c != '0'));
    if is_plain || DecimalNumber::read(text).is_none() {
        return Ok(());
    }
    let message = format!(
        "parameter {position}: {text:?} would become a number before it is stored in the text column {column}; write the values \
         next to the parameter as text, as in COALESCE(?, '0')"
    );
    Err(Rejection::new("22023", message))
}

/// Whether the nearest 64-bit float reads back as the same number. True for text that is no number.
pub(super) fn fits_double(text: &str) -> bool {
    fits::<f64>(text)
}

fn fits<F: std::str::FromStr + std::fmt::Debug>(text: &str) -> bool {
    // `DecimalNumber` reads neither an infinite result nor a huge exponent.
    let nearest = text.trim().parse::<F>().ok().map(|float| DecimalNumber::read(&format!("{float:?}")));
    !text.contains(|c: char| c.is_ascii_digit())
        || nearest.is_none_or(|n| n.is_some() && n == DecimalNumber::read(text))
}

/// The runs of digits in a date or a time. MySQL accepts any punctuation between them, or none.
fn digit_runs(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_digit()).filter(|run| !run.is_empty())
}

/// Whether a date is followed by a time of day other than midnight, or by an offset other than zero.
fn has_time(text: &str) -> bool {
    let mut runs = digit_runs(text);
    let first = runs.next().unwrap_or("");
    let (rest, date_runs) = match first.len() {
        // YYYYMMDD[hhmmss] and YYMMDD[hhmmss]
        8 | 14.. => (&first[8..], 0),
        6.. => (&first[6..], 0),
        _ => ("", 2),
    };
    runs.skip(date_runs).chain([rest]).any(|run| run.bytes().any(|digit| digit != b'0'))
}

/// Whether the text starts like `10:11:12`, which MySQL reads as 2010-11-12.
fn is_time_of_day(text: &str) -> bool {
    text.trim().split_once(':').is_some_and(|(hour, _)| hour.len() <= 2)
}

/// Whether a time of day is preceded by a date.
fn has_date(text: &str) -> bool {
    let whole = text.rsplit_once('.').map_or(text, |(whole, _)| whole).trim().trim_start_matches('-');
    // The longest time is "D hh:mm:ss".
    whole.contains(['-', '/']) || digit_runs(whole).count() > 4 || digit_runs(whole).any(|run| run.len() > 7)
}

/// A moment with the precision that every database here can keep, or why not.
pub(crate) fn moment(database: &str, text: &str) -> Result<Timestamp, String> {
    let at: Timestamp = text.parse().map_err(|e| format!("{text:?} is not an RFC 3339 timestamp: {e}"))?;
    if at.subsec_nanosecond() % 1_000 != 0 {
        return Err(format!("{database} stores microseconds, but {text:?} is more precise"));
    }
    Ok(at)
}

/// Digits of a second that mean something.
fn second_digits(text: &str) -> i32 {
    let Some((_, fraction)) = text.rsplit_once('.') else { return 0 };
    let digits: String = fraction.chars().take_while(char::is_ascii_digit).collect();
    i32::try_from(digits.trim_end_matches('0').len()).unwrap_or(i32::MAX)
}

/// The significant digits, and the position of the decimal point relative to their start.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DecimalNumber {
    negative: bool,
    pub(crate) digits: String,
    pub(crate) point: i32,
}

impl DecimalNumber {
    pub(crate) fn read(text: &str) -> Option<Self> {
        let text = text.trim();
        let (mantissa, exponent) = match text.split_once(['e', 'E']) {
            Some((mantissa, exponent)) => (mantissa, exponent.parse::<i32>().ok()?),
            None => (text, 0),
        };
        let unsigned = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let all = format!("{whole}{fraction}");
        if all.is_empty() || !all.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
        let digits = all.trim_start_matches('0');
        let leading = i32::try_from(all.len() - digits.len()).ok()?;
        let digits = digits.trim_end_matches('0').to_owned();
        let point = i32::try_from(whole.len()).ok()?.checked_sub(leading)?.checked_add(exponent)?;
        let (negative, point) = if digits.is_empty() { (false, 0) } else { (mantissa.starts_with('-'), point) };
        Some(Self { negative, digits, point })
    }

    /// Digits behind the point.
    fn fraction(&self) -> i32 {
        i32::try_from(self.digits.len()).unwrap_or(i32::MAX).saturating_sub(self.point).max(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(texts: &[&str]) -> Vec<BindValue> {
        texts.iter().map(|text| BindValue::Text((*text).into())).collect()
    }

    #[test]
    fn a_number_is_what_it_means() {
        for (text, fraction) in
            [("12.30", 1), ("-0.00", 0), ("1e-3", 3), ("1.5e1", 0), ("12300", 0), ("0.000123", 6), ("1.25E1", 1)]
        {
            assert_eq!(DecimalNumber::read(text).unwrap().fraction(), fraction, "{text}");
        }
        assert_eq!(DecimalNumber::read("1.50"), DecimalNumber::read("15e-1"));
        assert_ne!(DecimalNumber::read("1.5"), DecimalNumber::read("-1.5"));
        for text in ["", "x", "1.2.3", "NaN", "0x12", "1e", "e5"] {
            assert_eq!(DecimalNumber::read(text), None, "{text}");
        }
    }

    #[test]
    fn what_a_column_would_change_is_refused() {
        let decimal = |t: &str| BindValue::Decimal(t.into());
        let moment = |t: &str| BindValue::Timestamp(t.into());
        for (holds, kept, changed) in [
            (
                ColumnPrecision::Whole,
                vec![BindValue::Real(2.0), decimal("3.0"), BindValue::Null],
                vec![BindValue::Real(1.5), decimal("3.1")],
            ),
            (
                ColumnPrecision::Scaled(2),
                vec![BindValue::Real(0.1), decimal("1.20")],
                vec![BindValue::Real(0.125), decimal("1.239")],
            ),
            (
                ColumnPrecision::Double,
                vec![BindValue::Integer(1 << 60), decimal("0.1"), BindValue::Real(0.1)],
                vec![BindValue::Integer((1 << 53) + 1), decimal("12345678901234567890.5")],
            ),
            (
                ColumnPrecision::Single,
                vec![BindValue::Integer(1 << 24), BindValue::Real(0.1)],
                vec![BindValue::Integer((1 << 24) + 1), BindValue::Real(1_234_567.891)],
            ),
            (
                ColumnPrecision::Seconds(3),
                vec![moment("2026-11-30T04:05:06.789Z"), moment("2026-11-30T04:05:06.700000+02:00")],
                vec![moment("2026-11-30T04:05:06.7891Z"), BindValue::Text("2026-11-30 04:05:06.7891".into())],
            ),
            (ColumnPrecision::Date, vec![BindValue::Text("2026-11-30".into())], vec![moment("2026-11-30T04:05:06Z")]),
            (
                ColumnPrecision::Double,
                texts(&["0.1", "-1e300", "NaN", "x1"]),
                texts(&["9007199254740993", "1e999", "1e-999"]),
            ),
            (ColumnPrecision::Single, texts(&["0.1", "16777216"]), texts(&["0.1234567891", "16777217"])),
            (
                ColumnPrecision::Date,
                texts(&["2026-11-30", "20261130", "261130", "2026/11/30 00:00:00.000", "20261130000000"]),
                texts(&["2026-11-30 04:05", "2026-11-30T00:00:00.5", "20261130040506", "261130040506", "10:11:12"]),
            ),
            (
                ColumnPrecision::Seconds(0),
                texts(&["2026-11-30 10:11:12", "2026:11:30"]),
                texts(&["10:11:12", " 9:10:11"]),
            ),
            (
                ColumnPrecision::Time(1),
                texts(&["04:05:06.7", "-838:59:59", "1 04:05:06", "040506"]),
                texts(&["04:05:06.78", "2026-11-30 04:05:06", "20261130040506"]),
            ),
        ] {
            for value in kept {
                assert_eq!(holds.check(&value), Ok(()), "{holds:?} {value:?}");
            }
            for value in changed {
                assert!(holds.check(&value).is_err(), "{holds:?} {value:?}");
            }
        }
    }
}
