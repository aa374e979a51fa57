//! The last hour's throughput, backlog and latency of each destination, kept in memory.
//!
//! Sampled while the listener serves. Invariants: sampling writes nothing, and spends about 1% of the time reading outbox
//! files however many there are. A file whose turn has not come keeps its previous backlog.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use litepost_relay::stores::stamps::FileStamps;
use litepost_store::clock::wall;
use litepost_store::status;
use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior};

use crate::deliveries::DeliveryStats;
use crate::state::{AdminState, ServedOutbox};

/// Seconds between samples.
pub(crate) const INTERVAL_S: u16 = 10;
/// One hour.
const SAMPLES_MAX: usize = 360;
/// Time spent reading files for one sample.
const READ_BUDGET: Duration = Duration::from_millis(100);

/// One interval of one destination. The values add up across destinations.
#[derive(Clone, Copy, Debug, Default)]
struct ThroughputSample {
    per_second: f32,
    pending: f32,
    /// The mean latency in milliseconds, multiplied by `per_second`.
    weighted_latency: f32,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct ChartPoint {
    pub(crate) delivered_per_second: f32,
    pub(crate) pending: f32,
    /// The mean time from commit to acknowledgement; `None` if nothing was delivered.
    pub(crate) latency_ms: Option<f32>,
}

/// The samples by destination, newest first.
#[derive(Debug, Default)]
pub(crate) struct ThroughputHistory(Mutex<HashMap<Arc<str>, VecDeque<ThroughputSample>>>);

impl ThroughputHistory {
    /// The points of one destination, or of all together, oldest first.
    pub(crate) fn points(&self, destination: Option<&str>) -> Vec<ChartPoint> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut sums: Vec<ThroughputSample> = Vec::new();
        for (_, samples) in all.iter().filter(|(name, _)| destination.is_none_or(|wanted| wanted == &***name)) {
            sums.resize(sums.len().max(samples.len()), ThroughputSample::default());
            for (sum, sample) in sums.iter_mut().zip(samples) {
                sum.per_second += sample.per_second;
                sum.pending += sample.pending;
                sum.weighted_latency += sample.weighted_latency;
            }
        }
        let point = |sum: &ThroughputSample| ChartPoint {
            delivered_per_second: sum.per_second,
            pending: sum.pending,
            latency_ms: (sum.per_second > 0.0).then(|| sum.weighted_latency / sum.per_second),
        };
        sums.iter().rev().map(point).collect()
    }

    /// Adds a sample for each destination in `pending`, and forgets all others.
    #[allow(clippy::cast_precision_loss, reason = "a chart needs few digits")]
    fn push(&self, pending: HashMap<Arc<str>, i64>, deliveries: &DeliveryStats, elapsed: Duration) {
        let seconds = elapsed.as_secs_f32().max(1.0);
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|name, _| pending.contains_key(name));
        for (name, pending) in pending {
            let (events, latency_ms) = deliveries.take(&name);
            let samples = all.entry(name).or_insert_with(|| VecDeque::with_capacity(SAMPLES_MAX));
            samples.truncate(SAMPLES_MAX - 1);
            samples.push_front(ThroughputSample {
                per_second: events as f32 / seconds,
                pending: pending as f32,
                weighted_latency: latency_ms as f32 / seconds,
            });
        }
    }
}

/// The pending events of one file, by destination.
#[derive(Clone, Default)]
struct FileBacklog {
    counts: Vec<(String, i64)>,
    /// The file is not read again while it has these.
    stamps: Option<FileStamps>,
}

/// Reads the files' backlogs in turn.
#[derive(Default)]
struct BacklogSampler {
    /// The latest reading of each file, by its index.
    files: Vec<FileBacklog>,
    next: usize,
    /// Reading time not yet paid for; a slow file delays the following readings.
    spent: Duration,
}

impl BacklogSampler {
    fn refresh(&mut self, sources: &[ServedOutbox]) -> HashMap<Arc<str>, i64> {
        self.files.resize(sources.len(), FileBacklog::default());
        self.spent = self.spent.saturating_sub(READ_BUDGET);
        for _ in 0..sources.len() {
            if self.spent >= READ_BUDGET {
                break;
            }
            let (at, began) = (self.next % sources.len(), Instant::now());
            // The overview reports files that cannot be read.
            let stamps = sources[at].location().file().and_then(|path| FileStamps::settled(path, wall()));
            if !sources[at].is_asleep()
                && (stamps.is_none() || stamps != self.files[at].stamps)
                && let Ok(counts) = sources[at].store().read(status::pending)
            {
                self.files[at] = FileBacklog { counts, stamps };
            }
            self.next = at + 1;
            self.spent += began.elapsed();
        }
        let mut pending = HashMap::new();
        for (source, FileBacklog { counts, .. }) in sources.iter().zip(&self.files) {
            for name in &source.destinations {
                let count = counts.iter().find(|(found, _)| **found == **name).map_or(0, |(_, count)| *count);
                *pending.entry(Arc::clone(name)).or_default() += count;
            }
        }
        pending
    }
}

/// Samples for as long as it is polled.
pub(crate) async fn sample(admin: Arc<AdminState>, history: Arc<ThroughputHistory>) -> std::convert::Infallible {
    let mut every = tokio::time::interval(Duration::from_secs(INTERVAL_S.into()));
    every.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut backlogs, mut last) = (BacklogSampler::default(), every.tick().await);
    loop {
        every.tick().await;
        let sources = admin.shown.sources();
        let read = tokio::task::spawn_blocking(move || (backlogs.refresh(&sources), backlogs));
        let (pending, kept) = read.await.unwrap_or_default();
        let now = Instant::now();
        history.push(pending, admin.recorder.deliveries(), now - last);
        (backlogs, last) = (kept, now);
    }
}

#[cfg(test)]
mod tests {
    use metrics::histogram;

    use super::*;

    #[test]
    fn an_hour_of_samples_is_kept_and_summed_over_destinations() {
        let (history, deliveries) = (ThroughputHistory::default(), DeliveryStats::default());
        let push = || history.push([("a".into(), 3), ("b".into(), 4)].into(), &deliveries, Duration::from_secs(10));
        (0..400).for_each(|_| push());
        metrics::with_local_recorder(&deliveries.around(metrics::NoopRecorder), || {
            histogram!("litepost_commit_to_ack_seconds", "destination" => "a").record_many(0.1, 30);
            histogram!("litepost_commit_to_ack_seconds", "destination" => "b").record_many(0.5, 10);
            histogram!("another", "destination" => "b").record(9.0);
        });
        push();
        let point =
            |delivered_per_second, pending, latency_ms| ChartPoint { delivered_per_second, pending, latency_ms };
        assert_eq!(history.points(None)[358..], [point(0.0, 7.0, None), point(4.0, 7.0, Some(200.0))]);
        assert_eq!(history.points(Some("b"))[359..], [point(1.0, 4.0, Some(500.0))]);
    }
}
