//! Sets the sequences of a PostgreSQL target, so that the application's next rows get new numbers.

use std::collections::BTreeMap;

use super::{CutoverPlan, TableCutoverPlanner};
use crate::destination::ReplicaSchema;
use crate::destination::dialect::ServerProfile;
use crate::destination::existing::ExistingColumn;
use crate::destination::session::{StepFault, TargetSession, integer, text};
use crate::destination::value::TypeKind;

/// The sequences that no column owns or uses.
const STANDALONE: &str = "SELECT c.oid::regclass, relname
    FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE nspname = current_schema() AND NOT starts_with(relname, 'litepost_')
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype IN ('a', 'i', 'e'))
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid IN ('pg_attrdef'::regclass, 'pg_type'::regclass) AND refobjid = c.oid)
    ORDER BY relname";

/// The parts of a statement that sets a sequence.
struct SequenceUpdate {
    value: String,
    /// The FROM and WHERE clauses. They give the sequence's row in `pg_sequence`, unless it is further already.
    from: String,
}

impl SequenceUpdate {
    /// Adds the statement to `work`, and notes a value that the server would refuse.
    fn plan(self, session: &mut dyn TargetSession, what: &str, work: &mut CutoverPlan) -> Result<(), StepFault> {
        let Self { value, from } = self;
        work.require(what, format!("SELECT setval(seqrelid, {value}) {from}"));
        match session.query(&format!("SELECT {value}, seqmin, seqmax {from} AND {value} NOT BETWEEN seqmin AND seqmax"))
        {
            Ok(rows) => work.out_of_range.extend(rows.iter().map(|row| {
                let [value, min, max] = [0, 1, 2].map(|at| integer(row, at));
                format!("{what} cannot continue after {value}, because its range is {min} to {max}")
            })),
            // The statement itself reports that.
            Err(StepFault::Rejected { .. }) => {}
            Err(fault) => return Err(fault),
        }
        Ok(())
    }
}

/// The sequences that the table's columns own or use. Several columns may share one.
pub(super) fn of_columns(
    session: &mut dyn TargetSession,
    context: &TableCutoverPlanner<'_>,
    work: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let layout = context.layout;
    let columns = layout.existing.iter().flat_map(|existing| &existing.columns);
    for column in columns.filter(|column| !column.sequence.is_empty()) {
        let used = context.sequence.filter(|_| layout.key_names() == [column.name.as_str()]);
        let what = format!("the sequence of {}.{}", layout.name, column.name);
        set(context, column, &column.sequence, used).plan(session, &what, work)?;
    }
    Ok(())
}

/// `used` is the highest number that the source has assigned, which may have been deleted since.
fn set(
    context: &TableCutoverPlanner<'_>,
    column: &ExistingColumn,
    sequence: &str,
    used: Option<i64>,
) -> SequenceUpdate {
    let engine = context.engine;
    let number = match TypeKind::of(&column.sql_type, engine) {
        TypeKind::Integer { .. } | TypeKind::Decimal(_) | TypeKind::Double => engine.quote(&column.name),
        // Such as 'INV-' || nextval(…).
        _ => format!("substring({}::text FROM '([0-9]{{1,18}})[^0-9]*$')::bigint", engine.quote(&column.name)),
    };
    let highest = used.map_or(format!("max({number})"), |used| format!("greatest(max({number}), {used})"));
    let from = format!(
        "FROM {sequence} JOIN pg_sequence ON seqrelid = {}::regclass, LATERAL \
         (SELECT CASE WHEN seqincrement > 0 THEN high ELSE low END AS last FROM (SELECT {highest} AS high, min({number}) AS low FROM {}) AS bounds) AS loaded \
         WHERE sign(last::numeric - last_value) <> -sign(seqincrement)",
        engine.text(sequence),
        context.layout.written
    );
    SequenceUpdate { value: "last::bigint".to_owned(), from }
}

/// The statement that makes `sequence` continue after `last`, unless it is further already.
fn advance(engine: &ServerProfile, sequence: &str, last: i64) -> SequenceUpdate {
    let from = format!(
        "FROM {sequence} JOIN pg_sequence ON seqrelid = {}::regclass \
         WHERE sign({last}::numeric - last_value) <> -sign(seqincrement)",
        engine.text(sequence)
    );
    SequenceUpdate { value: last.to_string(), from }
}

/// The sequences that the application calls itself. It may store their numbers anywhere and in any form, so each is set
/// from the user's choice or from a counter of the source that has its name, and never from an estimate.
pub(super) fn standalone(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    contexts: &[TableCutoverPlanner<'_>],
    counters: &BTreeMap<String, i64>,
    work: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let (engine, found) = (session.engine().clone(), session.query(STANDALONE)?);
    let chosen = |name: &str| -> Vec<&str> {
        let own = schema.chosen_sequences.iter().filter(|(other, _)| other.eq_ignore_ascii_case(name));
        own.map(|(_, choice)| choice.as_str()).collect()
    };
    for (name, _) in &schema.chosen_sequences {
        if name != "*" && !found.iter().any(|row| text(row, 1).eq_ignore_ascii_case(name)) {
            work.unset_sequences.push(format!("{name} (there is no such sequence, or a column uses it)"));
        }
    }
    for row in &found {
        let (sequence, name) = (text(row, 0), text(row, 1));
        let (what, mut choices) = (format!("the sequence {name}"), chosen(&name));
        if choices.is_empty() {
            if let Some((origin, statement)) = by_name(&engine, contexts, counters, &sequence, &name) {
                let warning = match schema.table(origin) {
                    Some(_) => "",
                    None => "; that table stays writable in the source, so stop everything that takes numbers from it",
                };
                work.notes.push(format!("{what} continues after the numbers in {origin}{warning}"));
                work.untranslated.retain(|part| !part.starts_with(&format!("the sequence of {origin}:")));
                statement.plan(session, &what, work)?;
                continue;
            }
            choices = chosen("*");
        }
        // A repeated cutover has settled them, and tables that litepost created belong to no schema with sequences.
        let mut loaded =
            contexts.iter().map(|context| context.layout).filter(|layout| !layout.record.created).peekable();
        if choices.is_empty() && loaded.peek().is_none() {
            work.skip(&what, "no column uses it; if the application does, set it with --sequence");
        } else if choices.is_empty() && loaded.all(|layout| !layout.is_frozen) {
            work.unset_sequences.push(name.clone());
        }
        for choice in choices.into_iter().filter(|choice| *choice != "keep") {
            let number = choice.parse().ok().map(|last| advance(&engine, &sequence, last));
            let column = || contexts.iter().find_map(|context| after_column(context, choice, &sequence));
            match number.or_else(column) {
                Some(statement) => statement.plan(session, &what, work)?,
                None => work.unset_sequences.push(format!("{name} ({choice} is not a replicated column)")),
            }
        }
    }
    Ok(())
}

/// The source's table that counts for the sequence `name`, and the statement that sets it. Doctrine and SQLAlchemy let SQLite
/// assign a key that they take from `TABLE_KEY_seq` in PostgreSQL. Hibernate keeps a table with the sequence's name.
fn by_name<'a>(
    engine: &ServerProfile,
    contexts: &[TableCutoverPlanner<'_>],
    counters: &'a BTreeMap<String, i64>,
    sequence: &str,
    name: &str,
) -> Option<(&'a str, SequenceUpdate)> {
    counters.iter().find_map(|(table, last)| {
        let Some(context) = contexts.iter().find(|context| context.layout.source.name == *table) else {
            return table.eq_ignore_ascii_case(name).then(|| (table.as_str(), advance(engine, sequence, *last)));
        };
        let key = *context.layout.key_names().first()?;
        let column =
            context.layout.existing.as_ref()?.column(engine, key).filter(|column| column.sequence.is_empty())?;
        let is_named = name.eq_ignore_ascii_case(&format!("{}_{key}_seq", context.layout.name));
        is_named.then(|| (table.as_str(), set(context, column, sequence, Some(*last))))
    })
}

/// The statement that makes `sequence` continue after the values of `path`, if that is `TABLE.COLUMN` for this table.
fn after_column(context: &TableCutoverPlanner<'_>, path: &str, sequence: &str) -> Option<SequenceUpdate> {
    let (layout, source) = (context.layout, &context.layout.source);
    let at = source
        .columns
        .iter()
        .position(|column| path.eq_ignore_ascii_case(&format!("{}.{}", source.name, column.name)))?;
    let column = layout.existing.as_ref()?.column(context.engine, &layout.fields[at].name)?;
    Some(set(context, column, sequence, context.sequence.filter(|_| source.key == [at])))
}
