//! Settling: writes what the pipelines decided, one transaction for all lanes that have something to say.
//!
//! Called by the relay's store thread. Invariant: an item whose lease is gone writes nothing and harms no other; a
//! dead letter is copied whole from the log or the whole transaction fails; what is marked durable is on the disk when
//! this returns.

use litepost_core::pipeline::{BlockedGroup, DeadLetter, Settlement};
use litepost_core::{DeadReason, Millis, OrderingGroup, Seq};
use litepost_store::lanes::{Lease, SettlementOutcome};
use litepost_store::stored_error::encode_event_error;
use rusqlite::{Connection, Transaction, params};

use super::lease::WrittenHeartbeats;
use super::{LaneStore, tally};
use crate::aside::{ALL_EVENTS, SqliteState, released};
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};
use crate::failpoint::{self, Failpoint};

const DOING: &str = "settling";

/// All ranges above a cursor are saved: the counters beside them count what they hold. The pipeline bounds their
/// number.
const MAX_RANGES: usize = usize::MAX;

impl LaneStore {
    /// Writes `items` in one transaction. If it fails, nothing is written and all of them may be retried. A settlement
    /// that was committed but could not be synced is [`SettlementOutcome::Unsynced`].
    pub fn settle(
        &mut self,
        items: &[(&Lease, &Settlement)],
        now_wall: Millis,
    ) -> Result<Vec<SettlementOutcome>, StoreError> {
        if items.is_empty() {
            return Ok(Vec::new());
        }
        self.retry_if_disk_full(|store| store.try_settle(items, now_wall))
    }

    fn try_settle(
        &mut self,
        items: &[(&Lease, &Settlement)],
        now_wall: Millis,
    ) -> Result<Vec<SettlementOutcome>, StoreError> {
        let mut shown = self.shown.clone();
        let tx = self.write(DOING)?;
        let mut settled = Vec::with_capacity(items.len());
        for (lease, settlement) in items {
            settled.push(settle_one(&tx, lease, settlement, now_wall, &mut shown)?);
        }
        failpoint::pass(Failpoint::SettleBeforeCommit, DOING)?;
        if let Err(error) = tx.commit().doing(DOING) {
            self.shown.doubt(shown);
            return Err(error);
        }
        self.shown = shown;
        let durable = |(item, outcome): (&(&Lease, &Settlement), &SettlementOutcome)| {
            item.1.durable && *outcome == SettlementOutcome::Committed
        };
        let must_sync = items.iter().zip(&settled).any(durable);
        let synced = failpoint::pass(Failpoint::SettleAfterCommit, DOING)
            .and_then(|()| if must_sync { self.durable.sync(&self.connection) } else { Ok(()) });
        if synced.is_err() {
            settled
                .iter_mut()
                .filter(|one| **one == SettlementOutcome::Committed)
                .for_each(|one| *one = SettlementOutcome::Unsynced);
        }
        Ok(settled)
    }

    /// Stores the destination's health. `state_since` changes only when the state does. False if the lease is lost.
    pub fn set_health(
        &mut self,
        lease: &Lease,
        state: &str,
        error: Option<&str>,
        now_wall: Millis,
    ) -> Result<bool, StoreError> {
        let doing = "writing the state of a destination";
        let tx = self.write(doing)?;
        let sql = "UPDATE main.litepost_cursor SET state_since = CASE WHEN state = ?5 THEN coalesce(state_since, ?7) \
             ELSE ?7 END, state = ?5, state_error = ?6 WHERE destination = ?1 AND lane = ?2 AND token = ?3 AND owner \
             = ?4";
        let values = params![&*lease.destination, lease.lane, lease.token, &*lease.owner, state, error, now_wall.0];
        let changed = tx.run(doing, sql, values)?;
        tx.commit().doing(doing)?;
        Ok(changed == 1)
    }
}

fn settle_one(
    tx: &Transaction<'_>,
    lease: &Lease,
    settlement: &Settlement,
    now: Millis,
    shown: &mut WrittenHeartbeats,
) -> Result<SettlementOutcome, StoreError> {
    if !move_cursor(tx, lease, settlement, now, shown)? {
        return Ok(SettlementOutcome::LeaseLost);
    }
    released::record_groups(tx, lease, settlement)?;
    for (line, waits) in &settlement.blocked {
        block(tx, &lease.destination, lease.lane, line, waits)?;
    }
    for line in &settlement.released {
        forget_line(tx, &lease.destination, lease.lane, line)?;
    }
    for letter in &settlement.dead {
        insert_dead_letter(tx, lease, letter, now)?;
        tally::buried(tx, &lease.destination, letter.seq.0)?;
    }
    for hook in litepost_store::jobs::record_deaths(&SqliteState(&**tx), lease, settlement, now)? {
        crate::jobs::append_hook(tx, &lease.destination, &hook)?;
    }
    let mut of_no_topic = settlement.added.delivered;
    for (topic, count) in &settlement.delivered {
        tally::delivered(tx, &lease.destination, topic, *count)?;
        of_no_topic -= count;
    }
    tally::delivered(tx, &lease.destination, "", of_no_topic)?;
    Ok(SettlementOutcome::Committed)
}

/// A line waits no more.
pub(crate) fn forget_line(
    tx: &Connection,
    destination: &str,
    lane: u32,
    line: &OrderingGroup,
) -> Result<(), StoreError> {
    let sql = "DELETE FROM main.litepost_blocked WHERE destination = ?1 AND lane = ?2 AND line_kind = ?3 AND line = ?4";
    tx.run(DOING, sql, params![destination, lane, line.kind.as_str(), &*line.name]).map(drop)
}

/// The compare-and-set that everything else hangs on. It shows a pulse as well.
fn move_cursor(
    tx: &Transaction<'_>,
    lease: &Lease,
    settlement: &Settlement,
    now: Millis,
    shown: &mut WrittenHeartbeats,
) -> Result<bool, StoreError> {
    let added = &settlement.added;
    let (from, to) = shown.of(lease);
    let (seen_at, seen) = settlement.witness.as_ref().map(|event| (event.seq.0, &*event.id)).unzip();
    let sql = format!(
        "UPDATE main.litepost_cursor SET acked = ?5, acked_above = ?6, delivered = delivered + ?7, dead = dead + ?8, \
             expired = expired + ?9, skipped = skipped + ?10, unrouted = unrouted + ?11, updated_at = ?12, \
             reached = max(reached, ?13), beat = beat + 1, start_after = start_after + ?18 \
             WHERE destination = ?1 AND lane = ?2 AND token = ?3 AND owner = ?4 AND acked <= ?5 AND beat BETWEEN ?14 AND ?15 \
             AND (?16 IS NULL OR EXISTS (SELECT 1 FROM {ALL_EVENTS} WHERE seq = ?16 AND id = ?17))",
    );
    let values = params![
        &*lease.destination,
        lease.lane,
        lease.token,
        &*lease.owner,
        settlement.acked.0,
        settlement.acked_above.to_text(MAX_RANGES),
        added.delivered,
        added.dead,
        added.expired,
        added.skipped,
        added.unrouted,
        now.0,
        settlement.reached.0,
        from,
        to,
        seen_at,
        seen,
        settlement.before_start,
    ];
    if tx.run(DOING, &sql, values)? > 0 {
        // Cheaper than RETURNING, for which SQLite builds a temporary table.
        let sql = "SELECT beat FROM main.litepost_cursor WHERE destination = ?1 AND lane = ?2";
        shown.set(lease, tx.value(DOING, sql, params![&*lease.destination, lease.lane])?);
        return Ok(true);
    }
    // Either the lease is gone, which happens (with another pulse, or another event where one was delivered: an older copy was
    // written over the file), or the cursor stands further on, which must not.
    let sql = format!(
        "SELECT acked FROM main.litepost_cursor WHERE destination = ?1 AND lane = ?2 AND token = ?3 AND owner = ?4 \
             AND beat BETWEEN ?5 AND ?6 \
             AND (?7 IS NULL OR EXISTS (SELECT 1 FROM {ALL_EVENTS} WHERE seq = ?7 AND id = ?8))",
    );
    let whose = params![&*lease.destination, lease.lane, lease.token, &*lease.owner, from, to, seen_at, seen];
    match tx.row(DOING, &sql, whose, |row| row.get(0))? {
        None => Ok(false),
        Some(found) => Err(StoreError::CursorBack {
            destination: lease.destination.to_string(),
            lane: lease.lane,
            found: Seq(found),
            asked: settlement.acked,
        }),
    }
}

pub(crate) fn block(
    tx: &Connection,
    destination: &str,
    lane: u32,
    line: &OrderingGroup,
    waits: &BlockedGroup,
) -> Result<(), StoreError> {
    let sql = "INSERT OR REPLACE INTO main.litepost_blocked (destination, lane, line_kind, line, first_seq, waiting, \
         state, attempts, error_code, error, blocked_at, next_attempt) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, \
         ?10, ?11, ?12)";
    let values = params![
        destination,
        lane,
        line.kind.as_str(),
        &*line.name,
        waits.first.0,
        waits.waiting,
        waits.state.as_str(),
        waits.attempts,
        waits.error_code,
        waits.error.as_ref().map(encode_event_error),
        waits.blocked_at.0,
        waits.next_attempt.0,
    ];
    tx.run(DOING, sql, values)?;
    Ok(())
}

/// Copies the event as it stands in the log. The copy is made inside SQLite, so no byte of it can change on the way.
fn insert_dead_letter(tx: &Transaction<'_>, lease: &Lease, letter: &DeadLetter, now: Millis) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO main.litepost_dead (destination, lane, reason, attempts, error_code, error, dead_at, seq, id, topic, \
         key, type, payload, headers, version, dedup_key, source, created_at, deliver_after, expires_at) \
         SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, seq, id, topic, {}, type, payload, nullif(headers, ''), version, \
         nullif(dedup_key, ''), nullif(source, ''), created_at, {}, expires_at FROM {ALL_EVENTS} WHERE seq = ?8",
        crate::stored::key!(),
        crate::stored::deliver_after!()
    );
    let values = params![
        &*lease.destination,
        lease.lane,
        letter.reason.as_str(),
        letter.attempts,
        letter.error_code,
        letter.error.as_ref().map(encode_event_error),
        now.0,
        letter.seq.0,
    ];
    let copied = tx.run(DOING, &sql, values)?;
    if copied != 1 {
        return Err(StoreError::EventMissing { seq: letter.seq });
    }
    if letter.reason == DeadReason::Skipped {
        let sql = "DELETE FROM main.litepost_skip WHERE destination = ?1 AND seq = ?2";
        tx.run(DOING, sql, params![&*lease.destination, letter.seq.0])?;
    }
    Ok(())
}
