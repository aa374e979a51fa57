//! The settings of one destination, and what its lanes derive from them.

use std::sync::Arc;
use std::time::Duration;

use litepost_core::{Lane, LaneAssignment, PipelineConfig};
use litepost_store::lanes::StartPosition;

use crate::pace::PollingPolicy;
use crate::settings::DestinationSettings;
use crate::sink::{SinkCapabilities, SinkFactory};

/// One destination of one file.
#[derive(Clone)]
pub struct DestinationConfig {
    /// Full name, `app.name`.
    pub name: Arc<str>,
    /// Creates its connections. Replace it with [`Self::set_factory`].
    pub factory: Arc<dyn SinkFactory>,
    /// How delivery is planned. `lane` and `watermark` are filled in by the relay.
    pub pipeline: PipelineConfig,
    /// The number of lanes, including the lane for the pipeline's priority topics.
    pub lanes: u32,
    /// Where in the log a new destination starts.
    pub start: StartPosition,
    /// How long one delivery may take.
    pub deadline: Duration,
    /// The lease duration in milliseconds: how long a dead relay keeps its lanes.
    pub lease_ms: i64,
    /// The configured waits that fill a batch, if any.
    pub pace: Option<PollingPolicy>,
    /// The most events per second that this relay sends to the destination, over all its lanes; `None` for no limit.
    pub rate_limit: Option<u32>,
    /// A fingerprint of the settings that `factory` was built from; `None` if they are unknown. A reload compares it to find the
    /// destinations that need no restart.
    pub fingerprint: Option<u64>,
    /// Its other settings.
    pub settings: Arc<DestinationSettings>,
}

impl DestinationConfig {
    /// Delivers through `factory` instead of the configured type, and keeps all other settings. A reload then restarts the
    /// destination, because nothing shows whether the factory has changed.
    pub fn set_factory(&mut self, factory: Arc<dyn SinkFactory>) {
        self.factory = factory;

        // Both are hashes of the configuration, which does not describe the new factory.
        self.fingerprint = None;
        Arc::make_mut(&mut self.settings).receiver = None;
    }

    /// Whether the two deliver in the same way. Of `start`, only a time is compared, which may still be awaited.
    /// Other values matter only for a new destination, and as part of the receiver's hash.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let has_same_fingerprint = self.fingerprint.is_some() && self.fingerprint == other.fingerprint;
        let is_clone = Arc::ptr_eq(&self.factory, &other.factory) && Arc::ptr_eq(&self.settings, &other.settings);
        let limits_of =
            |config: &Self| (config.lanes, config.deadline, config.lease_ms, config.pace, config.rate_limit);

        (has_same_fingerprint || is_clone)
            && self.name == other.name
            && self.pipeline == other.pipeline
            && limits_of(self) == limits_of(other)
            && self.settings.receiver == other.settings.receiver
            && self.settings.start_time == other.settings.start_time
    }
}

/// The configured lane assignment of a destination.
pub(crate) fn configured_assignment_of(destination: &DestinationConfig) -> LaneAssignment {
    LaneAssignment {
        lanes: destination.lanes.max(1),
        ordering: destination.pipeline.ordering,
        priority: destination.pipeline.priority.clone(),
    }
}

/// A lane's pipeline settings: the configured ones, limited by what the destination and the outbox allow.
#[must_use]
pub fn pipeline_of(destination: &DestinationConfig, lane: Lane, max_pending: Option<i64>) -> PipelineConfig {
    let configured_pipeline = &destination.pipeline;
    let SinkCapabilities { needs_watermark, batches_at_once, .. } = destination.factory.capabilities();

    // With `rate_limit` or `max_pending`, send one batch at a time.
    let is_limited = destination.rate_limit.is_some() || max_pending.is_some();
    let batches_per_delivery = if is_limited { 1 } else { batches_at_once };
    // A delivery holds at most one second's worth of the rate limit; a larger one would wait unexpectedly long.
    let events_per_second =
        destination.rate_limit.map_or(usize::MAX, |rate| usize::try_from(rate.max(1)).unwrap_or(usize::MAX));

    let mut pipeline = PipelineConfig {
        destination: Arc::clone(&destination.name),
        lane,
        watermark: needs_watermark,
        batch_events: configured_pipeline.batch_events.saturating_mul(batches_per_delivery).min(events_per_second),
        // A destination that stores its position (a watermark) must receive the batches in order.
        concurrency: if needs_watermark { 1 } else { configured_pipeline.concurrency },
        ..configured_pipeline.clone()
    };

    // Delivered events count as pending until they are saved, so keep them to a small part of `max_pending`.
    if let Some(max_pending) = max_pending {
        pipeline.save_after_events = pipeline.save_after_events.min((max_pending / 8).max(1));
        pipeline.save_pause_ms = 0;
    }
    pipeline
}
