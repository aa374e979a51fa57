//! Takes from the target the key that litepost gave a table which has no primary key in the source.

use litepost_sql::dialect::Dialect;

use super::{CutoverPlan, TableCutoverPlanner};
use crate::destination::ddl::rowid_index_name;
use crate::table::{ROWID_COLUMN, RowIdentity};

/// Drops the key that litepost added to a table which has no primary key in the source. A table that litepost created
/// in SQLite is rebuilt without the key instead.
pub(super) fn plan_key_removal(planner: &TableCutoverPlanner<'_>, plan: &mut CutoverPlan) {
    let server = planner.server;
    let layout = planner.layout;
    let is_sqlite = server.dialect == Dialect::Sqlite;
    let will_be_rebuilt = is_sqlite && layout.is_created_by_litepost();
    // An earlier cutover has dealt with the key of a table that is already handed over to the application.
    let Some(existing) = layout.existing_table.as_ref().filter(|_| !(layout.is_handed_over || will_be_rebuilt)) else {
        return;
    };
    if server.requires_primary_key && layout.is_created_by_litepost() {
        return plan_key_retention(planner, plan);
    }

    let description = format!("removing litepost's key from {}", layout.name);
    let mut clauses = Vec::new();
    match layout.source.identity {
        RowIdentity::Rowid(_) => clauses.push(format!("DROP COLUMN {ROWID_COLUMN}")),
        RowIdentity::UniqueIndex if layout.is_created_by_litepost() => {
            let is_postgres = server.dialect == Dialect::Postgres;
            let drop_constraint = || format!("DROP CONSTRAINT {}", server.quote(&existing.primary_key_name));
            clauses.push(if is_postgres { drop_constraint() } else { "DROP PRIMARY KEY".to_owned() });

            // The primary key made its columns NOT NULL, even those that allow NULL in the source.
            for column_index in
                layout.source.key.iter().filter(|column_index| !layout.source.columns[**column_index].not_null)
            {
                let name = server.quote(&layout.target_columns[*column_index].name);
                let sql_type = &layout.target_columns[*column_index].sql_type;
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
        plan.add_required_action(&description, format!("DROP INDEX IF EXISTS {}", rowid_index_name(layout)));
    }
    plan.add_required_action(&description, format!("ALTER TABLE {} {}", layout.quoted_table, clauses.join(", ")));
}

/// Keeps the key that litepost added, for a server that requires a primary key. An invisible column is in neither
/// `SELECT *` nor an INSERT without column names.
fn plan_key_retention(planner: &TableCutoverPlanner<'_>, plan: &mut CutoverPlan) {
    const REASON: &str = "the server requires a primary key (sql_require_primary_key)";
    let layout = planner.layout;
    let table = &layout.source;

    match table.identity {
        RowIdentity::PrimaryKey => {}
        RowIdentity::Rowid(_) => {
            let hide_clause = format!("MODIFY COLUMN {ROWID_COLUMN} bigint NOT NULL AUTO_INCREMENT INVISIBLE");
            plan.add_required_action(
                &format!("hiding litepost's key in {}", layout.name),
                format!("ALTER TABLE {} {hide_clause}", layout.quoted_table),
            );
            plan.notes
                .push(format!("table {} keeps {ROWID_COLUMN} as an invisible column, because {REASON}", table.name));
        }
        RowIdentity::UniqueIndex => {
            for column in
                table.key.iter().map(|column_index| &table.columns[*column_index]).filter(|column| !column.not_null)
            {
                plan.report_omission(&format!("allowing NULL in {}.{}", table.name, column.name), REASON);
            }
        }
    }
}
