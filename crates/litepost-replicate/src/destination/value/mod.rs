//! Converts SQLite's values to those of a target column, and back.
//!
//! Invariants: a value is converted only if the server will store it unchanged; it is rounded or padded only on request, and
//! never in a key; different source keys never become the same target key.

mod array;
mod key;
mod kind;
mod spelling;
mod time;

use std::borrow::Cow;
use std::net::IpAddr;

use jiff::tz::TimeZone;
use litepost_sql::dialect::{Dialect, MYSQL};

pub(super) use self::key::KeyForm;
pub(super) use self::kind::{Affinity, Kind, split_type};
use self::time::Precision;
pub(super) use self::time::Unit;
use super::dialect::{Engine, cut};
use crate::catalog;
use crate::table::{Column, Value};

/// Why a value does not fit. It never contains the value.
pub(super) type Misfit = Cow<'static, str>;

/// A value as it is sent to the target.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Cell<'a> {
    Null,
    Integer(i64),
    Real(f64),
    Decimal(String),
    Text(Cow<'a, str>),
    /// Text that is not UTF-8, which only SQLite can store.
    InvalidText(&'a [u8]),
    Bytes(&'a [u8]),
}

/// The conversion for one column.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct Codec {
    pub(super) kind: Kind,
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
    pub(super) unit: Option<Unit>,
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

impl Codec {
    pub(super) fn new(engine: &Engine, column: &Column, is_key: bool, sql_type: &str) -> Self {
        let source = Affinity::of(&column.declared);
        let element = sql_type.strip_suffix("[]").map(|sql_type| {
            let element = Self { source: Affinity::None, ..Self::new(engine, column, false, sql_type) };
            let kind = if element.kind == Kind::Lossy { Kind::Other } else { element.kind };
            Box::new(Self { kind, converts: true, is_chosen: true, ..element })
        });
        let kind = Kind::of(sql_type, engine);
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
            unit: column.target_type.as_deref().and_then(|chosen| Unit::split(chosen).1),
            detects_unit: false,
            rounds: false,
            ties_to_even: false,
            is_django_decimal: false,
            form: None,
            labels: Vec::new(),
            element,
            pads_keys: false,
            is_instant: matches!(kind, Kind::Timestamp { zoned: true, .. })
                || (engine.dialect == MYSQL && split_type(sql_type).0 == "timestamp"),
            zone: None,
        }
    }

    /// Permits the conversions of a chosen type. `samples` are some of the column's values.
    #[allow(clippy::cast_precision_loss, reason = "only the magnitude matters")]
    pub(super) fn set_chosen(&mut self, samples: &[Value]) {
        let mut units = samples.iter().filter_map(|value| match value {
            Value::Integer(number) => Unit::detect(*number as f64),
            Value::Real(number) => Unit::detect(*number),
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
            (self.kind, self.labels) = (Kind::Enum, labels);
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
        self.dialect == Dialect::Postgres && matches!(kind, Kind::Other | Kind::SearchVector)
    }

    pub(super) fn encode<'a>(&self, value: &'a Value) -> Result<Cell<'a>, Misfit> {
        let cell = self.convert(value)?;
        if self.is_key {
            self.check_key(value, &cell)?;
        }
        Ok(cell)
    }

    fn convert<'a>(&self, value: &'a Value) -> Result<Cell<'a>, Misfit> {
        match (value, self.kind) {
            (Value::Null, _) => Ok(Cell::Null),
            (_, Kind::Native(affinity)) => self.native(value, affinity),
            (Value::Integer(number), _) => self.integer(*number),
            (Value::Real(number), _) => self.real(*number),
            (Value::Blob(bytes), Kind::Bytes { max, padded }) => sized(bytes, max, padded),
            (Value::Blob(bytes), Kind::Uuid) if bytes.len() == 16 => uuid(&hex::encode(bytes)),
            (Value::Blob(bytes), Kind::Text { .. } | Kind::Json { .. } | Kind::Uuid | Kind::Enum | Kind::Array)
                if self.is_chosen =>
            {
                self.text(std::str::from_utf8(bytes).map_err(|_| "the value is a BLOB that is not UTF-8 text")?)
            }
            (Value::Blob(_), _) => Err("the value is a BLOB".into()),
            (Value::Text(bytes), Kind::Bytes { max, padded }) if self.converts => sized(bytes, max, padded),
            (Value::Text(bytes), _) => self.text(std::str::from_utf8(bytes).map_err(|_| NOT_UTF8)?),
        }
    }

    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "the result is compared")]
    fn integer(&self, number: i64) -> Result<Cell<'static>, Misfit> {
        match self.kind {
            Kind::Integer { min, max } if (min..=max).contains(&number) => Ok(Cell::Integer(number)),
            Kind::Integer { .. } => Err("the number is out of range".into()),
            Kind::Boolean if matches!(number, 0 | 1) => Ok(Cell::Integer(number)),
            Kind::Boolean => Err("the value is neither 0 nor 1".into()),
            Kind::Double | Kind::Single if self.rounds || number as f64 as i128 == i128::from(number) => {
                self.real(number as f64)
            }
            Kind::Double | Kind::Single => Err(ROUNDED.into()),
            Kind::Decimal(limits) => self.decimal(number.to_string(), limits),
            _ if self.takes_counts() => self.count(&number.to_string()),
            _ => self.number_as_text(&number.to_string()),
        }
    }

    #[allow(clippy::cast_possible_truncation, clippy::float_cmp, reason = "the conversions must be exact")]
    fn real(&self, number: f64) -> Result<Cell<'static>, Misfit> {
        let postgres = self.dialect == Dialect::Postgres;
        match self.kind {
            Kind::Single if f64::from(number as f32) != number => match number as f32 {
                nearest if self.rounds && nearest.is_normal() => Ok(Cell::Real(nearest.into())),
                _ => Err(ROUNDED.into()),
            },
            Kind::Double | Kind::Single if postgres => Ok(Cell::Real(number)),
            _ if !number.is_finite() => Err("the value is infinite".into()),
            // MySQL has no negative zero.
            Kind::Double | Kind::Single => Ok(Cell::Real(number + 0.0)),
            Kind::Decimal(limits) => self.decimal(self.digits(number, limits.map(|(_, scale)| scale))?, limits),
            Kind::Integer { .. } if self.rounds && self.is_chosen && number.fract() != 0.0 => self.real(number.round()),
            Kind::Integer { .. } | Kind::Boolean => match i64::try_from(number as i128) {
                Ok(whole) if number.fract() == 0.0 => self.integer(whole),
                _ => Err("the value is not a 64-bit integer".into()),
            },
            _ if self.takes_counts() => self.count(&number.to_string()),
            _ => self.number_as_text(&format!("{number:?}")),
        }
    }

    /// A float that has to be rounded to `scale` places counts with 15 digits, as in PostgreSQL's cast. A Django decimal always does.
    fn digits(&self, number: f64, scale: Option<usize>) -> Result<String, Misfit> {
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

    fn decimal(&self, mut digits: String, limits: Option<(usize, usize)>) -> Result<Cell<'static>, Misfit> {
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
        Ok(Cell::Decimal(digits))
    }

    /// Whether a number is a duration, or a time since 1970.
    fn takes_counts(&self) -> bool {
        match self.kind {
            Kind::Timestamp { .. } => self.is_chosen || self.unit.is_some(),
            Kind::Date => self.is_chosen,
            kind => kind == Kind::Interval,
        }
    }

    fn count(&self, number: &str) -> Result<Cell<'static>, Misfit> {
        const NO_UNIT: &str = "the number's unit is unclear; add :s, :ms, :us or :ns to the type in --type";
        let unit = match (self.unit, &self.form) {
            (Some(unit), _) | (None, &Some(KeyForm::Epoch(unit))) => unit,
            _ if self.kind == Kind::Interval || number == "0" => Unit::Micros,
            _ => number.parse().ok().filter(|_| self.detects_unit).and_then(Unit::detect).ok_or(NO_UNIT)?,
        };
        let length = unit.duration(number, self.rounds)?;
        Ok(match self.kind {
            Kind::Timestamp { digits, zoned } => self.stamp(time::after_epoch(length, self.precision(digits))?, zoned),
            Kind::Date => Cell::Text(time::date(&time::after_epoch(length, self.precision(6))?)?.to_owned().into()),
            _ => Cell::Text(time::interval(length, self.rounds)?.into()),
        })
    }

    fn precision(&self, digits: usize) -> Precision {
        Precision { digits, rounds: self.rounds }
    }

    fn number_as_text(&self, digits: &str) -> Result<Cell<'static>, Misfit> {
        match self.kind {
            Kind::Text { .. } | Kind::Json { .. } | Kind::Enum | Kind::Other if self.converts => {
                self.text(digits)?;
                Ok(Cell::Text(digits.to_owned().into()))
            }
            _ => Err("the value is a number".into()),
        }
    }

    fn text<'a>(&self, text: &'a str) -> Result<Cell<'a>, Misfit> {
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
            Kind::Text { max, .. } if text.len() > max && text.chars().count() > max => {
                return Err(format!("the text is longer than {max} characters").into());
            }
            Kind::Text { padded: true, .. } if self.dialect == MYSQL && text.ends_with(' ') => {
                return Err("the text ends in a space, which the type would remove".into());
            }
            Kind::Text { max, padded: true } if self.dialect == Dialect::Postgres && text.chars().count() < max => {
                if self.rounds {
                    return Ok(Cell::Text((text.to_owned() + &" ".repeat(max - text.chars().count())).into()));
                }
                return Err(format!("the text is shorter than {max} characters, and would be padded").into());
            }
            Kind::Text { .. } | Kind::Other => {}
            Kind::Json { binary: true } => drop(spelling::json(text, self.rounds)?),
            Kind::Json { binary: false } => _ = spelling::check_json(text)?,
            Kind::Enum if self.labels.iter().any(|label| label == text) => {}
            Kind::Enum => return Err("the value is not a label of the enum".into()),
            Kind::SearchVector if text.is_empty() || text.starts_with('\'') => {}
            Kind::SearchVector => {
                return Err(
                    "the value is plain text; leave the table out, and let the application rebuild its search index"
                        .into(),
                );
            }
            Kind::Array => return Ok(Cell::Text(array::literal(text, self.element.as_ref().ok_or(TEXT)?)?.into())),
            Kind::Date => return Ok(Cell::Text(time::date(text)?.into())),
            Kind::Time(digits) => return Ok(Cell::Text(time::time(text, self.precision(digits))?.into())),
            Kind::Timestamp { digits, zoned } => {
                return Ok(self.stamp(time::timestamp(text, self.precision(digits), zoned, self.zone.as_ref())?, zoned));
            }
            Kind::Interval => {
                return Ok(Cell::Text(time::interval(time::since_epoch(text).ok_or(TEXT)?, self.rounds)?.into()));
            }
            Kind::Uuid => return uuid(text),
            Kind::Inet => {
                let address: IpAddr = text.parse().map_err(|_| "the value is not an IP address")?;
                return Ok(Cell::Text(address.to_string().into()));
            }
            Kind::Decimal(limits) if self.converts => {
                return self.decimal(spelling::decimal(text).ok_or(TEXT)?, limits);
            }
            Kind::Double | Kind::Single if self.converts && self.is_chosen && !self.is_key => {
                let digits = spelling::decimal(text).ok_or(TEXT)?;
                let number = digits.parse().ok().filter(|number: &f64| self.rounds || number.to_string() == digits);
                return self.real(number.filter(|number| number.is_finite()).ok_or(ROUNDED)?);
            }
            Kind::Boolean if !self.is_key && text.starts_with(char::is_alphabetic) => {
                return Ok(Cell::Integer(spelling::boolean(text).ok_or(TEXT)?.into()));
            }
            Kind::Integer { .. } | Kind::Boolean if self.converts => {
                return self.integer(text.parse().ok().filter(|number: &i64| number.to_string() == text).ok_or(TEXT)?);
            }
            _ => return Err(TEXT.into()),
        }
        Ok(Cell::Text(text.into()))
    }

    fn stamp(&self, mut utc: String, zoned: bool) -> Cell<'static> {
        if zoned && self.dialect == Dialect::Postgres {
            utc.push_str("+00");
        }
        Cell::Text(utc.into())
    }

    /// With the source's affinity SQLite stores every value unchanged. With another, it converts some.
    fn native<'a>(&self, value: &'a Value, affinity: Affinity) -> Result<Cell<'a>, Misfit> {
        let numeric = matches!(affinity, Affinity::Integer | Affinity::Numeric);
        let (cell, changes) = match value {
            Value::Null => (Cell::Null, false),
            Value::Blob(bytes) => (Cell::Bytes(bytes), false),
            Value::Integer(number) => (Cell::Integer(*number), matches!(affinity, Affinity::Text | Affinity::Real)),
            Value::Real(number) if self.is_libsql && !number.is_finite() => {
                return Err("the value is infinite, which libSQL's protocol cannot carry".into());
            }
            Value::Real(number) => {
                (Cell::Real(*number), affinity == Affinity::Text || (numeric && number.fract() == 0.0))
            }
            Value::Text(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => {
                    let converted = affinity != self.source && (numeric || affinity == Affinity::Real);
                    (Cell::Text(text.into()), converted && text.trim().parse::<f64>().is_ok())
                }
                Err(_) if self.is_libsql => return Err(NOT_UTF8.into()),
                Err(_) => (Cell::InvalidText(bytes), false),
            },
        };
        if changes && affinity != self.source {
            Err("the type's affinity would convert the value".into())
        } else {
            Ok(cell)
        }
    }

    /// A source value that converts to one read from the target. PostgreSQL and MySQL answer in text.
    fn read(&self, value: Value) -> Value {
        let Value::Text(bytes) = value else { return value };
        if matches!(self.kind, Kind::Bytes { .. }) {
            let bytes = if self.dialect == Dialect::Postgres {
                bytes.strip_prefix(br"\x").and_then(|digits| hex::decode(digits).ok()).unwrap_or_default()
            } else {
                bytes
            };
            return if self.source == Affinity::Text { Value::Text(bytes) } else { Value::Blob(bytes) };
        }
        std::str::from_utf8(&bytes).ok().and_then(|text| self.parse(text)).unwrap_or(Value::Text(bytes))
    }

    fn parse(&self, text: &str) -> Option<Value> {
        let from_text = |text: String| Value::Text(text.into_bytes());
        match self.kind {
            Kind::Boolean if matches!(text, "t" | "f") => Some(Value::Integer((text == "t").into())),
            Kind::Integer { .. } | Kind::Boolean | Kind::Interval => text.parse().ok().map(Value::Integer),
            Kind::Double => text.parse().ok().map(Value::Real),
            Kind::Single => text.parse::<f32>().ok().map(|number| Value::Real(number.into())),
            Kind::Decimal(_) => {
                let digits = spelling::decimal(text)?;
                let real = || digits.parse().ok().filter(|number: &f64| number.to_string() == digits).map(Value::Real);
                let number = digits.parse().ok().map(Value::Integer).or_else(real);
                Some(number.filter(|_| self.source != Affinity::Text).unwrap_or_else(|| from_text(digits)))
            }
            Kind::Time(digits) => time::time(text, self.precision(digits)).ok().map(from_text),
            Kind::Timestamp { digits, .. } => {
                time::timestamp(text, self.precision(digits), true, None).ok().map(from_text)
            }
            Kind::Array => array::stored(text, self.element.as_ref()?).map(from_text),
            Kind::Uuid if self.compact_uuid => Some(from_text(text.replace('-', ""))),
            _ => None,
        }
    }

    /// Whether `stored`, which was read from the target, is what `value` must become.
    pub(super) fn matches(&self, value: &Value, stored: Value) -> bool {
        let stored = self.read(stored);
        let reader = match self.kind {
            Kind::Enum | Kind::Array => Cow::Borrowed(self),
            _ => Cow::Owned(Self { converts: true, unit: None, is_django_decimal: false, zone: None, ..self.clone() }),
        };
        match (self.convert(value), reader.convert(&stored)) {
            (Ok(Cell::Real(one)), Ok(Cell::Real(other))) => one.to_bits() == other.to_bits(),
            (Ok(Cell::Text(one)), Ok(Cell::Text(other))) if self.kind == (Kind::Json { binary: true }) => {
                spelling::json(&one, true) == spelling::json(&other, true)
            }
            (Ok(one), Ok(other)) => one == other,
            _ => false,
        }
    }
}

const ROUNDED: &str = "the number would be rounded";
const NOT_UTF8: &str = "the text is not valid UTF-8";

fn sized(bytes: &[u8], max: usize, padded: bool) -> Result<Cell<'_>, Misfit> {
    match bytes.len() {
        length if length > max => Err(format!("the value is longer than {max} bytes").into()),
        length if padded && length < max => {
            Err(format!("the value is shorter than {max} bytes, and would be padded").into())
        }
        _ => Ok(Cell::Bytes(bytes)),
    }
}

fn uuid(text: &str) -> Result<Cell<'static>, Misfit> {
    Ok(Cell::Text(spelling::uuid(text).ok_or("the value is not a UUID")?.into()))
}

/// A key for a message, as SQL literals. Long values are cut.
pub(super) fn show_key<'a>(values: impl Iterator<Item = &'a Value>) -> String {
    const SHOWN_MAX: usize = 100;
    let more = |bytes: &[u8]| if bytes.len() > SHOWN_MAX { "…" } else { "" };
    let mut parts: Vec<String> = values
        .map(|value| match value {
            Value::Null => "NULL".into(),
            Value::Integer(number) => number.to_string(),
            Value::Real(number) => format!("{number:?}"),
            Value::Text(bytes) => {
                let text = String::from_utf8_lossy(bytes);
                catalog::literal(&cut(&text, SHOWN_MAX).replace(char::is_control, "\u{fffd}")) + more(bytes)
            }
            Value::Blob(bytes) => format!("x'{}'{}", hex::encode(&bytes[..bytes.len().min(SHOWN_MAX)]), more(bytes)),
        })
        .collect();
    if parts.len() == 1 { parts.remove(0) } else { format!("({})", parts.join(", ")) }
}
