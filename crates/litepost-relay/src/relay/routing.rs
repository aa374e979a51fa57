//! Records a lane's filter in the outbox file when the lane is taken.
//!
//! Invariant: after a crash, a filter is replaced only once the file knows what the ledger applied under it. Later the
//! watermark would not tell those events from the ones that the new filter passes over.

use litepost::lanes::Lease;
use litepost::locate::Routing;
use litepost_core::{Applied, Seq};

use super::lane::LaneTask;
use crate::sink::LedgerOf;

impl LaneTask {
    /// Records the lane's filter, which queues the unrouted events that it takes. `doubt`: events may have been
    /// delivered and not settled.
    pub(super) async fn set_routing(&self, lease: &Lease, doubt: bool) -> Result<(), String> {
        let routing = Routing {
            destination: self.destination.to_string(),
            topics: self.config.topics.clone(),
            headers: self.config.headers.clone(),
            statements_only: self.config.statements_only,
        };
        if routing.statements_only {
            self.record_applied(lease, &routing, doubt).await?;
        }
        let events = self.writer.set_routing(lease.clone(), routing, self.start).await?;
        if events > 0 {
            tracing::info!(destination = %self.destination, lane = self.lane.index, events, "delivering previously unrouted events");
        }
        Ok(())
    }

    async fn record_applied(&self, lease: &Lease, routing: &Routing, doubt: bool) -> Result<(), String> {
        let (held, new) = (lease.clone(), routing.clone());
        if !self.writer.call(move |store| store.changes_filter(&held, &new)).await? {
            return Ok(());
        }
        let (_, cursor) = self.writer.load(&self.destination, lease.lane).await?;
        let (origin, epoch) = self.writer.call(|store| store.origin_and_epoch()).await?;
        let who = LedgerOf { origin, epoch, destination: routing.destination.clone() };
        // The lease is not renewed yet, so the ledger gets only a part of it.
        let limit = std::time::Duration::from_millis(u64::try_from(lease.lease_ms / 2).unwrap_or(0));
        let rows = match tokio::time::timeout(limit, self.factory.ledger(&who)).await {
            Ok(Ok(rows)) => rows.unwrap_or_default(),
            _ if !doubt => return Ok(()),
            Ok(Err(why)) => {
                return Err(format!("`tables` has changed, and the ledger cannot be read: {}", why.message));
            }
            Err(_) => return Err(format!("`tables` has changed, and reading the ledger timed out after {limit:?}")),
        };
        let Some(row) = rows.iter().find(|row| (row.generation, row.lane) == (cursor.generation, lease.lane)) else {
            return Ok(());
        };
        let one_by_one = row.events.iter().map(|(seq, _)| Seq(*seq)).collect();
        let applied = Applied { in_order: Seq(row.seq), one_by_one, former: Vec::new() };
        let (held, new) = (lease.clone(), routing.clone());
        self.writer.call(move |store| store.record_applied(&held, &new, &applied)).await
    }
}
