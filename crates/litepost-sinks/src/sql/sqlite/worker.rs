//! The thread that owns a target's connection and applies batches.
//!
//! Each connection has one. Invariants: the target is locked only while a batch is applied; the thread ends with its sink.

use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{EventRef, Outcome, Unavailable, UnavailableKind};
use tokio::sync::oneshot;

use super::session::SqliteSession;
use crate::sink::Batch;

struct DeliveryRequest {
    order: DeliveryOrder,
    events: Vec<EventRef>,
    limit: Option<Duration>,
    answer: oneshot::Sender<Result<Vec<Outcome>, Unavailable>>,
}

/// Sends batches to the thread.
pub(super) struct WorkerHandle {
    requests: Sender<DeliveryRequest>,
}

impl WorkerHandle {
    pub(super) fn begin(mut target: SqliteSession) -> Result<Self, Unavailable> {
        let (requests, received) = mpsc::channel();
        let run = move || {
            for DeliveryRequest { order, events, limit, answer } in received {
                target.limit = limit;
                // The receiver is gone if the delivery was dropped at its deadline.
                let _ = answer.send(target.apply(order, &events));
            }
        };
        match std::thread::Builder::new().name("litepost-sqlite".into()).spawn(run) {
            Ok(_) => Ok(Self { requests }),
            Err(e) => Err(Unavailable::new(
                UnavailableKind::Server,
                format!("cannot start a thread for the destination: {e}"),
            )),
        }
    }

    /// Applies a batch. A statement is interrupted after `limit`.
    pub(super) async fn apply(&self, batch: &Batch, limit: Option<Duration>) -> Result<Vec<Outcome>, Unavailable> {
        let (answer, answered) = oneshot::channel();
        let sent =
            self.requests.send(DeliveryRequest { order: batch.order, events: batch.events.clone(), limit, answer });
        sent.map_err(|_| Unavailable::new(UnavailableKind::Server, "the destination's thread failed"))?;
        // Only a panic of the thread drops a request. The relay handles it like any panic of a sink.
        answered.await.unwrap_or_else(|_| std::panic::resume_unwind(Box::new(())))
    }
}
