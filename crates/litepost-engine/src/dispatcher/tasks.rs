//! The lanes of one outbox file that run, and the destinations whose lanes are being made.
//!
//! Kept by the file's task. Invariants: a destination is split anew beside the others, which may take as long as it takes to know
//! that a holder is dead; what cannot be done now is tried again, and what can never be done is told once.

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

/// Between two attempts to split a destination anew.
const SPLIT_AGAIN: Duration = Duration::from_secs(1);

/// The lanes that run.
#[derive(Default)]
pub(crate) struct Tasks {
    pub(crate) lanes: JoinSet<LaneReport>,
    pub(crate) destination_of: HashMap<Id, Arc<str>>,
    pub(crate) running: Vec<Running>,
    /// Could not be registered; not tried again until the configuration is read again.
    pub(crate) failed: Vec<Arc<str>>,
    /// Could not be registered, and the file does not know them: tried again until it does. With the error.
    pub(crate) unknown: Vec<(DestinationConfig, String)>,
    pub(crate) reports: Vec<LaneReport>,
    splitting: JoinSet<Splitting>,
    /// Their names.
    split_now: Vec<Arc<str>>,
    /// What kept them from being split, as it was told.
    told: String,
}

/// A destination whose lanes run.
pub(crate) struct Running {
    pub(crate) config: DestinationConfig,
    pub(crate) stop: CancellationToken,
    pub(crate) lanes: u32,
}

/// What has become of splitting a destination.
struct Splitting {
    destination: DestinationConfig,
    /// Why it could not be registered as it is.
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

    /// Stops what is not wanted any more, or not so.
    pub(crate) fn stop_unwanted(&self, wanted: &[DestinationConfig]) {
        for running in &self.running {
            if !wanted.iter().any(|wanted| wanted.is_same(&running.config)) {
                tracing::info!(destination = %running.config.name, "the configuration changed; finishing deliveries and stopping");
                running.stop.cancel();
            }
        }
    }

    /// Whether nothing is done about a destination yet.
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

    /// Gives a destination that the file knows another number of lanes, another order or other priority topics. `before`: why it
    /// could not be registered, if that was an error.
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
                    // For `litepost status` and the dashboard: the log is not all that people look at.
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

    /// Waits until a lane has ended, or a destination was split anew or could not be; for ever when there is neither.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            Some(done) = self.lanes.join_next_with_id(), if !self.lanes.is_empty() => self.ended(done),
            Some(done) = self.splitting.join_next(), if !self.splitting.is_empty() => self.was_split(done, false),
            else => std::future::pending().await,
        }
    }

    /// What cannot be done now is tried again, unless this was the `last_try`.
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

    /// Waits for all of them; whether there was one.
    pub(crate) async fn finish_changes(&mut self) -> bool {
        let any = self.is_changing();
        while let Some(done) = self.splitting.join_next().await {
            self.was_split(done, true);
        }
        any
    }
}

/// Whether trying again would change nothing.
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
