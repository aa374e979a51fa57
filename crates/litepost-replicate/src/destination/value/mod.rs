//! Converts SQLite's values to those of a target column, and back.
//!
//! Invariants: a value is converted only if the server will store it unchanged; it is rounded or padded only on request, and
//! never in a key; different source keys never become the same target key.

mod array;
mod display;
mod key;
mod kind;
mod spelling;
mod time;

use std::borrow::Cow;
use std::net::IpAddr;

use jiff::tz::TimeZone;
use litepost_sql::dialect::{Dialect, MYSQL};

pub(super) use self::display::show_key;
pub(super) use self::key::KeyForm;
pub(super) use self::kind::{Affinity, TypeKind, split_type};
use self::time::TimePrecision;
pub(super) use self::time::TimeUnit;
use super::dialect::ServerProfile;
use crate::table::{Column, SourceValue};

/// Why a value does not fit. It never contains the value.
pub(super) type ConversionError = Cow<'static, str>;

/// A value as it is sent to the target.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum TargetValue<'a> {
    Null,
    Integer(i64),
    Real(f64),
    Decimal(String),
    Text(Cow<'a, str>),
    /// Text that is not UTF-8, which only SQLite can store.
    InvalidText(&'a [u8]),
    Bytes(&'a [u8]),
}

#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct ColumnCodec {
    pub(super) kind: TypeKind,
    dialect: Dialect,
    is_libsql: bool,
    source: Affinity,
    is_key: bool,
    /// Whether numbers may become text and text may become numbers or bytes.
    pub(super) converts: bool,
    /// Whether the source writes UUIDs without hyphens.
    compact_uuid: bool,
    /// Whether the user or the application's own schema has chosen the type. That permits further conversions.
    is_chosen: bool,
    /// The unit of a number in a column of times or durations, if it is known.
    pub(super) unit: Option<TimeUnit>,
    /// Whether the size of a number may decide its unit.
    detects_unit: bool,
    /// Whether values may be changed as the server would change the application's own writes.
    pub(super) rounds: bool,
    /// Whether decimals are rounded half to even, as Django does when it reads them from SQLite.
    pub(super) ties_to_even: bool,
    /// Whether the column is a Django `DecimalField`, whose floats Django reads with 15 digits.
    pub(super) is_django_decimal: bool,
    pub(super) form: Option<KeyForm>,
    /// The labels of an enum.
    labels: Vec<String>,
    /// The conversion for the elements of an array.
    element: Option<Box<Self>>,
    /// Whether the server ignores trailing spaces when it compares keys.
    pub(super) pads_keys: bool,
    /// Whether the server shows a value in each session's time zone.
    is_instant: bool,
    /// The zone of a time without an offset, unless that is UTC.
    zone: Option<TimeZone>,
}

impl ColumnCodec {
    pub(super) fn new(engine: &ServerProfile, column: &Column, is_key: bool, sql_type: &str) -> Self {
        let source = Affinity::of(&column.declared);
        let element = sql_type.strip_suffix("[]").map(|sql_type| {
            let element = Self { source: Affinity::None, ..Self::new(engine, column, false, sql_type) };
            let kind = if element.kind == TypeKind::Lossy { TypeKind::Other } else { element.kind };
            Box::new(Self { kind, converts: true, is_chosen: true, ..element })
        });
        let kind = TypeKind::of(sql_type, engine);
        Self {
            kind,
            dialect: engine.dialect,
            is_libsql: engine.is_libsql,
            source,
            is_key,
            // With an affinity, SQLite has already merged 1 and '1'. Without one they differ, unless the user says not.
            converts: source != Affinity::None || (column.target_type.is_some() && !is_key),
            compact_uuid: split_type(&column.declared).1 == [32],
            is_chosen: false,
            unit: column.target_type.as_deref().and_then(|chosen| TimeUnit::split(chosen).1),
            detects_unit: false,
            rounds: false,
            ties_to_even: false,
            is_django_decimal: false,
            form: None,
            labels: Vec::new(),
            element,
            pads_keys: false,
            is_instant: matches!(kind, TypeKind::Timestamp { zoned: true, .. })
                || (engine.dialect == MYSQL && split_type(sql_type).0 == "timestamp"),
            zone: None,
        }
    }

    /// Permits the conversions of a chosen type. `samples` are some of the column's values.
    #[allow(clippy::cast_precision_loss, reason = "only the magnitude matters")]
    pub(super) fn set_chosen(&mut self, samples: &[SourceValue]) {
        let mut units = samples.iter().filter_map(|value| match value {
            SourceValue::Integer(number) => TimeUnit::detect(*number as f64),
            SourceValue::Real(number) => TimeUnit::detect(*number),
            _ => None,
        });
        let first = units.next();
        (self.is_chosen, self.detects_unit) = (true, units.all(|unit| Some(unit) == first));
        self.converts |= !self.is_key;
    }

    /// Makes the type, or that of its elements, an enum.
    pub(super) fn set_labels(&mut self, labels: Vec<String>) {
        if let Some(element) = &mut self.element {
            element.set_labels(labels);
        } else {
            (self.kind, self.labels) = (TypeKind::Enum, labels);
        }
    }

    /// Whether the values, or their elements, depend on the time zone in which the source's times are read.
    pub(super) fn holds_instants(&self) -> bool {
        self.element.as_deref().unwrap_or(self).is_instant
    }

    pub(super) fn set_zone(&mut self, zone: Option<TimeZone>) {
        match &mut self.element {
            Some(element) => element.zone = zone,
            None => self.zone = zone,
        }
    }

    /// Permits rounding, except in a key.
    pub(super) fn allow_rounding(&mut self) {
        self.rounds = !self.is_key;
        self.element.iter_mut().for_each(|element| element.allow_rounding());
    }

    /// Whether only PostgreSQL knows what it stores for a value of the type.
    pub(super) fn needs_round_trip(&self) -> bool {
        let kind = self.element.as_ref().map_or(self.kind, |element| element.kind);
        self.dialect == Dialect::Postgres && matches!(kind, TypeKind::Other | TypeKind::SearchVector)
    }

    pub(super) fn encode<'a>(&self, value: &'a SourceValue) -> Result<TargetValue<'a>, ConversionError> {
        let cell = self.convert(value)?;
        if self.is_key {
            self.check_key(value, &cell)?;
        }
        Ok(cell)
    }

    fn convert<'a>(&self, value: &'a SourceValue) -> Result<TargetValue<'a>, ConversionError> {
        match (value, self.kind) {
            (SourceValue::Null, _) => Ok(TargetValue::Null),
            (_, TypeKind::Native(affinity)) => self.native(value, affinity),
            (SourceValue::Integer(number), _) => self.integer(*number),
            (SourceValue::Real(number), _) => self.real(*number),
            (SourceValue::Blob(bytes), TypeKind::Bytes { max, padded }) => sized(bytes, max, padded),
            (SourceValue::Blob(bytes), TypeKind::Uuid) if bytes.len() == 16 => uuid(&hex::encode(bytes)),
            (
                SourceValue::Blob(bytes),
                TypeKind::Text { .. } | TypeKind::Json { .. } | TypeKind::Uuid | TypeKind::Enum | TypeKind::Array,
            ) if self.is_chosen => {
                self.text(std::str::from_utf8(bytes).map_err(|_| "the value is a BLOB that is not UTF-8 text")?)
            }
            (SourceValue::Blob(_), _) => Err("the value is a BLOB".into()),
            (SourceValue::Text(bytes), TypeKind::Bytes { max, padded }) if self.converts => sized(bytes, max, padded),
            (SourceValue::Text(bytes), _) => self.text(std::str::from_utf8(bytes).map_err(|_| NOT_UTF8)?),
        }
    }

    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "the result is compared")]
    fn integer(&self, number: i64) -> Result<TargetValue<'static>, ConversionError> {
        match self.kind {
            TypeKind::Integer { min, max } if (min..=max).contains(&number) => Ok(TargetValue::Integer(number)),
            TypeKind::Integer { .. } => Err("the number is out of range".into()),
            TypeKind::Boolean if matches!(number, 0 | 1) => Ok(TargetValue::Integer(number)),
            TypeKind::Boolean => Err("the value is neither 0 nor 1".into()),
            TypeKind::Double | TypeKind::Single if self.rounds || number as f64 as i128 == i128::from(number) => {
                self.real(number as f64)
            }
            TypeKind::Double | TypeKind::Single => Err(ROUNDED.into()),
            TypeKind::Decimal(limits) => self.decimal(number.to_string(), limits),
            _ if self.takes_counts() => self.count(&number.to_string()),
            _ => self.number_as_text(&number.to_string()),
        }
    }

    #[allow(clippy::cast_possible_truncation, clippy::float_cmp, reason = "the conversions must be exact")]
    fn real(&self, number: f64) -> Result<TargetValue<'static>, ConversionError> {
        let postgres = self.dialect == Dialect::Postgres;
        match self.kind {
            TypeKind::Single if f64::from(number as f32) != number => match number as f32 {
                nearest if self.rounds && nearest.is_normal() => Ok(TargetValue::Real(nearest.into())),
                _ => Err(ROUNDED.into()),
            },
            TypeKind::Double | TypeKind::Single if postgres => Ok(TargetValue::Real(number)),
            _ if !number.is_finite() => Err("the value is infinite".into()),
            // MySQL has no negative zero.
            TypeKind::Double | TypeKind::Single => Ok(TargetValue::Real(number + 0.0)),
            TypeKind::Decimal(limits) => self.decimal(self.digits(number, limits.map(|(_, scale)| scale))?, limits),
            TypeKind::Integer { .. } if self.rounds && self.is_chosen && number.fract() != 0.0 => {
                self.real(number.round())
            }
            TypeKind::Integer { .. } | TypeKind::Boolean => match i64::try_from(number as i128) {
                Ok(whole) if number.fract() == 0.0 => self.integer(whole),
                _ => Err("the value is not a 64-bit integer".into()),
            },
            _ if self.takes_counts() => self.count(&number.to_string()),
            _ => self.number_as_text(&format!("{number:?}")),
        }
    }

    /// A float that has to be rounded to `scale` places counts with 15 digits, as in PostgreSQL's cast. A Django decimal always does.
    fn digits(&self, number: f64, scale: Option<usize>) -> Result<String, ConversionError> {
        let exact = (number + 0.0).to_string();
        let places = exact.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let is_shortened = scale.is_some_and(|scale| {
            if places > scale { self.rounds } else { self.is_django_decimal && self.is_chosen && !self.is_key }
        });
        match is_shortened.then(|| spelling::decimal(&format!("{number:.14e}"))).flatten() {
            Some(short) if self.rounds => Ok(short),
            Some(short) if short != exact => Err("the number has more than the 15 digits that Django shows".into()),
            _ => Ok(exact),
        }
    }

    fn decimal(
        &self,
        mut digits: String,
        limits: Option<(usize, usize)>,
    ) -> Result<TargetValue<'static>, ConversionError> {
        if let Some((precision, scale)) = limits {
            if self.rounds {
                digits = spelling::round(&digits, scale, self.ties_to_even).ok_or(ROUNDED)?;
            }
            let (whole, fraction) = digits.split_once('.').unwrap_or((&digits, ""));
            if fraction.len() > scale {
                return Err(format!("the number has more than {scale} decimal places, and would be rounded").into());
            }
            if whole.trim_start_matches(['-', '0']).len() > precision.saturating_sub(scale) {
                return Err("the number is out of range".into());
            }
        }
        Ok(TargetValue::Decimal(digits))
    }

    /// Whether a number is a duration, or a time since 1970.
    fn takes_counts(&self) -> bool {
        match self.kind {
            TypeKind::Timestamp { .. } => self.is_chosen || self.unit.is_some(),
            TypeKind::Date => self.is_chosen,
            kind => kind == TypeKind::Interval,
        }
    }

    fn count(&self, number: &str) -> Result<TargetValue<'static>, ConversionError> {
        const NO_UNIT: &str = "the number's unit is unclear; add :s, :ms, :us or :ns to the type in --type";
        let unit = match (self.unit, &self.form) {
            (Some(unit), _) | (None, &Some(KeyForm::Epoch(unit))) => unit,
            _ if self.kind == TypeKind::Interval || number == "0" => TimeUnit::Micros,
            _ => number.parse().ok().filter(|_| self.detects_unit).and_then(TimeUnit::detect).ok_or(NO_UNIT)?,
        };
        let length = unit.duration(number, self.rounds)?;
        Ok(match self.kind {
            TypeKind::Timestamp { digits, zoned } => {
                self.stamp(time::after_epoch(length, self.precision(digits))?, zoned)
            }
            TypeKind::Date => {
                TargetValue::Text(time::date(&time::after_epoch(length, self.precision(6))?)?.to_owned().into())
            }
            _ => TargetValue::Text(time::interval(length, self.rounds)?.into()),
        })
    }

    fn precision(&self, digits: usize) -> TimePrecision {
        TimePrecision { digits, rounds: self.rounds }
    }

    fn number_as_text(&self, digits: &str) -> Result<TargetValue<'static>, ConversionError> {
        match self.kind {
            TypeKind::Text { .. } | TypeKind::Json { .. } | TypeKind::Enum | TypeKind::Other if self.converts => {
                self.text(digits)?;
                Ok(TargetValue::Text(digits.to_owned().into()))
            }
            _ => Err("the value is a number".into()),
        }
    }

    fn text<'a>(&self, text: &'a str) -> Result<TargetValue<'a>, ConversionError> {
        const TEXT: &str = "the value is text";
        if self.dialect == Dialect::Postgres && text.contains('\0') {
            return Err("the text contains a NUL character".into());
        }
        if self.takes_counts()
            && !text.contains(':')
            && let Some(number) = spelling::decimal(text)
        {
            return self.count(&number);
        }
        match self.kind {
            TypeKind::Text { max, .. } if text.len() > max && text.chars().count() > max => {
                return Err(format!("the text is longer than {max} characters").into());
            }
            TypeKind::Text { padded: true, .. } if self.dialect == MYSQL && text.ends_with(' ') => {
                return Err("the text ends in a space, which the type would remove".into());
            }
            TypeKind::Text { max, padded: true } if self.dialect == Dialect::Postgres && text.chars().count() < max => {
                if self.rounds {
                    return Ok(TargetValue::Text((text.to_owned() + &" ".repeat(max - text.chars().count())).into()));
                }
                return Err(format!("the text is shorter than {max} characters, and would be padded").into());
            }
            TypeKind::Text { .. } | TypeKind::Other => {}
            TypeKind::Json { binary: true } => drop(spelling::json(text, self.rounds)?),
            TypeKind::Json { binary: false } => _ = spelling::check_json(text)?,
            TypeKind::Enum if self.labels.iter().any(|label| label == text) => {}
            TypeKind::Enum => return Err("the value is not a label of the enum".into()),
            TypeKind::SearchVector if text.is_empty() || text.starts_with('\'') => {}
            TypeKind::SearchVector => return Err(NOT_A_SEARCH_VECTOR.into()),
            TypeKind::Array => {
                return Ok(TargetValue::Text(array::literal(text, self.element.as_ref().ok_or(TEXT)?)?.into()));
            }
            TypeKind::Date => return Ok(TargetValue::Text(time::date(text)?.into())),
            TypeKind::Time(digits) => return Ok(TargetValue::Text(time::time(text, self.precision(digits))?.into())),
            TypeKind::Timestamp { digits, zoned } => {
                return Ok(self.stamp(time::timestamp(text, self.precision(digits), zoned, self.zone.as_ref())?, zoned));
            }
            TypeKind::Interval => {
                return Ok(TargetValue::Text(
                    time::interval(time::since_epoch(text).ok_or(TEXT)?, self.rounds)?.into(),
                ));
            }
            TypeKind::Uuid => return uuid(text),
            TypeKind::Inet => {
                let address: IpAddr = text.parse().map_err(|_| "the value is not an IP address")?;
                return Ok(TargetValue::Text(address.to_string().into()));
            }
            TypeKind::Decimal(limits) if self.converts => {
                return self.decimal(spelling::decimal(text).ok_or(TEXT)?, limits);
            }
            TypeKind::Double | TypeKind::Single if self.converts && self.is_chosen && !self.is_key => {
                let digits = spelling::decimal(text).ok_or(TEXT)?;
                let number = digits.parse().ok().filter(|number: &f64| self.rounds || number.to_string() == digits);
                return self.real(number.filter(|number| number.is_finite()).ok_or(ROUNDED)?);
            }
            TypeKind::Boolean if !self.is_key && text.starts_with(char::is_alphabetic) => {
                return Ok(TargetValue::Integer(spelling::boolean(text).ok_or(TEXT)?.into()));
            }
            TypeKind::Integer { .. } | TypeKind::Boolean if self.converts => {
                return self.integer(text.parse().ok().filter(|number: &i64| number.to_string() == text).ok_or(TEXT)?);
            }
            _ => return Err(TEXT.into()),
        }
        Ok(TargetValue::Text(text.into()))
    }

    fn stamp(&self, mut utc: String, zoned: bool) -> TargetValue<'static> {
        if zoned && self.dialect == Dialect::Postgres {
            utc.push_str("+00");
        }
        TargetValue::Text(utc.into())
    }

    /// With the source's affinity SQLite stores every value unchanged. With another, it converts some.
    fn native<'a>(&self, value: &'a SourceValue, affinity: Affinity) -> Result<TargetValue<'a>, ConversionError> {
        let numeric = matches!(affinity, Affinity::Integer | Affinity::Numeric);
        let (cell, changes) = match value {
            SourceValue::Null => (TargetValue::Null, false),
            SourceValue::Blob(bytes) => (TargetValue::Bytes(bytes), false),
            SourceValue::Integer(number) => {
                (TargetValue::Integer(*number), matches!(affinity, Affinity::Text | Affinity::Real))
            }
            SourceValue::Real(number) if self.is_libsql && !number.is_finite() => {
                return Err("the value is infinite, which libSQL's protocol cannot carry".into());
            }
            SourceValue::Real(number) => {
                (TargetValue::Real(*number), affinity == Affinity::Text || (numeric && number.fract() == 0.0))
            }
            SourceValue::Text(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => {
                    let converted = affinity != self.source && (numeric || affinity == Affinity::Real);
                    (TargetValue::Text(text.into()), converted && text.trim().parse::<f64>().is_ok())
                }
                Err(_) if self.is_libsql => return Err(NOT_UTF8.into()),
                Err(_) => (TargetValue::InvalidText(bytes), false),
            },
        };
        if changes && affinity != self.source {
            Err("the type's affinity would convert the value".into())
        } else {
            Ok(cell)
        }
    }

    /// A source value that converts to one read from the target. PostgreSQL and MySQL answer in text.
    fn read(&self, value: SourceValue) -> SourceValue {
        let SourceValue::Text(bytes) = value else { return value };
        if matches!(self.kind, TypeKind::Bytes { .. }) {
            let bytes = if self.dialect == Dialect::Postgres {
                bytes.strip_prefix(br"\x").and_then(|digits| hex::decode(digits).ok()).unwrap_or_default()
            } else {
                bytes
            };
            return if self.source == Affinity::Text { SourceValue::Text(bytes) } else { SourceValue::Blob(bytes) };
        }
        std::str::from_utf8(&bytes).ok().and_then(|text| self.parse(text)).unwrap_or(SourceValue::Text(bytes))
    }

    fn parse(&self, text: &str) -> Option<SourceValue> {
        let from_text = |text: String| SourceValue::Text(text.into_bytes());
        match self.kind {
            TypeKind::Boolean if matches!(text, "t" | "f") => Some(SourceValue::Integer((text == "t").into())),
            TypeKind::Integer { .. } | TypeKind::Boolean | TypeKind::Interval => {
                text.parse().ok().map(SourceValue::Integer)
            }
            TypeKind::Double => text.parse().ok().map(SourceValue::Real),
            TypeKind::Single => text.parse::<f32>().ok().map(|number| SourceValue::Real(number.into())),
            TypeKind::Decimal(_) => {
                let digits = spelling::decimal(text)?;
                let real =
                    || digits.parse().ok().filter(|number: &f64| number.to_string() == digits).map(SourceValue::Real);
                let number = digits.parse().ok().map(SourceValue::Integer).or_else(real);
                Some(number.filter(|_| self.source != Affinity::Text).unwrap_or_else(|| from_text(digits)))
            }
            TypeKind::Time(digits) => time::time(text, self.precision(digits)).ok().map(from_text),
            TypeKind::Timestamp { digits, .. } => {
                time::timestamp(text, self.precision(digits), true, None).ok().map(from_text)
            }
            TypeKind::Array => array::stored(text, self.element.as_ref()?).map(from_text),
            TypeKind::Uuid if self.compact_uuid => Some(from_text(text.replace('-', ""))),
            _ => None,
        }
    }

    /// Whether `stored`, which was read from the target, is what `value` must become.
    pub(super) fn matches(&self, value: &SourceValue, stored: SourceValue) -> bool {
        let stored = self.read(stored);
        let reader = match self.kind {
            TypeKind::Enum | TypeKind::Array => Cow::Borrowed(self),
            _ => Cow::Owned(Self { converts: true, unit: None, is_django_decimal: false, zone: None, ..self.clone() }),
        };
        match (self.convert(value), reader.convert(&stored)) {
            (Ok(TargetValue::Real(one)), Ok(TargetValue::Real(other))) => one.to_bits() == other.to_bits(),
            (Ok(TargetValue::Text(one)), Ok(TargetValue::Text(other)))
                if self.kind == (TypeKind::Json { binary: true }) =>
            {
                spelling::json(&one, true) == spelling::json(&other, true)
            }
            (Ok(one), Ok(other)) => one == other,
            _ => false,
        }
    }
}

const ROUNDED: &str = "the number would be rounded";
const NOT_A_SEARCH_VECTOR: &str =
    "the value is plain text; leave the table out, and let the application rebuild its search index";
const NOT_UTF8: &str = "the text is not valid UTF-8";

fn sized(bytes: &[u8], max: usize, padded: bool) -> Result<TargetValue<'_>, ConversionError> {
    match bytes.len() {
        length if length > max => Err(format!("the value is longer than {max} bytes").into()),
        length if padded && length < max => {
            Err(format!("the value is shorter than {max} bytes, and would be padded").into())
        }
        _ => Ok(TargetValue::Bytes(bytes)),
    }
}

fn uuid(text: &str) -> Result<TargetValue<'static>, ConversionError> {
    Ok(TargetValue::Text(spelling::uuid(text).ok_or("the value is not a UUID")?.into()))
}
