//! Keeps row-level security from hiding events or delivery state.
//!
//! Invariant: unless the policies are known to show every row, a statement that they would apply to fails.

use litepost_store::StoreError;

use crate::db::Db;

const DOING: &str = "checking row-level security";

/// The tables among `$1` whose policies apply, the role, and whether they may hide a row from it. The view of the log and the
/// function that deletes from it have the owner's rights. A refused INSERT is an error anyway.
const SECURED_TABLE_SQL: &str = "SELECT relname::text, rolname::text, EXISTS (SELECT FROM unnest('{r,w,d}'::\"char\"[]) command \
      WHERE (SELECT bool_or(polpermissive AND shows_all) AND bool_and(polpermissive OR shows_all) \
        FROM pg_policy, coalesce(pg_get_expr(polqual, polrelid) = 'true', NOT polpermissive) shows_all \
        WHERE polrelid = c.oid AND polcmd IN ('*', command) AND EXISTS (SELECT FROM unnest(polroles) grantee \
          WHERE CASE WHEN grantee = 0 THEN true ELSE pg_has_role(r.oid, grantee, 'USAGE') END)) IS NOT TRUE) \
    FROM pg_class c JOIN pg_roles r ON rolname = current_user AND row_security_active(c.oid) \
      OR r.oid = relowner AND relforcerowsecurity AND NOT (rolsuper OR rolbypassrls) \
        AND relname IN ('litepost_log_data', 'litepost_head', 'litepost_bytes') \
    WHERE relname = ANY ($1::name[]) AND relrowsecurity \
      AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema()) \
    ORDER BY 3 DESC, 1 LIMIT 1";

/// Fails if row-level security may hide rows of the outbox from this role.
pub(crate) fn require_all_rows_visible(db: &Db) -> Result<(), StoreError> {
    let tables_literal = format!("'{{{}}}'", crate::schema::table_names().join(",") + ",litepost_relay_job");
    // At most one table whose policies apply, preferably one that may hide rows. `t` is PostgreSQL's text for true.
    let secured_table = db.query_text_row(DOING, &SECURED_TABLE_SQL.replace("$1", &tables_literal))?;
    let hiding_table = match &secured_table[..] {
        [Some(table), Some(role), Some(may_hide_rows)] if may_hide_rows == "t" => Some((table, role)),
        _ => None,
    };

    // Only policies that are known to show every row may apply. If there are none, one that is added later must make
    // statements fail instead of hiding rows.
    let has_no_policies = secured_table.is_empty();
    let must_fail_under_policies = hiding_table.is_some() || has_no_policies;
    db.access().refuse_row_security(must_fail_under_policies);

    let Some((table, role)) = hiding_table else { return Ok(()) };
    Err(StoreError::refused(
        format!("row-level security can hide rows of {table} from the role {role}"),
        "give that role a policy `FOR ALL USING (true)` on each litepost table that has row-level security, or \
                  disable it on them",
    ))
}
