//! Finds PostgreSQL's own reasons why a relay that can connect would deliver nothing.
//!
//! Called by the sink's `inspect`, in read-only transactions. Invariant: only the catalog is queried.

use litepost_core::{BindValue, Unavailable};
use litepost_sql::dialect::Dialect;
use litepost_sql::{SqlFault, ledger};

use super::session::PostgresSession;
use crate::inspect::InspectionFinding;
use crate::sql::shared::{SqlSession as _, SqlSinkOptions, unavailable};

const READ_ONLY: &str = "SELECT CASE WHEN pg_is_in_recovery() THEN 'the server is a read-only standby'
  WHEN current_setting('default_transaction_read_only') = 'on' THEN 'default_transaction_read_only is on' END";
/// The privileges in `$2` that the user lacks on the table `$1`; no row when there is no such table.
const LACKS: &str = "SELECT array_to_string(ARRAY(SELECT p FROM unnest(string_to_array($2, ', ')) p WHERE NOT CASE p
  WHEN 'DELETE' THEN has_table_privilege(t, p) ELSE has_any_column_privilege(t, p) END), ', ')
  FROM to_regclass($1) t WHERE t IS NOT NULL";
/// `pg_temp` is last in the search path, and a read-only transaction cannot create it.
const CANNOT_CREATE: &str = "SELECT CASE WHEN s IS NULL THEN 'no schema of the search path exists'
  WHEN NOT has_schema_privilege(s, 'CREATE') THEN 'the user lacks CREATE on the schema ' || s END
  FROM (SELECT (SELECT n.nspname::text FROM unnest(string_to_array(current_setting('search_path'), ',')) WITH ORDINALITY p (name, at)
    JOIN pg_namespace n ON n.nspname IN (btrim(p.name, ' \"'), lower(btrim(p.name)),
      CASE btrim(p.name, ' \"') WHEN '$user' THEN current_user END)
    WHERE has_schema_privilege(n.oid, 'USAGE') ORDER BY p.at LIMIT 1)) AS first (s)";
/// What a relay does with each of [`ledger::TABLES`].
const LEDGER_PRIVILEGES: [&str; 2] = ["SELECT, INSERT, UPDATE", "SELECT, INSERT, DELETE"];
const WRITES: &str = "INSERT, UPDATE, DELETE";

/// Findings that prevent delivery.
pub(super) async fn obstacles(
    session: &mut PostgresSession,
    destination: &str,
    options: &SqlSinkOptions,
) -> Result<Vec<InspectionFinding>, Unavailable> {
    if let Some(why) = text(session, READ_ONLY, &[]).await? {
        let hint = "connect to a writable primary; with several hosts, add target_session_attrs=read-write";
        return Ok(vec![InspectionFinding::broken(format!("{why}: nothing can be written"), hint)]);
    }
    let (mut found, mut creates) = (Vec::new(), false);
    for (table, needed) in ledger::TABLES.into_iter().zip(LEDGER_PRIVILEGES).filter(|_| options.keeps_ledger()) {
        match text(session, LACKS, &[table, needed]).await? {
            None => creates = options.may_create_ledger(),
            Some(lacks) if lacks.is_empty() => {}
            Some(lacks) => {
                found.push(InspectionFinding::broken(
                    format!("the user lacks {lacks} on {table}"),
                    format!("grant {needed} on it"),
                ));
            }
        }
    }
    if creates && let Some(why) = text(session, CANNOT_CREATE, &[]).await? {
        let hint = format!(
            "grant CREATE on the schema, or have its owner run the SQL from `litepost schema --target {destination}`"
        );
        found.push(InspectionFinding::broken(format!("the ledger cannot be created: {why}"), hint));
    }
    for table in options.tables() {
        let names = [
            Dialect::Postgres.quote(table),
            Dialect::Postgres.quote_path(table),
            Dialect::Postgres.quote_path(&table.to_lowercase()),
        ];
        let mut lacks = None;
        for name in names.into_iter().flatten() {
            if lacks.is_none() {
                lacks = text(session, LACKS, &[&name, WRITES]).await?;
            }
        }
        if lacks.as_deref() == Some(WRITES) {
            let hint = "grant the privileges that its statements need";
            found.push(InspectionFinding::broken(format!("the user lacks {WRITES} on {table}"), hint));
        }
    }
    found.extend(events_table(session, options).await?);
    Ok(found)
}

/// The privilege that storing events lacks, if any.
async fn events_table(
    session: &mut PostgresSession,
    options: &SqlSinkOptions,
) -> Result<Option<InspectionFinding>, Unavailable> {
    let Some(table) = &options.events_table else { return Ok(None) };
    let quoted = Dialect::Postgres.quote_path(table).unwrap_or_default();
    let message = match text(session, LACKS, &[&quoted, "INSERT"]).await? {
        Some(lacks) => (!lacks.is_empty()).then(|| format!("the user lacks INSERT on {table}")),
        None if options.auto_schema && !table.contains('.') => {
            text(session, CANNOT_CREATE, &[]).await?.map(|why| format!("{table} cannot be created: {why}"))
        }
        None => None,
    };
    Ok(message.map(|message| InspectionFinding::broken(message, "grant the privilege")))
}

/// The first value of a query; `None` also when the server rejects a name in it.
async fn text(session: &mut PostgresSession, sql: &str, values: &[&str]) -> Result<Option<String>, Unavailable> {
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
