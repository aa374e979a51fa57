//! Refuses a number that would be rounded on its way to a column, because its expression has a floating-point type.
//!
//! Called by the MySQL and PostgreSQL sessions for parameters such as the one in `COALESCE(?, 0e0)`. Invariant: a number that
//! arrives unchanged is accepted.

use litepost_core::Rejection;

use super::DecimalNumber;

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
    /// Checks `text`, the value of parameter `position` (from 1), which becomes a float of 32 bits if `is_single`, or else of 64.
    pub(crate) fn check(self, text: &str, is_single: bool, column: &str, position: usize) -> Result<(), Rejection> {
        let (Some(number), Ok(double), Ok(single)) =
            (DecimalNumber::read(text), text.trim().parse::<f64>(), text.trim().parse::<f32>())
        else {
            return Ok(());
        };
        let float = if is_single { f64::from(single) } else { double };
        let is = |stored: String| DecimalNumber::read(&stored).as_ref() == Some(&number);
        let is_kept = match self {
            Self::Whole => is(format!("{float:.0}")),
            Self::Digits(digits) => is(format!("{float:.*e}", digits - 1)),
            Self::Shortest => is(format!("{float:e}")),
            Self::Text if is_single => {
                single.to_string() == text && (float == 0.0 || (1e-4..1e6).contains(&float.abs()))
            }
            Self::Text => double.to_string() == text && (float == 0.0 || (1e-4..1e15).contains(&float.abs())),
        };
        if is_kept {
            return Ok(());
        }
        let message = format!(
            "parameter {position}: {text} would be changed on its way to the column {column}, because the expression around it \
             has a floating-point type; cast the parameter and the values next to it to the column's type"
        );
        Err(Rejection::new("22023", message))
    }
}
