//! Sets the sequences of a PostgreSQL target, so that the application's next rows get new numbers.

use std::collections::BTreeMap;

use super::{CutoverPlan, TableCutoverPlanner};
use crate::destination::ReplicaSchema;
use crate::destination::dialect::ServerProfile;
use crate::destination::existing::ExistingColumn;
use crate::destination::session::{StepFault, TargetSession, integer_at, text_at};
use crate::destination::value::TypeKind;

/// The sequences that no column owns or uses.
const STANDALONE_SEQUENCES_QUERY: &str = "SELECT c.oid::regclass, relname
    FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE nspname = current_schema() AND NOT starts_with(relname, 'litepost_')
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype IN ('a', 'i', 'e'))
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid IN ('pg_attrdef'::regclass, 'pg_type'::regclass) AND refobjid = c.oid)
    ORDER BY relname";

/// The parts of a statement that sets a sequence.
struct SequenceUpdate {
    value: String,
    /// The FROM and WHERE clauses. They give the sequence's row in `pg_sequence`, unless it is further already.
    from_clause: String,
}

impl SequenceUpdate {
    /// Adds the statement to `plan`, and notes a value that the server would refuse.
    fn add_to_plan(
        self,
        session: &mut dyn TargetSession,
        description: &str,
        plan: &mut CutoverPlan,
    ) -> Result<(), StepFault> {
        let Self { value, from_clause } = self;
        plan.add_required_action(description, format!("SELECT setval(seqrelid, {value}) {from_clause}"));

        let out_of_range_query =
            format!("SELECT {value}, seqmin, seqmax {from_clause} AND {value} NOT BETWEEN seqmin AND seqmax");
        match session.query(&out_of_range_query) {
            Ok(rows) => plan.sequence_range_errors.extend(rows.iter().map(|row| {
                let [value, min, max] = [0, 1, 2].map(|column_index| integer_at(row, column_index));
                format!("{description} cannot continue after {value}, because its range is {min} to {max}")
            })),
            // The `setval` statement reports the error when it runs.
            Err(StepFault::Rejected { .. }) => {}
            Err(fault) => return Err(fault),
        }
        Ok(())
    }
}

/// Advances the sequences that the table's columns own or use. Several columns may share one.
pub(super) fn plan_column_sequences(
    session: &mut dyn TargetSession,
    planner: &TableCutoverPlanner<'_>,
    plan: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let layout = planner.layout;
    let columns = layout.existing_table.iter().flat_map(|existing| &existing.columns);
    for column in columns.filter(|column| !column.sequence.is_empty()) {
        let last_assigned = planner.last_assigned_key.filter(|_| layout.key_names() == [column.name.as_str()]);
        let description = format!("the sequence of {}.{}", layout.name, column.name);
        advance_past_column(planner, column, &column.sequence, last_assigned).add_to_plan(
            session,
            &description,
            plan,
        )?;
    }
    Ok(())
}

/// Makes `sequence` continue after the values of `column`, unless it is further already. `last_assigned` is the highest
/// number that the source has assigned, whose row may have been deleted since.
fn advance_past_column(
    planner: &TableCutoverPlanner<'_>,
    column: &ExistingColumn,
    sequence: &str,
    last_assigned: Option<i64>,
) -> SequenceUpdate {
    let server = planner.server;
    let number_sql = match TypeKind::of(&column.sql_type, server) {
        TypeKind::Integer { .. } | TypeKind::Decimal(_) | TypeKind::Double => server.quote(&column.name),
        // Take the last digits of a text such as 'INV-' || nextval(…).
        _ => format!("substring({}::text FROM '([0-9]{{1,18}})[^0-9]*$')::bigint", server.quote(&column.name)),
    };
    let highest_sql = last_assigned
        .map_or(format!("max({number_sql})"), |last_assigned| format!("greatest(max({number_sql}), {last_assigned})"));

    // The comparison of signs selects no row if the sequence (`last_value`) is already past the column (`last`).
    // A descending sequence continues below the lowest value.
    let from_clause = format!(
        "FROM {sequence} JOIN pg_sequence ON seqrelid = {}::regclass, LATERAL \
         (SELECT CASE WHEN seqincrement > 0 THEN high ELSE low END AS last FROM (SELECT {highest_sql} AS high, min({number_sql}) AS low FROM {}) AS bounds) AS loaded \
         WHERE sign(last::numeric - last_value) <> -sign(seqincrement)",
        server.text_literal(sequence),
        planner.layout.quoted_table
    );
    SequenceUpdate { value: "last::bigint".to_owned(), from_clause }
}

/// The statement that makes `sequence` continue after `last_number`, unless it is further already.
fn advance_past_number(server: &ServerProfile, sequence: &str, last_number: i64) -> SequenceUpdate {
    let from_clause = format!(
        "FROM {sequence} JOIN pg_sequence ON seqrelid = {}::regclass \
         WHERE sign({last_number}::numeric - last_value) <> -sign(seqincrement)",
        server.text_literal(sequence)
    );
    SequenceUpdate { value: last_number.to_string(), from_clause }
}

/// The sequences that the application calls itself. It may store their numbers anywhere and in any form, so each is set
/// from the user's choice or from a counter of the source that has its name, and never from an estimate.
/// `counters` has the last number that each source table has assigned. A sequence without a usable value goes into
/// `plan.unset_sequences`, which blocks the cutover.
pub(super) fn plan_standalone_sequences(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    planners: &[TableCutoverPlanner<'_>],
    counters: &BTreeMap<String, i64>,
    plan: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let server = session.server().clone();
    let sequence_rows = session.query(STANDALONE_SEQUENCES_QUERY)?;
    let choices_for = |name: &str| -> Vec<&str> {
        let matching_choices =
            schema.chosen_sequences.iter().filter(|(sequence_name, _)| sequence_name.eq_ignore_ascii_case(name));
        matching_choices.map(|(_, choice)| choice.as_str()).collect()
    };

    // Report each `--sequence` that names no such sequence. `*` stands for all that are not named.
    for (name, _) in &schema.chosen_sequences {
        if name != "*" && !sequence_rows.iter().any(|row| text_at(row, 1).eq_ignore_ascii_case(name)) {
            plan.unset_sequences.push(format!("{name} (there is no such sequence, or a column uses it)"));
        }
    }

    for row in &sequence_rows {
        let quoted_sequence = text_at(row, 0);
        let name = text_at(row, 1);
        let description = format!("the sequence {name}");

        let mut choices = choices_for(&name);
        if choices.is_empty() {
            if let Some((counter_table, update)) =
                infer_update_from_name(&server, planners, counters, &quoted_sequence, &name)
            {
                let warning = match schema.table(counter_table) {
                    Some(_) => "",
                    None => "; that table stays writable in the source, so stop everything that takes numbers from it",
                };
                plan.notes.push(format!("{description} continues after the numbers in {counter_table}{warning}"));
                // The table has a sequence after all, so withdraw the report that it has none.
                plan.untranslated
                    .retain(|omission| !omission.starts_with(&format!("the sequence of {counter_table}:")));
                update.add_to_plan(session, &description, plan)?;
                continue;
            }
            choices = choices_for("*");
        }

        // The user must choose a value, unless an earlier cutover has dealt with the sequence, or litepost created
        // every table, so that the sequence did not come with them.
        let mut preexisting_tables =
            planners.iter().map(|planner| planner.layout).filter(|layout| !layout.is_created_by_litepost()).peekable();
        if choices.is_empty() && preexisting_tables.peek().is_none() {
            plan.report_omission(&description, "no column uses it; if the application does, set it with --sequence");
        } else if choices.is_empty() && preexisting_tables.all(|layout| !layout.is_handed_over) {
            plan.unset_sequences.push(name.clone());
        }

        // A choice is `keep`, a number or `TABLE.COLUMN`.
        for choice in choices.into_iter().filter(|choice| *choice != "keep") {
            let after_number =
                choice.parse().ok().map(|last_number| advance_past_number(&server, &quoted_sequence, last_number));
            let after_column_values =
                || planners.iter().find_map(|planner| update_from_column_path(planner, choice, &quoted_sequence));
            match after_number.or_else(after_column_values) {
                Some(update) => update.add_to_plan(session, &description, plan)?,
                None => plan.unset_sequences.push(format!("{name} ({choice} is not a replicated column)")),
            }
        }
    }
    Ok(())
}

/// The source's table that counts for the sequence `name`, and the statement that sets it. Doctrine and SQLAlchemy let SQLite
/// assign a key that they take from `TABLE_KEY_seq` in PostgreSQL. Hibernate keeps a table with the sequence's name.
/// `counters` has the last number that each source table has assigned.
fn infer_update_from_name<'a>(
    server: &ServerProfile,
    planners: &[TableCutoverPlanner<'_>],
    counters: &'a BTreeMap<String, i64>,
    quoted_sequence: &str,
    name: &str,
) -> Option<(&'a str, SequenceUpdate)> {
    counters.iter().find_map(|(table, last_number)| {
        let Some(planner) = planners.iter().find(|planner| planner.layout.source.name == *table) else {
            // The table is not replicated, and only holds a counter.
            return table
                .eq_ignore_ascii_case(name)
                .then(|| (table.as_str(), advance_past_number(server, quoted_sequence, *last_number)));
        };

        let key_column = *planner.layout.key_names().first()?;
        let column = planner
            .layout
            .existing_table
            .as_ref()?
            .column(server, key_column)
            .filter(|column| column.sequence.is_empty())?;
        let is_named_after_key = name.eq_ignore_ascii_case(&format!("{}_{key_column}_seq", planner.layout.name));
        is_named_after_key
            .then(|| (table.as_str(), advance_past_column(planner, column, quoted_sequence, Some(*last_number))))
    })
}

/// The statement that makes `sequence` continue after the values of `path`, if that is `TABLE.COLUMN` for this table.
fn update_from_column_path(planner: &TableCutoverPlanner<'_>, path: &str, sequence: &str) -> Option<SequenceUpdate> {
    let layout = planner.layout;
    let source = &layout.source;
    let column_index = source
        .columns
        .iter()
        .position(|column| path.eq_ignore_ascii_case(&format!("{}.{}", source.name, column.name)))?;

    let column = layout.existing_table.as_ref()?.column(planner.server, &layout.target_columns[column_index].name)?;
    // The highest key that SQLite has assigned matters only if this column is the key.
    let last_assigned = planner.last_assigned_key.filter(|_| source.key == [column_index]);
    Some(advance_past_column(planner, column, sequence, last_assigned))
}
