//! Reads every row of the source, and finds what the target would refuse. Changes neither side.

use std::collections::{BTreeMap, BTreeSet};

use litepost_sql::dialect::Dialect;
use rusqlite::{Connection, params};

use super::batch::{explain_misfit, key_text};
use super::conditions::{self, ConstraintVerdict, TargetConstraint};
use super::constraints::{self, TableColumns};
use super::dialect::ServerProfile;
use super::held::failed;
use super::layout::{ReplicaLayout, TableLayout};
use super::session::{StepFault, TargetSession};
use super::value::{TargetValue, show_key};
use super::{CompatibilityProblem, NextRows, round_trip};
use crate::Error;
use crate::table::{SourceRow, SourceValue};

/// The distinct values that the server is asked about at once. Each unreadable one costs queries of its own, so a column's
/// check also ends after this many of those.
const SERVER_CHECKS: usize = 2_000;

const REMEMBER: &str = "INSERT INTO seen VALUES (?1, ?2, ?3, 1) ON CONFLICT DO UPDATE SET copies = copies + 1";

/// The values that some columns have together, kept in a temporary database.
struct ColumnGroup<'a> {
    layout: &'a TableLayout,
    columns: Vec<usize>,
    rule: ScanRule,
}

impl ColumnGroup<'_> {
    fn names(&self) -> String {
        self.columns.iter().map(|at| self.layout.source.columns[*at].name.as_str()).collect::<Vec<_>>().join(", ")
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
    /// The server evaluates this one of the conditions. The values are those that fail it, or the keys of its index.
    Condition(usize),
}

struct CompatibilityScan<'a> {
    engine: ServerProfile,
    groups: Vec<ColumnGroup<'a>>,
    conditions: Vec<TargetConstraint<'a>>,
    /// The conditions whose expression has failed for a row.
    failed: BTreeSet<usize>,
    values: Connection,
    problems: Vec<CompatibilityProblem>,
}

pub(super) fn run(
    session: &mut dyn TargetSession,
    layouts: &ReplicaLayout,
    next: NextRows<'_>,
) -> Result<Vec<CompatibilityProblem>, Error> {
    let values = Connection::open("").map_err(failed)?;
    let create = "PRAGMA journal_mode = OFF; BEGIN;
        CREATE TABLE seen (grp, value, key, copies, PRIMARY KEY (grp, value)) WITHOUT ROWID;
        CREATE TABLE inexact (grp, value, is_readable)";
    values.execute_batch(create).map_err(failed)?;
    let refusals = layouts.refusals.iter().map(|refusal| CompatibilityProblem {
        reason: format!("{}; {}", refusal.message, refusal.hint),
        stops_replication: true,
        ..CompatibilityProblem::default()
    });
    let (engine, mut groups) = (session.engine().clone(), groups(session, layouts)?);
    let conditions = conditions::read(session, layouts)?;
    for (at, TargetConstraint { layout, columns, .. }) in conditions.iter().enumerate() {
        groups.push(ColumnGroup { layout, columns: columns.clone(), rule: ScanRule::Condition(at) });
    }
    let mut scan =
        CompatibilityScan { engine, groups, conditions, failed: BTreeSet::new(), values, problems: refusals.collect() };
    for layout in layouts.tables.values() {
        scan.table(session, layout, next)?;
    }
    for at in 0..scan.groups.len() {
        scan.group(session, at)?;
    }
    Ok(scan.problems)
}

fn groups<'a>(session: &mut dyn TargetSession, layouts: &'a ReplicaLayout) -> Result<Vec<ColumnGroup<'a>>, StepFault> {
    let find = |columns: &TableColumns| {
        let layout = layouts.by_target_name(&columns.table)?;
        let at = |name: &String| layout.fields.iter().position(|field| field.name == *name);
        Some((layout, columns.names.iter().map(at).collect::<Option<Vec<_>>>()?))
    };
    let in_source = |layout: &'a TableLayout, names: &[String]| {
        let at = |name: &String| layout.source.columns.iter().position(|column| column.name == *name);
        Some((layout, names.iter().map(at).collect::<Option<Vec<_>>>()?))
    };
    let mut groups = Vec::new();
    for (layout, columns) in constraints::unique_indexes(session)?.iter().filter_map(find) {
        if !layout.source.key.iter().all(|at| columns.contains(at)) && !layout.record.created {
            groups.push(ColumnGroup { layout, columns, rule: ScanRule::Unique });
        }
    }
    let mut links: Vec<_> =
        constraints::foreign_keys(session)?.iter().filter_map(|key| find(&key.child).zip(find(&key.parent))).collect();
    links.retain(|((child, _), _)| !child.record.created);
    for layout in layouts.tables.values().filter(|_| session.engine().dialect != Dialect::Sqlite) {
        for key in layout.source.foreign_keys.iter().filter(|_| layout.record.created && layout.tag.is_none()) {
            let parent = layouts.tables.get(&key.parent).and_then(|parent| in_source(parent, &key.parent_columns));
            links.extend(in_source(layout, &key.columns).zip(parent));
        }
        for (at, field) in layout.fields.iter().enumerate() {
            if field.needs_round_trip() {
                groups.push(ColumnGroup { layout, columns: vec![at], rule: ScanRule::RoundTrip });
            }
        }
    }
    for ((child, own), (layout, columns)) in links {
        let is_same = |group: &ColumnGroup<'_>| {
            group.rule == ScanRule::Parent && group.layout.name == layout.name && group.columns == columns
        };
        let parent = groups.iter().position(is_same).unwrap_or(groups.len());
        if parent == groups.len() {
            groups.push(ColumnGroup { layout, columns, rule: ScanRule::Parent });
        }
        groups.push(ColumnGroup { layout: child, columns: own, rule: ScanRule::ChildOf(parent) });
    }
    Ok(groups)
}

impl CompatibilityScan<'_> {
    fn table(
        &mut self,
        session: &mut dyn TargetSession,
        layout: &TableLayout,
        next: NextRows<'_>,
    ) -> Result<(), Error> {
        let table = &layout.source;
        let is_required = |name: &str| {
            let present = layout.existing.as_ref().and_then(|existing| existing.column(&self.engine, name));
            present.is_some_and(|present| present.not_null && !present.generated)
        };
        let required: Vec<bool> = layout.fields.iter().map(|field| is_required(&field.name)).collect();
        let (mut found, mut after, mut total) = (BTreeMap::<(usize, String), CompatibilityProblem>::new(), None, 0);
        loop {
            let rows = match next(&table.name, after.as_ref()) {
                Err(Error::Unfit { key, column, reason, .. }) => {
                    let reason = format!("{reason}; the rest of the table was not checked");
                    self.problems.push(problem(layout, column, 1, reason, Some(format!("key {key}"))));
                    break;
                }
                rows => rows?,
            };
            let Some(last) = rows.last() else { break };
            (after, total) = (Some(table.key_of(last)), total + rows.len() as u64);
            for row in &rows {
                for (at, (field, value)) in layout.fields.iter().zip(row).enumerate() {
                    let reason = match field.codec.encode(value) {
                        _ if field.generated => continue,
                        Ok(TargetValue::Null) if required[at] => {
                            "the value is NULL, which the target does not allow".into()
                        }
                        Ok(_) => continue,
                        Err(reason) => explain_misfit(&self.engine, layout, at, value, &reason),
                    };
                    let first = || {
                        let example = format!("key {}: {}", key_text(layout, row), show_key([value].into_iter()));
                        problem(layout, table.columns[at].name.clone(), 0, reason.clone(), Some(example))
                    };
                    found.entry((at, reason.clone())).or_insert_with(first).rows += 1;
                }
            }
            self.remember(layout, &rows).map_err(failed)?;
            self.evaluate(session, layout, &rows)?;
        }
        self.problems.extend(found.into_values());
        for column in layout.kept.iter().filter(|column| total > 0 && column.not_null && !column.generated) {
            if !column.has_default && !column.automatic && !layout.record.types.contains_key(&column.name) {
                let reason = "the target requires a value, but the column is not replicated and has no default";
                self.problems.push(problem(layout, column.name.clone(), total, reason.into(), None));
            }
        }
        Ok(())
    }

    /// Adds the values of `rows` to the table's groups. No constraint applies to NULL.
    fn remember(&self, layout: &TableLayout, rows: &[SourceRow]) -> rusqlite::Result<()> {
        let mut insert = self.values.prepare_cached(REMEMBER)?;
        let is_own =
            |group: &ColumnGroup<'_>| group.layout.name == layout.name && !matches!(group.rule, ScanRule::Condition(_));
        for (id, group) in (0_i64..).zip(&self.groups).filter(|(_, group)| is_own(group)) {
            for row in rows {
                let literal = |at: &usize| {
                    let cell =
                        layout.fields[*at].codec.encode(&row[*at]).ok().filter(|_| row[*at] != SourceValue::Null)?;
                    Some(self.engine.literal(&cell))
                };
                if let Some(literals) = group.columns.iter().map(literal).collect::<Option<Vec<_>>>() {
                    insert.execute(params![id, literals.join(", "), key_text(layout, row)])?;
                }
            }
        }
        Ok(())
    }

    /// Adds what the server finds in `rows` to the groups of the table's conditions.
    fn evaluate(
        &mut self,
        session: &mut dyn TargetSession,
        layout: &TableLayout,
        rows: &[SourceRow],
    ) -> Result<(), Error> {
        for (id, group) in (0_i64..).zip(&self.groups).filter(|(_, group)| group.layout.name == layout.name) {
            let ScanRule::Condition(at) = group.rule else { continue };
            if self.failed.contains(&at) {
                continue;
            }
            match self.conditions[at].evaluate(session, rows)? {
                ConstraintVerdict::Rows(found) => {
                    let mut insert = self.values.prepare_cached(REMEMBER).map_err(failed)?;
                    for (key, value) in found {
                        insert.execute(params![id, value, key]).map_err(failed)?;
                    }
                }
                ConstraintVerdict::Failed(key, error) => {
                    let name = &self.conditions[at].name;
                    let reason = format!("the target cannot evaluate {name}: {error}; it was not checked for all rows");
                    self.problems.push(problem(layout, group.names(), 1, reason, Some(format!("key {key}"))));
                    self.failed.insert(at);
                }
            }
        }
        Ok(())
    }

    fn condition(&mut self, at: usize, condition: usize) -> Result<(), Error> {
        let (group, condition) = (&self.groups[at], &self.conditions[condition]);
        let name = &condition.name;
        if !condition.can_be_evaluated() {
            let reason = format!("{name} was not checked, because it uses a value that the target assigns");
            self.problems.push(CompatibilityProblem {
                stops_replication: false,
                ..problem(group.layout, group.names(), 0, reason, None)
            });
            Ok(())
        } else if condition.is_index {
            self.report(at, "copies > 1", format!("the values are not unique, which the index {name} requires"), true)
        } else {
            self.report(at, "true", format!("the target's CHECK constraint {name} refuses the values"), true)
        }
    }

    fn group(&mut self, session: &mut dyn TargetSession, at: usize) -> Result<(), Error> {
        match self.groups[at].rule {
            ScanRule::Parent => Ok(()),
            ScanRule::Unique => {
                self.report(at, "copies > 1", "the values are not unique, which the target requires".to_owned(), true)
            }
            ScanRule::ChildOf(parent) => {
                let name = &self.groups[parent].layout.name;
                let reason = format!("no row of {name} matches, so the foreign key cannot be validated");
                self.report(at, &format!("value NOT IN (SELECT value FROM seen WHERE grp = {parent})"), reason, false)
            }
            ScanRule::RoundTrip => self.round_trip(session, at),
            ScanRule::Condition(condition) => self.condition(at, condition),
        }
    }

    fn round_trip(&mut self, session: &mut dyn TargetSession, at: usize) -> Result<(), Error> {
        let layout = self.groups[at].layout;
        let field = &layout.fields[self.groups[at].columns[0]];
        let next = format!("SELECT value FROM seen WHERE grp = {at} AND value > ?1 ORDER BY 1 LIMIT {SERVER_CHECKS}");
        let insert = format!("INSERT INTO inexact VALUES ({at}, ?1, ?2)");
        let (mut after, mut unreadable) = (String::new(), 0);
        let rest = loop {
            let mut literals: Vec<String> =
                crate::catalog::rows(&self.values, &next, [&after], |row| row.get(0)).map_err(failed)?;
            if unreadable >= SERVER_CHECKS && !literals.is_empty() {
                break "; the rest of the column was not checked";
            }
            for (literal, stored) in literals.iter().zip(round_trip::ask(session, field, &literals)?) {
                unreadable += usize::from(stored.is_none());
                if stored.as_ref().is_none_or(|stored| !stored.is_exact) {
                    self.values.execute(&insert, params![literal, stored.is_some()]).map_err(failed)?;
                }
            }
            let Some(last) = literals.pop() else { break "" };
            after = last;
        };
        let (sql_type, rounds) = (&field.sql_type, field.codec.rounds);
        let among = |test: &str| format!("value IN (SELECT value FROM inexact WHERE grp = {at} AND {test})");
        self.report(
            at,
            &among("NOT is_readable"),
            format!("the target cannot read the value as {sql_type}{rest}"),
            true,
        )?;
        self.report(at, &among("is_readable"), format!("as {sql_type}, {}", round_trip::INEXACT), !rounds)
    }

    /// Adds a problem if some of the group's values pass `filter`.
    fn report(&mut self, at: usize, filter: &str, reason: String, stops_replication: bool) -> Result<(), Error> {
        let group = &self.groups[at];
        let sql = format!("SELECT sum(copies), min(value), key FROM seen WHERE grp = {at} AND {filter}");
        let (rows, value, key): (Option<i64>, Option<String>, Option<String>) =
            self.values.query_row(&sql, [], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).map_err(failed)?;
        if let Some(((rows, value), key)) = rows.zip(value).zip(key) {
            let example = Some(format!("key {key}: {}", super::dialect::cut(&value, 100)));
            let found = problem(group.layout, group.names(), rows.unsigned_abs(), reason, example);
            self.problems.push(CompatibilityProblem { stops_replication, ..found });
        }
        Ok(())
    }
}

fn problem(
    layout: &TableLayout,
    column: String,
    rows: u64,
    reason: String,
    example: Option<String>,
) -> CompatibilityProblem {
    CompatibilityProblem { table: layout.source.name.clone(), column, rows, reason, example, stops_replication: true }
}
