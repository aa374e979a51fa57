//! The last hour's throughput, backlog and latency of each destination, kept in memory.
//!
//! Sampled while the listener serves. Invariants: sampling writes nothing, and spends about 1% of the time reading outbox
//! files however many there are. A file whose turn has not come keeps its previous backlog.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use litepost_relay::stores::stamps::FileStamps;
use litepost_store::clock::wall;
use litepost_store::status;
use parking_lot::Mutex;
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
    delivered_per_second: f32,
    pending: f32,
    /// The mean latency in milliseconds, multiplied by `delivered_per_second`.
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
pub(crate) struct ThroughputHistory {
    samples: Mutex<HashMap<Arc<str>, VecDeque<ThroughputSample>>>,
}

impl ThroughputHistory {
    /// The points of one destination, or of all together, oldest first.
    pub(crate) fn points(&self, destination: Option<&str>) -> Vec<ChartPoint> {
        let samples_by_destination = self.samples.lock();
        let is_selected = |name: &str| destination.is_none_or(|selected_name| selected_name == name);

        // Samples are stored newest first, so equal indexes are the same interval at every destination.
        let mut sums: Vec<ThroughputSample> = Vec::new();
        for (_, samples) in samples_by_destination.iter().filter(|(name, _)| is_selected(name)) {
            sums.resize(sums.len().max(samples.len()), ThroughputSample::default());
            for (sum, sample) in sums.iter_mut().zip(samples) {
                sum.delivered_per_second += sample.delivered_per_second;
                sum.pending += sample.pending;
                sum.weighted_latency += sample.weighted_latency;
            }
        }

        let to_point = |sum: &ThroughputSample| ChartPoint {
            delivered_per_second: sum.delivered_per_second,
            pending: sum.pending,
            // Each mean latency was weighted by its delivery rate, so this is the mean of all deliveries.
            latency_ms: (sum.delivered_per_second > 0.0).then(|| sum.weighted_latency / sum.delivered_per_second),
        };
        sums.iter().rev().map(to_point).collect()
    }

    /// Adds a sample for each destination in `backlogs`, and forgets all others. `elapsed` is the sample's interval.
    #[allow(clippy::cast_precision_loss, reason = "a chart needs few digits")]
    fn push(&self, backlogs: HashMap<Arc<str>, i64>, deliveries: &DeliveryStats, elapsed: Duration) {
        let seconds = elapsed.as_secs_f32().max(1.0);
        let mut samples_by_destination = self.samples.lock();
        samples_by_destination.retain(|name, _| backlogs.contains_key(name));

        for (name, pending) in backlogs {
            let (delivered_count, latency_sum_ms) = deliveries.take(&name);
            let samples = samples_by_destination.entry(name).or_insert_with(|| VecDeque::with_capacity(SAMPLES_MAX));
            samples.truncate(SAMPLES_MAX - 1);
            samples.push_front(ThroughputSample {
                delivered_per_second: delivered_count as f32 / seconds,
                pending: pending as f32,
                // The mean latency times the delivery rate. Unlike a mean, it can be summed over destinations.
                weighted_latency: latency_sum_ms as f32 / seconds,
            });
        }
    }
}

/// The pending events of one file, by destination.
#[derive(Clone, Default)]
struct FileBacklog {
    pending_counts: Vec<(String, i64)>,
    /// The file is not read again while it has these.
    stamps: Option<FileStamps>,
}

/// Reads the files' backlogs in turn.
#[derive(Default)]
struct BacklogSampler {
    /// The latest reading of each file, by its index.
    backlogs: Vec<FileBacklog>,
    next_index: usize,
    /// Reading time that no sample's budget has covered yet. A slow file thus delays the following readings.
    read_time_debt: Duration,
}

impl BacklogSampler {
    /// Rereads as many outboxes as the time budget allows, continuing where the last call stopped. Returns each
    /// destination's pending events, summed over the latest readings of all outboxes.
    fn refresh(&mut self, outboxes: &[ServedOutbox]) -> HashMap<Arc<str>, i64> {
        self.backlogs.resize(outboxes.len(), FileBacklog::default());
        // Each call pays off one budget of reading time. An overrun carries over, and shortens the next calls.
        self.read_time_debt = self.read_time_debt.saturating_sub(READ_BUDGET);

        for _ in 0..outboxes.len() {
            if self.read_time_debt >= READ_BUDGET {
                break;
            }
            let index = self.next_index % outboxes.len();
            let started_at = Instant::now();
            let outbox = &outboxes[index];

            // There are no stamps for PostgreSQL, or for a file that is missing or was just written.
            let stamps = outbox.location.file().and_then(|path| FileStamps::settled(path, wall()));
            let may_have_changed = stamps.is_none() || stamps != self.backlogs[index].stamps;
            // A sleeping database must not be woken. Read errors are left to the overview page.
            if !outbox.is_asleep()
                && may_have_changed
                && let Ok(pending_counts) = outbox.store().read(status::pending)
            {
                self.backlogs[index] = FileBacklog { pending_counts, stamps };
            }

            self.next_index = index + 1;
            self.read_time_debt += started_at.elapsed();
        }

        let mut pending_by_destination = HashMap::new();
        for (outbox, FileBacklog { pending_counts, .. }) in outboxes.iter().zip(&self.backlogs) {
            for name in &outbox.destinations {
                let count = pending_counts
                    .iter()
                    .find(|(destination, _)| **destination == **name)
                    .map_or(0, |(_, count)| *count);
                *pending_by_destination.entry(Arc::clone(name)).or_default() += count;
            }
        }
        pending_by_destination
    }
}

/// Adds a sample of each destination to `history` at every interval, for as long as the future is polled.
pub(crate) async fn record_samples(
    admin: Arc<AdminState>,
    history: Arc<ThroughputHistory>,
) -> std::convert::Infallible {
    let mut ticks = tokio::time::interval(Duration::from_secs(INTERVAL_S.into()));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sampler = BacklogSampler::default();
    let mut last_sampled_at = ticks.tick().await;

    loop {
        ticks.tick().await;
        let outboxes = admin.shown.sources();
        // The sampler moves to the blocking thread and back.
        let read_task = tokio::task::spawn_blocking(move || {
            let backlogs = sampler.refresh(&outboxes);
            (backlogs, sampler)
        });
        let (backlogs, returned_sampler) = read_task.await.unwrap_or_default();

        let now = Instant::now();
        history.push(backlogs, admin.recorder.deliveries(), now - last_sampled_at);
        sampler = returned_sampler;
        last_sampled_at = now;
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
        metrics::with_local_recorder(&deliveries.wrap_recorder(metrics::NoopRecorder), || {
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
