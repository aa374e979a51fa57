//! Reads the definitions of a target's tables.

use std::collections::{BTreeMap, BTreeSet};

use litepost_sql::dialect::Dialect;

use super::dialect::ServerProfile;
use super::session::{StepFault, TargetSession, flag, integer, text};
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
    pub(super) has_marker: bool,
    /// Its OID in PostgreSQL, which changes when it is dropped and created again.
    pub(super) id: i64,
    /// Whether it has triggers in PostgreSQL.
    pub(super) has_triggers: bool,
    /// Whether it has a unique index besides the primary key.
    pub(super) has_unique: bool,
    /// The number of PostgreSQL's foreign keys that start or end at it.
    pub(super) foreign_keys: i64,
    /// Whether it is `WITHOUT ROWID` in SQLite, or has a column that hides the rowid.
    pub(super) hides_rowid: bool,
    /// The names of its indexes and constraints.
    pub(super) names: BTreeSet<String>,
    /// The name of its primary key in PostgreSQL.
    pub(super) key_name: String,
    /// The statements that create its indexes and triggers in SQLite.
    pub(super) dependents: Vec<String>,
}

/// A column in the target.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct ExistingColumn {
    pub(super) name: String,
    pub(super) sql_type: String,
    pub(super) not_null: bool,
    pub(super) generated: bool,
    pub(super) is_key: bool,
    /// Whether the server assigns its values from a sequence.
    pub(super) automatic: bool,
    pub(super) collation: String,
    pub(super) has_default: bool,
    /// The quoted name of the PostgreSQL sequence that its default uses or that it owns; empty if there is none.
    pub(super) sequence: String,
    /// The labels, if it is an enum or an array of one.
    pub(super) labels: Option<Vec<String>>,
}

impl ExistingTable {
    pub(super) fn column(&self, engine: &ServerProfile, name: &str) -> Option<&ExistingColumn> {
        self.columns.iter().find(|column| engine.same_column(&column.name, name))
    }
}

/// Queries for the tables, their columns, and the names of their indexes and constraints. `{names}` is a list of tables.
const POSTGRES: [&str; 3] = [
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
const POSTGRES_HERE: &str =
    "c.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema()) AND c.relname IN ({names})";

const MYSQL: [&str; 3] = [
    "SELECT table_name, engine IN (SELECT engine FROM information_schema.engines WHERE transactions = 'YES'), table_comment
     FROM information_schema.tables WHERE {here}",
    "SELECT table_name, column_name, column_type, is_nullable = 'NO', coalesce(generation_expression, '') <> '',
       column_key = 'PRI', extra LIKE '%auto_increment%', collation_name, column_default IS NOT NULL
     FROM information_schema.columns WHERE {here} ORDER BY ordinal_position",
    "SELECT table_name, constraint_name, constraint_type = 'UNIQUE' FROM information_schema.table_constraints WHERE {here}
     UNION ALL SELECT table_name, index_name, 0 FROM information_schema.statistics WHERE {here}",
];
const MYSQL_HERE: &str = "table_schema = DATABASE() AND table_name IN ({names})";

fn ask(session: &mut dyn TargetSession, query: &str, names: &[&str]) -> Result<Vec<SourceRow>, StepFault> {
    let engine = session.engine();
    let here = if engine.dialect == Dialect::Postgres { POSTGRES_HERE } else { MYSQL_HERE };
    let names: Vec<String> = names.iter().map(|name| engine.text(&engine.fold_table(name))).collect();
    session.query(&query.replace("{type}", POSTGRES_TYPE).replace("{here}", here).replace("{names}", &names.join(", ")))
}

pub(super) fn has_tables(session: &mut dyn TargetSession, names: &[&str]) -> Result<bool, StepFault> {
    let rows = match session.engine().dialect {
        Dialect::Postgres => ask(session, "SELECT c.relname FROM pg_class c WHERE {here}", names)?,
        Dialect::MySql(_) => ask(session, MYSQL[0], names)?,
        Dialect::Sqlite => session.query("SELECT name FROM sqlite_master WHERE type = 'table'")?,
    };
    Ok(names.iter().all(|name| rows.iter().any(|row| text(row, 0) == *name)))
}

/// Those of `names` that exist, by folded name.
pub(super) fn read(
    session: &mut dyn TargetSession,
    names: &[&str],
) -> Result<BTreeMap<String, ExistingTable>, StepFault> {
    let engine = session.engine().clone();
    let [tables, columns, objects] = match engine.dialect {
        _ if names.is_empty() => return Ok(BTreeMap::new()),
        Dialect::Postgres => POSTGRES,
        Dialect::MySql(_) => MYSQL,
        Dialect::Sqlite => return read_sqlite(session, names),
    };
    let mut found = BTreeMap::new();
    for row in ask(session, tables, names)? {
        let table = ExistingTable {
            is_table: flag(&row, 1),
            has_marker: text(&row, 2).contains(MARKER),
            has_unique: flag(&row, 3),
            foreign_keys: integer(&row, 4),
            key_name: text(&row, 5),
            id: integer(&row, 6),
            has_triggers: flag(&row, 7),
            diverts_writes: flag(&row, 8),
            ..ExistingTable::default()
        };
        found.insert(engine.fold_table(&text(&row, 0)), table);
    }
    for row in ask(session, columns, names)? {
        let Some(table) = found.get_mut(&engine.fold_table(&text(&row, 0))) else { continue };
        table.columns.push(ExistingColumn {
            name: text(&row, 1),
            sql_type: text(&row, 2),
            not_null: flag(&row, 3),
            generated: flag(&row, 4),
            is_key: flag(&row, 5),
            automatic: flag(&row, 6),
            collation: text(&row, 7),
            has_default: flag(&row, 8),
            sequence: text(&row, 9),
            labels: serde_json::from_str(&text(&row, 10)).ok().or_else(|| mysql_labels(&text(&row, 2))),
        });
    }
    for row in ask(session, objects, names)? {
        let Some(table) = found.get_mut(&engine.fold_table(&text(&row, 0))) else { continue };
        table.names.insert(text(&row, 1));
        table.has_unique |= flag(&row, 2);
    }
    Ok(found)
}

/// The labels in a type such as `enum('a','b')`. One with an escape sequence is left out, so its value is refused.
fn mysql_labels(sql_type: &str) -> Option<Vec<String>> {
    let label = |token| if let Token::Text(label) = token { Some(label) } else { None };
    let labels = tokens::split(sql_type.strip_prefix("enum(")?).into_iter().filter_map(label);
    Some(labels.filter(|label| !label.contains('\\')).collect())
}

fn read_sqlite(session: &mut dyn TargetSession, names: &[&str]) -> Result<BTreeMap<String, ExistingTable>, StepFault> {
    let objects = session.query("SELECT type, name, tbl_name, sql FROM sqlite_master WHERE sql IS NOT NULL")?;
    let mut found = BTreeMap::new();
    for name in names {
        let is_named = |row: &&SourceRow| text(row, 0) != "trigger" && text(row, 1).eq_ignore_ascii_case(name);
        let Some(own) = objects.iter().find(is_named) else { continue };
        let definition = tokens::split(&text(own, 3));
        let mut table = ExistingTable {
            is_table: definition.get(1).is_some_and(|token| token.is("table")),
            has_marker: definition.iter().any(|token| token.name() == Some(SQLITE_MARKER)),
            has_unique: definition.iter().any(|token| token.is("unique")),
            hides_rowid: definition.iter().any(|token| {
                token.is("without") || token.name().is_some_and(|name| name.eq_ignore_ascii_case("_rowid_"))
            }),
            ..ExistingTable::default()
        };
        for row in objects.iter().filter(|row| text(row, 0) != "table" && text(row, 2).eq_ignore_ascii_case(name)) {
            table.has_unique |= tokens::split(&text(row, 3)).get(1).is_some_and(|token| token.is("unique"));
            table.names.insert(text(row, 1));
            table.dependents.push(text(row, 3));
        }
        if table.is_table {
            let folds = !table.has_marker && key_has_collation(session, name)?;
            for row in session.query(&format!("PRAGMA table_xinfo({})", session.engine().text(name)))? {
                table.columns.push(ExistingColumn {
                    name: text(&row, 1),
                    sql_type: text(&row, 2),
                    not_null: flag(&row, 3),
                    generated: integer(&row, 6) >= 2,
                    is_key: flag(&row, 5),
                    collation: if folds { "inexact".into() } else { String::new() },
                    has_default: flag(&row, 5) || !text(&row, 4).is_empty(),
                    ..ExistingColumn::default()
                });
            }
        }
        found.insert(name.to_ascii_lowercase(), table);
    }
    Ok(found)
}

/// SQLite has no comments on tables, so a constraint has this name. It is a CHECK, because tursodb drops the name of a
/// primary key, which releases up to 0.1.3 used, when a column is added.
pub(super) const SQLITE_MARKER: &str = "replicated_by_litepost";

fn key_has_collation(session: &mut dyn TargetSession, table: &str) -> Result<bool, StepFault> {
    let indexes = session.query(&format!("PRAGMA index_list({})", session.engine().text(table)))?;
    let Some(key) = indexes.iter().find(|row| text(row, 3) == "pk") else { return Ok(false) };
    let parts = session.query(&format!("PRAGMA index_xinfo({})", session.engine().text(&text(key, 1))))?;
    Ok(parts.iter().any(|row| flag(row, 5) && !text(row, 4).eq_ignore_ascii_case("binary")))
}
