//! Replays, resolves and deletes dead letters.

use litepost_core::{Millis, Seq};
use litepost_store::admin::{DeadAdmin, RelayEvent};
use litepost_store::operations::NewBody;
use rusqlite::{Params, params};

use super::SqliteTx;
use crate::aside::{self, ALL_EVENTS};
use crate::cached::CachedStatements as _;
use crate::error::StoreError;
use crate::lanes::tally;
use crate::value::to_sqlite;

const DOING: &str = "updating dead letters";

impl SqliteTx<'_> {
    /// Runs an INSERT into the log. `None` if a limit on pending events refuses it.
    fn append_to_log(&self, sql: &str, values: impl Params, description: &str) -> Result<Option<Seq>, StoreError> {
        match self.execute(DOING, sql, values) {
            Err(StoreError::Sqlite { message, .. }) if message.contains("litepost: outbox is full") => Ok(None),
            Err(error) => Err(error),
            // An application's trigger can drop the row.
            Ok(0) => Err(StoreError::refused(
                format!("{description} was not written"),
                "check the triggers on litepost_outbox",
            )),
            Ok(_) => Ok(Some(Seq(self.connection.last_insert_rowid()))),
        }
    }

    /// Records a dead letter's replay. `replayed_as` is the replay's position, by default the dead letter's own.
    fn mark_replayed(&self, dead_id: i64, replayed_as: Option<i64>, now: Millis) -> Result<(), StoreError> {
        crate::jobs::revive(self.connection, now, "dead_id = ?2", params![dead_id])?;

        let sql = "UPDATE main.litepost_dead SET replayed_at = ?2, replayed_as = coalesce(?3, seq) WHERE dead_id = ?1";
        self.run(DOING, sql, params![dead_id, now.0, replayed_as])?;

        // A claimed event can no longer be cancelled.
        crate::cancelled::claim_replayed(self.connection, dead_id)
    }
}

impl DeadAdmin for SqliteTx<'_> {
    /// The transaction has the write lock already.
    fn lock_log(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Appends a dead letter's event to the log for its destination only, with the edits in `body`. Returns the new
    /// position; `None` if the outbox is full.
    fn append_replay(&self, dead_id: i64, body: &NewBody, now: Millis) -> Result<Option<Seq>, StoreError> {
        let sql = concat!(
            "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, version, source, created_at, \
             deliver_after, only_for) \
             SELECT id, topic, key, type, coalesce(?2, payload), CASE WHEN ?3 THEN ?4 ELSE headers END, version, source, \
             created_at, CASE WHEN ",
            crate::stored::millis!("deliver_after"),
            " > ?5 THEN deliver_after END, destination FROM main.litepost_dead WHERE dead_id = ?1"
        );
        let new_payload = body.payload.clone().map(to_sqlite);
        // `None` keeps the headers, and `Some(None)` removes them.
        let new_headers = body.headers.clone();
        let replaces_headers = new_headers.is_some();
        let values = params![dead_id, new_payload, replaces_headers, new_headers.flatten(), now.0];

        let Some(seq) = self.append_to_log(sql, values, &format!("the replay of dead letter {dead_id}"))? else {
            return Ok(None);
        };
        self.mark_replayed(dead_id, Some(seq.0), now).map(|()| Some(seq))
    }

    /// Appends a stored event to the log again, for one destination only. `None` if the outbox is full.
    fn append_copy(&self, destination: &str, seq: Seq) -> Result<Option<Seq>, StoreError> {
        let sql = format!(
            "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, version, source, created_at, expires_at, \
             only_for) SELECT id, topic, key, type, payload, headers, version, source, created_at, expires_at, ?2 FROM {ALL_EVENTS} \
             WHERE seq = ?1"
        );
        self.append_to_log(&sql, params![seq.0, destination], &format!("the copy of event {seq}"))
    }

    fn append_event(&self, event: RelayEvent<'_>, now: Millis) -> Result<Option<Seq>, StoreError> {
        let RelayEvent { id, topic, key, kind, payload, headers } = event;
        let sql = "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, created_at) \
            VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)";
        self.append_to_log(sql, params![id, topic, key, kind, payload, headers, now.0], &format!("the event {id}"))
    }

    /// Marks a dead letter as replayed at its original position, and stores its event again if that was pruned.
    fn reinstate(&self, dead_id: i64, now: Millis) -> Result<(), StoreError> {
        aside::restore_dead_letter_event(self.connection, dead_id)?;
        let at_own_position = None;
        self.mark_replayed(dead_id, at_own_position, now)?;

        // Update the topic's counters. The row stays, and stored rows must equal dead minus purged, so both go down.
        let dead_change = -1;
        let purged_change = -1;
        tally::letter(self.connection, dead_id, dead_change, purged_change)
    }

    /// Resolves about `limit` dead letters from position `first` on, because a rewind delivers their events again. No
    /// copy is appended, so each is marked as replayed at its own position. Returns where to continue, if more remain.
    fn resolve_from(&self, destination: &str, first: Seq, limit: u16, now: Millis) -> Result<Option<Seq>, StoreError> {
        let sql =
            "SELECT seq FROM main.litepost_dead WHERE destination = ?1 AND seq > ?2 ORDER BY seq LIMIT 1 OFFSET ?3";
        let next_chunk_start =
            self.connection.row(DOING, sql, params![destination, first.0, limit], |row| row.get(0))?;

        let end = next_chunk_start.unwrap_or(i64::MAX);
        let in_chunk = "destination = ?2 AND seq >= ?3 AND seq < ?4";
        crate::jobs::revive(self.connection, now, in_chunk, params![destination, first.0, end])?;

        let sql = "UPDATE main.litepost_dead SET replayed_at = ?4, replayed_as = seq, discarded_at = NULL \
            WHERE destination = ?1 AND seq >= ?2 AND seq < ?3 AND replayed_at IS NULL";
        self.run(DOING, sql, params![destination, first.0, end, now.0])?;
        Ok(next_chunk_start.map(Seq))
    }

    fn discard(&self, dead_id: i64, now: Millis) -> Result<(), StoreError> {
        self.run(DOING, "UPDATE main.litepost_dead SET discarded_at = ?2 WHERE dead_id = ?1", [dead_id, now.0])
    }

    /// Deletes a dead letter and counts it as purged, for its topic and in the destination's lowest lane.
    fn purge(&self, destination: &str, dead_id: i64) -> Result<(), StoreError> {
        // The topic is read from the row, so its counters are updated before the row is deleted.
        let dead_change = 0;
        let purged_change = 1;
        tally::letter(self.connection, dead_id, dead_change, purged_change)?;
        self.run(DOING, "DELETE FROM main.litepost_dead WHERE dead_id = ?1", [dead_id])?;

        let sql = "UPDATE main.litepost_cursor SET purged = purged + 1 WHERE destination = ?1 \
            AND lane = (SELECT min(lane) FROM main.litepost_cursor WHERE destination = ?1)";
        self.run(DOING, sql, [destination])
    }
}
