//! Builds WHERE clauses from filters. Unset fields are left out, so that the planner can use indexes.

use std::fmt;

use litepost_store::admin::KeyFilter;
use litepost_store::dead::DeadFilter;

use crate::db::Param;
use crate::lanes::blocked_row_sql;

/// Conditions and their parameters. It is displayed as their conjunction.
#[derive(Default)]
pub(crate) struct SqlConditions {
    terms: Vec<String>,
    values: Vec<Box<dyn Param>>,
}

impl SqlConditions {
    /// The conditions on `litepost_blocked` for the fields of `filter` that are set.
    pub(crate) fn for_blocked_keys(filter: &KeyFilter<'_>) -> Self {
        let to_owned = |value: Option<&str>| value.map(str::to_owned);
        let destination = || Some(filter.destination.to_owned());
        let groups = match (filter.lane, filter.line) {
            (Some(lane), Some((kind, name))) => {
                let mut conditions = Self::default();
                let [destination, kind, name] =
                    [filter.destination, kind, name].map(|text| conditions.bind(text.to_owned()));
                let lane = conditions.bind(i64::from(lane));
                let row_address = blocked_row_sql("ctid", [&destination, &lane, &kind, &name]);
                conditions.terms.push(format!("ctid = {row_address}"));
                conditions
            }
            // An index can skip other states or groups only if the query names their lanes.
            (lane, group) => Self::default()
                .and("destination = ?", destination())
                .and("lane = ?", lane.map(i64::from))
                .and(
                    "lane = ANY (ARRAY(SELECT lane FROM litepost_cursor WHERE destination = ?))",
                    destination().filter(|_| lane.is_none() && filter.state.is_some()),
                )
                .and("line_kind = ?", to_owned(group.map(|(kind, _)| kind)))
                .and("line = ?", to_owned(group.map(|(_, name)| name))),
        };

        groups
            .and("state = ?", filter.state.map(|state| state.as_str().to_owned()))
            .and("error_code = ?", to_owned(filter.error_code))
            .and("first_seq > ?", filter.after.map(|seq| seq.0))
            .and("first_seq <= ?", filter.last.map(|seq| seq.0))
            .and("waiting > ?", filter.has_events.then_some(0_i64))
    }

    /// The conditions on `litepost_dead` for the fields of `filter` that are set.
    pub(crate) fn for_dead_letters(filter: &DeadFilter) -> Self {
        Self::default()
            .and("dead_id > ?", Some(filter.after))
            .and("dead_id = ANY (?)", (!filter.ids.is_empty()).then(|| filter.ids.clone()))
            .and("destination = ?", filter.destination.clone())
            .and("topic = ?", filter.topic.clone())
            .and("key = ?", filter.key.clone())
            .and("type = ?", filter.kind.clone())
            .and("reason = ?", filter.reason.clone())
            .and("error_code = ?", filter.error_code.clone())
            .and("dead_at >= ?", filter.dead_since.map(|time| time.0))
            .and("dead_at < ?", filter.dead_until.map(|time| time.0))
            .and("(replayed_at IS NOT NULL OR discarded_at IS NOT NULL) = ?", filter.done)
    }

    /// Adds `term` if there is a value for its `?`.
    pub(crate) fn and(mut self, term: &str, value: Option<impl Param + 'static>) -> Self {
        if let Some(value) = value {
            let placeholder = self.bind(value);
            self.terms.push(term.replace('?', &placeholder));
        }
        self
    }

    /// Adds a parameter, and returns its placeholder.
    pub(crate) fn bind(&mut self, value: impl Param + 'static) -> String {
        self.values.push(Box::new(value));
        format!("${}", self.values.len())
    }

    pub(crate) fn params(&self) -> Vec<&dyn Param> {
        self.values.iter().map(|value| &**value).collect()
    }
}

impl fmt::Display for SqlConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.terms.join(" AND "))
    }
}
