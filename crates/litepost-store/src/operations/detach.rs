//! Makes a copy of an outbox an independent one, for staging.
//!
//! Invariant: one transaction gives it another origin and marks the original's pending events, so a relay never delivers them.

use std::collections::BTreeSet;

use litepost_core::{Seq, is_internal_topic};
use serde_json::json;

use super::lost::clear_confirmed_positions;
use super::{Operator, cursors};
use crate::StoreError;
use crate::admin::{AdminTx, CommitOrder};
use crate::{clock, meta};

impl Operator {
    /// Does nothing unless the outbox is a copy. Otherwise it returns the number of pending events, which become skipped dead
    /// letters. No destination gains an event that the copy has now.
    pub fn detach(&mut self) -> Result<Option<usize>, StoreError> {
        if !self.read(|snapshot| Ok(snapshot.is_copy()))? {
            return Ok(None);
        }
        self.run_audited("detach", None, CommitOrder::DurableFirst, |tx| {
            // Another relay may have been faster.
            let Some(tx) = tx.writer().filter(|tx| tx.is_copy()) else { return Ok((None, json!({}))) };
            let former = tx.identity()?;
            tx.begin_epoch(former.epoch + 1, cursors::head(tx)?)?;
            tx.fence(None)?;
            // MQTT client ids use its beginning, and the id is random at its end.
            let origin: String = self.admin.random_id().chars().rev().collect();
            tx.stored().save_setting(meta::ORIGIN, &origin)?;
            [meta::FIRST_ORIGIN, meta::REPAIR].iter().try_for_each(|name| tx.stored().delete_setting(name))?;
            tx.stored().save_setting(meta::DETACHED_AT, &cursors::head(tx)?.to_string())?;
            skip_due_occurrences(tx)?;
            let skipped = skip_pending(tx)?;
            Ok((Some(skipped), json!({ "origin": origin, "former_origin": former.origin, "skipped": skipped })))
        })
    }
}

/// The recurring events that have fallen due since the copy was made are the original's work too.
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

fn skip_pending(tx: &dyn AdminTx) -> Result<usize, StoreError> {
    let (registered, head, mut pending) = (cursors::destinations(tx)?, cursors::head(tx)?, BTreeSet::<Seq>::new());
    for destination in &registered {
        cursors::each_pending(tx, destination, (cursors::settled_up_to(tx, destination)?, head), &mut |event| {
            // A replica begins with a copy of the tables anyway.
            if !is_internal_topic(&event.topic) {
                tx.mark_skipped(destination, event.seq)?;
                pending.insert(event.seq);
            }
            Ok(())
        })?;
        tx.clear_loss(destination)?;
        clear_confirmed_positions(tx, destination)?;
    }
    Ok(pending.len())
}
