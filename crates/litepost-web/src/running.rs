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
use litepost_store::text::age;
use serde_json::{Value, json};

use crate::config_view::ConfigView;
use crate::pages::parts::clip;
use crate::state::AdminState;

/// The calls at one moment, longest first, each with the index of its outbox.
pub(crate) struct RunningCalls {
    calls: Vec<(usize, RunningCall)>,
}

impl RunningCalls {
    /// Captures this process's running calls that belong to the configured outboxes.
    pub(crate) fn capture(config: &ConfigView) -> Self {
        let calls = running_calls();
        if calls.is_empty() {
            return Self { calls: Vec::new() };
        }

        let index_by_store_id: HashMap<String, usize> =
            config.sources().iter().map(|outbox| outbox.store().id()).zip(0..).collect();
        let calls = calls.into_iter().filter_map(|call| {
            let file_index = *index_by_store_id.get(&*call.outbox)?;
            Some((file_index, call))
        });
        Self { calls: calls.collect() }
    }

    /// The calls to `destination` from the outbox at `file_index`.
    pub(crate) fn calls_to(&self, file_index: usize, destination: &str) -> impl Iterator<Item = &RunningCall> {
        self.calls_in(file_index, Some(destination))
    }

    /// The calls from the outbox at `file_index`, to one destination or to all.
    pub(crate) fn calls_in(&self, file_index: usize, destination: Option<&str>) -> impl Iterator<Item = &RunningCall> {
        let calls = self.calls.iter().filter(move |(index, _)| *index == file_index).map(|(_, call)| call);
        calls.filter(move |call| destination.is_none_or(|name| *call.destination == *name))
    }

    /// Replaces the stored state of the event at `seq` at each destination where it is running.
    pub(crate) fn mark_running(
        &self,
        file_index: usize,
        seq: Seq,
        mut histories: Vec<DeliveryHistory>,
    ) -> Vec<DeliveryHistory> {
        for history in &mut histories {
            // A call names the first event of its batch, and the positions of the others.
            let is_running = self
                .calls_to(file_index, &history.destination)
                .any(|call| call.event.seq == seq || call.others.contains(&seq));
            if is_running {
                history.standing = "running".into();
            }
        }
        histories
    }
}

/// Such as "event 7 (export) has been running for 2 min".
pub(crate) fn describe_call(call: &RunningCall) -> String {
    let kind = if call.event.kind.is_empty() { String::new() } else { format!(" ({})", clip(&call.event.kind)) };
    format!("event {}{kind} has been running for {}", call.event.seq, age(mono().since(call.started)))
}

/// The other relays that hold lanes of the destination.
pub(crate) fn other_relays(destination: &DestinationStatus) -> BTreeSet<String> {
    // A leased lane has an owner's identity, and may also have a description of where that holder runs.
    let holders = destination
        .lanes
        .iter()
        .filter_map(|lane| lane.owner.as_ref().map(|owner| lane.holder.as_ref().unwrap_or(owner)));

    let is_other_live_process =
        |holder: &&String| HolderInfo::of(holder) != Some(HolderInfo::current()) && !holder_is_gone(holder);
    holders.filter(is_other_live_process).map(|holder| describe_holder(holder)).collect()
}

/// `GET /api/running`.
pub(crate) async fn list(State(admin): State<Arc<AdminState>>) -> Json<Value> {
    let to_json = |(file_index, call): (usize, RunningCall)| {
        let RunningCall { outbox, destination, event, others: rest_of_batch, attempt, started, .. } = call;
        let duration_ms = mono().since(started);
        let started_at_ms = wall().0 - duration_ms;
        json!({
            "file": file_index, "database": &*outbox, "destination": &*destination, "seq": event.seq,
            "key": event.key.as_deref(), "type": &*event.kind, "events": 1 + rest_of_batch.len(), "attempt": attempt,
            "started_at": started_at_ms, "duration_ms": duration_ms,
        })
    };

    let RunningCalls { calls } = RunningCalls::capture(&admin.shown);
    Json(json!({ "running": calls.into_iter().map(to_json).collect::<Vec<_>>() }))
}
