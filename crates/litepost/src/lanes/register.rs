//! Registers destinations and loads the durable state of a lane.

use litepost_core::pipeline::{DeliveryCounters, LaneState, OperatorDecisions};
use litepost_core::{Lane, LaneAssignment, Millis, Ordering, Seq, SeqRanges, TopicFilter};
use litepost_store::LoadedLane;
use litepost_store::StoredState as _;
use litepost_store::lanes::{CursorRow, FormerAssignment, LeaseHeartbeat, StartPosition};
use litepost_store::lease::{check_lanes, must_be};
use litepost_store::routing::check_ledger_change;
use rusqlite::{Connection, Row, params};

use super::LaneStore;
use super::blocked::{self, settled_by_all};
use crate::cached::CachedStatements as _;
use crate::clock;
use crate::error::{ErrorContext as _, StoreError};
use crate::failpoint::{self, Failpoint};
use crate::log::newest;

/// The position before the first event behind `passed` that was written at `time` or later; the newest when there is none.
fn before_time(connection: &Connection, time: Millis, passed: i64) -> rusqlite::Result<i64> {
    connection.query_row(
        concat!(
            "SELECT coalesce((SELECT min(seq) - 1 FROM main.litepost_outbox NOT INDEXED WHERE seq > ?2 AND ",
            crate::stored::millis!("created_at"),
            " >= ?1), (SELECT max(seq) FROM main.litepost_outbox), 0)"
        ),
        [time.0, passed],
        |row| row.get(0),
    )
}

impl LaneStore {
    /// Creates the rows of a destination's lanes, unless they exist. Fails if the stored lane assignment differs,
    /// because the stored cursors would be meaningless under the new one.
    pub fn register(
        &mut self,
        destination: &str,
        split: impl Into<LaneAssignment>,
        start: StartPosition,
    ) -> Result<(), StoreError> {
        let doing = "registering a destination";
        let split = split.into();
        let lanes = split.lanes;
        check_lanes(&split)?;
        // From now on a lane of a destination that was split in another way is refused.
        self.registered.insert(destination.into(), split.clone());
        self.fix_literal_upto(doing)?;
        // Most starts find everything in place, and must not wait for the write lock to say so.
        if rows_of(&self.connection, destination, &split)?.len() == lanes as usize {
            return Ok(());
        }
        // Times have no index. The log is walked without the write lock, and under it only what has come since.
        let passed = match start {
            StartPosition::At(time) => before_time(&self.connection, time, 0).doing(doing)?,
            StartPosition::Earliest | StartPosition::Now => 0,
        };
        let now = clock::wall();
        let tx = self.write(doing)?;
        let found = rows_of(&tx, destination, &split)?;
        // Counters without a cursor mean that the cursor was lost. Starting later would skip its pending events.
        let sql = "SELECT 1 FROM main.litepost_tally WHERE destination = ?1 LIMIT 1";
        let was_known = tx.exists(doing, sql, [destination])?;
        let start = if was_known { StartPosition::Earliest } else { start };
        let begin = match (found.iter().map(|&(_, start_after)| start_after).min(), start) {
            // A row of a known destination is gone: from its beginning on, rather than past anything.
            (Some(first), _) => first,
            (None, StartPosition::Earliest) => tx
                .query_row("SELECT coalesce(min(seq), 1) - 1 FROM main.litepost_outbox", [], |row| row.get(0))
                .doing(doing)?,
            (None, StartPosition::Now) => newest(&tx)?.0,
            (None, StartPosition::At(time)) => before_time(&tx, time, passed).doing(doing)?,
        };
        {
            // After a repair, tokens start above those that ledgers remember, and surviving dead letters are counted.
            let mut insert = tx
                .prepare_cached(
                    "INSERT INTO main.litepost_cursor (destination, lane, lanes, start_after, acked, updated_at, ordering, \
                     priority, token, purged, ledger, generation) VALUES (?1, ?2, ?3, ?4, ?4, ?5, ?6, ?7, \
                     coalesce((SELECT CAST(value AS INTEGER) FROM main.litepost_meta WHERE name = 'first_token'), 0), \
                     (SELECT coalesce(sum(purged), 0) FROM main.litepost_tally WHERE destination = ?1 \
                      AND NOT EXISTS (SELECT 1 FROM main.litepost_cursor WHERE destination = ?1)), \
                     (SELECT coalesce(max(ledger), 0) FROM main.litepost_cursor WHERE destination = ?1), \
                     coalesce((SELECT max(generation) FROM main.litepost_cursor WHERE destination = ?1), \
                     (SELECT max(generation) + 1 FROM main.litepost_split WHERE destination = ?1), 0))",
                )
                .doing(doing)?;
            for lane in (0..lanes).filter(|lane| !found.iter().any(|(have, _)| have == lane)) {
                let (ordering, priority) = (split.ordering.as_str(), split.priority.to_text());
                insert.execute(params![destination, lane, lanes, begin, now.0, ordering, priority]).doing(doing)?;
            }
        }
        if found.is_empty() && start != StartPosition::Earliest {
            litepost_store::lineage::record_registration(&crate::aside::SqliteState(&*tx), destination, now)?;
        }
        failpoint::pass(Failpoint::RegisterBeforeCommit, doing)?;
        tx.commit().doing(doing)?;
        failpoint::hit(Failpoint::RegisterAfterCommit);
        Ok(())
    }

    /// Stores the position after which empty values mean absent, once per file.
    fn fix_literal_upto(&mut self, doing: &'static str) -> Result<(), StoreError> {
        let find = "SELECT 1 FROM main.litepost_meta WHERE name = 'literal_upto'";
        if self.connection.exists(doing, find, [])? {
            return Ok(());
        }
        let tx = self.write(doing)?;
        tx.execute(crate::stored::FIX_LITERAL_UPTO, []).doing(doing)?;
        tx.commit().doing(doing)
    }

    /// Notes whether a destination keeps a ledger of what it has applied: an operator must know before its cursor moves.
    pub fn note_ledger(&mut self, destination: &str, ledger: bool) -> Result<(), StoreError> {
        let doing = "registering a destination";
        let sql = "SELECT EXISTS (SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND ledger <> ?2)";
        let differs: bool = self.connection.value(doing, sql, params![destination, ledger])?;
        if !differs {
            return Ok(());
        }
        check_ledger_change(&self.connection, destination, ledger)?;
        let tx = self.write(doing)?;
        tx.execute(
            "UPDATE main.litepost_cursor SET ledger = ?2, reached = 0 WHERE destination = ?1",
            params![destination, ledger],
        )
        .doing(doing)?;
        forget_confirmed(&tx, destination)?;
        tx.commit().doing(doing)
    }

    /// Records in the file why no relay delivers to a destination. A relay that acquires one of its lanes overwrites that state.
    pub fn note_stalled(&mut self, destination: &str, why: &str) -> Result<(), StoreError> {
        let doing = "writing the state of a destination";
        let tx = self.write(doing)?;
        tx.execute(
            "UPDATE main.litepost_cursor SET state_since = iif(state = 'stalled', state_since, ?3), state = 'stalled', \
             state_error = ?2 WHERE destination = ?1 AND owner IS NULL",
            params![destination, why, clock::wall().0],
        )
        .doing(doing)?;
        tx.commit().doing(doing)
    }
}

/// The durable state of a lane; in one snapshot when a transaction is open.
pub(crate) fn load(
    connection: &Connection,
    destination: &str,
    lane: u32,
) -> Result<(LaneState, CursorRow), StoreError> {
    load_until(connection, destination, lane, None).map(|loaded| (loaded.state, loaded.row))
}

/// See [`litepost_store::LaneWrite::load_until`].
pub(crate) fn load_until(
    connection: &Connection,
    destination: &str,
    lane: u32,
    horizon: Option<Millis>,
) -> Result<LoadedLane, StoreError> {
    let doing = "loading a lane";
    let sql = concat!(
        "SELECT c.lanes, start_after, acked, acked_above, delivered, dead, expired, skipped, unrouted, owner, holder, \
             token, beat, lease_ms, state, state_error, state_since, updated_at, reached, generation, ",
        settled_by_all!(),
        " FROM main.litepost_cursor c WHERE destination = ?1 AND lane = ?2",
    );
    let found = connection.row(doing, sql, params![destination, lane], |row| cursor(row, lane))?;
    let Some((acked, above, mut row)) = found else {
        return Err(StoreError::UnknownLane { destination: destination.into(), lane });
    };
    row.former = former(connection, destination)?.into();
    let acked_above =
        SeqRanges::parse(&above).ok_or(StoreError::BadState { table: "litepost_cursor", column: "acked_above" })?;
    let first_blocked = horizon.map_or(Ok(None), |at| blocked::first_if_distant(connection, destination, lane, at))?;
    let blocked = blocked::load_groups(connection, destination, lane, horizon)?;
    let decisions = decisions(connection, destination)?;
    Ok(LoadedLane {
        state: LaneState { acked, acked_above, blocked, decisions, ..LaneState::default() },
        row,
        first_blocked,
    })
}

/// The splits that were there before, oldest first.
pub(crate) fn former(connection: &Connection, destination: &str) -> Result<Vec<FormerAssignment>, StoreError> {
    let doing = "loading a lane";
    let mut statement = connection
        .prepare_cached(
            "SELECT generation, counts, lanes, ordering, priority, reached FROM main.litepost_split WHERE destination = ?1 \
             ORDER BY generation",
        )
        .doing(doing)?;
    let mut rows = statement.query([destination]).doing(doing)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().doing(doing)? {
        let reached: String = row.get(5).doing(doing)?;
        let reached: Result<Vec<Seq>, _> =
            reached.split(',').filter(|lane| !lane.is_empty()).map(|lane| lane.parse().map(Seq)).collect();
        found.push(FormerAssignment {
            generation: row.get(0).doing(doing)?,
            split: split_of(row, 2, "litepost_split")?,
            counts: row.get(1).doing(doing)?,
            reached: reached.map_err(|_| StoreError::BadState { table: "litepost_split", column: "reached" })?,
        });
    }
    Ok(found)
}

/// What a destination had confirmed under earlier splits is not asked for any more.
fn forget_confirmed(tx: &Connection, destination: &str) -> Result<(), StoreError> {
    tx.execute("UPDATE main.litepost_split SET reached = '' WHERE destination = ?1 AND reached <> ''", [destination])
        .map(|_| ())
        .doing("clearing a destination's confirmed position")
}

/// The lanes a destination has: number and where delivery began.
fn rows_of(connection: &Connection, destination: &str, asked: &LaneAssignment) -> Result<Vec<(u32, i64)>, StoreError> {
    let doing = "registering a destination";
    let sql = "SELECT lane, start_after, lanes, ordering, priority FROM main.litepost_cursor WHERE destination = ?1";
    let read = |row: &Row<'_>| Ok((row.get(0)?, row.get(1)?, split_of(row, 2, "litepost_cursor")));
    let mut found = Vec::new();
    for (lane, start_after, split) in connection.rows(doing, sql, [destination], read)? {
        must_be(destination, &split?, asked)?;
        found.push((lane, start_after));
    }
    Ok(found)
}

/// The split that the columns `lanes, ordering, priority` of a row of `table` say, the first of them at `at`.
pub(crate) fn split_of(row: &Row<'_>, at: usize, table: &'static str) -> Result<LaneAssignment, StoreError> {
    let doing = "reading the lane assignment";
    let (ordering, priority): (String, String) = (row.get(at + 1).doing(doing)?, row.get(at + 2).doing(doing)?);
    Ok(LaneAssignment {
        lanes: row.get(at).doing(doing)?,
        ordering: Ordering::parse(&ordering).ok_or(StoreError::BadState { table, column: "ordering" })?,
        priority: TopicFilter::from_text(&priority).ok_or(StoreError::BadState { table, column: "priority" })?,
    })
}

/// How a destination is split into lanes.
pub(crate) fn split(connection: &Connection, destination: &str) -> Result<LaneAssignment, StoreError> {
    let doing = "reading the lane assignment";
    let sql = "SELECT lanes, ordering, priority FROM main.litepost_cursor WHERE destination = ?1 LIMIT 1";
    let found = connection.row(doing, sql, [destination], |row| Ok(split_of(row, 0, "litepost_cursor")))?;
    found.ok_or_else(|| StoreError::UnknownDestination { destination: destination.into() })?
}

fn cursor(row: &Row<'_>, lane: u32) -> rusqlite::Result<(Seq, String, CursorRow)> {
    let owner: Option<String> = row.get(9)?;
    let held_by = match owner {
        Some(owner) => Some(LeaseHeartbeat {
            owner,
            holder: row.get(10)?,
            token: row.get(11)?,
            beat: row.get(12)?,
            lease_ms: row.get(13)?,
        }),
        None => None,
    };
    let cursor = CursorRow {
        lane: Lane { index: lane, count: row.get(0)? },
        generation: row.get(19)?,
        former: Vec::new().into(),
        settled_by_all: Seq(row.get(20)?),
        start_after: Seq(row.get(1)?),
        counters: DeliveryCounters {
            delivered: row.get(4)?,
            dead: row.get(5)?,
            expired: row.get(6)?,
            skipped: row.get(7)?,
            unrouted: row.get(8)?,
        },
        reached: Seq(row.get(18)?),
        held_by,
        state: row.get(14)?,
        state_error: row.get(15)?,
        state_since: row.get::<_, Option<i64>>(16)?.map(Millis),
        updated_at: Millis(row.get(17)?),
    };
    Ok((Seq(row.get(2)?), row.get(3)?, cursor))
}

/// What an operator has decided; the pause of a whole destination is a matter of its lease.
pub(crate) fn decisions(connection: &Connection, destination: &str) -> Result<OperatorDecisions, StoreError> {
    let doing = "loading operator decisions";
    let mut decisions = OperatorDecisions::default();
    let skips = "SELECT seq FROM main.litepost_skip WHERE destination = ?1";
    for seq in connection.rows(doing, skips, [destination], |row| row.get(0))? {
        match seq {
            // A replay stands for it, whose letter was purged.
            replayed @ ..0 => decisions.replayed.insert(Seq(-replayed)),
            seq => decisions.skips.insert(Seq(seq)),
        };
    }
    // Only of those that may be read again. A repair makes dead letters of events that a new cursor then reads.
    let letters = concat!(
        "SELECT seq, replayed_as > seq OR error_code = 'state_lost' FROM main.litepost_dead WHERE destination = ?1 \
             AND coalesce(replayed_as, 0) <> seq AND seq > (SELECT ",
        settled_by_all!(),
        ")"
    );
    for (seq, replayed) in
        connection.rows(doing, letters, [destination], |row| Ok((Seq(row.get(0)?), row.get::<_, Option<bool>>(1)?)))?
    {
        decisions.buried.insert(seq);
        if replayed == Some(true) {
            decisions.replayed.insert(seq);
        }
    }
    decisions.buried.extend(crate::aside::SqliteState(connection).settled_in_lines(destination)?);
    let pauses = "SELECT kind, name FROM main.litepost_pause WHERE destination = ?1";
    for (kind, name) in connection.rows(doing, pauses, [destination], |row| <(String, String)>::try_from(row))? {
        match kind.as_str() {
            "topic" => decisions.paused_topics.insert(name.into()),
            "key" => decisions.paused_keys.insert(name.into()),
            _ => false,
        };
    }
    let holes = "SELECT first_seq, last_seq FROM main.litepost_hole ORDER BY first_seq";
    for (first, last) in connection.rows(doing, holes, [], |row| row.try_into())? {
        decisions.holes.insert_range(Seq(first), Seq(last));
    }
    Ok(decisions)
}
