//! Gives a destination's delivery state to another name.
//!
//! Called by `litepost rename`, which moves the destination's ledger between [`Operator::begin_rename`] and
//! [`Operator::finish_rename`]. Invariants: the rows of all tables move in one synced transaction; until the rename is
//! finished the file lists it, and relays deliver no statements under either name; the log is not changed.

use rusqlite::{Connection, Transaction};
use serde_json::json;

use super::{Operator, count, refused};
use crate::error::{Doing as _, StoreError};
use crate::lanes::HolderInfo;

const DOING: &str = "renaming a destination";

/// The tables that have the column `?1`. The audit trail keeps the names of its time, and a ledger in this file belongs
/// to the outboxes that deliver into it.
const TABLES: &str = "SELECT name FROM main.sqlite_master t WHERE type = 'table' AND name GLOB 'litepost_*' \
     AND name <> 'litepost_audit' AND name NOT GLOB 'litepost_ledger*' \
     AND EXISTS (SELECT 1 FROM pragma_table_info(t.name) c WHERE c.name = ?1)";

/// What is known of a destination that a new name may have replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delivered {
    /// The destination.
    pub destination: String,
    /// The topics of which it has delivered events.
    pub topics: Vec<String>,
}

/// The destinations that keep a ledger, with the topics that they have delivered.
pub fn delivered_with_ledger(connection: &Connection) -> Result<Vec<Delivered>, StoreError> {
    let sql = "SELECT c.destination, (SELECT json_group_array(topic) FROM main.litepost_tally t \
               WHERE t.destination = c.destination AND t.delivered > 0) \
               FROM main.litepost_cursor c WHERE c.ledger GROUP BY c.destination";
    let mut statement = connection.prepare(sql).doing(DOING)?;
    let rows = statement.query_map([], |row| {
        let topics = serde_json::from_str(&row.get::<_, String>(1)?).unwrap_or_default();
        Ok(Delivered { destination: row.get(0)?, topics })
    });
    rows.doing(DOING)?.collect::<Result<_, _>>().doing(DOING)
}

/// The renames that were begun and not finished: old name and new name.
pub fn unfinished_renames(connection: &Connection) -> Result<Vec<(String, String)>, StoreError> {
    let sql = "SELECT substr(name, 10), value FROM main.litepost_meta WHERE name GLOB 'renaming:*'";
    let mut statement = connection.prepare(sql).doing(DOING)?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).doing(DOING)?;
    rows.collect::<Result<_, _>>().doing(DOING)
}

/// The name in a destination's Redis keys and deduplication ids. A rename does not change it.
pub fn state_name(connection: &Connection, destination: &str) -> Result<String, StoreError> {
    let sql = "SELECT coalesce((SELECT value FROM main.litepost_meta WHERE name = 'state_name:' || ?1), ?1)";
    connection.query_row(sql, [destination], |row| row.get(0)).doing("reading a destination's original name")
}

impl Operator {
    /// Moves the cursor, blocked keys, dead letters, receipts and all other state of `from` to `to`, and returns the
    /// number of rows. A relay may have registered `to` already, as long as it has delivered nothing.
    pub fn begin_rename(&mut self, from: &str, to: &str) -> Result<usize, StoreError> {
        // The ledger moves next; a power cut must not undo this step alone.
        self.connection.pragma_update(None, "synchronous", "FULL").doing(DOING)?;
        // The relays lose their lanes, by which `litepost reload` would find them.
        let sql = "SELECT json_group_array(DISTINCT holder) FROM main.litepost_cursor WHERE destination = ?1 \
                   AND holder IS NOT NULL";
        let relays: String = self.connection.query_row(sql, [from], |row| row.get(0)).doing(DOING)?;
        let relays: Vec<String> = serde_json::from_str(&relays).unwrap_or_default();
        let relays: Vec<HolderInfo> = relays.iter().filter_map(|holder| HolderInfo::of(holder)).collect();
        let dry_run = self.dry_run;
        self.with_all_lanes("rename", |tx| {
            must_be_free(tx, from, to)?;
            if dry_run {
                let rows = |table: &String| count(tx, &format!("{table} WHERE destination = ?1"), [from]);
                return Ok((tables_with(tx, "destination")?.iter().map(rows).sum::<Result<usize, _>>()?, json!({})));
            }
            // A relay that holds a token of either name must find it outdated.
            let token = "UPDATE main.litepost_cursor SET token = 1 + \
                         (SELECT max(token) FROM main.litepost_cursor WHERE destination IN (?1, ?2)) WHERE destination = ?1";
            tx.execute(token, [from, to]).doing(DOING)?;
            let mut rows = 0;
            for table in tables_with(tx, "destination")? {
                // A pause of the new name stays, and so do sqloutbox's receipts, which no relay can write again.
                if !["litepost_pause", "litepost_receipt_imported"].map(quoted).contains(&table) {
                    tx.execute(&format!("DELETE FROM {table} WHERE destination = ?1"), [to]).doing(DOING)?;
                }
                let moved = format!("UPDATE OR REPLACE {table} SET destination = ?2 WHERE destination = ?1");
                rows += tx.execute(&moved, [from, to]).doing(DOING)?;
            }
            readdress_replays(tx, from, to)?;
            crate::aside::routes::rename(tx, from, to)?;
            // A later destination with the old name must not share the state.
            let names = "INSERT OR REPLACE INTO main.litepost_meta (name, value) VALUES ('state_name:' || ?2, ?3), \
                         ('state_name:' || ?1, ?1 || '~' || lower(hex(randomblob(4))))";
            tx.execute(names, [from, to, state_name(tx, from)?.as_str()]).doing(DOING)?;
            let mark = "INSERT INTO main.litepost_meta (name, value) VALUES ('renaming:' || ?1, ?2)";
            tx.execute(mark, [from, to]).doing(DOING)?;
            Ok((rows, json!({ "from": from, "to": to, "rows": rows, "relays": relays })))
        })
    }

    /// Ends a rename, so that delivery goes on. Unless `state_kept`, the destination knows nothing under its new name,
    /// and is no longer expected to remember what it has confirmed.
    pub fn finish_rename(&mut self, from: &str, to: &str, state_kept: bool) -> Result<(), StoreError> {
        let dry_run = self.dry_run;
        self.with_lanes("finish-rename", to, |tx| {
            if dry_run {
                return Ok(((), json!({})));
            }
            tx.execute("DELETE FROM main.litepost_meta WHERE name = 'renaming:' || ?1", [from]).doing(DOING)?;
            if !state_kept {
                super::lost::expect_nothing(tx, to)?;
            }
            Ok(((), json!({ "from": from, "to": to, "state_kept": state_kept })))
        })
    }

    /// Whether the audit trail lists this rename.
    pub fn has_renamed(&self, from: &str, to: &str) -> Result<bool, StoreError> {
        let sql = "SELECT EXISTS (SELECT 1 FROM main.litepost_audit WHERE action = 'finish-rename' AND destination = ?2 \
                   AND json_extract(detail, '$.from') = ?1)";
        self.connection.query_row(sql, [from, to], |row| row.get(0)).doing(DOING)
    }
}

fn must_be_free(tx: &Transaction<'_>, from: &str, to: &str) -> Result<(), StoreError> {
    if from == to || !super::destinations(tx)?.iter().any(|name| name == from) {
        return Err(StoreError::UnknownDestination { destination: from.into() });
    }
    let involved = |name: &str| name == from || name == to;
    if let Some((old, new)) = unfinished_renames(tx)?.into_iter().find(|(old, new)| involved(old) || involved(new)) {
        let message = format!("the rename of {old} to {new} is not finished");
        return Err(refused(message, "run `litepost rename OLD NEW` again with the same names"));
    }
    let used = "SELECT EXISTS (SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND delivered > 0) \
                OR EXISTS (SELECT 1 FROM main.litepost_dead WHERE destination = ?1)";
    if tx.query_row(used, [to], |row| row.get(0)).doing(DOING)? {
        let message = format!("{to} already has delivered events or dead letters");
        return Err(refused(
            message,
            "choose an unused name, or keep the new destination and remove the old one with `litepost forget OLD_NAME`",
        ));
    }
    Ok(())
}

/// A replay names its destination in its row of the log, which is immutable. Readers look its new name up by position.
fn readdress_replays(tx: &Transaction<'_>, from: &str, to: &str) -> Result<(), StoreError> {
    for table in tables_with(tx, "only_for")? {
        let sql = format!(
            "INSERT OR REPLACE INTO main.litepost_meta (name, value) \
             SELECT 'only_for:' || seq, ?2 FROM {table} WHERE {} = ?1",
            crate::log::only_for!()
        );
        tx.execute(&sql, [from, to]).doing(DOING)?;
    }
    Ok(())
}

/// The quoted names of litepost's tables that have `column`.
fn tables_with(tx: &Transaction<'_>, column: &str) -> Result<Vec<String>, StoreError> {
    let mut statement = tx.prepare(TABLES).doing(DOING)?;
    let names = statement.query_map([column], |row| Ok(quoted(&row.get::<_, String>(0)?))).doing(DOING)?;
    names.collect::<Result<_, _>>().doing(DOING)
}

fn quoted(table: &str) -> String {
    format!("main.\"{}\"", table.replace('"', "\"\""))
}
