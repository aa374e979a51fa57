//! Has PostgreSQL evaluate its CHECK constraints, and its unique indexes with expressions or conditions, for the source's rows.
//!
//! Invariant: the rows are sent in a query, so nothing is written.

use litepost_sql::dialect::Dialect;

use super::batch::key_text;
use super::layout::{ReplicaLayout, TableLayout};
use super::session::{StepFault, TargetSession, flag, integer, text};
use crate::table::SourceRow;

/// For each condition: its table, its name, whether it is an index, the rows that it concerns, the index's key, and the
/// names and types of its columns. A column of the whole row, or a system column, has no name.
const CONDITIONS: &str = "SELECT c.relname, k.name, k.key IS NOT NULL, k.filter, k.key,
      (SELECT json_agg(json_build_array(coalesce(attname, ''), concat(
         CASE t.typtype WHEN 'd' THEN format_type(t.typbasetype, t.typtypmod) ELSE format_type(atttypid, atttypmod) END,
         (SELECT format(' COLLATE %s.%I', collnamespace::regnamespace, collname) FROM pg_collation WHERE oid = attcollation)))
         ORDER BY n)
       FROM (SELECT DISTINCT unnest(k.columns) AS n) used
       LEFT JOIN pg_attribute ON attrelid = c.oid AND attnum = n AND n > 0 LEFT JOIN pg_type t ON t.oid = atttypid)
    FROM (
      SELECT conrelid AS owner, conname AS name, format('(%s) IS FALSE', pg_get_expr(conbin, conrelid)) AS filter,
        NULL AS key, conkey::int[] AS columns FROM pg_constraint WHERE contype = 'c' AND conrelid <> 0
      UNION ALL SELECT attrelid, conname,
        format('(SELECT %s FROM (SELECT %I AS value) AS litepost_domain) IS FALSE', pg_get_expr(conbin, 0), attname),
        NULL, ARRAY[attnum::int] FROM pg_constraint JOIN pg_attribute ON atttypid = contypid
        WHERE contype = 'c' AND contypid <> 0
      UNION ALL SELECT indrelid, relname, format('(%s) AND num_nulls(%s) = 0', coalesce(pg_get_expr(indpred, indrelid), 'true'), parts),
        parts, ARRAY(SELECT refobjsubid FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = indexrelid
          AND refobjid = indrelid AND refobjsubid > 0)
      FROM pg_index JOIN pg_class ON oid = indexrelid, LATERAL (SELECT string_agg(pg_get_indexdef(indexrelid, n, false), ', ' ORDER BY n)
        AS parts FROM generate_series(1, indnkeyatts) n) p
      WHERE indisunique AND (indpred IS NOT NULL OR indexprs IS NOT NULL)
    ) k JOIN pg_class c ON c.oid = k.owner JOIN pg_namespace s ON s.oid = c.relnamespace
    WHERE nspname = current_schema() ORDER BY c.relname, k.name";

/// A CHECK constraint or a unique index of a table that the application has created.
pub(super) struct TargetConstraint<'a> {
    pub(super) layout: &'a TableLayout,
    pub(super) name: String,
    pub(super) is_index: bool,
    /// The replicated columns that it uses.
    pub(super) columns: Vec<usize>,
    /// The parts of its query before and after the rows; `None` if it needs a value that only the target assigns.
    query: Option<(String, String)>,
}

/// The server's result for some rows.
pub(super) enum ConstraintVerdict {
    /// The key and value of each row that fails the constraint, or that enters the index.
    Rows(Vec<(String, String)>),
    /// The key of the first row for which the expression fails, and the error.
    Failed(String, String),
}

/// The conditions that use a replicated column; none for other targets than PostgreSQL.
pub(super) fn read<'a>(
    session: &mut dyn TargetSession,
    layouts: &'a ReplicaLayout,
) -> Result<Vec<TargetConstraint<'a>>, StepFault> {
    let engine = session.engine().clone();
    let mut conditions = Vec::new();
    for row in if engine.dialect == Dialect::Postgres { session.query(CONDITIONS)? } else { Vec::new() } {
        let Some(layout) = layouts.by_target_name(&text(&row, 0)).filter(|layout| !layout.record.created) else {
            continue;
        };
        let used: Vec<(String, String)> = serde_json::from_str(&text(&row, 5)).unwrap_or_default();
        let (mut columns, mut values, mut is_known) = (Vec::new(), String::new(), true);
        for (name, sql_type) in &used {
            let value = if let Some(at) = layout.fields.iter().position(|field| field.name == *name) {
                columns.push(at);
                format!("column{}", columns.len() + 1)
            } else {
                let kept = layout.kept.iter().find(|column| column.name == *name);
                is_known &= kept.is_some_and(|column| !column.has_default && !column.automatic && !column.generated);
                "NULL".to_owned()
            };
            values += &[", ", &value, "::", sql_type, " AS ", &engine.quote(name)].concat();
        }
        let is_index = flag(&row, 2);
        let shown = if is_index { text(&row, 4) } else { engine.list(used.iter().map(|(name, _)| name)) };
        // OFFSET keeps the planner from evaluating the key of a row that the filter excludes.
        let query = (
            format!(
                "SELECT litepost_row, ROW({shown})::text FROM (SELECT column1 AS litepost_row{values} FROM (VALUES "
            ),
            format!(") AS litepost_sent OFFSET 0) AS {} WHERE {}", engine.quote(&layout.name), text(&row, 3)),
        );
        if !columns.is_empty() || used.iter().any(|(name, _)| name.is_empty()) {
            conditions.push(TargetConstraint {
                layout,
                name: text(&row, 1),
                is_index,
                columns,
                query: is_known.then_some(query),
            });
        }
    }
    Ok(conditions)
}

impl TargetConstraint<'_> {
    pub(super) fn can_be_evaluated(&self) -> bool {
        self.query.is_some()
    }

    /// Leaves out rows with a value that does not fit its column.
    pub(super) fn evaluate(
        &self,
        session: &mut dyn TargetSession,
        rows: &[SourceRow],
    ) -> Result<ConstraintVerdict, StepFault> {
        let (layout, engine) = (self.layout, session.engine());
        let tuple = |(index, row): (usize, &SourceRow)| {
            let literal = |at: &usize| Some(engine.literal(&layout.fields[*at].codec.encode(&row[*at]).ok()?));
            Some(format!("({index}, {})", self.columns.iter().map(literal).collect::<Option<Vec<_>>>()?.join(", ")))
        };
        let tuples: Vec<String> = rows.iter().enumerate().filter_map(tuple).collect();
        let Some((head, tail)) = self.query.as_ref().filter(|_| !tuples.is_empty()) else {
            return Ok(ConstraintVerdict::Rows(Vec::new()));
        };
        match session.query(&[head.as_str(), &tuples.join(", "), tail].concat()) {
            Err(StepFault::Rejected { message, .. }) if rows.len() == 1 => {
                Ok(ConstraintVerdict::Failed(key_text(layout, &rows[0]), message))
            }
            Err(StepFault::Rejected { code, message, context }) => {
                for half in rows.chunks(rows.len().div_ceil(2)) {
                    if let failed @ ConstraintVerdict::Failed(..) = self.evaluate(session, half)? {
                        return Ok(failed);
                    }
                }
                Err(StepFault::Rejected { code, message, context })
            }
            found => {
                let key =
                    |found: &SourceRow| Some(key_text(layout, rows.get(usize::try_from(integer(found, 0)).ok()?)?));
                Ok(ConstraintVerdict::Rows(
                    found?.iter().filter_map(|found| Some((key(found)?, text(found, 1)))).collect(),
                ))
            }
        }
    }
}
