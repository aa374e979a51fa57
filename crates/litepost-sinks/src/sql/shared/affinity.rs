//! Finds the values that SQLite's type affinity would change.
//!
//! Called by the SQLite and libSQL destinations. Most values are safe in any column and cost nothing. For the others the
//! column's declared type is queried inside the batch's transaction, so no DDL can come in between. Invariant: a
//! conversion that keeps the number (`"12.30"` to 12.3) is allowed; one that loses digits is refused.

use std::collections::HashSet;

use litepost_core::{BindValue, Rejection};
use litepost_sql::dialect::{ColumnRef, StoredParameter};

use super::INVALID_PARAMETER_VALUE;
use super::exact::fits_double;
use super::plan::PlannedStatement;

/// Fails with an integer overflow if column `?2` (or the one at place `?3`) of table `?1` has an affinity listed in
/// `?4`. The CASE is section 3.1 of SQLite's "Datatypes" page, except that `ANY` converts nothing in a STRICT table.
pub(crate) const CHECK: &str = "SELECT abs(-9223372036854775807 - count(*)) FROM pragma_table_info(?1)
  WHERE (lower(name) = lower(?2) OR cid = ?3) AND instr(?4, CASE
    WHEN type LIKE '%INT%' THEN 'INTEGER'
    WHEN type LIKE '%CHAR%' OR type LIKE '%CLOB%' OR type LIKE '%TEXT%' THEN 'TEXT'
    WHEN type LIKE '%BLOB%' OR type = '' THEN 'BLOB'
    WHEN type LIKE '%REAL%' OR type LIKE '%FLOA%' OR type LIKE '%DOUB%' THEN 'REAL'
    WHEN type LIKE 'ANY' AND EXISTS (SELECT 1 FROM sqlite_master WHERE lower(name) = lower(?1)
      AND substr(sql, -24) LIKE '%STRICT%') THEN 'BLOB'
    ELSE 'NUMERIC' END) > 0";

/// One execution of [`CHECK`].
#[derive(Debug)]
pub(crate) struct AffinityCheck {
    /// Its parameters.
    pub(crate) values: [BindValue; 4],
    /// The event's error if it fails.
    pub(crate) rejection: Rejection,
}

/// The checks of one transaction.
#[derive(Debug, Default)]
pub(crate) struct AffinityChecks {
    /// Whether the target writes a float into a TEXT column with all its digits. SQLite before 3.52 writes 15.
    writes_floats_exactly: bool,
    /// Table, column name, column place and affinities of the checks that were made since the last DDL.
    issued_checks: HashSet<(String, String, i64, &'static str)>,
}

impl AffinityChecks {
    /// For the SQLite library of this process. The default is for a server of unknown version.
    pub(crate) fn local() -> Self {
        // Before 3.52, SQLite writes only 15 digits of a float into a TEXT column.
        Self { writes_floats_exactly: rusqlite::version_number() >= 3_052_000, ..Self::default() }
    }

    /// Whether some column would change `value`.
    pub(crate) fn is_at_risk(&self, value: &BindValue) -> bool {
        self.lossy_affinities(value).is_some()
    }

    /// Called for every statement in order: DDL invalidates the checks made so far.
    pub(crate) fn note_statement(&mut self, sql: &str) {
        let verb = sql.trim_start().get(..6).unwrap_or("");
        if !self.issued_checks.is_empty()
            && !["INSERT", "UPDATE", "DELETE"].iter().any(|dml_verb| verb.eq_ignore_ascii_case(dml_verb))
        {
            self.forget();
        }
    }

    /// Forgets the checks made so far.
    pub(crate) fn forget(&mut self) {
        self.issued_checks.clear();
    }

    /// One check for each stored value of `planned` that a SQLite type affinity could change, unless it was returned
    /// before. A check has the arguments of a query for the column's affinity, and the rejection if that is lossy.
    pub(crate) fn new_checks_for(&mut self, planned: &PlannedStatement) -> Vec<AffinityCheck> {
        let mut checks = Vec::new();
        for StoredParameter { value: parameter, tables, column } in &planned.writes.stores {
            let index = parameter.parameter;
            let Some(affinities) = planned.values.get(index).and_then(|value| self.lossy_affinities(value)) else {
                continue;
            };
            // `tables` is the range of tables that may have the column. Take the first one's name, without its schema.
            let table = planned.writes.tables[tables.clone()].first().and_then(|table| table.path.last());
            // `is_taken` is false if the values show that the expression around the parameter yields something else.
            let Some(table) = table.filter(|_| parameter.is_taken(&planned.values)).cloned() else { continue };

            // The query finds the column by name or by index. The other argument matches no column.
            let (column_name, column_index, column_label) = match column {
                ColumnRef::Named(column_name) => (column_name.clone(), -1, column_name.clone()),
                ColumnRef::At(column_index) => {
                    (String::new(), i64::try_from(*column_index).unwrap_or(-1), (column_index + 1).to_string())
                }
            };
            let is_new = self.issued_checks.insert((table.clone(), column_name.clone(), column_index, affinities));
            if !is_new {
                continue;
            }

            let message = format!(
                "parameter {}: the type affinity of column {column_label} of {table} would drop digits of this value; change \
                 the column's type, or write CAST(? AS ...) if the conversion is intended",
                index + 1
            );
            checks.push(AffinityCheck {
                values: [
                    BindValue::Text(table),
                    BindValue::Text(column_name),
                    BindValue::Integer(column_index),
                    BindValue::Text(affinities.into()),
                ],
                rejection: Rejection::new(INVALID_PARAMETER_VALUE, message),
            });
        }
        checks
    }

    /// The affinities that would change `value`.
    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "tests whether digits are lost")]
    fn lossy_affinities(&self, value: &BindValue) -> Option<&'static str> {
        // A large integer does not survive the round trip through a float.
        let check_integer = |integer: i64| ((integer as f64) as i128 != i128::from(integer)).then_some("REAL");

        match value {
            BindValue::Integer(integer) => check_integer(*integer),
            BindValue::Real(real) if !self.writes_floats_exactly && real.is_finite() => {
                // A TEXT column would keep 15 significant digits.
                (format!("{real:.14e}").parse::<f64>() != Ok(*real)).then_some("TEXT")
            }
            BindValue::Text(text)
            | BindValue::Decimal(text)
            | BindValue::Timestamp(text)
            | BindValue::Uuid(text)
            | BindValue::Json(text) => {
                let text = text.trim();
                let looks_numeric = text.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte));
                if !looks_numeric {
                    return None;
                }
                match text.parse() {
                    Ok(integer) => check_integer(integer),
                    Err(_) => (!fits_double(text)).then_some("INTEGER NUMERIC REAL"),
                }
            }
            _ => None,
        }
    }
}

/// Whether an error of [`CHECK`] is the integer overflow by which it refuses a value, and not a fault of the database.
pub(crate) fn is_verdict(message: &str) -> bool {
    message.to_ascii_lowercase().contains("overflow")
}
