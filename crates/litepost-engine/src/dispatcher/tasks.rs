//! Tracks the running lanes of one outbox, and the destinations whose lanes are being reassigned.
//!
//! Owned by the outbox's task. Invariants: a reassignment, which may wait for a lease to expire, runs concurrently with the other
//! destinations; a temporary failure is retried, and a permanent one is reported once.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use litepost_store::StoreError;
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::destination::{DestinationConfig, split_of};
use crate::explain;
use crate::outbox::Outbox;
use crate::report::{Drained, LaneReport};

/// The delay between attempts to reassign a destination's lanes.
const SPLIT_AGAIN: Duration = Duration::from_secs(1);

/// The lanes that run.
#[derive(Default)]
pub(crate) struct Tasks {
    pub(crate) lanes: JoinSet<LaneReport>,
    pub(crate) destination_of: HashMap<Id, Arc<str>>,
    pub(crate) running: Vec<Running>,
    /// The destinations that could not be registered. They are not retried until the next reload.
    pub(crate) failed: Vec<Arc<str>>,
    /// The destinations that the outbox lacks and that could not be registered, with the error. They are retried until that succeeds.
    pub(crate) unknown: Vec<(DestinationConfig, String)>,
    pub(crate) reports: Vec<LaneReport>,
    splitting: JoinSet<Splitting>,
    /// The names of the destinations in `splitting`.
    split_now: Vec<Arc<str>>,
    /// The last reassignment error that was logged.
    told: String,
}

/// A destination whose lanes run.
pub(crate) struct Running {
    pub(crate) config: DestinationConfig,
    pub(crate) stop: CancellationToken,
    pub(crate) lanes: u32,
}

/// The result of reassigning a destination's lanes.
struct Splitting {
    destination: DestinationConfig,
    /// The registration error that led to the reassignment, if any.
    before: Option<String>,
    changed: Result<Option<(u32, u32)>, StoreError>,
}

impl Tasks {
    pub(crate) async fn all_ended(&mut self) {
        while let Some(done) = self.lanes.join_next_with_id().await {
            self.ended(done);
        }
    }

    /// Counts a lane that has ended.
    pub(crate) fn ended(&mut self, done: Result<(Id, LaneReport), JoinError>) {
        let id = match done {
            Ok((id, report)) => {
                let same =
                    |before: &&mut LaneReport| before.destination == report.destination && before.lane == report.lane;
                match self.reports.iter_mut().find(same) {
                    Some(before) => before.goes_on(report),
                    None => self.reports.push(report),
                }
                id
            }
            Err(error) => {
                tracing::error!(%error, "a lane ended unexpectedly");
                error.id()
            }
        };
        let Some(name) = self.destination_of.remove(&id) else { return };
        if let Some(running) = self.running.iter_mut().find(|running| running.config.name == name) {
            running.lanes -= 1;
        }
        self.running.retain(|running| running.lanes > 0);
    }

    /// Stops the destinations that were removed, or whose settings have changed.
    pub(crate) fn stop_unwanted(&self, wanted: &[DestinationConfig]) {
        for running in &self.running {
            if !wanted.iter().any(|wanted| wanted.is_same(&running.config)) {
                tracing::info!(destination = %running.config.name, "the configuration changed; finishing deliveries and stopping");
                running.stop.cancel();
            }
        }
    }

    /// Whether the destination is neither running, nor being reassigned, nor failed.
    pub(crate) fn misses(&self, name: &Arc<str>) -> bool {
        !self.is_active(name) && !self.failed.contains(name)
    }

    /// Whether its lanes run, or are being reassigned.
    pub(crate) fn is_active(&self, name: &str) -> bool {
        self.running.iter().map(|running| &running.config.name).chain(&self.split_now).any(|own| **own == *name)
    }

    /// Whether nothing is about to stop or to start.
    pub(crate) fn is_steady(&self) -> bool {
        self.split_now.is_empty() && self.running.iter().all(|running| !running.stop.is_cancelled())
    }

    pub(crate) fn is_changing(&self) -> bool {
        !self.splitting.is_empty()
    }

    /// Starts to change a registered destination's lane count, ordering or priority topics. `before` is the error of its
    /// registration, if there was one.
    pub(crate) fn change_lanes(
        &mut self,
        outbox: &Arc<dyn Outbox>,
        destination: &DestinationConfig,
        before: Option<String>,
        stop: &CancellationToken,
    ) {
        self.split_now.push(Arc::clone(&destination.name));
        let (outbox, destination, stop) = (Arc::clone(outbox), destination.clone(), stop.clone());
        self.splitting.spawn(async move {
            let (name, asked, given_up) = (Arc::clone(&destination.name), split_of(&destination), stop.clone());
            let change = move || {
                let changed = outbox.change_lanes(&name, asked, Box::new(move || given_up.is_cancelled()));
                if let Err(error) = &changed
                    && for_good(error)
                {
                    // Store the error, so that `litepost status` and the dashboard show it too.
                    let noted = outbox.store().lanes().and_then(|mut store| store.note_stalled(&name, &explain(error)));
                    noted.unwrap_or_else(|error| tracing::warn!(%error, "cannot record the destination's state"));
                }
                changed
            };
            let changed = tokio::task::spawn_blocking(change).await;
            let changed = changed.unwrap_or_else(|error| {
                Err(StoreError::Refused { message: error.to_string(), way_out: "report this as a bug" })
            });
            if changed.is_err() {
                tokio::select! { () = stop.cancelled() => {} () = tokio::time::sleep(SPLIT_AGAIN) => {} }
            }
            Splitting { destination, before, changed }
        });
    }

    /// Waits until a lane ends, or a reassignment succeeds or fails. Never returns if neither is running.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            Some(done) = self.lanes.join_next_with_id(), if !self.lanes.is_empty() => self.ended(done),
            Some(done) = self.splitting.join_next(), if !self.splitting.is_empty() => self.was_split(done, false),
            else => std::future::pending().await,
        }
    }

    /// Handles the result of a reassignment. A temporary failure is retried, unless this was the `last_try`.
    fn was_split(&mut self, done: Result<Splitting, JoinError>, last_try: bool) {
        let Ok(Splitting { destination, before, changed }) = done else { return };
        let name = &destination.name;
        self.split_now.retain(|known| known != name);
        let error = match changed {
            Ok(Some((from, to))) => {
                let split = split_of(&destination);
                tracing::info!(destination = %name, from, to, ordering = split.ordering.as_str(), priority = split.priority.to_text(), "reassigned lanes");
                return;
            }
            Ok(None) => match before {
                Some(error) => error,
                // Another relay has made the change, or an interrupted one was undone.
                None => return,
            },
            Err(error) if !last_try && !for_good(&error) => {
                let error = explain(&error);
                if self.told != error {
                    tracing::warn!(destination = %name, %error, "cannot reassign lanes; retrying");
                    self.told = error;
                }
                return;
            }
            Err(error) => explain(&error),
        };
        tracing::error!(destination = %name, %error, "cannot register the destination");
        self.reports.extend(failed_lanes(&destination, &error));
        self.failed.push(Arc::clone(name));
    }

    /// Waits for all reassignments. True if there were any.
    pub(crate) async fn finish_changes(&mut self) -> bool {
        let any = self.is_changing();
        while let Some(done) = self.splitting.join_next().await {
            self.was_split(done, true);
        }
        any
    }
}

/// Whether the error is permanent.
fn for_good(error: &StoreError) -> bool {
    !error.is_transient() && !matches!(error, StoreError::LaneHeld { .. })
}

/// Reports `error` for every lane of a destination.
#[must_use]
pub fn failed_lanes(destination: &DestinationConfig, error: &str) -> Vec<LaneReport> {
    unstarted_lanes(destination, &Drained::Failed { error: error.to_owned() })
}

pub(crate) fn unstarted_lanes(destination: &DestinationConfig, reason: &Drained) -> Vec<LaneReport> {
    let report = |lane| LaneReport { drained: reason.clone(), ..LaneReport::new(&destination.name, lane) };
    (0..destination.lanes.max(1)).map(report).collect()
}
