//! Finds the stored parameters that MySQL or MariaDB converts to a float first.
//!
//! Called through `tables`, once the columns of the statement's tables are known. Invariant: a parameter is refused only if the
//! statement, a column or the server shows a float next to it, and the conversion would change its value.

use litepost_core::{BindValue, Rejection};
use litepost_sql::dialect::{Operand, StoredParameter, TypeClass};

use crate::sql::shared::{ColumnCache, ColumnPrecision, FloatConversion, PlannedStatement};

/// Refuses a value of `step` that a float would change. `is_float` tells whether the parameter of a store becomes one.
pub(super) fn check(
    columns: &ColumnCache,
    step: &PlannedStatement,
    is_float: impl Fn(&StoredParameter) -> bool,
) -> Result<(), Rejection> {
    for store in step.writes.stores.iter().filter(|store| !store.value.operands.is_empty()) {
        let at = store.value.parameter;
        let Some((_, column)) = columns.find(&step.writes, store).filter(|(_, column)| !column.is_float) else {
            continue;
        };
        let conversion = match column.holds {
            ColumnPrecision::Whole => FloatConversion::Whole,
            ColumnPrecision::Scaled(_) => FloatConversion::Shortest,
            _ if column.is_text => FloatConversion::Text,
            _ => continue,
        };
        let checked = match step.values.get(at) {
            Some(BindValue::Integer(integer)) => conversion.check(&integer.to_string(), false, &column.name, at + 1),
            Some(BindValue::Text(text) | BindValue::Decimal(text) | BindValue::Json(text)) => {
                conversion.check(text, false, &column.name, at + 1)
            }
            _ => Ok(()),
        };
        if checked.is_err() && store.value.is_taken(&step.values) && is_float(store) {
            return checked;
        }
    }
    Ok(())
}

/// Whether the operands next to the parameter of `store` make it a float.
pub(super) fn is_converted(
    columns: &ColumnCache,
    step: &PlannedStatement,
    store: &StoredParameter,
    is_mariadb: bool,
) -> bool {
    let bound = |at: usize| match step.values.get(at)? {
        BindValue::Null => None,
        BindValue::Real(_) => Some(TypeClass::Double),
        BindValue::Integer(_) | BindValue::Bool(_) => Some(TypeClass::Exact),
        _ => Some(TypeClass::Text),
    };
    let has = |class: TypeClass| {
        store.value.operands.iter().any(|operand| match operand {
            Operand::Known(known) => *known == class,
            Operand::Parameter(at) => bound(*at) == Some(class),
            Operand::Column(name) => columns.named(&step.writes, name).any(|column| match column.holds {
                _ if column.is_float => class == TypeClass::Double,
                ColumnPrecision::Whole | ColumnPrecision::Scaled(_) => class == TypeClass::Exact,
                _ => column.is_text && class == TypeClass::Text,
            }),
        })
    };
    // MariaDB takes a parameter's type from its value. It compares text with numbers as floats; otherwise text stays text.
    match (is_mariadb, store.value.is_compared) {
        (true, true) => has(TypeClass::Double) || has(TypeClass::Text) && has(TypeClass::Exact),
        (true, false) => has(TypeClass::Double) && bound(store.value.parameter) != Some(TypeClass::Text),
        (false, _) => has(TypeClass::Double),
    }
}
