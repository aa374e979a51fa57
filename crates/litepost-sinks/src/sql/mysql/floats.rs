//! Finds the stored parameters that MySQL or MariaDB converts to a float first.
//!
//! Called through `tables`, once the columns of the statement's tables are known. Invariant: a parameter is refused only if the
//! statement, a column or the server shows a float next to it, and the conversion would change its value.

use litepost_core::{BindValue, Rejection};
use litepost_sql::dialect::{Operand, StoredParameter, TypeClass};

use crate::sql::shared::{ColumnCache, ColumnPrecision, FloatConversion, PlannedStatement};

/// Refuses a value of `step` that a conversion to a float would change. `becomes_float` decides which are converted.
pub(super) fn check_conversions(
    columns: &ColumnCache,
    step: &PlannedStatement,
    becomes_float: impl Fn(&StoredParameter) -> bool,
) -> Result<(), Rejection> {
    // A parameter shares its type with its operands, such as the `0e0` in `COALESCE(?, 0e0)`.
    for stored in step.writes.stores.iter().filter(|stored| !stored.value.operands.is_empty()) {
        let index = stored.value.parameter;
        let Some((_, column)) = columns.find(&step.writes, stored).filter(|(_, column)| !column.is_float) else {
            continue;
        };
        let conversion = match column.holds {
            ColumnPrecision::Whole => FloatConversion::Whole,
            ColumnPrecision::Scaled(_) => FloatConversion::Shortest,
            _ if column.is_text => FloatConversion::Text,
            _ => continue,
        };

        let position = index + 1;
        let is_single_precision = false;
        let check_text = |text: &str| conversion.check(text, is_single_precision, &column.name, position);
        let check_result = match step.values.get(index) {
            Some(BindValue::Integer(integer)) => check_text(&integer.to_string()),
            Some(BindValue::Text(text) | BindValue::Decimal(text) | BindValue::Json(text)) => check_text(text),
            _ => Ok(()),
        };

        // `is_taken` is false if the values show that the expression yields another operand.
        if check_result.is_err() && stored.value.is_taken(&step.values) && becomes_float(stored) {
            return check_result;
        }
    }
    Ok(())
}

/// Whether the operands that share a type with the `stored` parameter make it a float.
pub(super) fn is_converted_to_float(
    columns: &ColumnCache,
    step: &PlannedStatement,
    stored: &StoredParameter,
    is_mariadb: bool,
) -> bool {
    let class_of_parameter = |index: usize| match step.values.get(index)? {
        BindValue::Null => None,
        BindValue::Real(_) => Some(TypeClass::Double),
        BindValue::Integer(_) | BindValue::Bool(_) => Some(TypeClass::Exact),
        _ => Some(TypeClass::Text),
    };

    let has_operand_of = |class: TypeClass| {
        stored.value.operands.iter().any(|operand| match operand {
            Operand::Known(known_class) => *known_class == class,
            Operand::Parameter(index) => class_of_parameter(*index) == Some(class),
            Operand::Column(name) => columns.named(&step.writes, name).any(|column| match column.holds {
                _ if column.is_float => class == TypeClass::Double,
                ColumnPrecision::Whole | ColumnPrecision::Scaled(_) => class == TypeClass::Exact,
                _ => column.is_text && class == TypeClass::Text,
            }),
        })
    };

    // MariaDB takes a parameter's type from its value. GREATEST and LEAST compare text with numbers as floats;
    // otherwise text stays text.
    match (is_mariadb, stored.value.is_compared) {
        (true, true) => {
            has_operand_of(TypeClass::Double) || has_operand_of(TypeClass::Text) && has_operand_of(TypeClass::Exact)
        }
        (true, false) => {
            has_operand_of(TypeClass::Double) && class_of_parameter(stored.value.parameter) != Some(TypeClass::Text)
        }
        (false, _) => has_operand_of(TypeClass::Double),
    }
}
