//! Running totals of this process's deliveries and their latency, for the charts.
//!
//! Wraps the metrics recorder. Invariant: the wrapped recorder receives every value unchanged.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;

/// The relay records one value per delivered event here.
const LATENCY_METRIC: &str = "litepost_commit_to_ack_seconds";

/// The totals by destination, shared by its clones.
#[derive(Clone, Default)]
pub(crate) struct DeliveryStats {
    totals: Arc<Mutex<HashMap<String, Arc<DeliveryTotals>>>>,
}

#[derive(Default)]
struct DeliveryTotals {
    events: AtomicU64,
    latency_ms: AtomicU64,
}

impl DeliveryStats {
    /// The events delivered to `destination` since the last call, and the sum of their latencies in milliseconds.
    pub(crate) fn take(&self, destination: &str) -> (u64, u64) {
        let totals_by_destination = self.totals.lock();
        totals_by_destination.get(destination).map_or((0, 0), |totals| {
            let event_count = totals.events.swap(0, Ordering::Relaxed);
            let latency_sum_ms = totals.latency_ms.swap(0, Ordering::Relaxed);
            (event_count, latency_sum_ms)
        })
    }

    /// A recorder that feeds both these totals and `inner`.
    pub(crate) fn wrap_recorder<R>(&self, inner: R) -> DeliveryRecorder<R> {
        DeliveryRecorder { inner, deliveries: self.clone() }
    }
}

pub(crate) struct DeliveryRecorder<R> {
    inner: R,
    deliveries: DeliveryStats,
}

impl<R: Recorder> Recorder for DeliveryRecorder<R> {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.inner.describe_counter(key, unit, description);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.inner.describe_gauge(key, unit, description);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.inner.describe_histogram(key, unit, description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.inner.register_counter(key, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.inner.register_gauge(key, metadata)
    }

    /// Wraps a destination's latency histogram so that it also feeds the totals. Other histograms pass through.
    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        let inner = self.inner.register_histogram(key, metadata);
        let Some(destination_label) =
            key.labels().find(|label| key.name() == LATENCY_METRIC && label.key() == "destination")
        else {
            return inner;
        };

        let mut totals_by_destination = self.deliveries.totals.lock();
        let totals = Arc::clone(totals_by_destination.entry(destination_label.value().to_owned()).or_default());
        Histogram::from_arc(Arc::new(LatencyHistogram { inner, totals }))
    }
}

struct LatencyHistogram {
    inner: Histogram,
    totals: Arc<DeliveryTotals>,
}

impl HistogramFn for LatencyHistogram {
    fn record(&self, seconds: f64) {
        self.record_many(seconds, 1);
    }

    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "whole, positive milliseconds")]
    fn record_many(&self, latency_seconds: f64, event_count: usize) {
        self.inner.record_many(latency_seconds, event_count);

        let latency_ms = (latency_seconds * 1_000.0).round() as u64;
        self.totals.events.fetch_add(event_count as u64, Ordering::Relaxed);
        self.totals.latency_ms.fetch_add(latency_ms.saturating_mul(event_count as u64), Ordering::Relaxed);
    }
}
