//! The lanes of one outbox file that run, and the destinations whose lanes are being made.
//!
//! Kept by the file's task. Invariants: a destination is split anew beside the others, which may take as long as it takes to know
//! that a holder is dead; what cannot be done now is tried again, and what can never be done is told once.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use litepost::StoreError;
use litepost::lanes::{LaneStore, Split};
use litepost::operate::{LanesChanged, Operator, Who};
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use super::DestinationConfig;
use super::reader::explain;
use super::report::{Drained, LaneReport};

/// Between two attempts to split a destination anew.
const SPLIT_AGAIN: Duration = Duration::from_secs(1);

/// The lanes that run.
#[derive(Default)]
pub(super) struct Crew {
    pub(super) tasks: JoinSet<LaneReport>,
    pub(super) destination_of: HashMap<Id, Arc<str>>,
    pub(super) running: Vec<Running>,
    /// Could not be registered; not tried again until the configuration is read again.
    pub(super) failed: Vec<Arc<str>>,
    /// Could not be registered, and the file does not know them: tried again until it does. With the error.
    pub(super) unknown: Vec<(DestinationConfig, String)>,
    pub(super) reports: Vec<LaneReport>,
    splitting: JoinSet<Splitting>,
    /// Their names.
    split_now: Vec<Arc<str>>,
    /// What kept them from being split, as it was told.
    told: String,
}

/// A destination whose lanes run.
pub(super) struct Running {
    pub(super) config: DestinationConfig,
    pub(super) stop: CancellationToken,
    pub(super) lanes: u32,
}

/// What has become of splitting a destination.
struct Splitting {
    destination: DestinationConfig,
    /// Why it could not be registered as it is.
    before: String,
    changed: Result<LanesChanged, StoreError>,
}

/// How the configuration wants a destination split.
pub(super) fn split_of(destination: &DestinationConfig) -> Split {
    let (ordering, priority) = (destination.pipeline.ordering, destination.pipeline.priority.clone());
    Split { lanes: destination.lanes.max(1), ordering, priority }
}

impl Crew {
    pub(super) async fn all_ended(&mut self) {
        while let Some(done) = self.tasks.join_next_with_id().await {
            self.ended(done);
        }
    }

    /// Counts a lane that has ended.
    pub(super) fn ended(&mut self, done: Result<(Id, LaneReport), JoinError>) {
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
    pub(super) fn stop_unwanted(&self, wanted: &[DestinationConfig]) {
        for running in &self.running {
            if !wanted.iter().any(|wanted| wanted.is_same(&running.config)) {
                tracing::info!(destination = %running.config.name, "the configuration changed; finishing deliveries and stopping");
                running.stop.cancel();
            }
        }
    }

    /// Whether nothing is done about a destination yet.
    pub(super) fn misses(&self, name: &Arc<str>) -> bool {
        let runs = self.running.iter().any(|running| running.config.name == *name);
        !runs && !self.failed.contains(name) && !self.split_now.contains(name)
    }

    /// Whether nothing is about to stop or to start.
    pub(super) fn runs_as_it_should(&self) -> bool {
        self.split_now.is_empty() && self.running.iter().all(|running| !running.stop.is_cancelled())
    }

    pub(super) fn is_splitting(&self) -> bool {
        !self.splitting.is_empty()
    }

    /// Gives a destination that the file knows another number of lanes, another order or other priority topics. `before`: why it
    /// could not be registered.
    pub(super) fn split_anew(
        &mut self,
        path: &Path,
        destination: &DestinationConfig,
        before: String,
        stop: &CancellationToken,
    ) {
        self.split_now.push(Arc::clone(&destination.name));
        let (path, destination, stop) = (path.to_owned(), destination.clone(), stop.clone());
        self.splitting.spawn(async move {
            let (name, asked, given_up) = (Arc::clone(&destination.name), split_of(&destination), stop.clone());
            let change = move || {
                let who = Who { actor: "relay".into(), reason: Some("configuration change".into()) };
                let operator = Operator::open(&path, who)?.outlast_leases(&name)?;
                let changed = operator.until(move || given_up.is_cancelled()).change_lanes(&name, asked);
                if let Err(error) = &changed
                    && for_good(error)
                {
                    // For `litepost status` and the dashboard: the log is not all that people look at.
                    let noted = LaneStore::open(&path).and_then(|mut store| store.note_stalled(&name, &explain(error)));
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
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            Some(done) = self.tasks.join_next_with_id(), if !self.tasks.is_empty() => self.ended(done),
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
            Ok(changed) if changed.from != changed.to || changed.reordered => {
                let split = split_of(&destination);
                tracing::info!(destination = %name, from = changed.from, to = changed.to, ordering = split.ordering.as_str(), priority = split.priority.to_text(), "reassigned lanes");
                return;
            }
            Ok(_) => before,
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
    pub(super) async fn all_split(&mut self) -> bool {
        let any = self.is_splitting();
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

pub(super) fn failed_lanes(destination: &DestinationConfig, error: &str) -> Vec<LaneReport> {
    let report = |lane| {
        let mut report = LaneReport::new(&destination.name, lane);
        report.drained = Drained::Failed { error: error.to_owned() };
        report
    };
    (0..destination.lanes.max(1)).map(report).collect()
}
