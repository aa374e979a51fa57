//! Decides which events of a pruned range are still needed, moves them aside, and deletes them when they are not.
//!
//! Called by pruning. Invariant: the decision is made in the write transaction that acts on it, and does not depend on
//! routing: an event in a blocked line is kept even if the line's destination does not take it at present.

use std::collections::HashMap;

use litepost_store::StoredState as _;
use litepost_store::meta;
use rusqlite::{Connection, params};

use super::released::ReleasedGroups;
use super::{SqliteState, event_columns, is_available, text, upto};
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "setting events aside";

/// The last position of `first..=last` that blocked lines allow pruning to reach.
pub(crate) fn limit(connection: &Connection, first: i64, last: i64) -> Result<i64, StoreError> {
    let Some(blocked) = first_blocked(connection)? else { return Ok(last) };
    if !is_available(connection)? {
        return Ok(last.min(blocked - 1).min(first_held_letter(connection, first, last)?.map_or(last, |seq| seq - 1)));
    }
    // Pruning past a gap would make lost events of a blocked line look like pruned ones.
    let from = blocked.max(upto(connection)?.0 + 1);
    let sql = "SELECT (SELECT count(*) FROM main.litepost_outbox NOT INDEXED WHERE seq BETWEEN ?1 AND ?2) + \
         (SELECT coalesce(sum(min(last_seq, ?2) - max(first_seq, ?1) + 1), 0) FROM main.litepost_hole \
          WHERE first_seq <= ?2 AND last_seq >= ?1)";
    let found: i64 = connection.value(DOING, sql, [from, last])?;
    Ok(if found > last - from { last } else { from - 1 })
}

fn first_blocked(connection: &Connection) -> Result<Option<i64>, StoreError> {
    connection.value(DOING, "SELECT min(first_seq) FROM main.litepost_blocked", [])
}

/// The first open dead letter in the range whose line is held. Format 1 can replay it in order only from the log.
fn first_held_letter(connection: &Connection, first: i64, last: i64) -> Result<Option<i64>, StoreError> {
    let sql = "SELECT min(d.seq) FROM main.litepost_cursor c CROSS JOIN main.litepost_dead d \
           ON d.destination = c.destination AND d.seq BETWEEN ?1 AND ?2 \
         WHERE d.replayed_at IS NULL AND d.discarded_at IS NULL AND EXISTS (SELECT 1 FROM main.litepost_blocked b \
           WHERE b.destination = c.destination AND b.lane = c.lane AND b.line_kind IN ('key', 'topic') \
           AND b.line IN (d.key, d.topic) AND b.state = 'held')";
    connection.value(DOING, sql, [first, last])
}

/// Copies the needed events of `first..=last` aside. The caller deletes the range from the log.
pub(crate) fn set_aside(tx: &Connection, first: i64, last: i64) -> Result<(), StoreError> {
    if !is_available(tx)? {
        return Ok(());
    }
    let blocked = first_blocked(tx)?.is_some_and(|blocked| blocked <= last);
    let sql = "SELECT 1 FROM main.litepost_unrouted WHERE seq BETWEEN ?1 AND ?2";
    let unrouted = tx.exists(DOING, sql, [first, last])?;
    if !blocked && !unrouted && ReleasedGroups::load(tx)?.is_empty() {
        return Ok(());
    }
    let mut copy = tx
        .prepare_cached(concat!(
            "INSERT INTO main.litepost_aside SELECT ",
            event_columns!(),
            ", only_for FROM main.litepost_outbox WHERE seq = ?1"
        ))
        .doing(DOING)?;
    for (seq, needed) in needs(tx, EventTable::Log, first, last, u32::MAX)? {
        if needed {
            copy.execute([seq]).doing(DOING)?;
        }
    }
    SqliteState(tx).save_setting(meta::ASIDE_UPTO, &last.to_string())
}

/// For at most `most` events of `first..=last` that are set aside: the position, and whether the event is still needed.
pub(crate) fn inspect(
    connection: &Connection,
    first: i64,
    last: i64,
    most: u32,
) -> Result<Vec<(i64, bool)>, StoreError> {
    needs(connection, EventTable::Aside, first, last, most)
}

/// Deletes the events of `first..=last` that are set aside and not needed; returns how many. Triggers must be off.
pub(crate) fn delete_unneeded(tx: &Connection, first: i64, last: i64) -> Result<u32, StoreError> {
    let mut delete = tx.prepare_cached("DELETE FROM main.litepost_aside WHERE seq = ?1").doing(DOING)?;
    let mut deleted = 0;
    for (seq, needed) in inspect(tx, first, last, u32::MAX)? {
        if !needed {
            delete.execute([seq]).doing(DOING)?;
            deleted += 1;
        }
    }
    forget_marks(tx, first, last)?;
    Ok(deleted)
}

/// Deletes what destinations have recorded about events of `first..=last` that are no longer stored.
pub(crate) fn forget_marks(tx: &Connection, first: i64, last: i64) -> Result<(), StoreError> {
    let forget = |table: &str, first: i64, last: i64, unless: &str| {
        let sql = format!(
            "DELETE FROM main.{table} AS m WHERE destination IN (SELECT destination FROM main.litepost_cursor) \
             AND seq BETWEEN ?1 AND ?2 {unless}"
        );
        tx.run(DOING, &sql, [first, last]).map(drop)
    };
    if !is_available(tx)? {
        return forget("litepost_skip", -last, last, "");
    }
    let unless = "AND NOT EXISTS (SELECT 1 FROM main.litepost_aside a WHERE a.seq = abs(m.seq))";
    forget("litepost_skip", first, last, unless)?;
    forget("litepost_skip", -last, -first, unless)?;
    forget("litepost_settled", first, last, unless)?;
    crate::cancelled::forget(tx, first, last)
}

#[derive(Clone, Copy)]
enum EventTable {
    /// Events that are certainly not needed may be left out of the result.
    Log,
    Aside,
}

fn needs(
    connection: &Connection,
    table: EventTable,
    first: i64,
    last: i64,
    most: u32,
) -> Result<Vec<(i64, bool)>, StoreError> {
    let mut lines = BlockedGroupStarts::new(connection)?;
    let released = ReleasedGroups::load(connection)?;
    let (table, every_row) = match table {
        EventTable::Log => {
            ("litepost_outbox", !released.is_empty() || lines.few.as_ref().is_none_or(|names| !names.is_empty()))
        }
        EventTable::Aside => ("litepost_aside", true),
    };
    let sql = format!(
        "SELECT seq, topic, key, EXISTS (SELECT 1 FROM main.litepost_unrouted u WHERE u.seq = e.seq) OR \
           EXISTS (SELECT 1 FROM main.litepost_blocked WHERE line = CAST(e.seq AS TEXT) AND line_kind = 'event') AS alone \
         FROM main.{table} e NOT INDEXED WHERE seq BETWEEN ?1 AND ?2 AND (?4 OR alone) ORDER BY seq LIMIT ?3"
    );
    let mut statement = connection.prepare_cached(&sql).doing(DOING)?;
    let mut rows = statement.query(params![first, last, most, every_row]).doing(DOING)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().doing(DOING)? {
        let seq: i64 = row.get(0).doing(DOING)?;
        let (topic, key) = (text(row, 1).unwrap_or_default(), text(row, 2));
        // An empty key may mean none, which puts the event into its topic's line.
        let has_key = key.as_deref().is_some_and(|key| !key.is_empty());
        let needed = row.get(3).doing(DOING)?
            || lines.start("topic", &topic, has_key)? <= seq
            || released.contains(seq, &topic, key.as_deref())?
            || key.map_or(Ok(i64::MAX), |key| lines.start("key", &key, false))? <= seq;
        found.push((seq, needed));
    }
    Ok(found)
}

/// Looks up the first position of each blocked ordering group, once per group.
struct BlockedGroupStarts<'a> {
    connection: &'a Connection,
    /// The names of all blocked keys and topics, unless there are many. Most events then need no query.
    few: Option<Vec<String>>,
    known: HashMap<(&'static str, String, bool), i64>,
}

impl<'a> BlockedGroupStarts<'a> {
    const FEW: u8 = 64;

    fn new(connection: &'a Connection) -> Result<Self, StoreError> {
        let sql = "SELECT line FROM main.litepost_blocked WHERE line_kind IN ('key', 'topic') LIMIT ?1";
        let mut names: Vec<String> = connection.rows(DOING, sql, [Self::FEW], |row| row.get(0))?;
        names.sort_unstable();
        Ok(Self { connection, few: (names.len() < usize::from(Self::FEW)).then_some(names), known: HashMap::new() })
    }

    /// The lowest position at which any destination has this line blocked; `i64::MAX` if none has. `strict` counts only
    /// destinations with strict ordering: elsewhere an event with a key is not in its topic's line.
    fn start(&mut self, kind: &'static str, name: &str, strict: bool) -> Result<i64, StoreError> {
        if self.few.as_ref().is_some_and(|names| names.binary_search_by(|known| known.as_str().cmp(name)).is_err()) {
            return Ok(i64::MAX);
        }
        let line = (kind, name.to_owned(), strict);
        if let Some(&start) = self.known.get(&line) {
            return Ok(start);
        }
        let sql = "SELECT min(first_seq) FROM main.litepost_blocked b WHERE line = ?2 AND line_kind = ?1 AND (NOT ?3 \
             OR EXISTS (SELECT 1 FROM main.litepost_cursor c WHERE c.destination = b.destination AND ordering = \
             'strict'))";
        let start: Option<i64> = self.connection.value(DOING, sql, params![kind, name, strict])?;
        Ok(*self.known.entry(line).or_insert(start.unwrap_or(i64::MAX)))
    }
}
