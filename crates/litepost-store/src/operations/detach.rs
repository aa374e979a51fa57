//! Makes a copy of an outbox an independent one, for staging.
//!
//! Invariant: one transaction gives it another origin and marks the original's pending events, so a relay never delivers them.

use std::collections::BTreeSet;

use litepost_core::{REPLICATION_TOPIC, Seq};
use serde_json::json;

use super::lost::clear_confirmed_positions;
use super::{Operator, cursors};
use crate::StoreError;
use crate::admin::{AdminTx, CommitOrder};
use crate::{clock, meta};

impl Operator {
    /// Makes a copy of an outbox independent of its original; does nothing if it is not a copy. Returns the number of
    /// pending events, which become skipped dead letters. A later change of routing does not queue the copy's
    /// present events either.
    pub fn detach(&mut self) -> Result<Option<usize>, StoreError> {
        if !self.read(|snapshot| Ok(snapshot.is_copy()))? {
            return Ok(None);
        }

        let all_destinations = None;
        self.run_audited("detach", all_destinations, CommitOrder::DurableFirst, |tx| {
            // Another relay may have been faster.
            let Some(tx) = tx.writer().filter(|tx| tx.is_copy()) else { return Ok((None, json!({}))) };
            let old_identity = tx.identity()?;
            tx.begin_epoch(old_identity.epoch + 1, cursors::head(tx)?)?;
            tx.fence(all_destinations)?;

            // The origin identifies the outbox to destinations. The id is reversed because it is random at its end, and
            // MQTT client ids use the start of the origin.
            let new_origin: String = self.admin.random_id().chars().rev().collect();
            tx.stored().save_setting(meta::ORIGIN, &new_origin)?;
            // These records describe the history of the original.
            [meta::FIRST_ORIGIN, meta::REPAIR].iter().try_for_each(|name| tx.stored().delete_setting(name))?;
            tx.stored().save_setting(meta::DETACHED_AT, &cursors::head(tx)?.to_string())?;

            skip_due_occurrences(tx)?;
            let skipped_count = skip_pending_events(tx)?;
            let audit_detail =
                json!({ "origin": new_origin, "former_origin": old_identity.origin, "skipped": skipped_count });
            Ok((Some(skipped_count), audit_detail))
        })
    }
}

/// Advances each recurring event's stored time to now. The occurrences that have fallen due since the copy was made
/// belong to the original outbox.
fn skip_due_occurrences(tx: &dyn AdminTx) -> Result<(), StoreError> {
    for (name, text) in tx.stored().settings_under(meta::RECURRING)? {
        // The relay reports a row that it cannot read.
        let mut row: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        if let Some(time) = row["time"].as_i64() {
            row["time"] = time.max(clock::wall().0).into();
            tx.stored().save_setting(&meta::recurring(&name), &row.to_string())?;
        }
    }
    Ok(())
}

/// Marks each destination's pending events to be skipped, and forgets its confirmed positions and any data loss.
/// Returns the number of distinct events.
fn skip_pending_events(tx: &dyn AdminTx) -> Result<usize, StoreError> {
    let destinations = cursors::destinations(tx)?;
    let log_head = cursors::head(tx)?;
    let mut skipped_seqs = BTreeSet::<Seq>::new();

    for destination in &destinations {
        let settled_seq = cursors::settled_up_to(tx, destination)?;
        cursors::each_pending(tx, destination, (settled_seq, log_head), &mut |event| {
            // A replica begins with a copy of the tables anyway.
            if *event.topic != *REPLICATION_TOPIC {
                tx.mark_skipped(destination, event.seq)?;
                skipped_seqs.insert(event.seq);
            }
            Ok(())
        })?;

        tx.clear_loss(destination)?;
        clear_confirmed_positions(tx, destination)?;
    }
    Ok(skipped_seqs.len())
}
