//! This relay's running calls. It knows nothing of other relays' calls.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use litepost_core::Seq;
use litepost_relay::relay::running::{RunningCall, running_calls};
use litepost_store::clock::{mono, wall};
use litepost_store::lanes::{HolderInfo, describe_holder, holder_is_gone};
use litepost_store::operations::DeliveryHistory;
use litepost_store::status::DestinationStatus;
use serde_json::{Value, json};

use crate::config_view::ConfigView;
use crate::state::AdminState;

/// The calls at one moment, longest first, each with the index of its outbox.
pub(crate) struct RunningCalls(Vec<(usize, RunningCall)>);

impl RunningCalls {
    pub(crate) fn now(shown: &ConfigView) -> Self {
        let files: HashMap<String, usize> = shown.sources().iter().map(|source| source.store().id()).zip(0..).collect();
        Self(running_calls().into_iter().filter_map(|call| Some((*files.get(&*call.outbox)?, call))).collect())
    }

    pub(crate) fn of(&self, file: usize, destination: &str) -> impl Iterator<Item = &RunningCall> {
        self.0.iter().filter(move |(at, call)| *at == file && *call.destination == *destination).map(|(_, call)| call)
    }

    /// Replaces the stored state of the event at `seq` at each destination where it is running.
    pub(crate) fn mark(&self, file: usize, seq: Seq, mut journeys: Vec<DeliveryHistory>) -> Vec<DeliveryHistory> {
        for journey in &mut journeys {
            if self.of(file, &journey.destination).any(|call| call.event.seq == seq || call.others.contains(&seq)) {
                journey.standing = "running".into();
            }
        }
        journeys
    }
}

/// The other relays that hold lanes of the destination.
pub(crate) fn other_relays(destination: &DestinationStatus) -> BTreeSet<String> {
    let holders = destination
        .lanes
        .iter()
        .filter_map(|lane| lane.owner.as_ref().map(|owner| lane.holder.as_ref().unwrap_or(owner)));
    let is_other = |holder: &&String| HolderInfo::of(holder) != Some(HolderInfo::current()) && !holder_is_gone(holder);
    holders.filter(is_other).map(|holder| describe_holder(holder)).collect()
}

/// `GET /api/running`.
pub(crate) async fn list(State(admin): State<Arc<AdminState>>) -> Json<Value> {
    let row = |(file, RunningCall { outbox, destination, event, others, attempt, started, .. }): (
        usize,
        RunningCall,
    )| {
        let duration_ms = mono().since(started);
        json!({
            "file": file, "database": &*outbox, "destination": &*destination, "seq": event.seq, "key": event.key.as_deref(),
            "type": &*event.kind, "events": 1 + others.len(), "attempt": attempt, "started_at": wall().0 - duration_ms,
            "duration_ms": duration_ms,
        })
    };
    Json(json!({ "running": RunningCalls::now(&admin.shown).0.into_iter().map(row).collect::<Vec<_>>() }))
}
