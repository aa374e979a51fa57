//! Notices that the application's tables are in another PostgreSQL schema than the one that the replica fills.
//!
//! Invariant: a table's name alone is no evidence, because hosted services have tables such as `auth.users`.

use super::Obstacle;
use super::dialect::ServerProfile;
use super::layout::{ReplicaLayout, TableLayout};
use super::session::{StepFault, TargetSession, integer_at, text_at};
use crate::table::ROWID_COLUMN;

/// Counts the tables of each other schema that match a row of `created`. A table matches if it has all of the source's
/// columns, and those are more than half of its own. A schema that has another replica is left out.
const COUNT_MATCHES_SQL: &str = "SELECT nspname::text, count(DISTINCT table_name)
    FROM created JOIN pg_class c ON lower(relname) = table_name JOIN pg_namespace n ON n.oid = relnamespace,
      LATERAL (SELECT array_agg(lower(attname)) AS all_columns FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) AS attributes
    WHERE relkind IN ('r', 'p') AND nspname !~ '^(public$|information_schema$|pg_)'
      AND all_columns @> source_columns AND 2 * cardinality(source_columns) > cardinality(all_columns)
      AND NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = 'litepost_target_table')
    GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 1";

/// Names a schema that has more than half of the tables that litepost creates in `public`, unless the user has chosen
/// `public`.
pub(super) fn find(session: &mut dyn TargetSession, layouts: &ReplicaLayout) -> Result<Option<Obstacle>, StepFault> {
    let server = session.server();
    let is_created = |layout: &&TableLayout| layout.is_created_by_litepost() && layout.source_tag.is_none();
    let created_tables: Vec<String> =
        layouts.tables.values().filter(is_created).map(|layout| values_row(server, layout)).collect();
    if !server.is_public_by_default || created_tables.is_empty() {
        return Ok(None);
    }

    let values = created_tables.join(", ");
    let rows = match session
        .query(&format!("WITH created (table_name, source_columns) AS (VALUES {values}) {COUNT_MATCHES_SQL}"))
    {
        // A catalog that cannot be read is no evidence.
        Err(StepFault::Rejected { .. }) => return Ok(None),
        result => result?,
    };
    let Some(best_row) = rows.first() else { return Ok(None) };

    let schema = text_at(best_row, 0);
    let match_count = usize::try_from(integer_at(best_row, 1)).unwrap_or_default();
    let created_count = created_tables.len();
    Ok((2 * match_count > created_count).then(|| {
        Obstacle::new(
            format!(
                "the schema {schema} has {match_count} of the {created_count} tables that litepost creates in public, and \
                 gets no rows"
            ),
            format!(
                "if the application uses that schema, replicate to the URL with ?schema={} instead; otherwise add \
                 ?schema=public",
                litepost_store::quote::url_value(&schema)
            ),
        )
    }))
}

/// The table's name and its columns' names, in lower case.
fn values_row(server: &ServerProfile, layout: &TableLayout) -> String {
    let to_literal = |name: &str| server.text_literal(&name.to_ascii_lowercase());
    let column_names = layout.target_columns.iter().map(|column| &*column.name).filter(|name| *name != ROWID_COLUMN);
    format!("({}, ARRAY[{}])", to_literal(&layout.name), column_names.map(to_literal).collect::<Vec<_>>().join(", "))
}
