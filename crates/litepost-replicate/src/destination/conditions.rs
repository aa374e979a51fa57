//! Has PostgreSQL evaluate its CHECK constraints, and its unique indexes with expressions or conditions, for the source's rows.
//!
//! Invariant: the rows are sent in a query, so nothing is written.

use litepost_sql::dialect::Dialect;

use super::batch::display_row_key;
use super::layout::{ReplicaLayout, TableLayout};
use super::session::{StepFault, TargetSession, bool_at, integer_at, text_at};
use crate::table::SourceRow;

/// For each condition: its table, its name, whether it is an index, the rows that it concerns, the index's key, and the
/// names and types of its columns. A column of the whole row, or a system column, has no name.
const CONSTRAINTS_QUERY: &str = "SELECT c.relname, k.name, k.key IS NOT NULL, k.filter, k.key,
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
    pub(super) column_indexes: Vec<usize>,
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

/// Reads the CHECK constraints and the partial or expression-based unique indexes that use a replicated column, and
/// prepares a query that evaluates each. Empty for other targets than PostgreSQL.
pub(super) fn read_constraints<'a>(
    session: &mut dyn TargetSession,
    layouts: &'a ReplicaLayout,
) -> Result<Vec<TargetConstraint<'a>>, StepFault> {
    let server = session.server().clone();
    let rows = if server.dialect == Dialect::Postgres { session.query(CONSTRAINTS_QUERY)? } else { Vec::new() };

    let mut constraints = Vec::new();
    for row in rows {
        // The columns are: table, constraint name, whether it is an index, a filter for the rows that fail the CHECK or
        // enter the index, the index's key, and the names and types of the columns used.
        let table_name = text_at(&row, 0);
        let Some(layout) = layouts.by_target_name(&table_name).filter(|layout| !layout.is_created_by_litepost()) else {
            continue;
        };

        // Give each column of the VALUES list the name and type that the constraint expects.
        let used_columns: Vec<(String, String)> = serde_json::from_str(&text_at(&row, 5)).unwrap_or_default();
        let mut column_indexes = Vec::new();
        let mut select_list = String::new();
        let mut are_values_known = true;
        for (name, sql_type) in &used_columns {
            let value = if let Some(column_index) =
                layout.target_columns.iter().position(|target_column| target_column.name == *name)
            {
                column_indexes.push(column_index);
                // `column1` is the row's index.
                format!("column{}", column_indexes.len() + 1)
            } else {
                // A column that is not replicated is NULL, unless the target assigns it a value.
                let extra_column = layout.extra_columns.iter().find(|column| column.name == *name);
                are_values_known &= extra_column
                    .is_some_and(|column| !column.has_default && !column.is_auto_increment && !column.is_generated);
                "NULL".to_owned()
            };
            select_list += &[", ", &value, "::", sql_type, " AS ", &server.quote(name)].concat();
        }

        let is_index = bool_at(&row, 2);
        let reported_values =
            if is_index { text_at(&row, 4) } else { server.quote_list(used_columns.iter().map(|(name, _)| name)) };
        let row_filter = text_at(&row, 3);
        // OFFSET keeps the planner from evaluating the key of a row that the filter excludes.
        let query_head = format!(
            "SELECT litepost_row, ROW({reported_values})::text FROM (SELECT column1 AS litepost_row{select_list} FROM (VALUES "
        );
        let query_tail = format!(") AS litepost_sent OFFSET 0) AS {} WHERE {}", server.quote(&layout.name), row_filter);

        // An empty name stands for the whole row or a system column.
        if !column_indexes.is_empty() || used_columns.iter().any(|(name, _)| name.is_empty()) {
            constraints.push(TargetConstraint {
                layout,
                name: text_at(&row, 1),
                is_index,
                column_indexes,
                query: are_values_known.then_some((query_head, query_tail)),
            });
        }
    }
    Ok(constraints)
}

impl TargetConstraint<'_> {
    pub(super) fn can_be_evaluated(&self) -> bool {
        self.query.is_some()
    }

    /// Has the server evaluate the constraint for `rows`. Leaves out rows with a value that does not fit its column.
    pub(super) fn evaluate(
        &self,
        session: &mut dyn TargetSession,
        rows: &[SourceRow],
    ) -> Result<ConstraintVerdict, StepFault> {
        let layout = self.layout;
        let server = session.server();
        let to_sql_tuple = |(row_index, row): (usize, &SourceRow)| {
            let to_literal = |column_index: &usize| {
                Some(server.literal(&layout.target_columns[*column_index].codec.encode(&row[*column_index]).ok()?))
            };
            Some(format!(
                "({row_index}, {})",
                self.column_indexes.iter().map(to_literal).collect::<Option<Vec<_>>>()?.join(", ")
            ))
        };
        let tuples: Vec<String> = rows.iter().enumerate().filter_map(to_sql_tuple).collect();
        let Some((head, tail)) = self.query.as_ref().filter(|_| !tuples.is_empty()) else {
            return Ok(ConstraintVerdict::Rows(Vec::new()));
        };

        match session.query(&[head.as_str(), &tuples.join(", "), tail].concat()) {
            Err(StepFault::Rejected { message, .. }) if rows.len() == 1 => {
                Ok(ConstraintVerdict::Failed(display_row_key(layout, &rows[0]), message))
            }
            Err(StepFault::Rejected { code, message, context }) => {
                // Bisect to find the row for which the expression fails.
                for half in rows.chunks(rows.len().div_ceil(2)) {
                    if let failure @ ConstraintVerdict::Failed(..) = self.evaluate(session, half)? {
                        return Ok(failure);
                    }
                }
                Err(StepFault::Rejected { code, message, context })
            }
            result => {
                // The query returns an index into `rows`, and the values to report.
                let key_and_value = |result_row: &SourceRow| {
                    let row_index = usize::try_from(integer_at(result_row, 0)).ok()?;
                    Some((display_row_key(layout, rows.get(row_index)?), text_at(result_row, 1)))
                };
                Ok(ConstraintVerdict::Rows(result?.iter().filter_map(key_and_value).collect()))
            }
        }
    }
}
