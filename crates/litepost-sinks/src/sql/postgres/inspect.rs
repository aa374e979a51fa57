//! Finds PostgreSQL's own reasons why a relay that can connect would deliver nothing.
//!
//! Called by the sink's `inspect`, in read-only transactions. Invariant: only the catalog is queried.

use litepost_core::{BindValue, Unavailable, hint};
use litepost_sql::dialect::Dialect;
use litepost_sql::{SqlFault, ledger};

use super::session::PostgresSession;
use crate::inspect::InspectionFinding;
use crate::sql::shared::{SqlSession as _, SqlSinkOptions, unavailable};

const READ_ONLY_REASON_QUERY: &str = "SELECT CASE WHEN pg_is_in_recovery() THEN 'the server is a read-only standby'
  WHEN current_setting('default_transaction_read_only') = 'on' THEN 'default_transaction_read_only is on' END";
/// The privileges in `$2` that the user lacks on the table `$1`; no row when there is no such table.
const MISSING_PRIVILEGES_QUERY: &str =
    "SELECT array_to_string(ARRAY(SELECT p FROM unnest(string_to_array($2, ', ')) p WHERE NOT CASE p
  WHEN 'DELETE' THEN has_table_privilege(t, p) ELSE has_any_column_privilege(t, p) END), ', ')
  FROM to_regclass($1) t WHERE t IS NOT NULL";
/// `pg_temp` is last in the search path, and a read-only transaction cannot create it.
const CANNOT_CREATE_REASON_QUERY: &str = "SELECT CASE WHEN s IS NULL THEN 'no schema of the search path exists'
  WHEN NOT has_schema_privilege(s, 'CREATE') THEN 'the user lacks CREATE on the schema ' || s END
  FROM (SELECT (SELECT n.nspname::text FROM unnest(string_to_array(current_setting('search_path'), ',')) WITH ORDINALITY p (name, at)
    JOIN pg_namespace n ON n.nspname IN (btrim(p.name, ' \"'), lower(btrim(p.name)),
      CASE btrim(p.name, ' \"') WHEN '$user' THEN current_user END)
    WHERE has_schema_privilege(n.oid, 'USAGE') ORDER BY p.at LIMIT 1)) AS first (s)";
/// What a relay does with each of [`ledger::TABLES`].
const LEDGER_PRIVILEGES: [&str; 2] = ["SELECT, INSERT, UPDATE", "SELECT, INSERT, DELETE"];
const WRITE_PRIVILEGES: &str = "INSERT, UPDATE, DELETE";

/// Reports what would keep a relay from writing: a read-only server, or missing privileges.
pub(super) async fn check_write_access(
    session: &mut PostgresSession,
    destination: &str,
    options: &SqlSinkOptions,
) -> Result<Vec<InspectionFinding>, Unavailable> {
    if let Some(reason) = query_text(session, READ_ONLY_REASON_QUERY, &[]).await? {
        let hint = "connect to a writable primary; with several hosts, add target_session_attrs=read-write";
        return Ok(vec![InspectionFinding::broken(format!("{reason}: nothing can be written"), hint)]);
    }

    let mut findings = Vec::new();
    let mut must_create_ledger = false;
    for (table, required_privileges) in
        ledger::TABLES.into_iter().zip(LEDGER_PRIVILEGES).filter(|_| options.keeps_ledger())
    {
        match query_text(session, MISSING_PRIVILEGES_QUERY, &[table, required_privileges]).await? {
            // The table does not exist.
            None => must_create_ledger = options.may_create_ledger(),
            Some(missing_privileges) if missing_privileges.is_empty() => {}
            Some(missing_privileges) => {
                findings.push(InspectionFinding::broken(
                    format!("the user lacks {missing_privileges} on {table}"),
                    format!("grant {required_privileges} on it"),
                ));
            }
        }
    }
    if must_create_ledger && let Some(reason) = query_text(session, CANNOT_CREATE_REASON_QUERY, &[]).await? {
        let hint = hint!(
            "grant CREATE on the schema, or have its owner run the SQL from `litepost schema --target {destination}`"
        );
        findings.push(InspectionFinding::broken(format!("the ledger cannot be created: {reason}"), hint));
    }

    // Each table is checked under the first spelling that exists, and reported only if it allows no write at all.
    for table in options.tables() {
        let spellings = [
            Dialect::Postgres.quote(table),
            Dialect::Postgres.quote_path(table),
            Dialect::Postgres.quote_path(&table.to_lowercase()),
        ];
        let mut missing_privileges = None;
        for name in spellings.into_iter().flatten() {
            if missing_privileges.is_none() {
                missing_privileges = query_text(session, MISSING_PRIVILEGES_QUERY, &[&name, WRITE_PRIVILEGES]).await?;
            }
        }
        if missing_privileges.as_deref() == Some(WRITE_PRIVILEGES) {
            let hint = "grant the privileges that its statements need";
            findings.push(InspectionFinding::broken(format!("the user lacks {WRITE_PRIVILEGES} on {table}"), hint));
        }
    }

    findings.extend(check_events_table(session, options).await?);
    Ok(findings)
}

/// The privilege that storing events lacks, if any.
async fn check_events_table(
    session: &mut PostgresSession,
    options: &SqlSinkOptions,
) -> Result<Option<InspectionFinding>, Unavailable> {
    let Some(table) = &options.events_table else { return Ok(None) };
    let quoted_table = Dialect::Postgres.quote_path(table).unwrap_or_default();

    let message = match query_text(session, MISSING_PRIVILEGES_QUERY, &[&quoted_table, "INSERT"]).await? {
        Some(missing_privileges) => {
            (!missing_privileges.is_empty()).then(|| format!("the user lacks INSERT on {table}"))
        }
        // The table does not exist. Without a schema in its name, it would be created in the search path.
        None if options.auto_schema && !table.contains('.') => query_text(session, CANNOT_CREATE_REASON_QUERY, &[])
            .await?
            .map(|reason| format!("{table} cannot be created: {reason}")),
        None => None,
    };
    Ok(message.map(|message| InspectionFinding::broken(message, "grant the privilege")))
}

/// The first value of a query; `None` also when the server rejects a name in it.
async fn query_text(session: &mut PostgresSession, sql: &str, values: &[&str]) -> Result<Option<String>, Unavailable> {
    let values: Vec<BindValue> = values.iter().map(|value| BindValue::Text((*value).to_owned())).collect();
    match session.query(sql, &values).await {
        Ok(rows) => Ok(match rows.into_iter().flatten().next() {
            Some(BindValue::Text(text)) => Some(text),
            _ => None,
        }),
        Err(SqlFault::Rejected(_)) => Ok(None),
        Err(fault) => Err(unavailable(fault)),
    }
}
