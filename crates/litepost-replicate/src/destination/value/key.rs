//! Maps the keys of a source column to those of its target column, one to one.
//!
//! A UUID or a time has many spellings, which are different keys in SQLite and the same key in the target. A key column
//! therefore accepts one spelling only: the one that [`Codec::decode`] returns.

use serde::{Deserialize, Serialize};

use super::{Affinity, Cell, Codec, Kind, Misfit, Unit};
use crate::table::Value;

/// How a source spells its keys, if not as the target does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::destination) enum KeyForm {
    Uuid {
        hyphens: bool,
        upper: bool,
    },
    /// A UUID's 16 bytes, or the bytes of a text.
    Blob,
    /// Without `digits`, a fraction has six digits or is left out.
    Time {
        separator: char,
        digits: Option<usize>,
        suffix: String,
    },
    Epoch(Unit),
}

impl KeyForm {
    /// The source's spelling of the target's `text`.
    fn spell(&self, text: &str, kind: Kind) -> Option<Value> {
        let spelled = match self {
            Self::Blob if kind == Kind::Uuid => return hex::decode(text.replace('-', "")).ok().map(Value::Blob),
            Self::Blob => return Some(Value::Blob(text.into())),
            Self::Epoch(unit) => return unit.count(text).map(Value::Integer),
            Self::Uuid { hyphens, upper } => {
                let uuid = super::spelling::uuid(text)?;
                let uuid = if *hyphens { uuid } else { uuid.replace('-', "") };
                if *upper { uuid.to_ascii_uppercase() } else { uuid }
            }
            Self::Time { separator, digits, suffix } => {
                let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
                let padded = format!("{fraction:0<9}");
                let fraction = digits.map_or(Some(fraction), |digits| padded.get(..digits))?;
                let point = if fraction.is_empty() { "" } else { "." };
                format!("{}{point}{fraction}{suffix}", whole.replace(' ', &separator.to_string()))
            }
        };
        Some(Value::Text(spelled.into()))
    }
}

impl Codec {
    /// Selects the first form that all `samples` have, starting with the `recorded` one.
    pub(in crate::destination) fn choose_form(&mut self, recorded: Option<&KeyForm>, samples: &[Value]) {
        let others = samples.first().map(|sample| self.forms_of(sample)).unwrap_or_default();
        for form in [recorded.cloned(), None].into_iter().chain(others.into_iter().map(Some)) {
            self.form = form;
            if samples.iter().all(|value| self.encode(value).is_ok()) {
                return;
            }
        }
        self.form = recorded.cloned();
    }

    #[allow(clippy::cast_precision_loss, reason = "only the magnitude matters")]
    fn forms_of(&self, sample: &Value) -> Vec<KeyForm> {
        match (sample, self.kind) {
            (Value::Blob(_), Kind::Uuid | Kind::Text { .. }) => vec![KeyForm::Blob],
            (Value::Text(_), Kind::Uuid) => [(true, false), (false, false), (true, true), (false, true)]
                .map(|(hyphens, upper)| KeyForm::Uuid { hyphens, upper })
                .into(),
            (Value::Integer(number), Kind::Timestamp { .. } | Kind::Date) => {
                Vec::from_iter(self.unit.or_else(|| Unit::detect(*number as f64)).map(KeyForm::Epoch))
            }
            (Value::Text(bytes), Kind::Timestamp { .. } | Kind::Time(_)) => {
                let text = String::from_utf8_lossy(bytes);
                let separator = if text.get(10..11) == Some("T") { 'T' } else { ' ' };
                let rest = text.find(':').and_then(|colon| text.get(colon + 6..)).unwrap_or_default();
                let suffix = rest.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
                let digits = (rest.len() - suffix.len()).saturating_sub(1);
                [Some(digits), None].map(|digits| KeyForm::Time { separator, digits, suffix: suffix.into() }).into()
            }
            _ => Vec::new(),
        }
    }

    pub(super) fn check_key(&self, value: &Value, cell: &Cell<'_>) -> Result<(), Misfit> {
        let written = match (value, cell, self.kind) {
            (Value::Null, ..) => return Err("a primary key cannot be NULL in the target".into()),
            (_, Cell::Text(text), _) if self.pads_keys && text.ends_with(' ') => {
                return Err("the key ends in a space, which the column's collation ignores".into());
            }
            (_, Cell::Text(text), _) if self.form.is_some() => Some(text.as_ref()),
            (Value::Blob(_), _, Kind::Bytes { .. }) if self.source == Affinity::Text => None,
            (Value::Blob(_), _, Kind::Text { .. }) | (Value::Text(_) | Value::Real(_), _, Kind::Interval) => None,
            (_, _, Kind::Interval) if self.unit.is_some() => None,
            (_, _, Kind::Native(_) | Kind::Text { .. } | Kind::Bytes { .. } | Kind::Interval) => return Ok(()),
            (Value::Text(_), Cell::Decimal(text), _) => Some(text.as_str()),
            (_, Cell::Text(text), _) => Some(text.as_ref()),
            _ => return Ok(()),
        };
        if written.is_some_and(|text| self.decode(Value::Text(text.into())) == *value) {
            return Ok(());
        }
        Err("the key is not in the column's standard form, so it could collide with another key".into())
    }

    /// The source's key for one that was read from the target.
    pub(in crate::destination) fn decode(&self, stored: Value) -> Value {
        let mut value = self.read(stored);
        let is_local =
            self.form.as_ref().is_none_or(|form| matches!(form, KeyForm::Time { suffix, .. } if suffix.is_empty()));
        if let (Value::Text(utc), Some(zone), true) = (&value, &self.zone, is_local)
            && let Some(local) = super::time::in_zone(&String::from_utf8_lossy(utc), zone)
        {
            value = Value::Text(local.into());
        }
        let spelled = match (&value, &self.form, self.source) {
            _ if matches!(self.kind, Kind::Native(_)) => None,
            (Value::Text(bytes), Some(form), _) => form.spell(&String::from_utf8_lossy(bytes), self.kind),
            // The column's affinity has converted such keys in the source.
            (Value::Integer(number), _, Affinity::Text) => Some(Value::Text(number.to_string().into())),
            (Value::Text(bytes), _, Affinity::Integer | Affinity::Numeric) => {
                let text = String::from_utf8_lossy(bytes);
                text.parse().ok().filter(|number: &i64| number.to_string() == text).map(Value::Integer)
            }
            _ => None,
        };
        spelled.unwrap_or(value)
    }
}
