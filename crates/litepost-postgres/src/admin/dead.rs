//! Replays, resolves and deletes dead letters.

use litepost_core::{Millis, Seq};
use litepost_store::admin::{DeadAdmin, RelayEvent};
use litepost_store::operations::NewBody;
use litepost_store::{StoreError, StoredValue};

use crate::db::Params;
use crate::lanes::{self, tally};
use crate::snapshot::{PostgresSnapshot, STORED_EVENTS};

const DOING: &str = "updating dead letters";

impl PostgresSnapshot<'_> {
    /// `replayed_as` defaults to the dead letter's own position.
    fn mark_replayed(&self, dead_id: i64, replayed_as: Option<i64>, now: Millis) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_dead SET replayed_at = $2, replayed_as = coalesce($3, seq) WHERE dead_id = $1";
        self.execute(DOING, sql, &[&dead_id, &now.0, &replayed_as])?;
        crate::cancelled::claim_replayed(&self.tx, dead_id)
    }
}

impl DeadAdmin for PostgresSnapshot<'_> {
    /// Stops the sequencer by locking the head row. The state lock is not enough, because the sequencer does not take
    /// it.
    fn lock_log(&self) -> Result<(), StoreError> {
        self.tx.execute_batch(DOING, "SELECT FROM litepost_head FOR NO KEY UPDATE")
    }

    /// Appends the dead letter's event to the log, with the parts that `new_body` replaces. Returns the new position;
    /// `None` if a limit on pending events refuses it.
    fn append_replay(&self, dead_id: i64, new_body: &NewBody, now: Millis) -> Result<Option<Seq>, StoreError> {
        let (payload, is_binary) = match &new_body.payload {
            None => None,
            Some(StoredValue::Text(text)) => Some((text.as_bytes(), false)),
            Some(StoredValue::Blob(bytes)) => Some((&bytes[..], true)),
            Some(_) => {
                let message = format!("the new payload of dead letter {dead_id} is neither text nor bytes");
                return Err(StoreError::refused(message, "serialise the value first"));
            }
        }
        .unzip();

        // The two NULLs drop the deduplication key and the expiry. A schedule stays only if it is in the future, and
        // the last argument addresses the copy to this destination only.
        let sql = "SELECT litepost_append(id, topic, key, type, coalesce($2, payload), coalesce($3, is_binary), \
            CASE WHEN $4 THEN $5 ELSE headers END, version, NULL, source, created_at, \
            CASE WHEN deliver_after > $6 THEN deliver_after END, NULL, destination) FROM litepost_dead WHERE dead_id = $1";
        let replaces_headers = new_body.headers.is_some();
        let new_headers = new_body.headers.clone().flatten();
        let values: Params<'_> = &[&dead_id, &payload, &is_binary, &replaces_headers, &new_headers, &now.0];
        let Some(seq) = self.tx.query_value(DOING, sql, values)? else { return Ok(None) };

        self.mark_replayed(dead_id, Some(seq), now).map(|()| Some(Seq(seq)))
    }

    /// Appends a stored event again, for `destination` only and without its `dedup_key` and `deliver_after`.
    fn append_copy(&self, destination: &str, seq: Seq) -> Result<Option<Seq>, StoreError> {
        let sql = format!(
            "SELECT litepost_append(id, topic, key, type, payload, is_binary, headers, version, NULL, source, created_at, \
             NULL, expires_at, $2) FROM {STORED_EVENTS} WHERE seq = $1"
        );
        Ok(self.tx.query_value(DOING, &sql, &[&seq.0, &destination])?.map(Seq))
    }

    fn append_event(&self, event: RelayEvent<'_>, now: Millis) -> Result<Option<Seq>, StoreError> {
        let RelayEvent { id, topic, key, kind, payload, headers } = event;
        // The payload is text. There is no version, `dedup_key`, source, schedule, expiry or single addressee.
        let sql = "SELECT litepost_append($1, $2, $3, $4, $5, false, $6, NULL, NULL, NULL, $7, NULL, NULL, NULL)";
        let values: Params<'_> = &[&id, &topic, &key, &kind, &payload.as_bytes(), &headers, &now.0];
        Ok(self.tx.query_value("appending an event", sql, values)?.map(Seq))
    }

    /// Marks the dead letter as replayed at its own position, and lowers its topic's counters.
    fn reinstate(&self, dead_id: i64, now: Millis) -> Result<(), StoreError> {
        lanes::restore_pruned_event(&self.tx, dead_id)?;
        self.mark_replayed(dead_id, None, now)?;

        let dead_delta = -1;
        let purged_delta = -1;
        tally::add_dead_letter_counts(&self.tx, dead_id, dead_delta, purged_delta)
    }

    /// Marks about `limit` dead letters from `first_seq` on as replayed at their own positions, that is, without a copy
    /// being appended to the log. Returns the position at which to continue, if any are left.
    fn resolve_from(
        &self,
        destination: &str,
        first_seq: Seq,
        limit: u16,
        now: Millis,
    ) -> Result<Option<Seq>, StoreError> {
        let sql = "SELECT seq FROM litepost_dead WHERE destination = $1 AND seq > $2 ORDER BY seq LIMIT 1 OFFSET $3";
        let next_page_seq: Option<i64> =
            self.tx.query_value(DOING, sql, &[&destination, &first_seq.0, &i64::from(limit)])?;

        let sql = "UPDATE litepost_dead SET replayed_at = $4, replayed_as = seq, discarded_at = NULL \
            WHERE destination = $1 AND seq >= $2 AND seq < $3 AND replayed_at IS NULL";
        self.execute(DOING, sql, &[&destination, &first_seq.0, &next_page_seq.unwrap_or(i64::MAX), &now.0])?;
        Ok(next_page_seq.map(Seq))
    }

    fn discard(&self, dead_id: i64, now: Millis) -> Result<(), StoreError> {
        self.execute(DOING, "UPDATE litepost_dead SET discarded_at = $2 WHERE dead_id = $1", &[&dead_id, &now.0])
    }

    fn purge(&self, destination: &str, dead_id: i64) -> Result<(), StoreError> {
        let dead_delta = 0;
        let purged_delta = 1;
        tally::add_dead_letter_counts(&self.tx, dead_id, dead_delta, purged_delta)?;

        // The destination's lowest lane counts the purge.
        let sql = "WITH deleted AS (DELETE FROM litepost_dead WHERE dead_id = $2) \
            UPDATE litepost_cursor SET purged = purged + 1 WHERE destination = $1 \
            AND lane = (SELECT min(lane) FROM litepost_cursor WHERE destination = $1)";
        self.execute(DOING, sql, &[&destination, &dead_id])
    }
}
