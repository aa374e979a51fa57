//! Bind values of a statement event, as SQLite takes them.
//!
//! Called by the target for each event. Invariant: a value arrives as it was written or the event is rejected; no
//! placeholder is left without a value and no value without a placeholder.

use litepost_core::statement::BindArgs;
use litepost_core::{BindValue, Rejection};
use litepost_sql::SqlFault;
use rusqlite::Statement;
use rusqlite::types::{ToSqlOutput, ValueRef};

/// Binds all of `args`.
pub(super) fn bind(statement: &mut Statement<'_>, args: &BindArgs) -> Result<(), SqlFault> {
    let placeholders = statement.parameter_count();
    match args {
        BindArgs::Positional(values) => {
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
        BindArgs::Named(values) => {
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

pub(super) fn to_sql(value: &BindValue, position: usize) -> Result<ToSqlOutput<'_>, SqlFault> {
    let value = match value {
        BindValue::Null => ValueRef::Null,
        BindValue::Bool(b) => ValueRef::Integer(i64::from(*b)),
        BindValue::Integer(i) => ValueRef::Integer(*i),
        BindValue::Real(r) if r.is_nan() => {
            return Err(never(format!(
                "argument {position}: SQLite stores NaN as NULL; send null if that is intended"
            )));
        }
        BindValue::Real(r) => ValueRef::Real(*r),
        BindValue::Blob(b) => ValueRef::Blob(b),
        BindValue::Text(t)
        | BindValue::Decimal(t)
        | BindValue::Timestamp(t)
        | BindValue::Uuid(t)
        | BindValue::Json(t) => ValueRef::Text(t.as_bytes()),
    };
    Ok(ToSqlOutput::Borrowed(value))
}

fn count(placeholders: usize, values: usize) -> SqlFault {
    never(format!("the statement has {placeholders} placeholders, but the payload has {values} values"))
}

fn never(message: String) -> SqlFault {
    SqlFault::Rejected(Rejection::never("bind", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dollar_and_a_number_mean_the_value_of_that_number() {
        let db = rusqlite::Connection::open_in_memory().unwrap();
        let mut statement = db.prepare("SELECT $2 || $1").unwrap();
        let args = BindArgs::Positional(["a", "b"].map(|text| BindValue::Text(text.into())).to_vec());
        assert!(bind(&mut statement, &args).is_ok());
        let found: String = statement.raw_query().next().unwrap().unwrap().get(0).unwrap();
        assert_eq!(found, "ba");
    }
}
