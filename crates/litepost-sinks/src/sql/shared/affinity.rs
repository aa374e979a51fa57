//! Finds the values that SQLite's type affinity would change.
//!
//! Called by the SQLite and libSQL destinations. Most values are safe in any column and cost nothing. For the others the
//! column's declared type is queried inside the batch's transaction, so no DDL can come in between. Invariant: a
//! conversion that keeps the number (`"12.30"` to 12.3) is allowed; one that loses digits is refused.

use std::collections::HashSet;

use litepost_core::{BindValue, Rejection};
use litepost_sql::dialect::{ColumnRef, StoredParameter};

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
    exact_floats: bool,
    /// Table, column name, column place and affinities of the checks that were made since the last DDL.
    made: HashSet<(String, String, i64, &'static str)>,
}

impl AffinityChecks {
    /// For the SQLite library of this process. The default is for a server of unknown version.
    pub(crate) fn local() -> Self {
        Self { exact_floats: rusqlite::version_number() >= 3_052_000, ..Self::default() }
    }

    /// Whether some column would change `value`.
    pub(crate) fn is_at_risk(&self, value: &BindValue) -> bool {
        self.changed_by(value).is_some()
    }

    /// Called for every statement in order: DDL invalidates the checks made so far.
    pub(crate) fn note(&mut self, sql: &str) {
        let verb = sql.trim_start().get(..6).unwrap_or("");
        if !self.made.is_empty() && !["INSERT", "UPDATE", "DELETE"].iter().any(|dml| verb.eq_ignore_ascii_case(dml)) {
            self.forget();
        }
    }

    /// Forgets the checks made so far.
    pub(crate) fn forget(&mut self) {
        self.made.clear();
    }

    /// The checks that must pass before `planned` is executed, without those that were returned before.
    pub(crate) fn checks(&mut self, planned: &PlannedStatement) -> Vec<AffinityCheck> {
        let mut checks = Vec::new();
        for StoredParameter { value: passed, tables, column } in &planned.writes.stores {
            let at = passed.parameter;
            let Some(affinities) = planned.values.get(at).and_then(|value| self.changed_by(value)) else { continue };
            let table = planned.writes.tables[tables.clone()].first().and_then(|table| table.path.last());
            let Some(table) = table.filter(|_| passed.is_taken(&planned.values)).cloned() else { continue };
            let (name, place, shown) = match column {
                ColumnRef::Named(name) => (name.clone(), -1, name.clone()),
                ColumnRef::At(place) => (String::new(), i64::try_from(*place).unwrap_or(-1), (place + 1).to_string()),
            };
            if !self.made.insert((table.clone(), name.clone(), place, affinities)) {
                continue;
            }
            let message = format!(
                "parameter {}: the type affinity of column {shown} of {table} would drop digits of this value; change \
                 the column's type, or write CAST(? AS ...) if the conversion is intended",
                at + 1
            );
            checks.push(AffinityCheck {
                values: [
                    BindValue::Text(table),
                    BindValue::Text(name),
                    BindValue::Integer(place),
                    BindValue::Text(affinities.into()),
                ],
                rejection: Rejection::new("22023", message),
            });
        }
        checks
    }

    /// The affinities that would change `value`.
    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "tests whether digits are lost")]
    fn changed_by(&self, value: &BindValue) -> Option<&'static str> {
        let integer = |i: i64| ((i as f64) as i128 != i128::from(i)).then_some("REAL");
        match value {
            BindValue::Integer(i) => integer(*i),
            BindValue::Real(r) if !self.exact_floats && r.is_finite() => {
                (format!("{r:.14e}").parse::<f64>() != Ok(*r)).then_some("TEXT")
            }
            BindValue::Text(t)
            | BindValue::Decimal(t)
            | BindValue::Timestamp(t)
            | BindValue::Uuid(t)
            | BindValue::Json(t) => {
                let text = t.trim();
                if !text.bytes().all(|b| b.is_ascii_digit() || b"+-.eE".contains(&b)) {
                    return None;
                }
                text.parse().map_or_else(|_| (!fits_double(text)).then_some("INTEGER NUMERIC REAL"), integer)
            }
            _ => None,
        }
    }
}

/// Whether an error of [`CHECK`] is its verdict, and not a fault of the target.
pub(crate) fn is_verdict(message: &str) -> bool {
    message.to_ascii_lowercase().contains("overflow")
}
