//! Refuses a number that would be rounded on its way to a column, because its expression has a floating-point type.
//!
//! Called by the MySQL and PostgreSQL sessions for parameters such as the one in `COALESCE(?, 0e0)`. Invariant: a number that
//! arrives unchanged is accepted.

use litepost_core::Rejection;

use super::{DecimalNumber, INVALID_PARAMETER_VALUE};

/// How a column converts a float.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FloatConversion {
    /// To the nearest integer.
    Whole,
    /// To so many significant digits.
    Digits(usize),
    /// To the shortest decimal that identifies it as a 64-bit float.
    Shortest,
    /// To text, which has an exponent for large and small numbers.
    Text,
}

impl FloatConversion {
    /// Refuses `text`, the value of parameter `position` (from 1), if it changes when it becomes a float and is then
    /// converted for `column`. The float has 32 bits if `is_single`, and otherwise 64.
    pub(crate) fn check(self, text: &str, is_single: bool, column: &str, position: usize) -> Result<(), Rejection> {
        let Some(number) = DecimalNumber::read(text) else { return Ok(()) };
        let Ok(double) = text.trim().parse::<f64>() else { return Ok(()) };
        let Ok(single) = text.trim().parse::<f32>() else { return Ok(()) };
        let float = if is_single { f64::from(single) } else { double };

        let equals_number = |stored_text: String| DecimalNumber::read(&stored_text).as_ref() == Some(&number);
        let is_unchanged = match self {
            Self::Whole => equals_number(format!("{float:.0}")),
            Self::Digits(digits) => equals_number(format!("{float:.*e}", digits - 1)),
            Self::Shortest => equals_number(format!("{float:e}")),
            // Outside these ranges, the database's text has an exponent.
            Self::Text if is_single => {
                single.to_string() == text && (float == 0.0 || (1e-4..1e6).contains(&float.abs()))
            }
            Self::Text => double.to_string() == text && (float == 0.0 || (1e-4..1e15).contains(&float.abs())),
        };
        if is_unchanged {
            return Ok(());
        }

        let message = format!(
            "parameter {position}: {text} would be changed on its way to the column {column}, because the expression around it \
             has a floating-point type; cast the parameter and the values next to it to the column's type"
        );
        Err(Rejection::new(INVALID_PARAMETER_VALUE, message))
    }
}
