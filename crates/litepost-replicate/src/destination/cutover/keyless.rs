//! Takes from the target the key that litepost gave a table which has no primary key in the source.

use litepost_sql::dialect::Dialect;

use super::{CutoverPlan, TableCutoverPlanner};
use crate::destination::ddl::rowid_index;
use crate::table::{ROWID_COLUMN, RowIdentity};

/// A table that litepost created in SQLite is rebuilt without the key instead.
pub(super) fn drop_key(context: &TableCutoverPlanner<'_>, work: &mut CutoverPlan) {
    let (engine, layout) = (context.engine, context.layout);
    let is_sqlite = engine.dialect == Dialect::Sqlite;
    let Some(existing) = layout.existing.as_ref().filter(|_| !(layout.is_frozen || is_sqlite && layout.record.created))
    else {
        return;
    };
    if engine.requires_key && layout.record.created {
        return keep_key(context, work);
    }
    let (what, mut clauses) = (format!("removing litepost's key from {}", layout.name), Vec::new());
    match layout.source.identity {
        RowIdentity::Rowid(_) => clauses.push(format!("DROP COLUMN {ROWID_COLUMN}")),
        RowIdentity::UniqueIndex if layout.record.created => {
            let is_postgres = engine.dialect == Dialect::Postgres;
            let constraint = || format!("DROP CONSTRAINT {}", engine.quote(&existing.key_name));
            clauses.push(if is_postgres { constraint() } else { "DROP PRIMARY KEY".to_owned() });
            for at in layout.source.key.iter().filter(|at| !layout.source.columns[**at].not_null) {
                let (name, sql_type) = (engine.quote(&layout.fields[*at].name), &layout.fields[*at].sql_type);
                clauses.push(if is_postgres {
                    format!("ALTER COLUMN {name} DROP NOT NULL")
                } else {
                    format!("MODIFY COLUMN {name} {sql_type} NULL")
                });
            }
        }
        _ => return,
    }
    if is_sqlite {
        work.require(&what, format!("DROP INDEX IF EXISTS {}", rowid_index(layout)));
    }
    work.require(&what, format!("ALTER TABLE {} {}", layout.written, clauses.join(", ")));
}

/// For a server that requires a primary key. An invisible column is in neither `SELECT *` nor an INSERT without column names.
fn keep_key(context: &TableCutoverPlanner<'_>, work: &mut CutoverPlan) {
    const WHY: &str = "the server requires a primary key (sql_require_primary_key)";
    let (layout, table) = (context.layout, &context.layout.source);
    match table.identity {
        RowIdentity::PrimaryKey => {}
        RowIdentity::Rowid(_) => {
            let hide = format!("MODIFY COLUMN {ROWID_COLUMN} bigint NOT NULL AUTO_INCREMENT INVISIBLE");
            work.require(
                &format!("hiding litepost's key in {}", layout.name),
                format!("ALTER TABLE {} {hide}", layout.written),
            );
            work.notes.push(format!("table {} keeps {ROWID_COLUMN} as an invisible column, because {WHY}", table.name));
        }
        RowIdentity::UniqueIndex => {
            for column in table.key.iter().map(|at| &table.columns[*at]).filter(|column| !column.not_null) {
                work.skip(&format!("allowing NULL in {}.{}", table.name, column.name), WHY);
            }
        }
    }
}
