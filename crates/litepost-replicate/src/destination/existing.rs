//! Reads the definitions of a target's tables.

use std::collections::{BTreeMap, BTreeSet};

use litepost_sql::dialect::Dialect;

use super::dialect::ServerProfile;
use super::session::{StepFault, TargetSession, bool_at, integer_at, text_at};
use super::tokens::{self, Token};
use crate::table::SourceRow;

/// The comment on a table that litepost created. A table that the user has since replaced does not have it.
pub(super) const MARKER: &str = "Replicated by litepost";

/// A table or another relation in the target.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct ExistingTable {
    pub(super) columns: Vec<ExistingColumn>,
    /// Whether it is a table whose changes can be rolled back.
    pub(super) is_table: bool,
    /// Whether PostgreSQL may apply a statement to other rows than it names: the table has inheriting tables, an `INSTEAD`
    /// rule, or policies that can hide rows.
    pub(super) diverts_writes: bool,
    pub(super) has_litepost_marker: bool,
    /// Its OID in PostgreSQL, which changes when it is dropped and created again.
    pub(super) oid: i64,
    /// Whether it has triggers in PostgreSQL.
    pub(super) has_triggers: bool,
    /// Whether it has a unique index besides the primary key.
    pub(super) has_unique_index: bool,
    /// The number of PostgreSQL's foreign keys that start or end at it.
    pub(super) foreign_key_count: i64,
    /// Whether it is `WITHOUT ROWID` in SQLite, or has a column that hides the rowid.
    pub(super) hides_rowid: bool,
    /// The names of its indexes and constraints.
    pub(super) index_and_constraint_names: BTreeSet<String>,
    /// The name of its primary key in PostgreSQL.
    pub(super) primary_key_name: String,
    /// The statements that create its indexes and triggers in SQLite.
    pub(super) index_and_trigger_sql: Vec<String>,
}

/// A column in the target.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct ExistingColumn {
    pub(super) name: String,
    pub(super) sql_type: String,
    pub(super) not_null: bool,
    pub(super) is_generated: bool,
    pub(super) is_key: bool,
    /// Whether the server assigns its values from a sequence.
    pub(super) is_auto_increment: bool,
    pub(super) collation: String,
    pub(super) has_default: bool,
    /// The quoted name of the PostgreSQL sequence that its default uses or that it owns; empty if there is none.
    pub(super) sequence: String,
    /// The labels, if it is an enum or an array of one.
    pub(super) enum_labels: Option<Vec<String>>,
}

impl ExistingTable {
    pub(super) fn column(&self, server: &ServerProfile, name: &str) -> Option<&ExistingColumn> {
        self.columns.iter().find(|column| server.is_same_column(&column.name, name))
    }
}

/// Queries for the tables, their columns, and the names of their indexes and constraints. `{names}` is a list of tables.
const POSTGRES_QUERIES: [&str; 3] = [
    "SELECT c.relname, c.relkind IN ('r', 'p'), obj_description(c.oid, 'pg_class'),
       EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND (indisunique OR indisexclusion)
         AND NOT (indisprimary AND indimmediate)),
       (SELECT count(*) FROM pg_constraint WHERE contype = 'f' AND c.oid IN (conrelid, confrelid)),
       (SELECT conname FROM pg_constraint WHERE contype = 'p' AND conrelid = c.oid),
       c.oid, EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal),
       c.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid)
         OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = c.oid AND is_instead AND ev_enabled <> 'D')
         OR row_security_active(c.oid) AND (
           SELECT bool_or(polcmd = '*' AND pg_get_expr(polqual, polrelid) = 'true') AND bool_and(polpermissive)
           FROM pg_policy WHERE polrelid = c.oid AND EXISTS (SELECT FROM unnest(polroles) grantee
             WHERE CASE WHEN grantee = 0 THEN true ELSE pg_has_role(grantee, 'USAGE') END)) IS NOT TRUE
     FROM pg_class c WHERE {here}",
    "SELECT c.relname, a.attname, {type},
       a.attnotnull, a.attgenerated <> '',
       EXISTS (SELECT FROM pg_constraint WHERE contype = 'p' AND conrelid = c.oid AND a.attnum = ANY (conkey)),
       s.name IS NOT NULL,
       (SELECT 'inexact' FROM pg_collation WHERE oid = a.attcollation AND NOT collisdeterministic),
       a.atthasdef OR t.typdefaultbin IS NOT NULL, s.name,
       (SELECT json_agg(enumlabel) FROM pg_enum WHERE enumtypid IN (t.oid, t.typbasetype, t.typelem))
     FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid JOIN pg_type t ON t.oid = a.atttypid,
       LATERAL (SELECT CASE WHEN a.attnum > 0 AND NOT a.attisdropped THEN coalesce(
         (SELECT d.refobjid::regclass::text FROM pg_attrdef f
            JOIN pg_depend d ON d.classid = 'pg_attrdef'::regclass AND d.objid = f.oid AND d.refclassid = 'pg_class'::regclass
            JOIN pg_sequence ON seqrelid = d.refobjid WHERE a.atthasdef AND f.adrelid = c.oid AND f.adnum = a.attnum LIMIT 1),
         pg_get_serial_sequence(c.oid::regclass::text, a.attname),
         (SELECT d.refobjid::regclass::text FROM pg_depend d JOIN pg_sequence ON seqrelid = d.refobjid
          WHERE t.typdefaultbin IS NOT NULL AND d.classid = 'pg_type'::regclass AND d.objid = t.oid AND d.refclassid = 'pg_class'::regclass
            AND NOT a.atthasdef LIMIT 1)) END AS name OFFSET 0) s
     WHERE {here} AND c.relkind IN ('r', 'p') AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum",
    "SELECT c.relname, k.conname FROM pg_class c JOIN pg_constraint k ON k.conrelid = c.oid WHERE {here} UNION
     SELECT c.relname, x.relname FROM pg_class c JOIN pg_index i ON i.indrelid = c.oid JOIN pg_class x ON x.oid = i.indexrelid
     WHERE {here}",
];
/// [`ExistingColumn::sql_type`] of the attribute `a`, whose type is `t`.
pub(super) const POSTGRES_TYPE: &str = "CASE t.typtype WHEN 'd' THEN format_type(t.typbasetype, t.typtypmod) ELSE format_type(a.atttypid, a.atttypmod) END";
const POSTGRES_TABLE_FILTER: &str =
    "c.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema()) AND c.relname IN ({names})";

const MYSQL_QUERIES: [&str; 3] = [
    "SELECT table_name, engine IN (SELECT engine FROM information_schema.engines WHERE transactions = 'YES'), table_comment
     FROM information_schema.tables WHERE {here}",
    "SELECT table_name, column_name, column_type, is_nullable = 'NO', coalesce(generation_expression, '') <> '',
       column_key = 'PRI', extra LIKE '%auto_increment%', collation_name, column_default IS NOT NULL
     FROM information_schema.columns WHERE {here} ORDER BY ordinal_position",
    "SELECT table_name, constraint_name, constraint_type = 'UNIQUE' FROM information_schema.table_constraints WHERE {here}
     UNION ALL SELECT table_name, index_name, 0 FROM information_schema.statistics WHERE {here}",
];
const MYSQL_TABLE_FILTER: &str = "table_schema = DATABASE() AND table_name IN ({names})";

/// Fills in the placeholders of a catalog query, so that it is about the tables `names`, and runs it.
fn query_catalog(session: &mut dyn TargetSession, query: &str, names: &[&str]) -> Result<Vec<SourceRow>, StepFault> {
    let server = session.server();
    let table_filter = if server.dialect == Dialect::Postgres { POSTGRES_TABLE_FILTER } else { MYSQL_TABLE_FILTER };
    let names: Vec<String> = names.iter().map(|name| server.text_literal(&server.fold_table_name(name))).collect();
    session.query(
        &query.replace("{type}", POSTGRES_TYPE).replace("{here}", table_filter).replace("{names}", &names.join(", ")),
    )
}

/// Whether all of these tables exist.
pub(super) fn has_tables(session: &mut dyn TargetSession, names: &[&str]) -> Result<bool, StepFault> {
    // `query_catalog` replaces `{here}` with a filter for these names in the current schema.
    let rows = match session.server().dialect {
        Dialect::Postgres => query_catalog(session, "SELECT c.relname FROM pg_class c WHERE {here}", names)?,
        Dialect::MySql(_) => {
            let [tables_query, ..] = MYSQL_QUERIES;
            query_catalog(session, tables_query, names)?
        }
        Dialect::Sqlite => session.query("SELECT name FROM sqlite_master WHERE type = 'table'")?,
    };
    Ok(names.iter().all(|name| rows.iter().any(|row| text_at(row, 0) == *name)))
}

/// The definitions of those of `names` that exist, by the form in which the server compares their names.
pub(super) fn read_tables(
    session: &mut dyn TargetSession,
    names: &[&str],
) -> Result<BTreeMap<String, ExistingTable>, StepFault> {
    let server = session.server().clone();
    let [tables_query, columns_query, indexes_and_constraints_query] = match server.dialect {
        _ if names.is_empty() => return Ok(BTreeMap::new()),
        Dialect::Postgres => POSTGRES_QUERIES,
        Dialect::MySql(_) => MYSQL_QUERIES,
        Dialect::Sqlite => return read_sqlite_tables(session, names),
    };

    // Every query returns the table's name first.
    let mut existing_tables = BTreeMap::new();
    for row in query_catalog(session, tables_query, names)? {
        let table = ExistingTable {
            is_table: bool_at(&row, 1),
            has_litepost_marker: text_at(&row, 2).contains(MARKER),
            has_unique_index: bool_at(&row, 3),
            foreign_key_count: integer_at(&row, 4),
            primary_key_name: text_at(&row, 5),
            oid: integer_at(&row, 6),
            has_triggers: bool_at(&row, 7),
            // Inheritance, a rule or row security can apply a statement to other rows than it names.
            diverts_writes: bool_at(&row, 8),
            ..ExistingTable::default()
        };
        existing_tables.insert(server.fold_table_name(&text_at(&row, 0)), table);
    }

    for row in query_catalog(session, columns_query, names)? {
        let Some(table) = existing_tables.get_mut(&server.fold_table_name(&text_at(&row, 0))) else { continue };
        table.columns.push(ExistingColumn {
            name: text_at(&row, 1),
            sql_type: text_at(&row, 2),
            not_null: bool_at(&row, 3),
            is_generated: bool_at(&row, 4),
            is_key: bool_at(&row, 5),
            is_auto_increment: bool_at(&row, 6),
            collation: text_at(&row, 7),
            has_default: bool_at(&row, 8),
            sequence: text_at(&row, 9),
            enum_labels: serde_json::from_str(&text_at(&row, 10)).ok().or_else(|| mysql_enum_labels(&text_at(&row, 2))),
        });
    }

    for row in query_catalog(session, indexes_and_constraints_query, names)? {
        let Some(table) = existing_tables.get_mut(&server.fold_table_name(&text_at(&row, 0))) else { continue };
        table.index_and_constraint_names.insert(text_at(&row, 1));
        table.has_unique_index |= bool_at(&row, 2);
    }
    Ok(existing_tables)
}

/// The labels in a type such as `enum('a','b')`. One with an escape sequence is left out, so its value is refused.
fn mysql_enum_labels(sql_type: &str) -> Option<Vec<String>> {
    let as_label = |token| if let Token::Text(label) = token { Some(label) } else { None };
    let enum_labels = tokens::tokenize(sql_type.strip_prefix("enum(")?).into_iter().filter_map(as_label);
    Some(enum_labels.filter(|label| !label.contains('\\')).collect())
}

/// The definitions of those of `names` that exist, by their names in lower case.
fn read_sqlite_tables(
    session: &mut dyn TargetSession,
    names: &[&str],
) -> Result<BTreeMap<String, ExistingTable>, StepFault> {
    const TYPE: usize = 0;
    const NAME: usize = 1;
    const TABLE_NAME: usize = 2;
    const SQL: usize = 3;
    let objects = session.query("SELECT type, name, tbl_name, sql FROM sqlite_master WHERE sql IS NOT NULL")?;

    let mut existing_tables = BTreeMap::new();
    for name in names {
        let has_name =
            |row: &&SourceRow| text_at(row, TYPE) != "trigger" && text_at(row, NAME).eq_ignore_ascii_case(name);
        let Some(object) = objects.iter().find(has_name) else { continue };
        // Token 1 is the word after CREATE: TABLE for an ordinary table, and UNIQUE for a unique index.
        let definition = tokens::tokenize(&text_at(object, SQL));
        let mut table = ExistingTable {
            is_table: definition.get(1).is_some_and(|token| token.is("table")),
            has_litepost_marker: definition.iter().any(|token| token.name() == Some(SQLITE_MARKER)),
            has_unique_index: definition.iter().any(|token| token.is("unique")),
            hides_rowid: definition.iter().any(|token| {
                token.is("without") || token.name().is_some_and(|name| name.eq_ignore_ascii_case("_rowid_"))
            }),
            ..ExistingTable::default()
        };

        for row in objects
            .iter()
            .filter(|row| text_at(row, TYPE) != "table" && text_at(row, TABLE_NAME).eq_ignore_ascii_case(name))
        {
            table.has_unique_index |=
                tokens::tokenize(&text_at(row, SQL)).get(1).is_some_and(|token| token.is("unique"));
            table.index_and_constraint_names.insert(text_at(row, NAME));
            table.index_and_trigger_sql.push(text_at(row, SQL));
        }

        if table.is_table {
            let has_collated_key = !table.has_litepost_marker && key_has_collation(session, name)?;
            // The columns are: cid, name, type, notnull, dflt_value, pk, hidden (2 or 3 if generated).
            for row in session.query(&format!("PRAGMA table_xinfo({})", session.server().text_literal(name)))? {
                table.columns.push(ExistingColumn {
                    name: text_at(&row, 1),
                    sql_type: text_at(&row, 2),
                    not_null: bool_at(&row, 3),
                    is_generated: integer_at(&row, 6) >= 2,
                    is_key: bool_at(&row, 5),
                    // "inexact" stands for any collation under which different keys can be equal.
                    collation: if has_collated_key { "inexact".into() } else { String::new() },
                    has_default: bool_at(&row, 5) || !text_at(&row, 4).is_empty(),
                    ..ExistingColumn::default()
                });
            }
        }
        existing_tables.insert(name.to_ascii_lowercase(), table);
    }
    Ok(existing_tables)
}

/// SQLite has no comments on tables, so a constraint has this name. It is a CHECK, because tursodb drops the name of a
/// primary key, which releases up to 0.1.3 used, when a column is added.
pub(super) const SQLITE_MARKER: &str = "replicated_by_litepost";

/// Whether the primary key of a SQLite table uses another collation than BINARY.
fn key_has_collation(session: &mut dyn TargetSession, table: &str) -> Result<bool, StepFault> {
    // The columns are: seq, name, unique, origin.
    let indexes = session.query(&format!("PRAGMA index_list({})", session.server().text_literal(table)))?;
    let Some(key_index) = indexes.iter().find(|row| text_at(row, 3) == "pk") else { return Ok(false) };

    // The columns are: seqno, cid, name, desc, coll, key.
    let parts =
        session.query(&format!("PRAGMA index_xinfo({})", session.server().text_literal(&text_at(key_index, 1))))?;
    Ok(parts.iter().any(|row| bool_at(row, 5) && !text_at(row, 4).eq_ignore_ascii_case("binary")))
}
