//! Replays, resolves and deletes dead letters.

use litepost_core::{Millis, Seq};
use litepost_store::admin::{DeadAdmin, RelayEvent};
use litepost_store::operations::NewBody;
use litepost_store::{StoreError, StoredValue};

use crate::db::Params;
use crate::lanes::{self, tally};
use crate::snapshot::{EVENTS, PostgresSnapshot};

const DOING: &str = "updating dead letters";

impl PostgresSnapshot<'_> {
    /// `replayed_as` defaults to the dead letter's own position.
    fn mark_replayed(&self, dead_id: i64, replayed_as: Option<i64>, now: Millis) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_dead SET replayed_at = $2, replayed_as = coalesce($3, seq) WHERE dead_id = $1";
        self.run(DOING, sql, &[&dead_id, &now.0, &replayed_as])?;
        crate::cancelled::claim_replayed(&self.tx, dead_id)
    }
}

impl DeadAdmin for PostgresSnapshot<'_> {
    /// The sequencer does not take the state lock.
    fn lock_log(&self) -> Result<(), StoreError> {
        self.tx.batch(DOING, "SELECT FROM litepost_head FOR NO KEY UPDATE")
    }

    fn append_replay(&self, dead_id: i64, body: &NewBody, now: Millis) -> Result<Option<Seq>, StoreError> {
        let (payload, is_binary) = match &body.payload {
            None => None,
            Some(StoredValue::Text(text)) => Some((text.as_bytes(), false)),
            Some(StoredValue::Blob(bytes)) => Some((&bytes[..], true)),
            Some(_) => {
                let message = format!("the new payload of dead letter {dead_id} is neither text nor bytes");
                return Err(StoreError::Refused { message, way_out: "serialise the value first" });
            }
        }
        .unzip();
        let sql = "SELECT litepost_append(id, topic, key, type, coalesce($2, payload), coalesce($3, is_binary), \
            CASE WHEN $4 THEN $5 ELSE headers END, version, NULL, source, created_at, \
            CASE WHEN deliver_after > $6 THEN deliver_after END, NULL, destination) FROM litepost_dead WHERE dead_id = $1";
        let values: Params<'_> =
            &[&dead_id, &payload, &is_binary, &body.headers.is_some(), &body.headers.clone().flatten(), &now.0];
        let Some(seq) = self.tx.value(DOING, sql, values)? else { return Ok(None) };
        self.mark_replayed(dead_id, Some(seq), now).map(|()| Some(Seq(seq)))
    }

    fn append_copy(&self, destination: &str, seq: Seq) -> Result<Option<Seq>, StoreError> {
        let sql = format!(
            "SELECT litepost_append(id, topic, key, type, payload, is_binary, headers, version, NULL, source, created_at, \
             NULL, expires_at, $2) FROM {EVENTS} WHERE seq = $1"
        );
        Ok(self.tx.value(DOING, &sql, &[&seq.0, &destination])?.map(Seq))
    }

    fn append_event(&self, event: RelayEvent<'_>, now: Millis) -> Result<Option<Seq>, StoreError> {
        let RelayEvent { id, topic, key, kind, payload, headers } = event;
        let sql = "SELECT litepost_append($1, $2, $3, $4, $5, false, $6, NULL, NULL, NULL, $7, NULL, NULL, NULL)";
        let values: Params<'_> = &[&id, &topic, &key, &kind, &payload.as_bytes(), &headers, &now.0];
        Ok(self.tx.value("appending an event", sql, values)?.map(Seq))
    }

    fn reinstate(&self, dead_id: i64, now: Millis) -> Result<(), StoreError> {
        lanes::restore(&self.tx, dead_id)?;
        self.mark_replayed(dead_id, None, now)?;
        tally::letter(&self.tx, dead_id, -1, -1)
    }

    fn resolve_from(&self, destination: &str, first: Seq, limit: u16, now: Millis) -> Result<Option<Seq>, StoreError> {
        let sql = "SELECT seq FROM litepost_dead WHERE destination = $1 AND seq > $2 ORDER BY seq LIMIT 1 OFFSET $3";
        let next: Option<i64> = self.tx.value(DOING, sql, &[&destination, &first.0, &i64::from(limit)])?;
        let sql = "UPDATE litepost_dead SET replayed_at = $4, replayed_as = seq, discarded_at = NULL \
            WHERE destination = $1 AND seq >= $2 AND seq < $3 AND replayed_at IS NULL";
        self.run(DOING, sql, &[&destination, &first.0, &next.unwrap_or(i64::MAX), &now.0])?;
        Ok(next.map(Seq))
    }

    fn discard(&self, dead_id: i64, now: Millis) -> Result<(), StoreError> {
        self.run(DOING, "UPDATE litepost_dead SET discarded_at = $2 WHERE dead_id = $1", &[&dead_id, &now.0])
    }

    fn purge(&self, destination: &str, dead_id: i64) -> Result<(), StoreError> {
        tally::letter(&self.tx, dead_id, 0, 1)?;
        let sql = "WITH deleted AS (DELETE FROM litepost_dead WHERE dead_id = $2) \
            UPDATE litepost_cursor SET purged = purged + 1 WHERE destination = $1 \
            AND lane = (SELECT min(lane) FROM litepost_cursor WHERE destination = $1)";
        self.run(DOING, sql, &[&destination, &dead_id])
    }
}
