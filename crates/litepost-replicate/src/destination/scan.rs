//! Reads every row of the source, and finds what the target would refuse. Changes neither side.

use std::collections::{BTreeMap, BTreeSet};

use litepost_sql::dialect::Dialect;
use rusqlite::{Connection, params};

use super::batch::{display_row_key, explain_misfit};
use super::conditions::{self, ConstraintVerdict, TargetConstraint};
use super::constraints::{self, TableColumns};
use super::dialect::ServerProfile;
use super::held::spool_error;
use super::layout::{ReplicaLayout, TableLayout};
use super::session::{StepFault, TargetSession};
use super::time_check::{self, ExampleFinder, TimeExample};
use super::value::{TargetValue, display_values};
use super::{CompatibilityProblem, NextRows, ReplicaSchema, obstacles, round_trip};
use crate::Error;
use crate::table::{SourceRow, SourceValue};

/// The distinct values that the server is asked about at once. Each unreadable one costs queries of its own, so a column's
/// check also ends after this many of those.
const MAX_SERVER_CHECKS: usize = 2_000;

const COUNT_VALUE_SQL: &str = "INSERT INTO seen VALUES (?1, ?2, ?3, 1) ON CONFLICT DO UPDATE SET copies = copies + 1";

/// The values of [`CompatibilityProblem::stops_replication`].
const STOPS_REPLICATION: bool = true;
const ONLY_WARNS: bool = false;

/// The values that some columns have together, kept in a temporary database.
struct ColumnGroup<'a> {
    layout: &'a TableLayout,
    columns: Vec<usize>,
    rule: ScanRule,
}

impl ColumnGroup<'_> {
    fn column_names(&self) -> String {
        self.columns
            .iter()
            .map(|column_index| self.layout.source.columns[*column_index].name.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanRule {
    /// They are only referred to.
    Parent,
    Unique,
    /// Each must be among the values of this group.
    ChildOf(usize),
    /// The server must be able to read each, and must write it back unchanged.
    RoundTrip,
    /// The server evaluates the constraint with this index. The values are those that fail it, or the keys of its
    /// index.
    Constraint(usize),
}

struct CompatibilityScan<'a> {
    server: ServerProfile,
    groups: Vec<ColumnGroup<'a>>,
    constraints: Vec<TargetConstraint<'a>>,
    /// The constraints whose expression has failed for a row.
    failed_constraints: BTreeSet<usize>,
    temp_db: Connection,
    problems: Vec<CompatibilityProblem>,
    time_examples: Vec<TimeExample>,
}

pub(super) struct ScanFindings {
    pub(super) problems: Vec<CompatibilityProblem>,
    pub(super) time_examples: Vec<TimeExample>,
}

/// Reads every row of the source, and returns what the target would refuse.
pub(super) fn scan_source(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    layouts: &ReplicaLayout,
    next_rows: NextRows<'_>,
) -> Result<ScanFindings, Error> {
    // Rules that span rows are checked last, from the values that are collected in this temporary database.
    let temp_db = Connection::open("").map_err(spool_error)?;
    // `seen` has each column group's distinct values, with one row's key and the number of rows (`copies`). `inexact`
    // has the values that the server would alter or cannot read.
    let create_sql = "PRAGMA journal_mode = OFF; BEGIN;
        CREATE TABLE seen (grp, value, key, copies, PRIMARY KEY (grp, value)) WITHOUT ROWID;
        CREATE TABLE inexact (grp, value, is_readable)";
    temp_db.execute_batch(create_sql).map_err(spool_error)?;

    let refusals = layouts.refusals.iter().map(|refusal| format!("{}; {}", refusal.message, refusal.hint));
    let obstacles = obstacles::before_first_copy(session, schema, layouts)?;
    let refusals = refusals.chain(obstacles.iter().map(ToString::to_string)).map(|reason| CompatibilityProblem {
        reason,
        stops_replication: true,
        ..CompatibilityProblem::default()
    });
    let server = session.server().clone();
    let mut groups = plan_column_groups(session, layouts)?;
    let constraints = conditions::read_constraints(session, layouts)?;
    for (constraint_index, TargetConstraint { layout, column_indexes, .. }) in constraints.iter().enumerate() {
        groups.push(ColumnGroup {
            layout,
            columns: column_indexes.clone(),
            rule: ScanRule::Constraint(constraint_index),
        });
    }
    let mut scan = CompatibilityScan {
        server,
        groups,
        constraints,
        failed_constraints: BTreeSet::new(),
        temp_db,
        problems: refusals.collect(),
        time_examples: Vec::new(),
    };

    for layout in layouts.tables.values() {
        scan.scan_table(session, layout, next_rows)?;
        scan.report_doubtful_units(schema, layout, layouts.is_first_copy());
    }
    for group_index in 0..scan.groups.len() {
        scan.check_group(session, group_index)?;
    }
    Ok(ScanFindings { problems: scan.problems, time_examples: scan.time_examples })
}

/// The sets of columns whose values are collected: for unique indexes, foreign keys, and types that only the server can
/// check.
fn plan_column_groups<'a>(
    session: &mut dyn TargetSession,
    layouts: &'a ReplicaLayout,
) -> Result<Vec<ColumnGroup<'a>>, StepFault> {
    // Both closures resolve names to a table's layout and column indexes.
    let resolve_target_columns = |columns: &TableColumns| {
        let layout = layouts.by_target_name(&columns.table)?;
        let index_of =
            |name: &String| layout.target_columns.iter().position(|target_column| target_column.name == *name);
        Some((layout, columns.names.iter().map(index_of).collect::<Option<Vec<_>>>()?))
    };
    let resolve_source_columns = |layout: &'a TableLayout, names: &[String]| {
        let index_of = |name: &String| layout.source.columns.iter().position(|column| column.name == *name);
        Some((layout, names.iter().map(index_of).collect::<Option<Vec<_>>>()?))
    };

    // An index that includes the source's whole key cannot be violated.
    let mut groups = Vec::new();
    for (layout, columns) in constraints::read_unique_indexes(session)?.iter().filter_map(resolve_target_columns) {
        if !layout.source.key.iter().all(|column_index| columns.contains(column_index))
            && !layout.is_created_by_litepost()
        {
            groups.push(ColumnGroup { layout, columns, rule: ScanRule::Unique });
        }
    }

    // The application's tables have their own foreign keys. Those that litepost created get the source's at the
    // cutover.
    let mut foreign_keys: Vec<_> = constraints::read_foreign_keys(session)?
        .iter()
        .filter_map(|key| resolve_target_columns(&key.child).zip(resolve_target_columns(&key.parent)))
        .collect();
    foreign_keys.retain(|((child, _), _)| !child.is_created_by_litepost());
    for layout in layouts.tables.values().filter(|_| session.server().dialect != Dialect::Sqlite) {
        let is_shared_by_sources = layout.source_tag.is_some();
        for key in
            layout.source.foreign_keys.iter().filter(|_| layout.is_created_by_litepost() && !is_shared_by_sources)
        {
            let parent =
                layouts.tables.get(&key.parent).and_then(|parent| resolve_source_columns(parent, &key.parent_columns));
            foreign_keys.extend(resolve_source_columns(layout, &key.columns).zip(parent));
        }
        for (column_index, target_column) in layout.target_columns.iter().enumerate() {
            // A round trip asks the server what it would store for each value.
            if target_column.needs_round_trip() {
                groups.push(ColumnGroup { layout, columns: vec![column_index], rule: ScanRule::RoundTrip });
            }
        }
    }

    // Foreign keys that refer to the same columns share one parent group.
    for ((child, child_columns), (layout, columns)) in foreign_keys {
        let is_parent_group = |group: &ColumnGroup<'_>| {
            group.rule == ScanRule::Parent && group.layout.name == layout.name && group.columns == columns
        };
        let parent_group_index = groups.iter().position(is_parent_group).unwrap_or(groups.len());
        if parent_group_index == groups.len() {
            groups.push(ColumnGroup { layout, columns, rule: ScanRule::Parent });
        }
        groups.push(ColumnGroup { layout: child, columns: child_columns, rule: ScanRule::ChildOf(parent_group_index) });
    }
    Ok(groups)
}

impl CompatibilityScan<'_> {
    /// Checks each of a table's values against its column, and collects the values for the rules that span rows.
    fn scan_table(
        &mut self,
        session: &mut dyn TargetSession,
        layout: &TableLayout,
        next_rows: NextRows<'_>,
    ) -> Result<(), Error> {
        let table = &layout.source;
        let is_required = |name: &str| {
            let existing_column =
                layout.existing_table.as_ref().and_then(|existing| existing.column(&self.server, name));
            existing_column.is_some_and(|existing_column| existing_column.not_null && !existing_column.is_generated)
        };
        let requires_value: Vec<bool> =
            layout.target_columns.iter().map(|target_column| is_required(&target_column.name)).collect();

        // One problem for each column and reason, with the first such row as its example.
        let mut problems_by_cause = BTreeMap::<(usize, String), CompatibilityProblem>::new();
        let mut example_finder = ExampleFinder::default();
        let mut last_key = None;
        let mut row_count = 0;
        loop {
            let rows = match next_rows(&table.name, last_key.as_ref()) {
                Err(Error::Unfit { key, column, reason, .. }) => {
                    let reason = format!("{reason}; the rest of the table was not checked");
                    let affected_rows = 1;
                    self.problems.push(blocking_problem(
                        layout,
                        column,
                        affected_rows,
                        reason,
                        Some(format!("key {key}")),
                    ));
                    break;
                }
                rows => rows?,
            };
            let Some(last_row) = rows.last() else { break };
            last_key = Some(table.key_of(last_row));
            row_count += rows.len() as u64;

            for row in &rows {
                for (column_index, (target_column, value)) in layout.target_columns.iter().zip(row).enumerate() {
                    let reason = match target_column.codec.encode(value) {
                        _ if target_column.is_generated => continue,
                        Ok(TargetValue::Null) if requires_value[column_index] => {
                            "the value is NULL, which the target does not allow".into()
                        }
                        Ok(_) => continue,
                        Err(reason) => explain_misfit(&self.server, layout, column_index, value, &reason),
                    };
                    let new_problem = || {
                        let example =
                            format!("key {}: {}", display_row_key(layout, row), display_values([value].into_iter()));
                        let column = table.columns[column_index].name.clone();
                        let rows_so_far = 0;
                        blocking_problem(layout, column, rows_so_far, reason.clone(), Some(example))
                    };
                    problems_by_cause.entry((column_index, reason.clone())).or_insert_with(new_problem).rows += 1;
                }
            }

            example_finder.search(layout, &rows);
            self.record_group_values(layout, &rows).map_err(spool_error)?;
            self.evaluate_constraints(session, layout, &rows)?;
        }
        self.problems.extend(problems_by_cause.into_values());
        self.time_examples.extend(example_finder.into_examples());

        self.report_unfilled_columns(layout, row_count);
        Ok(())
    }

    /// Warns of the columns whose numbers seem to become the wrong times.
    fn report_doubtful_units(&mut self, schema: &ReplicaSchema, layout: &TableLayout, is_first_copy: bool) {
        for (column_index, column) in layout.source.columns.iter().enumerate() {
            let is_obstacle = is_first_copy && layout.target_columns[column_index].codec.unit.is_none();
            let sample = schema.time_sample(&layout.source, column_index).filter(|_| !is_obstacle);
            let warning = sample.and_then(|sample| time_check::unit_warning(layout, column_index, sample));
            self.problems.extend(warning.map(|reason| CompatibilityProblem {
                table: layout.source.name.clone(),
                column: column.name.clone(),
                reason,
                ..CompatibilityProblem::default()
            }));
        }
    }

    /// Reports the columns that only the target has, and that require a value in each of the source's `row_count` rows.
    fn report_unfilled_columns(&mut self, layout: &TableLayout, row_count: u64) {
        // A column with a recorded type was once replicated, and loses NOT NULL when the table is reset.
        for column in
            layout.extra_columns.iter().filter(|column| row_count > 0 && column.not_null && !column.is_generated)
        {
            if !column.has_default
                && !column.is_auto_increment
                && !layout.planned_record.types.contains_key(&column.name)
            {
                let reason = "the target requires a value, but the column is not replicated and has no default";
                self.problems.push(blocking_problem(layout, column.name.clone(), row_count, reason.into(), None));
            }
        }
    }

    /// Counts the values of `rows` in the temporary database, for each group of columns that a rule checks later. Skips
    /// NULL, to which no constraint applies, and the constraints that the server evaluates.
    fn record_group_values(&self, layout: &TableLayout, rows: &[SourceRow]) -> rusqlite::Result<()> {
        let mut insert = self.temp_db.prepare_cached(COUNT_VALUE_SQL)?;
        let takes_values = |group: &ColumnGroup<'_>| {
            group.layout.name == layout.name && !matches!(group.rule, ScanRule::Constraint(_))
        };

        for (group_id, group) in (0_i64..).zip(&self.groups).filter(|(_, group)| takes_values(group)) {
            for row in rows {
                let to_literal = |column_index: &usize| {
                    let target_value = layout.target_columns[*column_index]
                        .codec
                        .encode(&row[*column_index])
                        .ok()
                        .filter(|_| row[*column_index] != SourceValue::Null)?;
                    Some(self.server.literal(&target_value))
                };
                if let Some(literals) = group.columns.iter().map(to_literal).collect::<Option<Vec<_>>>() {
                    insert.execute(params![group_id, literals.join(", "), display_row_key(layout, row)])?;
                }
            }
        }
        Ok(())
    }

    /// Has the server evaluate the table's constraints for `rows`, and records the values that it reports.
    fn evaluate_constraints(
        &mut self,
        session: &mut dyn TargetSession,
        layout: &TableLayout,
        rows: &[SourceRow],
    ) -> Result<(), Error> {
        for (group_id, group) in (0_i64..).zip(&self.groups).filter(|(_, group)| group.layout.name == layout.name) {
            let ScanRule::Constraint(constraint_index) = group.rule else { continue };
            if self.failed_constraints.contains(&constraint_index) {
                continue;
            }

            match self.constraints[constraint_index].evaluate(session, rows)? {
                ConstraintVerdict::Rows(reported_rows) => {
                    let mut insert = self.temp_db.prepare_cached(COUNT_VALUE_SQL).map_err(spool_error)?;
                    for (key, value) in reported_rows {
                        insert.execute(params![group_id, value, key]).map_err(spool_error)?;
                    }
                }
                ConstraintVerdict::Failed(key, error) => {
                    let name = &self.constraints[constraint_index].name;
                    let reason = format!("the target cannot evaluate {name}: {error}; it was not checked for all rows");
                    let affected_rows = 1;
                    self.problems.push(blocking_problem(
                        layout,
                        group.column_names(),
                        affected_rows,
                        reason,
                        Some(format!("key {key}")),
                    ));
                    self.failed_constraints.insert(constraint_index);
                }
            }
        }
        Ok(())
    }

    /// Reports the values that violate a CHECK constraint or a unique index which the server has evaluated.
    fn check_constraint(&mut self, group_index: usize, constraint_index: usize) -> Result<(), Error> {
        let group = &self.groups[group_index];
        let constraint = &self.constraints[constraint_index];
        let name = &constraint.name;

        if !constraint.can_be_evaluated() {
            let reason = format!("{name} was not checked, because it uses a value that the target assigns");
            let affected_rows = 0;
            let example = None;
            self.problems.push(CompatibilityProblem {
                stops_replication: false,
                ..blocking_problem(group.layout, group.column_names(), affected_rows, reason, example)
            });
            Ok(())
        } else if constraint.is_index {
            // `copies` is the number of rows that have a value.
            self.report_matching_values(
                group_index,
                "copies > 1",
                format!("the values are not unique, which the index {name} requires"),
                STOPS_REPLICATION,
            )
        } else {
            // Only values that fail the CHECK were recorded, so the filter takes them all.
            self.report_matching_values(
                group_index,
                "true",
                format!("the target's CHECK constraint {name} refuses the values"),
                STOPS_REPLICATION,
            )
        }
    }

    /// Reports the collected values that break the group's rule. In the table `seen`, `copies` counts a value's rows.
    fn check_group(&mut self, session: &mut dyn TargetSession, group_index: usize) -> Result<(), Error> {
        match self.groups[group_index].rule {
            ScanRule::Parent => Ok(()),
            ScanRule::Unique => self.report_matching_values(
                group_index,
                "copies > 1",
                "the values are not unique, which the target requires".to_owned(),
                STOPS_REPLICATION,
            ),
            ScanRule::ChildOf(parent) => {
                let name = &self.groups[parent].layout.name;
                let reason = format!("no row of {name} matches, so the foreign key cannot be validated");
                self.report_matching_values(
                    group_index,
                    &format!("value NOT IN (SELECT value FROM seen WHERE grp = {parent})"),
                    reason,
                    ONLY_WARNS,
                )
            }
            ScanRule::RoundTrip => self.check_round_trip(session, group_index),
            ScanRule::Constraint(constraint_index) => self.check_constraint(group_index, constraint_index),
        }
    }

    /// Sends a column's distinct values to the server in pages, and reports those that it cannot read or would alter.
    fn check_round_trip(&mut self, session: &mut dyn TargetSession, group_index: usize) -> Result<(), Error> {
        let layout = self.groups[group_index].layout;
        let target_column = &layout.target_columns[self.groups[group_index].columns[0]];
        let next_page_sql = format!(
            "SELECT value FROM seen WHERE grp = {group_index} AND value > ?1 ORDER BY 1 LIMIT {MAX_SERVER_CHECKS}"
        );
        let insert_sql = format!("INSERT INTO inexact VALUES ({group_index}, ?1, ?2)");

        let mut last_literal = String::new();
        let mut unreadable_count = 0;
        let truncation_note = loop {
            let mut literals: Vec<String> =
                crate::catalog::query_rows(&self.temp_db, &next_page_sql, [&last_literal], |row| row.get(0))
                    .map_err(spool_error)?;
            if unreadable_count >= MAX_SERVER_CHECKS && !literals.is_empty() {
                break "; the rest of the column was not checked";
            }

            // The stored value is `None` if the server cannot read the literal.
            for (literal, stored_value) in
                literals.iter().zip(round_trip::query_stored_values(session, target_column, &literals)?)
            {
                unreadable_count += usize::from(stored_value.is_none());
                if stored_value.as_ref().is_none_or(|stored_value| !stored_value.is_exact) {
                    self.temp_db.execute(&insert_sql, params![literal, stored_value.is_some()]).map_err(spool_error)?;
                }
            }
            let Some(last) = literals.pop() else { break "" };
            last_literal = last;
        };

        let sql_type = &target_column.sql_type;
        let stops_replication = !target_column.codec.allows_rounding;
        let inexact_filter =
            |condition: &str| format!("value IN (SELECT value FROM inexact WHERE grp = {group_index} AND {condition})");
        self.report_matching_values(
            group_index,
            &inexact_filter("NOT is_readable"),
            format!("the target cannot read the value as {sql_type}{truncation_note}"),
            STOPS_REPLICATION,
        )?;
        self.report_matching_values(
            group_index,
            &inexact_filter("is_readable"),
            format!("as {sql_type}, {}", round_trip::INEXACT_REASON),
            stops_replication,
        )
    }

    /// Adds a problem if some of a column group's values pass the SQL `filter`. The table `seen` has each distinct
    /// value, with the number of its rows (`copies`) and the key of one, for the example.
    fn report_matching_values(
        &mut self,
        group_index: usize,
        filter: &str,
        reason: String,
        stops_replication: bool,
    ) -> Result<(), Error> {
        let group = &self.groups[group_index];
        let sql = format!("SELECT sum(copies), min(value), key FROM seen WHERE grp = {group_index} AND {filter}");
        let (row_count, value, key): (Option<i64>, Option<String>, Option<String>) =
            self.temp_db.query_row(&sql, [], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).map_err(spool_error)?;

        if let Some(((row_count, value), key)) = row_count.zip(value).zip(key) {
            let example = Some(format!("key {key}: {}", super::dialect::truncate_to_bytes(&value, 100)));
            let problem =
                blocking_problem(group.layout, group.column_names(), row_count.unsigned_abs(), reason, example);
            self.problems.push(CompatibilityProblem { stops_replication, ..problem });
        }
        Ok(())
    }
}

fn blocking_problem(
    layout: &TableLayout,
    column: String,
    rows: u64,
    reason: String,
    example: Option<String>,
) -> CompatibilityProblem {
    CompatibilityProblem { table: layout.source.name.clone(), column, rows, reason, example, stops_replication: true }
}
