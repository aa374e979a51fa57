//! Bind values of a statement event, as SQLite takes them.
//!
//! Called by the target for each event. Invariant: a value arrives as it was written or the event is rejected; no
//! placeholder is left without a value and no value without a placeholder.

use litepost_core::statement::Args;
use litepost_core::{Rejection, Value};
use litepost_sql::Fault;
use rusqlite::Statement;
use rusqlite::types::{ToSqlOutput, ValueRef};

/// Binds all of `args`.
pub(super) fn bind(statement: &mut Statement<'_>, args: &Args) -> Result<(), Fault> {
    let placeholders = statement.parameter_count();
    match args {
        Args::Positional(values) => {
            if values.len() != placeholders {
                return Err(count(placeholders, values.len()));
            }
            for at in 1..=placeholders {
                // To SQLite `$2` is a name like any other, with the number of its first use; it means the second value everywhere.
                let number = statement.parameter_name(at).and_then(|name| name.strip_prefix('$')?.parse().ok());
                let number: usize = number.unwrap_or(at);
                let value = number.checked_sub(1).and_then(|at| values.get(at));
                let value = value.ok_or_else(|| count(number, values.len()))?;
                statement.raw_bind_parameter(at, to_sql(value, number)?)?;
            }
        }
        Args::Named(values) => {
            if values.len() != placeholders {
                return Err(count(placeholders, values.len()));
            }
            for (at, (name, value)) in values.iter().enumerate() {
                let mut index = None;
                for prefix in [":", "@", "$"] {
                    index = match index {
                        None => statement.parameter_index(&format!("{prefix}{name}"))?,
                        found => found,
                    };
                }
                let Some(index) = index else {
                    return Err(never(format!("the statement has no placeholder for the argument {name:?}")));
                };
                statement.raw_bind_parameter(index, to_sql(value, at + 1)?)?;
            }
        }
    }
    Ok(())
}

pub(super) fn to_sql(value: &Value, position: usize) -> Result<ToSqlOutput<'_>, Fault> {
    let value = match value {
        Value::Null => ValueRef::Null,
        Value::Bool(b) => ValueRef::Integer(i64::from(*b)),
        Value::Integer(i) => ValueRef::Integer(*i),
        Value::Real(r) if r.is_nan() => {
            return Err(never(format!(
                "argument {position}: SQLite stores NaN as NULL; send null if that is intended"
            )));
        }
        Value::Real(r) => ValueRef::Real(*r),
        Value::Blob(b) => ValueRef::Blob(b),
        Value::Text(t) | Value::Decimal(t) | Value::Timestamp(t) | Value::Uuid(t) | Value::Json(t) => {
            ValueRef::Text(t.as_bytes())
        }
    };
    Ok(ToSqlOutput::Borrowed(value))
}

fn count(placeholders: usize, values: usize) -> Fault {
    never(format!("the statement has {placeholders} placeholders, but the payload has {values} values"))
}

fn never(message: String) -> Fault {
    Fault::Rejected(Rejection::never("bind", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dollar_and_a_number_mean_the_value_of_that_number() {
        let db = rusqlite::Connection::open_in_memory().unwrap();
        let mut statement = db.prepare("SELECT $2 || $1").unwrap();
        let args = Args::Positional(["a", "b"].map(|text| Value::Text(text.into())).to_vec());
        assert!(bind(&mut statement, &args).is_ok());
        let found: String = statement.raw_query().next().unwrap().unwrap().get(0).unwrap();
        assert_eq!(found, "ba");
    }
}
