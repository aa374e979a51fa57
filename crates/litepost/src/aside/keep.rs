//! Decides which events of a pruned range are still needed, moves them aside, and deletes them when they are not.
//!
//! Called by pruning. Invariant: the decision is made in the write transaction that acts on it, and does not depend on
//! routing: an event in a blocked group is kept even if the group's destination does not take it at present.

use std::collections::HashMap;

use litepost_store::StoredState as _;
use litepost_store::meta;
use rusqlite::{Connection, params};

use super::released::ReleasedGroups;
use super::{SqliteState, event_columns, lossy_text, pruned_upto};
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "setting events aside";

/// The last position up to `last` that blocked ordering groups allow pruning to reach.
pub(crate) fn prunable_upto(connection: &Connection, last: i64) -> Result<i64, StoreError> {
    let Some(first_blocked) = first_blocked_seq(connection)? else { return Ok(last) };

    // Pruning past a gap would make lost events of a blocked group look like pruned ones. So each position must be in
    // the log, or in a gap that an operator has accepted (`litepost_hole`).
    let first_to_check = first_blocked.max(pruned_upto(connection)?.0 + 1);
    let sql = "SELECT (SELECT count(*) FROM main.litepost_outbox NOT INDEXED WHERE seq BETWEEN ?1 AND ?2) + \
         (SELECT coalesce(sum(min(last_seq, ?2) - max(first_seq, ?1) + 1), 0) FROM main.litepost_hole \
          WHERE first_seq <= ?2 AND last_seq >= ?1)";
    let accounted_positions: i64 = connection.value(DOING, sql, [first_to_check, last])?;
    let is_complete = accounted_positions > last - first_to_check;
    Ok(if is_complete { last } else { first_to_check - 1 })
}

fn first_blocked_seq(connection: &Connection) -> Result<Option<i64>, StoreError> {
    connection.value(DOING, "SELECT min(first_seq) FROM main.litepost_blocked", [])
}

/// Copies the needed events of `first..=last` aside. The caller deletes the range from the log.
pub(crate) fn set_aside(tx: &Connection, first: i64, last: i64) -> Result<(), StoreError> {
    // An event is needed if it is blocked or unrouted, or if its group was released within the retention time.
    let has_blocked = first_blocked_seq(tx)?.is_some_and(|first_blocked| first_blocked <= last);
    let sql = "SELECT 1 FROM main.litepost_unrouted WHERE seq BETWEEN ?1 AND ?2";
    let has_unrouted = tx.exists(DOING, sql, [first, last])?;
    if !has_blocked && !has_unrouted && ReleasedGroups::load(tx)?.is_empty() {
        return Ok(());
    }

    let mut copy_statement = tx
        .prepare_cached(concat!(
            "INSERT INTO main.litepost_aside SELECT ",
            event_columns!(),
            ", only_for FROM main.litepost_outbox WHERE seq = ?1"
        ))
        .doing(DOING)?;
    let max_events = u32::MAX;
    for (seq, is_needed) in classify_events(tx, EventTable::Log, first, last, max_events)? {
        if is_needed {
            copy_statement.execute([seq]).doing(DOING)?;
        }
    }

    // Record that every needed event up to `last` is set aside.
    SqliteState(tx).save_setting(meta::ASIDE_UPTO, &last.to_string())
}

/// For up to `max_events` set-aside events of `first..=last`: the position, and whether the event is still needed.
pub(crate) fn classify_aside_events(
    connection: &Connection,
    first: i64,
    last: i64,
    max_events: u32,
) -> Result<Vec<(i64, bool)>, StoreError> {
    classify_events(connection, EventTable::Aside, first, last, max_events)
}

/// Deletes the events of `first..=last` that are set aside and not needed; returns how many. Triggers must be off.
pub(crate) fn delete_unneeded(tx: &Connection, first: i64, last: i64) -> Result<u32, StoreError> {
    let mut delete_statement = tx.prepare_cached("DELETE FROM main.litepost_aside WHERE seq = ?1").doing(DOING)?;
    let mut deleted_count = 0;
    let max_events = u32::MAX;
    for (seq, is_needed) in classify_aside_events(tx, first, last, max_events)? {
        if !is_needed {
            delete_statement.execute([seq]).doing(DOING)?;
            deleted_count += 1;
        }
    }

    // Also delete the records that the deleted events were skipped, settled or cancelled.
    delete_marks(tx, first, last)?;
    Ok(deleted_count)
}

/// Deletes what destinations have recorded about events of `first..=last` that are no longer stored.
pub(crate) fn delete_marks(tx: &Connection, first: i64, last: i64) -> Result<(), StoreError> {
    let delete_range = |table: &str, first: i64, last: i64| {
        let sql = format!(
            "DELETE FROM main.{table} AS m WHERE destination IN (SELECT destination FROM main.litepost_cursor) \
             AND seq BETWEEN ?1 AND ?2 AND NOT EXISTS (SELECT 1 FROM main.litepost_aside a WHERE a.seq = abs(m.seq))"
        );
        tx.run(DOING, &sql, [first, last]).map(drop)
    };

    // In `litepost_skip`, a negative position marks an event that a replay or a copy has replaced.
    delete_range("litepost_skip", first, last)?;
    delete_range("litepost_skip", -last, -first)?;
    delete_range("litepost_settled", first, last)?;
    crate::cancelled::delete_records(tx, first, last)
}

#[derive(Clone, Copy)]
enum EventTable {
    /// Events that are certainly not needed may be left out of the result.
    Log,
    Aside,
}

/// For up to `max_events` events of `first..=last`: the position, and whether the event must be kept. Unneeded events
/// of the log may be left out.
fn classify_events(
    connection: &Connection,
    table: EventTable,
    first: i64,
    last: i64,
    max_events: u32,
) -> Result<Vec<(i64, bool)>, StoreError> {
    let mut blocked_groups = BlockedGroupStarts::new(connection)?;
    let released_groups = ReleasedGroups::load(connection)?;
    let (table, reads_every_row) = match table {
        EventTable::Log => {
            // Unless a key or topic is blocked or was recently released, SQL alone can select the needed events.
            let may_need_groups = !released_groups.is_empty()
                || blocked_groups.all_names_if_few.as_ref().is_none_or(|names| !names.is_empty());
            ("litepost_outbox", may_need_groups)
        }
        EventTable::Aside => ("litepost_aside", true),
    };

    // `alone`: the event is needed whatever its ordering group, because it is unrouted or blocked individually.
    let sql = format!(
        "SELECT seq, topic, key, EXISTS (SELECT 1 FROM main.litepost_unrouted u WHERE u.seq = e.seq) OR \
           EXISTS (SELECT 1 FROM main.litepost_blocked WHERE line = CAST(e.seq AS TEXT) AND line_kind = 'event') AS alone \
         FROM main.{table} e NOT INDEXED WHERE seq BETWEEN ?1 AND ?2 AND (?4 OR alone) ORDER BY seq LIMIT ?3"
    );
    let mut statement = connection.prepare_cached(&sql).doing(DOING)?;
    let mut rows = statement.query(params![first, last, max_events, reads_every_row]).doing(DOING)?;

    let mut events = Vec::new();
    while let Some(row) = rows.next().doing(DOING)? {
        let seq: i64 = row.get(0).doing(DOING)?;
        let topic = lossy_text(row, 1).unwrap_or_default();
        let key = lossy_text(row, 2);
        let is_needed_alone: bool = row.get(3).doing(DOING)?;

        // An event with a key is in its topic's group only under strict ordering. An empty key may mean none.
        let topic_needs_strict = key.as_deref().is_some_and(|key| !key.is_empty());
        let key_needs_strict = false;
        let is_needed = is_needed_alone
            || blocked_groups.blocked_from("topic", &topic, topic_needs_strict)? <= seq
            || released_groups.contains(seq, &topic, key.as_deref())?
            || key.map_or(Ok(i64::MAX), |key| blocked_groups.blocked_from("key", &key, key_needs_strict))? <= seq;
        events.push((seq, is_needed));
    }
    Ok(events)
}

/// Looks up the first position of each blocked ordering group, once per group.
struct BlockedGroupStarts<'a> {
    connection: &'a Connection,
    /// The names of all blocked keys and topics, unless there are many. Most events then need no query.
    all_names_if_few: Option<Vec<String>>,
    cache: HashMap<(&'static str, String, bool), i64>,
}

impl<'a> BlockedGroupStarts<'a> {
    const MAX_NAMES: u8 = 64;

    /// Loads the names of the blocked keys and topics, if they are few.
    fn new(connection: &'a Connection) -> Result<Self, StoreError> {
        let sql = "SELECT line FROM main.litepost_blocked WHERE line_kind IN ('key', 'topic') LIMIT ?1";
        let mut names: Vec<String> = connection.rows(DOING, sql, [Self::MAX_NAMES], |row| row.get(0))?;
        names.sort_unstable();

        let is_complete = names.len() < usize::from(Self::MAX_NAMES);
        Ok(Self { connection, all_names_if_few: is_complete.then_some(names), cache: HashMap::new() })
    }

    /// The lowest position at which any destination has this group blocked; `i64::MAX` if none has. `strict_only`
    /// counts only destinations with strict ordering: elsewhere an event with a key is not in its topic's group.
    fn blocked_from(&mut self, kind: &'static str, name: &str, strict_only: bool) -> Result<i64, StoreError> {
        if let Some(blocked_names) = &self.all_names_if_few
            && blocked_names.binary_search_by(|blocked_name| blocked_name.as_str().cmp(name)).is_err()
        {
            return Ok(i64::MAX);
        }

        let cache_key = (kind, name.to_owned(), strict_only);
        if let Some(&first_seq) = self.cache.get(&cache_key) {
            return Ok(first_seq);
        }

        let sql = "SELECT min(first_seq) FROM main.litepost_blocked b WHERE line = ?2 AND line_kind = ?1 AND (NOT ?3 \
             OR EXISTS (SELECT 1 FROM main.litepost_cursor c WHERE c.destination = b.destination AND ordering = \
             'strict'))";
        let first_seq: Option<i64> = self.connection.value(DOING, sql, params![kind, name, strict_only])?;
        Ok(*self.cache.entry(cache_key).or_insert(first_seq.unwrap_or(i64::MAX)))
    }
}
