//! The foreign keys, unique indexes and triggers that a PostgreSQL target has of its own.
//!
//! Rows arrive table by table, and the actions of foreign keys and triggers have already run in the source, so both are
//! suspended while litepost writes. Invariant: the transaction that suspends them also restores them. No other session, and
//! no crash, ever finds the schema without them.

use litepost_sql::dialect::Dialect;

use super::dialect::ServerProfile;
use super::session::{StepFault, TargetSession, bool_at, text_at};

/// `session_replication_role` takes no locks, but needs a privilege that owners rarely have. An owner drops the foreign keys
/// instead, and adds them again as `NOT VALID`, which reads no rows.
const SUSPEND_TEMPLATE: &str = "DECLARE item record; BEGIN
    BEGIN SET LOCAL session_replication_role = replica; RETURN; EXCEPTION WHEN insufficient_privilege THEN NULL; END;
    FOR item IN
      SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname) AS suspend, {add} AS restore
      FROM pg_constraint k WHERE contype = 'f' AND conparentid = 0 AND {table}::regclass IN (conrelid, confrelid)
      UNION ALL SELECT format('ALTER TABLE %s DISABLE TRIGGER %I', tgrelid::regclass, tgname),
        format('ALTER TABLE %s ENABLE TRIGGER %I', tgrelid::regclass, tgname)
      FROM pg_trigger WHERE tgrelid = {table}::regclass AND NOT tgisinternal AND tgenabled = 'O'
    LOOP
      EXECUTE item.suspend;
      PERFORM set_config('litepost.restore', concat(current_setting('litepost.restore', true), item.restore, ';'), true);
    END LOOP; END";

/// Undoes every [`suspend_sql`] of the transaction. A table with deferred checks cannot be altered.
pub(super) const RESTORE_SQL: &str = "DO $$ BEGIN IF current_setting('litepost.restore', true) <> '' THEN
    SET CONSTRAINTS ALL IMMEDIATE; EXECUTE current_setting('litepost.restore'); END IF; END $$";

/// The SQL that adds the foreign key `k` again, with its comment. A partitioned table cannot have one that is `NOT VALID`.
const ADD_FOREIGN_KEY_SQL: &str =
    "concat(format('ALTER TABLE %s ADD CONSTRAINT %I %s', conrelid::regclass, conname, pg_get_constraintdef(k.oid)),
    (SELECT ' NOT VALID' FROM pg_class WHERE oid = conrelid AND relkind <> 'p' AND convalidated),
    (SELECT format('; COMMENT ON CONSTRAINT %I ON %s IS %L', conname, conrelid::regclass, description)
     FROM pg_description WHERE objoid = k.oid AND classoid = 'pg_constraint'::regclass))";

const FOREIGN_KEYS_QUERY: &str = "SELECT conname, conrelid::regclass, convalidated, {add},
      (SELECT relname FROM pg_class WHERE oid = conrelid AND relnamespace = here.oid),
      (SELECT json_agg(attname ORDER BY array_position(conkey, attnum)) FROM pg_attribute
       WHERE attrelid = conrelid AND attnum = ANY (conkey)),
      (SELECT relname FROM pg_class WHERE oid = confrelid AND relnamespace = here.oid),
      (SELECT json_agg(attname ORDER BY array_position(confkey, attnum)) FROM pg_attribute
       WHERE attrelid = confrelid AND attnum = ANY (confkey))
    FROM pg_constraint k, pg_namespace here WHERE contype = 'f' AND conparentid = 0 AND nspname = current_schema()
    ORDER BY conrelid::regclass::text, conname";

const UNIQUE_INDEXES_QUERY: &str = "SELECT c.relname,
      (SELECT json_agg(attname ORDER BY attnum) FROM pg_attribute
       WHERE attrelid = c.oid AND attnum = ANY (indkey[0:indnkeyatts - 1]))
    FROM pg_index JOIN pg_class c ON c.oid = indrelid JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE indisunique AND indpred IS NULL AND indexprs IS NULL AND nspname = current_schema()";

/// Columns of a table, by their names in the target. The table's name is empty if it is in another schema.
pub(super) struct TableColumns {
    pub(super) table: String,
    pub(super) names: Vec<String>,
}

pub(super) struct ForeignKey {
    pub(super) name: String,
    /// The quoted name of its table.
    pub(super) table: String,
    /// Whether the server takes it for valid. That proves nothing after `session_replication_role`.
    pub(super) is_valid: bool,
    /// The SQL that adds it again.
    pub(super) add_sql: String,
    pub(super) child: TableColumns,
    pub(super) parent: TableColumns,
}

/// Suspends the triggers of the quoted `table` and the foreign keys that start or end at it, until [`RESTORE_SQL`].
pub(super) fn suspend_sql(server: &ServerProfile, table: &str) -> String {
    let block = SUSPEND_TEMPLATE.replace("{add}", ADD_FOREIGN_KEY_SQL).replace("{table}", &server.text_literal(table));
    format!("DO {}", server.text_literal(&block))
}

/// Decodes a table's name at `index`, and the JSON array of column names that follows it.
fn table_columns_at(row: &[crate::table::SourceValue], index: usize) -> TableColumns {
    TableColumns {
        table: text_at(row, index),
        names: serde_json::from_str(&text_at(row, index + 1)).unwrap_or_default(),
    }
}

/// All foreign keys of a PostgreSQL database; none for other targets.
pub(super) fn read_foreign_keys(session: &mut dyn TargetSession) -> Result<Vec<ForeignKey>, StepFault> {
    if session.server().dialect != Dialect::Postgres {
        return Ok(Vec::new());
    }

    // `{add}` becomes the expression that builds the statement which recreates a key.
    let rows = session.query(&FOREIGN_KEYS_QUERY.replace("{add}", ADD_FOREIGN_KEY_SQL))?;
    let keys = rows.iter().map(|row| ForeignKey {
        name: text_at(row, 0),
        table: text_at(row, 1),
        is_valid: bool_at(row, 2),
        add_sql: text_at(row, 3),
        // Each side takes two result columns: the table's name, and a JSON array of its columns.
        child: table_columns_at(row, 4),
        parent: table_columns_at(row, 6),
    });
    Ok(keys.collect())
}

/// The unique indexes without expressions or conditions in a PostgreSQL schema; none for other targets.
pub(super) fn read_unique_indexes(session: &mut dyn TargetSession) -> Result<Vec<TableColumns>, StepFault> {
    if session.server().dialect != Dialect::Postgres {
        return Ok(Vec::new());
    }
    Ok(session.query(UNIQUE_INDEXES_QUERY)?.iter().map(|row| table_columns_at(row, 0)).collect())
}
