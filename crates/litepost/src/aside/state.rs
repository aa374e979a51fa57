//! The SQL behind the rules of [`litepost_store::routing`].

use std::borrow::{Borrow, Cow};
use std::collections::BTreeMap;

use litepost_core::pipeline::{BlockedLine, LaneState};
use litepost_core::{Event, Line, Millis, Seq, SeqRanges, Split};
use litepost_store::operations::Who;
use litepost_store::routing::{Envelope, EnvelopeVisitor, LanePosition, RouteState, Transaction};
use rusqlite::{Connection, OptionalExtension as _, Params, Row, TransactionBehavior, params};
use serde_json::Value as Json;

use super::{DOING, all_events, is_available, text};
use crate::error::{Doing as _, StoreError};
use crate::lanes::{self, CursorRow, Lease};

const WRITING: &str = "applying a routing change";
const DUE: &str = "SELECT seq FROM main.litepost_unrouted WHERE since <= ?1 ORDER BY since LIMIT 500";

/// A connection, owned or borrowed, as the rules of routing use it.
pub(crate) struct Routes<C>(pub(crate) C);

struct Open<'a>(rusqlite::Transaction<'a>, &'static str);

impl Transaction for Open<'_> {
    fn commit(self: Box<Self>) -> Result<(), StoreError> {
        let Self(transaction, doing) = *self;
        transaction.commit().doing(doing)
    }
}

impl<C: Borrow<Connection>> Routes<C> {
    fn connection(&self) -> &Connection {
        self.0.borrow()
    }

    fn exists(&self, sql: &str, params: impl Params) -> Result<bool, StoreError> {
        self.connection().prepare_cached(sql).and_then(|mut s| s.exists(params)).doing(DOING)
    }

    fn execute(&self, sql: &str, params: impl Params) -> Result<usize, StoreError> {
        self.connection().prepare_cached(sql).and_then(|mut s| s.execute(params)).doing(WRITING)
    }

    fn rows<T>(
        &self,
        sql: &str,
        params: impl Params,
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>, StoreError> {
        self.connection().prepare_cached(sql).and_then(|mut s| s.query_map(params, read)?.collect()).doing(DOING)
    }
}

impl<C: Borrow<Connection>> RouteState for Routes<C> {
    fn begin_read(&self, doing: &'static str) -> Result<Box<dyn Transaction + '_>, StoreError> {
        let begun = rusqlite::Transaction::new_unchecked(self.connection(), TransactionBehavior::Deferred);
        Ok(Box::new(Open(begun.doing(doing)?, doing)))
    }

    fn begin_write(&self, doing: &'static str) -> Result<Box<dyn Transaction + '_>, StoreError> {
        Ok(Box::new(Open(crate::write_lock::begin(self.connection()).doing(doing)?, doing)))
    }

    fn can_set_aside(&self) -> Result<bool, StoreError> {
        is_available(self.connection())
    }

    fn setting(&self, name: &str) -> Result<Option<String>, StoreError> {
        self.connection()
            .prepare_cached("SELECT value FROM main.litepost_meta WHERE name = ?1 LIMIT 1")
            .and_then(|mut s| s.query_row([name], |row| row.get(0)).optional())
            .doing(DOING)
    }

    fn save_setting(&self, name: &str, value: &str) -> Result<(), StoreError> {
        self.execute(crate::statements::SAVE_SETTING, [name, value]).map(drop)
    }

    fn delete_setting(&self, name: &str) -> Result<(), StoreError> {
        self.execute(crate::statements::DELETE_SETTING, [name]).map(drop)
    }

    fn route_settings(&self) -> Result<Vec<(String, String)>, StoreError> {
        let sql =
            "SELECT name, value FROM main.litepost_meta WHERE name > 'routes:' AND name < 'routes;' ORDER BY name";
        self.rows(sql, [], |row| row.try_into())
    }

    fn lane_positions(&self) -> Result<Vec<LanePosition>, StoreError> {
        let sql = "SELECT destination, lane, start_after, acked, lanes, ordering, priority FROM main.litepost_cursor \
            ORDER BY destination, lane";
        let lanes = self.rows(sql, [], |row| {
            let (destination, lane, start_after, acked) =
                (row.get(0)?, row.get(1)?, Seq(row.get(2)?), Seq(row.get(3)?));
            let split = lanes::split_of(row, 4, "litepost_cursor");
            Ok(split.map(|split| LanePosition { destination, lane, start_after, acked, split }))
        })?;
        lanes.into_iter().collect()
    }

    fn load_lane(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
        lanes::load(self.connection(), destination, lane)
    }

    fn lane_split(&self, destination: &str) -> Result<Split, StoreError> {
        lanes::split(self.connection(), destination)
    }

    fn has_ledger(&self, destination: &str) -> Result<bool, StoreError> {
        self.exists("SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND ledger", [destination])
    }

    fn is_held(&self, lease: &Lease) -> Result<bool, StoreError> {
        let sql = "SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND lane = ?2 AND token = ?3";
        self.exists(sql, params![&*lease.destination, lease.lane, lease.token])
    }

    fn reaches_back_to(&self, destination: &str, lane: u32, seq: Seq) -> Result<bool, StoreError> {
        let sql = "SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND lane = ?2 AND acked < ?3 \
            UNION ALL SELECT 1 FROM main.litepost_blocked WHERE destination = ?1 AND lane = ?2 AND first_seq <= ?3";
        self.exists(sql, params![destination, lane, seq.0])
    }

    fn reapplied_upto(&self, destination: &str) -> Result<Seq, StoreError> {
        let sql = "SELECT coalesce(max(newest), 0) FROM main.litepost_split WHERE destination = ?1 AND counts = 0";
        self.connection().query_row(sql, [destination], |row| row.get(0).map(Seq)).doing(DOING)
    }

    fn unpruned_by_topic(&self, destination: &str) -> Result<BTreeMap<String, i64>, StoreError> {
        let sql = "SELECT CAST(topic AS TEXT), delivered + buried - again - \
            coalesce((SELECT events FROM main.litepost_pruned p WHERE p.topic = t.topic), 0) \
            FROM main.litepost_tally t WHERE destination = ?1 AND delivered > 0 AND topic <> ''";
        let topics =
            self.rows(sql, [destination], |row| Ok((text(row, 0).unwrap_or_default().into_owned(), row.get(1)?)))?;
        Ok(topics.into_iter().collect())
    }

    fn oldest_position(&self) -> Result<Option<Seq>, StoreError> {
        Ok(crate::log::bounds(self.connection())?.1.map(Seq))
    }

    fn newest_position(&self) -> Result<Seq, StoreError> {
        crate::log::newest(self.connection())
    }

    fn each_stored(&self, after: Seq, last: Seq, visit: EnvelopeVisitor<'_>) -> Result<(), StoreError> {
        let sql = format!(
            "SELECT seq, topic, {}, type, nullif(headers, ''), {}, {}, created_at FROM {} \
             WHERE seq > ?1 AND seq <= ?2 ORDER BY seq",
            crate::stored::key!(),
            crate::log::only_for!(),
            crate::stored::deliver_after!(),
            all_events(self.connection())?
        );
        let mut statement = self.connection().prepare_cached(&sql).doing(DOING)?;
        let mut rows = statement.query([after.0, last.0]).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            if visit(&Stored(row))?.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn dead_positions(&self, after: Seq, last: Seq) -> Result<Vec<Seq>, StoreError> {
        let sql = "SELECT d.seq FROM main.litepost_cursor c CROSS JOIN main.litepost_dead d \
            ON d.destination = c.destination AND d.seq > ?1 AND d.seq <= ?2 WHERE c.lane = 0";
        self.rows(sql, [after.0, last.0], |row| row.get(0).map(Seq))
    }

    fn each_unrouted(&self, after: Seq, limit: i64, visit: &mut dyn FnMut(Seq, &str, bool)) -> Result<(), StoreError> {
        let sql = "SELECT seq, topic, taken FROM main.litepost_unrouted WHERE seq > ?1 ORDER BY seq LIMIT ?2";
        let read = |row: &Row<'_>| {
            visit(Seq(row.get(0)?), &text(row, 1).unwrap_or_default(), row.get(2)?);
            Ok(())
        };
        self.rows(sql, [after.0, limit], read).map(drop)
    }

    fn record_unrouted(&self, events: &[(Seq, String, bool)], now: Millis) -> Result<(), StoreError> {
        let sql = "INSERT INTO main.litepost_unrouted (seq, topic, since, taken) VALUES (?1, ?2, ?3, ?4) \
            ON CONFLICT (seq) DO UPDATE SET taken = ?4, since = iif(?4, since, max(since, ?3))";
        events
            .iter()
            .try_for_each(|(seq, topic, taken)| self.execute(sql, params![seq.0, topic, now.0, taken]).map(drop))
    }

    fn retain_events(&self, events: &[(Seq, &str, Millis)]) -> Result<(), StoreError> {
        let sql = "INSERT INTO main.litepost_unrouted (seq, topic, since, taken) VALUES (?1, ?2, ?3, 1) \
            ON CONFLICT (seq) DO UPDATE SET since = max(since, ?3)";
        events.iter().try_for_each(|(seq, topic, since)| self.execute(sql, params![seq.0, topic, since.0]).map(drop))
    }

    fn mark_taken(&self, events: &[Seq]) -> Result<Vec<Seq>, StoreError> {
        let mut missing = Vec::new();
        for seq in events {
            if self.execute("UPDATE main.litepost_unrouted SET taken = 1 WHERE seq = ?1", [seq.0])? != 1 {
                missing.push(*seq);
            }
        }
        Ok(missing)
    }

    fn restart_retention(&self, now: Millis) -> Result<(), StoreError> {
        self.execute("UPDATE main.litepost_unrouted SET since = ?1 WHERE since < ?1", [now.0]).map(drop)
    }

    fn has_unrouted_since(&self, cutoff: Millis) -> Result<bool, StoreError> {
        self.exists(DUE, [cutoff.0])
    }

    fn delete_unrouted_since(&self, cutoff: Millis) -> Result<Vec<(String, bool)>, StoreError> {
        let sql = format!("DELETE FROM main.litepost_unrouted WHERE seq IN ({DUE}) RETURNING topic, taken");
        self.rows(&sql, [cutoff.0], |row| row.try_into())
    }

    fn settled_in_lines(&self, destination: &str) -> Result<Vec<Seq>, StoreError> {
        if !self.can_set_aside()? {
            return Ok(Vec::new());
        }
        let sql = "SELECT seq FROM main.litepost_settled WHERE destination = ?1 ORDER BY seq";
        self.rows(sql, [destination], |row| row.get(0).map(Seq))
    }

    fn mark_settled(&self, destination: &str, events: &[Seq]) -> Result<(), StoreError> {
        let sql = "INSERT OR IGNORE INTO main.litepost_settled (destination, seq) VALUES (?1, ?2)";
        events.iter().try_for_each(|seq| self.execute(sql, params![destination, seq.0]).map(drop))
    }

    fn unmark_settled(&self, destination: &str, events: &[Seq]) -> Result<(), StoreError> {
        let sql = "DELETE FROM main.litepost_settled WHERE destination = ?1 AND seq = ?2";
        events.iter().try_for_each(|seq| self.execute(sql, params![destination, seq.0]).map(drop))
    }

    fn save_lines(&self, destination: &str, lane: u32, lines: &[(Line, BlockedLine)]) -> Result<(), StoreError> {
        lines.iter().try_for_each(|(line, row)| lanes::block(self.connection(), destination, lane, line, row))
    }

    fn add_waiting(&self, destination: &str, lane: u32, events: i64) -> Result<(), StoreError> {
        let sql = "UPDATE main.litepost_cursor SET unrouted = max(0, unrouted - ?3), \
            adjusted = adjusted + max(0, ?3 - unrouted) WHERE destination = ?1 AND lane = ?2 AND ?3 <> 0";
        self.execute(sql, params![destination, lane, events]).map(drop)
    }

    fn pass_over(&self, lease: &Lease, acked: Seq, above: &SeqRanges, events: i64) -> Result<bool, StoreError> {
        let sql = "UPDATE main.litepost_cursor SET acked = ?4, acked_above = ?5, unrouted = unrouted + ?6 \
            WHERE destination = ?1 AND lane = ?2 AND token = ?3";
        let values = params![&*lease.destination, lease.lane, lease.token, acked.0, above.to_text(usize::MAX), events];
        Ok(self.execute(sql, values)? == 1)
    }

    fn request_handover(&self, destination: &str, lane: u32, at: Seq) -> Result<(), StoreError> {
        let sql = "INSERT OR IGNORE INTO main.litepost_wanted (destination, lane, nonce, holder, patience_ms) \
            SELECT destination, lane, 'unrouted', '{}', 1 FROM main.litepost_cursor \
            WHERE destination = ?1 AND lane = ?2 AND acked >= ?3 AND owner IS NOT NULL";
        self.execute(sql, params![destination, lane, at.0]).map(drop)
    }

    fn write_audit(&self, who: &Who, action: &str, detail: &Json) -> Result<(), StoreError> {
        crate::admin::audit::write(self.connection(), who, action, None, detail)
    }
}

/// A row of [`RouteState::each_stored`].
struct Stored<'a>(&'a Row<'a>);

impl Envelope for Stored<'_> {
    fn seq(&self) -> Seq {
        Seq(self.0.get_ref_unwrap(0).as_i64().unwrap_or_default())
    }

    fn topic(&self) -> Cow<'_, str> {
        text(self.0, 1).unwrap_or_default()
    }

    fn kind(&self) -> Cow<'_, str> {
        text(self.0, 3).unwrap_or_default()
    }

    fn event(&self) -> Event {
        let time = |at: usize| self.0.get_ref_unwrap(at).as_i64().ok().map(crate::contract::millis);
        let mut event = Event::new(self.seq(), "", &self.topic(), "");
        event.key = text(self.0, 2).as_deref().map(Into::into);
        event.kind = self.kind().into();
        event.headers = text(self.0, 4).map(Into::into);
        event.only_for = text(self.0, 5).map(Into::into);
        event.deliver_after = time(6);
        event.created_at = time(7).unwrap_or_default();
        event
    }
}
