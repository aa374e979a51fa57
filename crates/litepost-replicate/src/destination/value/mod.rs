//! Converts SQLite's values to those of a target column, and back.
//!
//! Invariants: a value is converted only if the server will store it unchanged; it is rounded or padded only on request, and
//! never in a key; different source keys never become the same target key.

mod array;
mod calendar;
mod display;
mod epochs;
mod key;
mod kind;
mod spelling;
mod time;
mod unit;

use std::borrow::Cow;
use std::net::IpAddr;

use jiff::tz::TimeZone;
use litepost_sql::dialect::{Dialect, MYSQL};

pub(super) use self::calendar::{is_placeholder, is_unix_nanoseconds, means_never, recognise_unit};
pub(super) use self::display::display_values;
pub(super) use self::key::KeyForm;
pub(super) use self::kind::{Affinity, TypeKind, split_type};
use self::time::TimePrecision;
pub(super) use self::time::TimeUnit;
pub(crate) use self::unit::NumberUnit;
pub(super) use self::unit::decimal_of;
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
    source_affinity: Affinity,
    is_key: bool,
    /// Whether numbers may become text and text may become numbers or bytes.
    pub(super) allows_coercion: bool,
    /// Whether the source writes UUIDs without hyphens.
    omits_uuid_hyphens: bool,
    /// Whether the user or the application's own schema has chosen the type. That permits further conversions.
    is_type_chosen: bool,
    /// The unit of a number in a column of times or durations, if it is known.
    pub(super) unit: Option<NumberUnit>,
    /// Whether the size of a number may decide its unit.
    detects_unit: bool,
    /// Whether the column has numbers that can only be Unix nanoseconds, so that its others are too.
    pub(super) has_unix_nanoseconds: bool,
    /// Whether values may be changed as the server would change the application's own writes.
    pub(super) allows_rounding: bool,
    /// Whether decimals are rounded half to even, as Django does when it reads them from SQLite.
    pub(super) ties_to_even: bool,
    /// Whether the column is a Django `DecimalField`, whose floats Django reads with 15 digits.
    pub(super) is_django_decimal: bool,
    pub(super) key_form: Option<KeyForm>,
    /// The labels of an enum.
    enum_labels: Vec<String>,
    /// The conversion for the elements of an array.
    element: Option<Box<Self>>,
    /// Whether the server ignores trailing spaces when it compares keys.
    pub(super) ignores_trailing_spaces: bool,
    /// Whether the server shows a value in each session's time zone.
    is_instant: bool,
    /// The zone of a time without an offset, unless that is UTC.
    zone: Option<TimeZone>,
}

impl ColumnCodec {
    /// The strictest conversion from `column` to the target's `sql_type`. The setters permit more.
    pub(super) fn new(server: &ServerProfile, column: &Column, is_key: bool, sql_type: &str) -> Self {
        let source_affinity = Affinity::of(&column.declared);
        // An array's elements have a codec of their own. The server is asked what it stores for those of a lossy type.
        let element = sql_type.strip_suffix("[]").map(|sql_type| {
            let is_key = false;
            let element = Self { source_affinity: Affinity::None, ..Self::new(server, column, is_key, sql_type) };
            let kind = if element.kind == TypeKind::Lossy { TypeKind::Other } else { element.kind };
            Box::new(Self { kind, allows_coercion: true, is_type_chosen: true, ..element })
        });
        let kind = TypeKind::of(sql_type, server);
        let (_, declared_arguments) = split_type(&column.declared);
        let chosen_type_and_unit = column.target_type.as_deref().map(NumberUnit::split);
        let is_named_timestamp = || {
            let (type_name, _) = split_type(sql_type);
            type_name == "timestamp"
        };

        Self {
            kind,
            dialect: server.dialect,
            is_libsql: server.is_libsql,
            source_affinity,
            is_key,
            // With an affinity, SQLite has already merged 1 and '1'. Without one they differ, unless the user says not.
            allows_coercion: source_affinity != Affinity::None || (column.target_type.is_some() && !is_key),
            // A type such as `char(32)` has room for only the hex digits of a UUID.
            omits_uuid_hyphens: declared_arguments == [32],
            is_type_chosen: false,
            unit: chosen_type_and_unit.and_then(|(_, unit)| unit),
            detects_unit: false,
            has_unix_nanoseconds: false,
            allows_rounding: false,
            ties_to_even: false,
            is_django_decimal: false,
            key_form: None,
            enum_labels: Vec::new(),
            element,
            ignores_trailing_spaces: false,
            is_instant: matches!(kind, TypeKind::Timestamp { has_time_zone: true, .. })
                || (server.dialect == MYSQL && is_named_timestamp()),
            zone: None,
        }
    }

    /// Permits the conversions for a type that the user or the application has chosen. `samples` are some of the
    /// column's values.
    #[allow(clippy::cast_precision_loss, reason = "only the magnitude matters")]
    pub(super) fn mark_type_as_chosen(&mut self, samples: &[SourceValue]) {
        // A number's size may decide its time unit only if all samples suggest the same one. "Never" suggests none.
        let numbers = samples.iter().filter_map(|value| match value {
            SourceValue::Integer(number) => Some(*number as f64),
            SourceValue::Real(number) => Some(*number),
            _ => None,
        });
        let mut units = numbers.filter(|number| TimeUnit::detect_never(*number).is_none()).filter_map(TimeUnit::detect);
        let first_unit = units.next();
        self.detects_unit = units.all(|unit| Some(unit) == first_unit);

        self.is_type_chosen = true;
        self.allows_coercion |= !self.is_key;
    }

    /// Makes the type, or that of its elements, an enum.
    pub(super) fn set_enum_labels(&mut self, enum_labels: Vec<String>) {
        if let Some(element) = &mut self.element {
            element.set_enum_labels(enum_labels);
        } else {
            self.kind = TypeKind::Enum;
            self.enum_labels = enum_labels;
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
        self.allows_rounding = !self.is_key;
        self.element.iter_mut().for_each(|element| element.allow_rounding());
    }

    /// Whether only PostgreSQL knows what it stores for a value of the type.
    pub(super) fn needs_round_trip(&self) -> bool {
        let kind = self.element.as_ref().map_or(self.kind, |element| element.kind);
        self.dialect == Dialect::Postgres && matches!(kind, TypeKind::Other | TypeKind::SearchVector)
    }

    /// Converts a source value for the target, and checks that a key stays distinct from all others.
    pub(super) fn encode<'a>(&self, value: &'a SourceValue) -> Result<TargetValue<'a>, ConversionError> {
        let target_value = self.convert(value)?;
        if self.is_key {
            self.check_key(value, &target_value)?;
        }
        Ok(target_value)
    }

    /// Converts a source value to the target's type, or says why it does not fit.
    fn convert<'a>(&self, value: &'a SourceValue) -> Result<TargetValue<'a>, ConversionError> {
        if let Some(time) = self.convert_calendar_number(value) {
            return time;
        }

        match (value, self.kind) {
            (SourceValue::Null, _) => Ok(TargetValue::Null),
            (_, TypeKind::Native(affinity)) => self.convert_for_sqlite(value, affinity),
            (SourceValue::Integer(number), _) => self.convert_integer(*number),
            (SourceValue::Real(number), _) => self.convert_real(*number),
            (SourceValue::Blob(bytes), TypeKind::Bytes { max, padded }) => fit_bytes(bytes, max, padded),
            (SourceValue::Blob(bytes), TypeKind::Uuid) if bytes.len() == 16 => convert_uuid(&hex::encode(bytes)),
            (
                SourceValue::Blob(bytes),
                TypeKind::Text { .. } | TypeKind::Json { .. } | TypeKind::Uuid | TypeKind::Enum | TypeKind::Array,
            ) if self.is_type_chosen => {
                self.convert_text(std::str::from_utf8(bytes).map_err(|_| "the value is a BLOB that is not UTF-8 text")?)
            }
            (SourceValue::Blob(_), _) => Err("the value is a BLOB".into()),
            (SourceValue::Text(bytes), TypeKind::Bytes { max, padded }) if self.allows_coercion => {
                fit_bytes(bytes, max, padded)
            }
            (SourceValue::Text(bytes), _) => self.convert_text(std::str::from_utf8(bytes).map_err(|_| NOT_UTF8)?),
        }
    }

    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "the result is compared")]
    fn convert_integer(&self, number: i64) -> Result<TargetValue<'static>, ConversionError> {
        match self.kind {
            TypeKind::Integer { min, max } if (min..=max).contains(&number) => Ok(TargetValue::Integer(number)),
            TypeKind::Integer { .. } => Err("the number is out of range".into()),
            TypeKind::Boolean if matches!(number, 0 | 1) => Ok(TargetValue::Integer(number)),
            TypeKind::Boolean => Err("the value is neither 0 nor 1".into()),
            TypeKind::Double | TypeKind::Single
                if self.allows_rounding || number as f64 as i128 == i128::from(number) =>
            {
                self.convert_real(number as f64)
            }
            TypeKind::Double | TypeKind::Single => Err(WOULD_BE_ROUNDED.into()),
            TypeKind::Decimal(precision_and_scale) => self.fit_decimal(number.to_string(), precision_and_scale),
            _ if self.reads_numbers_as_time() => self.convert_numeric_time(&number.to_string()),
            _ => self.number_as_text(&number.to_string()),
        }
    }

    /// Converts a float to the target's type. It is rounded only if that is allowed, and to an integer only if the user
    /// or the application has also chosen the type.
    #[allow(clippy::cast_possible_truncation, clippy::float_cmp, reason = "the conversions must be exact")]
    fn convert_real(&self, number: f64) -> Result<TargetValue<'static>, ConversionError> {
        let is_postgres = self.dialect == Dialect::Postgres;
        match self.kind {
            TypeKind::Single if f64::from(number as f32) != number => match number as f32 {
                nearest if self.allows_rounding && nearest.is_normal() => Ok(TargetValue::Real(nearest.into())),
                _ => Err(WOULD_BE_ROUNDED.into()),
            },
            TypeKind::Double | TypeKind::Single if is_postgres => Ok(TargetValue::Real(number)),
            _ if !number.is_finite() => Err("the value is infinite".into()),
            // MySQL has no negative zero.
            TypeKind::Double | TypeKind::Single => Ok(TargetValue::Real(number + 0.0)),
            TypeKind::Decimal(precision_and_scale) => self.fit_decimal(
                self.float_to_decimal(number, precision_and_scale.map(|(_, scale)| scale))?,
                precision_and_scale,
            ),
            TypeKind::Integer { .. } if self.allows_rounding && self.is_type_chosen && number.fract() != 0.0 => {
                self.convert_real(number.round())
            }
            TypeKind::Integer { .. } | TypeKind::Boolean => match i64::try_from(number as i128) {
                Ok(whole) if number.fract() == 0.0 => self.convert_integer(whole),
                _ => Err("the value is not a 64-bit integer".into()),
            },
            _ if self.reads_numbers_as_time() => self.convert_numeric_time(&number.to_string()),
            _ => self.number_as_text(&format!("{number:?}")),
        }
    }

    /// The decimal text of a float. One that has to be rounded to `scale` places is first rounded to 15 significant
    /// digits, as in PostgreSQL's cast. So is a Django decimal, which Django reads in that way.
    fn float_to_decimal(&self, number: f64, scale: Option<usize>) -> Result<String, ConversionError> {
        // Adding zero turns -0.0 into 0.0.
        let exact_digits = (number + 0.0).to_string();
        let places = exact_digits.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let uses_15_digits = scale.is_some_and(|scale| {
            if places > scale {
                self.allows_rounding
            } else {
                self.is_django_decimal && self.is_type_chosen && !self.is_key
            }
        });

        match uses_15_digits.then(|| spelling::normalize_decimal(&format!("{number:.14e}"))).flatten() {
            Some(shortened_digits) if self.allows_rounding => Ok(shortened_digits),
            Some(shortened_digits) if shortened_digits != exact_digits => {
                Err("the number has more than the 15 digits that Django shows".into())
            }
            _ => Ok(exact_digits),
        }
    }

    /// Checks a decimal against the type's precision and scale, after rounding it if that is allowed.
    fn fit_decimal(
        &self,
        mut digits: String,
        precision_and_scale: Option<(usize, usize)>,
    ) -> Result<TargetValue<'static>, ConversionError> {
        if let Some((precision, scale)) = precision_and_scale {
            if self.allows_rounding {
                digits = spelling::round_decimal(&digits, scale, self.ties_to_even).ok_or(WOULD_BE_ROUNDED)?;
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

    fn precision(&self, digits: usize) -> TimePrecision {
        TimePrecision { digits, allows_rounding: self.allows_rounding }
    }

    fn number_as_text(&self, digits: &str) -> Result<TargetValue<'static>, ConversionError> {
        match self.kind {
            TypeKind::Text { .. } | TypeKind::Json { .. } | TypeKind::Enum | TypeKind::Other
                if self.allows_coercion =>
            {
                // This only validates the text, because its result would borrow `digits`.
                self.convert_text(digits)?;
                Ok(TargetValue::Text(digits.to_owned().into()))
            }
            _ => Err("the value is a number".into()),
        }
    }

    /// Checks `text` against a type of at most `max_chars` characters. `is_padded` means `char(n)`, from which MySQL
    /// removes trailing spaces, and which PostgreSQL fills with them. Padding counts as rounding.
    fn fit_text<'a>(
        &self,
        text: &'a str,
        max_chars: usize,
        is_padded: bool,
    ) -> Result<TargetValue<'a>, ConversionError> {
        if text.len() > max_chars && text.chars().count() > max_chars {
            return Err(format!("the text is longer than {max_chars} characters").into());
        }
        if is_padded && self.dialect == MYSQL && text.ends_with(' ') {
            return Err("the text ends in a space, which the type would remove".into());
        }

        if is_padded && self.dialect == Dialect::Postgres && text.chars().count() < max_chars {
            if self.allows_rounding {
                return Ok(TargetValue::Text((text.to_owned() + &" ".repeat(max_chars - text.chars().count())).into()));
            }
            return Err(format!("the text is shorter than {max_chars} characters, and would be padded").into());
        }
        Ok(TargetValue::Text(text.into()))
    }

    /// Converts text to the target's type, or says why it does not fit. It may become a number only with
    /// `allows_coercion`. A key is never parsed as a float or a word such as `true`, which have several spellings.
    fn convert_text<'a>(&self, text: &'a str) -> Result<TargetValue<'a>, ConversionError> {
        const UNEXPECTED_TEXT: &str = "the value is text";
        if self.dialect == Dialect::Postgres && text.contains('\0') {
            return Err("the text contains a NUL character".into());
        }

        if self.reads_numbers_as_time()
            && !text.contains(':')
            && let Some(number) = spelling::normalize_decimal(text)
        {
            return self.convert_numeric_time(&number);
        }

        // An arm that does not return accepts the text unchanged.
        match self.kind {
            TypeKind::Text { max, padded } => return self.fit_text(text, max, padded),
            TypeKind::Other => {}
            TypeKind::Json { binary: true } => drop(spelling::normalize_json(text, self.allows_rounding)?),
            TypeKind::Json { binary: false } => _ = spelling::check_json(text)?,
            TypeKind::Enum if self.enum_labels.iter().any(|label| label == text) => {}
            TypeKind::Enum => return Err("the value is not a label of the enum".into()),
            // PostgreSQL quotes each word of a `tsvector`.
            TypeKind::SearchVector if text.is_empty() || text.starts_with('\'') => {}
            TypeKind::SearchVector => return Err(NOT_A_SEARCH_VECTOR.into()),
            TypeKind::Array => {
                return Ok(TargetValue::Text(
                    array::to_literal(text, self.element.as_ref().ok_or(UNEXPECTED_TEXT)?)?.into(),
                ));
            }
            TypeKind::Date => return Ok(TargetValue::Text(time::normalize_date(text)?.into())),
            TypeKind::Time(digits) => {
                return Ok(TargetValue::Text(time::normalize_time(text, self.precision(digits))?.into()));
            }
            TypeKind::Timestamp { digits, has_time_zone } => {
                let utc = time::normalize_timestamp(text, self.precision(digits), has_time_zone, self.zone.as_ref())?;
                return Ok(self.timestamp_value(utc, has_time_zone));
            }
            TypeKind::Interval => {
                // SQLAlchemy stores an interval as a time after the start of 1970.
                let duration = time::duration_since_epoch(text).ok_or(UNEXPECTED_TEXT)?;
                return Ok(TargetValue::Text(time::format_interval(duration, self.allows_rounding)?.into()));
            }
            TypeKind::Uuid => return convert_uuid(text),
            TypeKind::Inet => {
                let address: IpAddr = text.parse().map_err(|_| "the value is not an IP address")?;
                return Ok(TargetValue::Text(address.to_string().into()));
            }
            TypeKind::Decimal(precision_and_scale) if self.allows_coercion => {
                return self
                    .fit_decimal(spelling::normalize_decimal(text).ok_or(UNEXPECTED_TEXT)?, precision_and_scale);
            }
            TypeKind::Double | TypeKind::Single if self.allows_coercion && self.is_type_chosen && !self.is_key => {
                let digits = spelling::normalize_decimal(text).ok_or(UNEXPECTED_TEXT)?;
                let number =
                    digits.parse().ok().filter(|number: &f64| self.allows_rounding || number.to_string() == digits);
                return self.convert_real(number.filter(|number| number.is_finite()).ok_or(WOULD_BE_ROUNDED)?);
            }
            TypeKind::Boolean if !self.is_key && text.starts_with(char::is_alphabetic) => {
                return Ok(TargetValue::Integer(spelling::parse_boolean(text).ok_or(UNEXPECTED_TEXT)?.into()));
            }
            TypeKind::Integer { .. } | TypeKind::Boolean if self.allows_coercion => {
                return self.convert_integer(
                    text.parse().ok().filter(|number: &i64| number.to_string() == text).ok_or(UNEXPECTED_TEXT)?,
                );
            }
            _ => return Err(UNEXPECTED_TEXT.into()),
        }
        Ok(TargetValue::Text(text.into()))
    }

    fn timestamp_value(&self, mut utc: String, has_time_zone: bool) -> TargetValue<'static> {
        if has_time_zone && self.dialect == Dialect::Postgres {
            utc.push_str("+00");
        }
        TargetValue::Text(utc.into())
    }

    /// With the source's affinity SQLite stores every value unchanged. With another, it converts some.
    fn convert_for_sqlite<'a>(
        &self,
        value: &'a SourceValue,
        affinity: Affinity,
    ) -> Result<TargetValue<'a>, ConversionError> {
        let is_numeric = matches!(affinity, Affinity::Integer | Affinity::Numeric);
        let (target_value, would_change) = match value {
            SourceValue::Null => (TargetValue::Null, false),
            SourceValue::Blob(bytes) => (TargetValue::Bytes(bytes), false),
            SourceValue::Integer(number) => {
                (TargetValue::Integer(*number), matches!(affinity, Affinity::Text | Affinity::Real))
            }
            SourceValue::Real(number) if self.is_libsql && !number.is_finite() => {
                return Err("the value is infinite, which libSQL's protocol cannot carry".into());
            }
            SourceValue::Real(number) => {
                (TargetValue::Real(*number), affinity == Affinity::Text || (is_numeric && number.fract() == 0.0))
            }
            SourceValue::Text(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => {
                    let parses_numbers = affinity != self.source_affinity && (is_numeric || affinity == Affinity::Real);
                    (TargetValue::Text(text.into()), parses_numbers && text.trim().parse::<f64>().is_ok())
                }
                Err(_) if self.is_libsql => return Err(NOT_UTF8.into()),
                Err(_) => (TargetValue::InvalidText(bytes), false),
            },
        };

        if would_change && affinity != self.source_affinity {
            Err("the type's affinity would convert the value".into())
        } else {
            Ok(target_value)
        }
    }

    /// Turns a value that was read from the target into a source value that converts to it. PostgreSQL and MySQL answer
    /// in text.
    fn parse_stored(&self, value: SourceValue) -> SourceValue {
        let SourceValue::Text(bytes) = value else { return value };
        if matches!(self.kind, TypeKind::Bytes { .. }) {
            let bytes = if self.dialect == Dialect::Postgres {
                bytes.strip_prefix(br"\x").and_then(|digits| hex::decode(digits).ok()).unwrap_or_default()
            } else {
                bytes
            };
            return if self.source_affinity == Affinity::Text {
                SourceValue::Text(bytes)
            } else {
                SourceValue::Blob(bytes)
            };
        }

        std::str::from_utf8(&bytes)
            .ok()
            .and_then(|text| self.parse_stored_text(text))
            .unwrap_or(SourceValue::Text(bytes))
    }

    /// Parses the server's text for a value into the form that the source would have; `None` leaves it as it is.
    fn parse_stored_text(&self, text: &str) -> Option<SourceValue> {
        let from_text = |text: String| SourceValue::Text(text.into_bytes());
        match self.kind {
            TypeKind::Boolean if matches!(text, "t" | "f") => Some(SourceValue::Integer((text == "t").into())),
            // The query selects an interval as a number of microseconds.
            TypeKind::Integer { .. } | TypeKind::Boolean | TypeKind::Interval => {
                text.parse().ok().map(SourceValue::Integer)
            }
            TypeKind::Double => text.parse().ok().map(SourceValue::Real),
            TypeKind::Single => text.parse::<f32>().ok().map(|number| SourceValue::Real(number.into())),
            TypeKind::Decimal(_) => {
                let digits = spelling::normalize_decimal(text)?;
                let as_exact_real =
                    || digits.parse().ok().filter(|number: &f64| number.to_string() == digits).map(SourceValue::Real);
                let number = digits.parse().ok().map(SourceValue::Integer).or_else(as_exact_real);
                Some(number.filter(|_| self.source_affinity != Affinity::Text).unwrap_or_else(|| from_text(digits)))
            }
            TypeKind::Time(digits) => time::normalize_time(text, self.precision(digits)).ok().map(from_text),
            TypeKind::Timestamp { digits, .. } => {
                let accepts_offset = true;
                let local_zone = None;
                time::normalize_timestamp(text, self.precision(digits), accepts_offset, local_zone).ok().map(from_text)
            }
            TypeKind::Array => array::normalize_stored(text, self.element.as_ref()?).map(from_text),
            TypeKind::Uuid if self.omits_uuid_hyphens => Some(from_text(text.replace('-', ""))),
            _ => None,
        }
    }

    /// Whether `stored_value`, which was read from the target, is what `value` must become.
    pub(super) fn matches(&self, value: &SourceValue, stored_value: SourceValue) -> bool {
        let stored_value = self.parse_stored(stored_value);
        // Both values are converted to the target's form. The source's unit and time zone do not apply to the stored
        // one.
        let stored_codec = match self.kind {
            // These use the codec as it is, which avoids cloning its labels or its element codec.
            TypeKind::Enum | TypeKind::Array => Cow::Borrowed(self),
            _ => Cow::Owned(Self {
                allows_coercion: true,
                unit: None,
                is_django_decimal: false,
                zone: None,
                ..self.clone()
            }),
        };

        match (self.convert(value), stored_codec.convert(&stored_value)) {
            (Ok(TargetValue::Real(expected)), Ok(TargetValue::Real(actual))) => expected.to_bits() == actual.to_bits(),
            (Ok(TargetValue::Text(expected)), Ok(TargetValue::Text(actual)))
                if self.kind == (TypeKind::Json { binary: true }) =>
            {
                let allows_repeated_keys = true;
                spelling::normalize_json(&expected, allows_repeated_keys)
                    == spelling::normalize_json(&actual, allows_repeated_keys)
            }
            (Ok(expected), Ok(actual)) => expected == actual,
            _ => false,
        }
    }
}

const WOULD_BE_ROUNDED: &str = "the number would be rounded";
const NOT_A_SEARCH_VECTOR: &str =
    "the value is plain text; leave the table out, and let the application rebuild its search index";
const NOT_UTF8: &str = "the text is not valid UTF-8";

fn fit_bytes(bytes: &[u8], max_bytes: usize, is_padded: bool) -> Result<TargetValue<'_>, ConversionError> {
    match bytes.len() {
        length if length > max_bytes => Err(format!("the value is longer than {max_bytes} bytes").into()),
        length if is_padded && length < max_bytes => {
            Err(format!("the value is shorter than {max_bytes} bytes, and would be padded").into())
        }
        _ => Ok(TargetValue::Bytes(bytes)),
    }
}

fn convert_uuid(text: &str) -> Result<TargetValue<'static>, ConversionError> {
    Ok(TargetValue::Text(spelling::normalize_uuid(text).ok_or("the value is not a UUID")?.into()))
}
