//! Replays, resolves and deletes dead letters.

use litepost_core::{Millis, Seq};
use litepost_store::admin::{DeadAdmin, RelayEvent};
use litepost_store::operations::NewBody;
use rusqlite::{Params, params};

use super::SqliteTx;
use crate::aside;
use crate::cached::CachedStatements as _;
use crate::error::StoreError;
use crate::lanes::tally;
use crate::value::to_sqlite;

const DOING: &str = "updating dead letters";

impl SqliteTx<'_> {
    /// Runs an INSERT into the log. `None` if a limit on pending events refuses it.
    fn append(&self, sql: &str, values: impl Params, what: &str) -> Result<Option<Seq>, StoreError> {
        match self.execute(DOING, sql, values) {
            Err(StoreError::Sqlite { message, .. }) if message.contains("litepost: outbox is full") => Ok(None),
            Err(error) => Err(error),
            // An application's trigger can drop the row.
            Ok(0) => Err(StoreError::Refused {
                message: format!("{what} was not written"),
                way_out: "check the triggers on litepost_outbox",
            }),
            Ok(_) => Ok(Some(Seq(self.connection.last_insert_rowid()))),
        }
    }

    /// `replayed_as` defaults to the dead letter's own position.
    fn mark_replayed(&self, dead_id: i64, replayed_as: Option<i64>, now: Millis) -> Result<(), StoreError> {
        let sql = "UPDATE main.litepost_dead SET replayed_at = ?2, replayed_as = coalesce(?3, seq) WHERE dead_id = ?1";
        self.run(DOING, sql, params![dead_id, now.0, replayed_as])?;
        crate::cancelled::claim_replayed(self.connection, dead_id)
    }
}

impl DeadAdmin for SqliteTx<'_> {
    /// The transaction has the write lock already.
    fn lock_log(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn append_replay(&self, dead_id: i64, body: &NewBody, now: Millis) -> Result<Option<Seq>, StoreError> {
        let sql = "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, version, source, created_at, \
            deliver_after, only_for) \
            SELECT id, topic, key, type, coalesce(?2, payload), CASE WHEN ?3 THEN ?4 ELSE headers END, version, source, \
            created_at, CASE WHEN deliver_after > ?5 THEN deliver_after END, destination FROM main.litepost_dead WHERE dead_id = ?1";
        let (payload, headers) = (body.payload.clone().map(to_sqlite), body.headers.clone());
        let values = params![dead_id, payload, headers.is_some(), headers.flatten(), now.0];
        let Some(seq) = self.append(sql, values, &format!("the replay of dead letter {dead_id}"))? else {
            return Ok(None);
        };
        self.mark_replayed(dead_id, Some(seq.0), now).map(|()| Some(seq))
    }

    fn append_copy(&self, destination: &str, seq: Seq) -> Result<Option<Seq>, StoreError> {
        let sql = format!(
            "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, version, source, created_at, expires_at, \
             only_for) SELECT id, topic, key, type, payload, headers, version, source, created_at, expires_at, ?2 FROM {} \
             WHERE seq = ?1",
            aside::all_events(self.connection)?
        );
        self.append(&sql, params![seq.0, destination], &format!("the copy of event {seq}"))
    }

    fn append_event(&self, event: RelayEvent<'_>, now: Millis) -> Result<Option<Seq>, StoreError> {
        let RelayEvent { id, topic, key, kind, payload, headers } = event;
        let sql = "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, created_at) \
            VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)";
        self.append(sql, params![id, topic, key, kind, payload, headers, now.0], &format!("the event {id}"))
    }

    fn reinstate(&self, dead_id: i64, now: Millis) -> Result<(), StoreError> {
        aside::restore(self.connection, dead_id)?;
        self.mark_replayed(dead_id, None, now)?;
        tally::letter(self.connection, dead_id, -1, -1)
    }

    fn resolve_from(&self, destination: &str, first: Seq, limit: u16, now: Millis) -> Result<Option<Seq>, StoreError> {
        let sql =
            "SELECT seq FROM main.litepost_dead WHERE destination = ?1 AND seq > ?2 ORDER BY seq LIMIT 1 OFFSET ?3";
        let next = self.connection.row(DOING, sql, params![destination, first.0, limit], |row| row.get(0))?;
        let sql = "UPDATE main.litepost_dead SET replayed_at = ?4, replayed_as = seq, discarded_at = NULL \
            WHERE destination = ?1 AND seq >= ?2 AND seq < ?3 AND replayed_at IS NULL";
        self.run(DOING, sql, params![destination, first.0, next.unwrap_or(i64::MAX), now.0])?;
        Ok(next.map(Seq))
    }

    fn discard(&self, dead_id: i64, now: Millis) -> Result<(), StoreError> {
        self.run(DOING, "UPDATE main.litepost_dead SET discarded_at = ?2 WHERE dead_id = ?1", [dead_id, now.0])
    }

    fn purge(&self, destination: &str, dead_id: i64) -> Result<(), StoreError> {
        tally::letter(self.connection, dead_id, 0, 1)?;
        self.run(DOING, "DELETE FROM main.litepost_dead WHERE dead_id = ?1", [dead_id])?;
        let sql = "UPDATE main.litepost_cursor SET purged = purged + 1 WHERE destination = ?1 \
            AND lane = (SELECT min(lane) FROM main.litepost_cursor WHERE destination = ?1)";
        self.run(DOING, sql, [destination])
    }
}
