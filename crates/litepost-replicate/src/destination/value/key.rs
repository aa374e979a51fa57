//! Maps the keys of a source column to those of its target column, one to one.
//!
//! A UUID or a time has many spellings, which are different keys in SQLite and the same key in the target. A key column
//! therefore accepts one spelling only: the one that [`ColumnCodec::decode`] returns.

use serde::{Deserialize, Serialize};

use super::{Affinity, ColumnCodec, ConversionError, NumberUnit, TargetValue, TimeUnit, TypeKind, means_never};
use crate::table::SourceValue;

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
    Epoch(TimeUnit),
}

impl KeyForm {
    /// The source's spelling of the target's `text`.
    fn to_source_spelling(&self, text: &str, kind: TypeKind) -> Option<SourceValue> {
        let source_spelling = match self {
            Self::Blob if kind == TypeKind::Uuid => {
                return hex::decode(text.replace('-', "")).ok().map(SourceValue::Blob);
            }
            Self::Blob => return Some(SourceValue::Blob(text.into())),
            Self::Epoch(unit) => return unit.units_since_epoch(text).map(SourceValue::Integer),
            Self::Uuid { hyphens, upper } => {
                let uuid = super::spelling::normalize_uuid(text)?;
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
        Some(SourceValue::Text(source_spelling.into()))
    }
}

impl ColumnCodec {
    /// Selects the first spelling of keys that all `samples` have. It tries the recorded one, the target's own
    /// (`None`), and those that the first sample suggests.
    pub(in crate::destination) fn choose_key_form(&mut self, recorded_form: Option<&KeyForm>, samples: &[SourceValue]) {
        // A number for "never" need not be in the unit of the others.
        let first_sample = samples.iter().find(|sample| !means_never(sample)).or(samples.first());

        let candidates = first_sample.map_or_default(|sample| self.candidate_forms(sample));
        for form in [recorded_form.cloned(), None].into_iter().chain(candidates.into_iter().map(Some)) {
            self.key_form = form;
            if samples.iter().all(|value| self.encode(value).is_ok()) {
                return;
            }
        }

        self.key_form = recorded_form.cloned();
    }

    /// The spellings that a key column may use, judging by one of its values.
    #[allow(clippy::cast_precision_loss, reason = "only the magnitude matters")]
    fn candidate_forms(&self, sample: &SourceValue) -> Vec<KeyForm> {
        match (sample, self.kind) {
            (SourceValue::Blob(_), TypeKind::Uuid | TypeKind::Text { .. }) => vec![KeyForm::Blob],
            (SourceValue::Text(_), TypeKind::Uuid) => [(true, false), (false, false), (true, true), (false, true)]
                .map(|(hyphens, upper)| KeyForm::Uuid { hyphens, upper })
                .into(),
            (SourceValue::Integer(number), TypeKind::Timestamp { .. } | TypeKind::Date) => {
                let unit = self.unit.map_or_else(|| TimeUnit::detect(*number as f64), NumberUnit::as_unix);
                Vec::from_iter(unit.map(KeyForm::Epoch))
            }
            (SourceValue::Text(bytes), TypeKind::Timestamp { .. } | TypeKind::Time(_)) => {
                let text = String::from_utf8_lossy(bytes);
                // In `YYYY-MM-DDTHH:MM:SS.fffZ`, the separator is at offset 10, and `:MM:SS` has six characters.
                let separator = if text.get(10..11) == Some("T") { 'T' } else { ' ' };
                let after_seconds = text.find(':').and_then(|colon| text.get(colon + 6..)).unwrap_or_default();
                let suffix = after_seconds.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
                // Count the fractional digits, without the point. Keys either always have that many, or (`None`) have
                // six or no fraction, as in the target.
                let digits = (after_seconds.len() - suffix.len()).saturating_sub(1);
                [Some(digits), None].map(|digits| KeyForm::Time { separator, digits, suffix: suffix.into() }).into()
            }
            _ => Vec::new(),
        }
    }

    /// Fails if another source key could become the same `target_value`. A key with several spellings must decode back
    /// to `value`.
    pub(super) fn check_key(&self, value: &SourceValue, target_value: &TargetValue<'_>) -> Result<(), ConversionError> {
        // `None` marks a conversion that cannot be reversed, and is always refused.
        let text_to_verify = match (value, target_value, self.kind) {
            (SourceValue::Null, ..) => return Err("a primary key cannot be NULL in the target".into()),
            (_, TargetValue::Text(text), _) if self.ignores_trailing_spaces && text.ends_with(' ') => {
                return Err("the key ends in a space, which the column's collation ignores".into());
            }
            (_, TargetValue::Text(text), _) if self.key_form.is_some() => Some(text.as_ref()),
            // A BLOB would be read back as text in these cases, and an interval always as whole microseconds.
            (SourceValue::Blob(_), _, TypeKind::Bytes { .. }) if self.source_affinity == Affinity::Text => None,
            (SourceValue::Blob(_), _, TypeKind::Text { .. })
            | (SourceValue::Text(_) | SourceValue::Real(_), _, TypeKind::Interval) => None,
            (_, _, TypeKind::Interval) if self.unit.is_some() => None,
            // These types keep the remaining keys distinct. `Native` is a column of a SQLite target.
            (_, _, TypeKind::Native(_) | TypeKind::Text { .. } | TypeKind::Bytes { .. } | TypeKind::Interval) => {
                return Ok(());
            }
            (SourceValue::Text(_), TargetValue::Decimal(text), _) => Some(text.as_str()),
            (_, TargetValue::Text(text), _) => Some(text.as_ref()),
            _ => return Ok(()),
        };

        if text_to_verify.is_some_and(|text| self.decode(SourceValue::Text(text.into())) == *value) {
            return Ok(());
        }
        Err("the key is not in the column's standard form, so it could collide with another key".into())
    }

    /// The source's key for one that was read from the target.
    pub(in crate::destination) fn decode(&self, stored_value: SourceValue) -> SourceValue {
        let mut value = self.parse_stored(stored_value);

        // `key_form` is how the source spells its keys, if not as the target does. A time's `suffix` is its offset.
        // A time without an offset was read in the column's zone, so it is converted back from UTC.
        let is_local =
            self.key_form.as_ref().is_none_or(|form| matches!(form, KeyForm::Time { suffix, .. } if suffix.is_empty()));
        if is_local
            && let SourceValue::Text(utc) = &value
            && let Some(zone) = &self.zone
            && let Some(local) = super::time::utc_to_local(&String::from_utf8_lossy(utc), zone)
        {
            value = SourceValue::Text(local.into());
        }

        let source_spelling = match (&value, &self.key_form, self.source_affinity) {
            // A SQLite target stores keys unchanged.
            _ if matches!(self.kind, TypeKind::Native(_)) => None,
            (SourceValue::Text(bytes), Some(form), _) => {
                form.to_source_spelling(&String::from_utf8_lossy(bytes), self.kind)
            }
            // The column's affinity has converted such keys in the source.
            (SourceValue::Integer(number), _, Affinity::Text) => Some(SourceValue::Text(number.to_string().into())),
            (SourceValue::Text(bytes), _, Affinity::Integer | Affinity::Numeric) => {
                let text = String::from_utf8_lossy(bytes);
                text.parse().ok().filter(|number: &i64| number.to_string() == text).map(SourceValue::Integer)
            }
            _ => None,
        };
        source_spelling.unwrap_or(value)
    }
}
