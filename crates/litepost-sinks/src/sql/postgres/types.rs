//! Bind values in PostgreSQL's types: exact, or rejected with the reason.
//!
//! Called before anything of a batch is sent. Values other than `bytea` are sent in text form and are read by the parameter
//! type's own input function, so any type of the server works and what it cannot read is its error. Timestamps that are
//! stored as such become UTC, since a `timestamp` would drop their offset without a word.

use bytes::{BufMut as _, BytesMut};
use jiff::tz::TimeZone;
use litepost_core::{BindValue, Rejection};
use tokio_postgres::types::{Format, IsNull, ToSql, Type};

use crate::sql::shared::moment;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum EncodedValue {
    Null,
    Text(String),
    Bytes(Vec<u8>),
    /// A `text[]`.
    Array(Vec<Option<String>>),
}

impl EncodedValue {
    /// Bytes of the value itself, about.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Null | Self::Array(_) => 0,
        }
    }

    /// The text that the type's input function reads as the same scalar value.
    pub(super) fn into_text(self) -> Option<String> {
        match self {
            Self::Null | Self::Array(_) => None,
            Self::Text(text) => Some(text),
            Self::Bytes(bytes) => Some(hex("\\x", &bytes)),
        }
    }
}

/// The values as the driver takes them. The server infers the type of each text and NULL.
pub(super) fn typed(values: &[EncodedValue]) -> Vec<(&(dyn ToSql + Sync), Type)> {
    let ty = |value: &EncodedValue| match value {
        EncodedValue::Null | EncodedValue::Text(_) => Type::UNKNOWN,
        EncodedValue::Bytes(_) => Type::BYTEA,
        EncodedValue::Array(_) => Type::TEXT_ARRAY,
    };
    values.iter().map(|value| (value as &(dyn ToSql + Sync), ty(value))).collect()
}

fn hex(prefix: &str, bytes: &[u8]) -> String {
    prefix.to_owned() + &hex::encode(bytes)
}

impl ToSql for EncodedValue {
    fn to_sql(&self, ty: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        match self {
            Self::Null => return Ok(IsNull::Yes),
            Self::Text(text) => out.put_slice(text.as_bytes()),
            Self::Bytes(bytes) => out.put_slice(bytes),
            Self::Array(items) => return items.to_sql(ty, out),
        }
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn to_sql_checked(
        &self,
        ty: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        self.to_sql(ty, out)
    }

    fn encode_format(&self, _: &Type) -> Format {
        if matches!(self, Self::Text(_)) { Format::Text } else { Format::Binary }
    }
}

/// The largest whole number up to which every one is a 64-bit float.
const EXACT: i64 = 1 << 53;

/// `value` as parameter `position` (from 1), which the server wants as `ty`.
pub(super) fn encode(value: &BindValue, ty: &Type, position: usize) -> Result<EncodedValue, Rejection> {
    let wrong = |what: String| Rejection::new("22023", format!("parameter {position}: {what}"));
    match value {
        BindValue::Null => Ok(EncodedValue::Null),
        BindValue::Bool(b) => Ok(match *ty {
            Type::INT2 | Type::INT4 | Type::INT8 | Type::NUMERIC | Type::FLOAT4 | Type::FLOAT8 | Type::UNKNOWN => {
                text(&u8::from(*b))
            }
            Type::BYTEA => return Err(wrong("a boolean does not fit the type bytea".into())),
            _ => text(&b),
        }),
        BindValue::Integer(i) => integer(*i, ty).map_err(wrong),
        BindValue::Real(r) => real(*r, ty).map_err(wrong),
        BindValue::Blob(bytes) => match *ty {
            Type::BYTEA | Type::UNKNOWN => Ok(EncodedValue::Bytes(bytes.clone())),
            Type::UUID if bytes.len() == 16 => Ok(EncodedValue::Text(hex("", bytes))),
            _ => Err(wrong(format!("a BLOB does not fit the type {ty}"))),
        },
        BindValue::Timestamp(t) if [Type::TIMESTAMP, Type::TIMESTAMPTZ, Type::UNKNOWN].contains(ty) => {
            let at = moment("PostgreSQL", t).map_err(wrong)?;
            let form = if *ty == Type::TIMESTAMP { "%Y-%m-%d %H:%M:%S%.6f" } else { "%Y-%m-%d %H:%M:%S%.6f+00" };
            Ok(EncodedValue::Text(at.to_zoned_datetime(TimeZone::UTC).strftime(form).to_string()))
        }
        BindValue::Timestamp(t) if [Type::DATE, Type::TIME, Type::TIMETZ].contains(ty) => {
            Err(wrong(format!("the type {ty} would store only part of {t}; send that part as text")))
        }
        BindValue::Text(t)
        | BindValue::Decimal(t)
        | BindValue::Timestamp(t)
        | BindValue::Uuid(t)
        | BindValue::Json(t) => {
            if t.contains('\0') {
                return Err(Rejection::never(
                    "22021",
                    format!("parameter {position}: PostgreSQL text cannot contain a NUL character"),
                ));
            }
            if *ty == Type::BYTEA {
                return Err(wrong("text does not fit the type bytea; send {\"$blob\": …}".into()));
            }
            Ok(EncodedValue::Text(t.clone()))
        }
    }
}

fn integer(i: i64, ty: &Type) -> Result<EncodedValue, String> {
    let range = || format!("the integer {i} does not fit the type {ty}");
    match *ty {
        Type::INT4 if i32::try_from(i).is_err() => Err(range()),
        Type::INT2 if i16::try_from(i).is_err() => Err(range()),
        Type::BOOL if i == 0 || i == 1 => Ok(text(&i)),
        Type::BOOL | Type::BYTEA => Err(range()),
        // As text it may read as a date of its own.
        Type::DATE | Type::TIME | Type::TIMETZ | Type::TIMESTAMP | Type::TIMESTAMPTZ | Type::INTERVAL => {
            Err(format!("{}; send {{\"$timestamp\": …}} or a string", range()))
        }
        Type::FLOAT8 if !(-EXACT..=EXACT).contains(&i) => Err(format!("{} without loss", range())),
        Type::FLOAT4 if !(-(1 << 24)..=1 << 24).contains(&i) => Err(format!("{} without loss", range())),
        _ => Ok(text(&i)),
    }
}

#[allow(clippy::cast_possible_truncation, reason = "the range is checked before the cast")]
#[allow(clippy::cast_precision_loss, reason = "EXACT is a power of two")]
fn real(r: f64, ty: &Type) -> Result<EncodedValue, String> {
    let misfit = || format!("the float {r:?} does not fit the type {ty} without loss");
    match *ty {
        Type::FLOAT4 if r.is_finite() && (r as f32).is_infinite() => Err(misfit()),
        Type::INT2 | Type::INT4 | Type::INT8 if r.fract() == 0.0 && r.abs() <= EXACT as f64 => integer(r as i64, ty),
        Type::INT2
        | Type::INT4
        | Type::INT8
        | Type::BOOL
        | Type::BYTEA
        | Type::DATE
        | Type::TIME
        | Type::TIMETZ
        | Type::TIMESTAMP
        | Type::TIMESTAMPTZ => Err(misfit()),
        _ if r.is_nan() => Ok(text(&"NaN")),
        _ if r.is_infinite() => Ok(text(&if r > 0.0 { "Infinity" } else { "-Infinity" })),
        _ => Ok(EncodedValue::Text(format!("{r:?}"))),
    }
}

fn text(value: &impl ToString) -> EncodedValue {
    EncodedValue::Text(value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 20261224 reads as a date, and 1798 as a time.
    #[test]
    fn a_number_is_no_moment() {
        for ty in [Type::DATE, Type::TIME, Type::TIMESTAMPTZ, Type::INTERVAL] {
            let refused = encode(&BindValue::Integer(20_261_224), &ty, 1).unwrap_err();
            assert!(refused.message.contains("$timestamp"), "{refused:?}");
        }
    }
}
