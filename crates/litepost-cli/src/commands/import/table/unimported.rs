//! Finds rows that nobody delivers: the old publisher is stopped, and they are not in the outbox.

use litepost::connection::{self, Access};
use litepost::statements::SAVE_SETTING;
use litepost_relay::stores::Location;
use rusqlite::Connection;
use serde::Serialize;

use super::mapping::{Mapping, MappingArgs};
use super::sql::identifier;
use crate::failure::Failure;
use crate::hints::{complete, quoted};
use crate::output::{self, harmless};

/// A taken-over table that needs another import.
#[derive(Serialize)]
pub(crate) struct Unimported {
    database: String,
    table: String,
    /// `None` if the table can no longer be read with the flags of its import.
    rows: Option<i64>,
    command: String,
}

impl Unimported {
    pub(crate) fn found(&self) -> String {
        let table = harmless(&self.table);
        match self.rows {
            Some(rows) => {
                format!("{table} has {} not imported", output::agreeing(rows, "row that is", "rows that are"))
            }
            None => format!("{table} cannot be checked for rows that are not imported"),
        }
    }

    pub(crate) fn hint(&self) -> String {
        format!("run `{}`", harmless(&self.command))
    }

    pub(crate) fn line(&self) -> String {
        format!("{}: {}; {}", harmless(&self.database), self.found(), complete(&self.hint()))
    }
}

/// Stores the flags of an import into the table's own file, under the name of its fence.
pub(super) fn remember(tx: &Connection, mapping: &Mapping) -> rusqlite::Result<()> {
    let name = format!("import:{}", super::triggers::name(mapping, "fence"));
    tx.execute(SAVE_SETTING, [name, serde_json::json!(mapping.args).to_string()]).map(drop)
}

/// The tables in an outbox's file with pending or failed rows. Other checks report a file that is unreadable or no outbox.
pub(crate) fn find(location: &Location) -> Vec<Unimported> {
    let Some(path) = location.file() else { return Vec::new() };
    let Ok(outbox) = connection::open(path, Access::ReadOnly) else { return Vec::new() };
    let database = location.to_string();
    let check = |(table, flags): (String, String)| {
        let args = serde_json::from_str::<MappingArgs>(&flags).unwrap_or_default().for_table(&table);
        let rows = count(&outbox, &args).ok();
        let command = format!("litepost import --from {} {}", quoted(&database), args.flags());
        (rows != Some(0)).then(|| Unimported { database: database.clone(), table, rows, command })
    };
    taken_over(&outbox).unwrap_or_default().into_iter().filter_map(check).collect()
}

/// Each table that has a fence, with the flags of its import.
fn taken_over(outbox: &Connection) -> rusqlite::Result<Vec<(String, String)>> {
    let sql = "SELECT fence.tbl_name, meta.value FROM main.sqlite_schema AS fence \
        JOIN main.litepost_meta AS meta ON meta.name = 'import:' || fence.name WHERE fence.type = 'trigger' ORDER BY 1";
    outbox.prepare(sql)?.query_map([], |row| row.try_into())?.collect()
}

fn count(outbox: &Connection, args: &MappingArgs) -> Result<i64, Failure> {
    let mapping = Mapping::resolve(outbox, args)?;
    let (table, state) = (identifier(&mapping.table), mapping.state(""));
    let sql = format!("SELECT count(*) FROM main.{table} WHERE {state} IN ('pending', 'failed')");
    Ok(outbox.query_row(&sql, [], |row| row.get(0))?)
}
