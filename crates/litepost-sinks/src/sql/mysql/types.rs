//! Bind values as MySQL takes them: exact, or rejected with the reason.
//!
//! Text, decimals, UUIDs and JSON are read by the column's own type in strict mode. Timestamps become UTC in the form
//! that every version understands.

use jiff::tz::TimeZone;
use litepost_core::{BindValue, Rejection};
use mysql_async::Value as My;

use crate::sql::shared::{ColumnPrecision, TargetColumn, moment};

/// `value` as parameter `position` (from 1).
pub(super) fn encode(value: &BindValue, position: usize) -> Result<My, Rejection> {
    let wrong = |what: String| Rejection::never("22023", format!("parameter {position}: {what}"));
    Ok(match value {
        BindValue::Null => My::NULL,
        BindValue::Bool(b) => My::Int(i64::from(*b)),
        BindValue::Integer(i) => My::Int(*i),
        BindValue::Real(r) if !r.is_finite() => return Err(wrong(format!("MySQL cannot store the float {r}"))),
        BindValue::Real(r) => My::Double(*r),
        BindValue::Blob(bytes) => My::Bytes(bytes.clone()),
        BindValue::Text(t) | BindValue::Decimal(t) | BindValue::Uuid(t) | BindValue::Json(t) => {
            My::Bytes(t.clone().into_bytes())
        }
        BindValue::Timestamp(t) => My::Bytes(timestamp(t).map_err(wrong)?.into_bytes()),
    })
}

/// Rows with integers as integers and everything else as text.
pub(super) fn decode(rows: Vec<mysql_async::Row>) -> Vec<Vec<BindValue>> {
    let value = |value: My| match value {
        My::Int(i) => BindValue::Integer(i),
        My::UInt(u) => i64::try_from(u).map_or(BindValue::Null, BindValue::Integer),
        My::Bytes(bytes) => BindValue::Text(String::from_utf8_lossy(&bytes).into_owned()),
        _ => BindValue::Null,
    };
    rows.into_iter().map(|row| row.unwrap().into_iter().map(value).collect()).collect()
}

/// The columns of a table, in their order: name, type, digits behind the point, digits of a second, whether the
/// table's engine knows transactions, and length. Invisible columns come last: an INSERT without column names skips them.
pub(super) const COLUMNS: &str =
    "SELECT c.column_name, c.data_type, c.numeric_scale, c.datetime_precision, e.transactions,
    c.character_maximum_length
  FROM information_schema.columns c
  LEFT JOIN information_schema.tables t ON t.table_schema = c.table_schema AND t.table_name = c.table_name
  LEFT JOIN information_schema.engines e ON e.engine = t.engine
  WHERE c.table_schema = coalesce(?, DATABASE()) AND c.table_name = ? ORDER BY c.extra LIKE '%INVISIBLE%', c.ordinal_position";

/// Whether a row of [`COLUMNS`] says that a failed batch would stay in the table.
pub(super) fn cannot_undo(row: &[BindValue]) -> bool {
    matches!(row.get(4), Some(BindValue::Text(transactions)) if transactions != "YES")
}

/// What a column keeps, by a row of [`COLUMNS`].
pub(super) fn held(row: &[BindValue]) -> TargetColumn {
    let text = |at: usize| match row.get(at) {
        Some(BindValue::Text(text)) => text.clone(),
        _ => String::new(),
    };
    let number = |at: usize| match row.get(at) {
        Some(BindValue::Integer(number)) => i32::try_from(*number).unwrap_or(0),
        _ => 0,
    };
    let holds = match text(1).to_ascii_lowercase().as_str() {
        "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "bit" => ColumnPrecision::Whole,
        "year" => ColumnPrecision::Year,
        "double" | "float" if matches!(row.get(2), Some(BindValue::Integer(_))) => ColumnPrecision::Scaled(number(2)),
        "decimal" => ColumnPrecision::Scaled(number(2)),
        "double" => ColumnPrecision::Double,
        "float" => ColumnPrecision::Single,
        "datetime" | "timestamp" => ColumnPrecision::Seconds(number(3)),
        "date" => ColumnPrecision::Date,
        "time" => ColumnPrecision::Time(number(3)),
        "char" | "varchar" => ColumnPrecision::Characters(usize::try_from(number(5)).unwrap_or(0)),
        "binary" => ColumnPrecision::Bytes(usize::try_from(number(5)).unwrap_or(0)),
        _ => ColumnPrecision::Anything,
    };
    let is_text = ["char", "text"].iter().any(|kind| text(1).to_ascii_lowercase().ends_with(kind));
    let is_float = matches!(&*text(1).to_ascii_lowercase(), "double" | "float");
    TargetColumn { name: text(0), holds, is_text, is_float }
}

fn timestamp(text: &str) -> Result<String, String> {
    let at = moment("MySQL", text)?;
    Ok(at.to_zoned_datetime(TimeZone::UTC).strftime("%Y-%m-%d %H:%M:%S%.6f").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timestamp_becomes_utc_or_is_refused() {
        assert_eq!(timestamp("2026-11-30T06:05:06.789+02:00").unwrap(), "2026-11-30 04:05:06.789000");
        assert!(timestamp("2026-11-30T04:05:06.1234567Z").unwrap_err().contains("more precise"));
        assert!(timestamp("yesterday").unwrap_err().contains("not an RFC 3339 timestamp"));
        let error = encode(&BindValue::Real(f64::NAN), 2).unwrap_err();
        assert_eq!(error.message, "parameter 2: MySQL cannot store the float NaN");
    }
}
