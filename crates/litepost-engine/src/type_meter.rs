//! Measures this process's calls to handlers and webhooks by event type, for the metrics and the dashboard.
//!
//! Invariant: a destination has at most 100 named types, however many lanes, files and reloads it has.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use litepost_core::{EventRef, Outcome};
use metrics::{Counter, Histogram, counter, histogram};
use parking_lot::Mutex;

/// The first types that a destination is sent get a label each. A label cannot be removed.
const NAMED_TYPES_MAX: usize = 100;
const TYPE_BYTES_MAX: usize = 200;
/// The label of all other types.
const OTHER_TYPES: &str = "(other)";

static METERS: Mutex<BTreeMap<Arc<str>, DestinationMeters>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct DestinationMeters {
    named: HashMap<Arc<str>, TypeMeter>,
    other: Option<TypeMeter>,
}

struct TypeMeter {
    delivered: Counter,
    failed: Counter,
    duration: Histogram,
    timed_calls: f64,
    total_seconds: f64,
}

/// The mean duration of the destination's calls since this process started, for each named type.
#[must_use]
pub fn mean_durations(destination: &str) -> Vec<(Arc<str>, Duration)> {
    let meters = METERS.lock();
    let named_meters = meters.get(destination).into_iter().flat_map(|meters| &meters.named);
    named_meters
        .filter(|(_, meter)| meter.timed_calls > 0.0)
        .map(|(kind, meter)| (Arc::clone(kind), Duration::from_secs_f64(meter.total_seconds / meter.timed_calls)))
        .collect()
}

/// Records a call. An event without an outcome has failed, and a deferred one was not attempted.
///
/// A batch of several types is not timed, because its slow type is unknown.
pub(crate) fn record_call(destination: &Arc<str>, events: &[EventRef], outcomes: &[Outcome], duration: Duration) {
    let mut all_meters = METERS.lock();
    let meters = all_meters.entry(Arc::clone(destination)).or_default();
    let mut untimed_duration = events.windows(2).all(|pair| pair[0].kind == pair[1].kind).then_some(duration);

    for (index, event) in events.iter().enumerate() {
        let outcome = outcomes.get(index);
        if matches!(outcome, Some(Outcome::Deferred)) {
            continue;
        }

        let meter = meters.meter_of(destination, &event.kind);
        let attempts = if matches!(outcome, Some(Outcome::Delivered)) { &meter.delivered } else { &meter.failed };
        attempts.increment(1);

        if let Some(duration) = untimed_duration.take() {
            meter.duration.record(duration.as_secs_f64());
            meter.timed_calls += 1.0;
            meter.total_seconds += duration.as_secs_f64();
        }
    }
}

impl DestinationMeters {
    fn meter_of(&mut self, destination: &str, kind: &Arc<str>) -> &mut TypeMeter {
        let has_room = self.named.len() < NAMED_TYPES_MAX;
        match self.named.entry(Arc::clone(kind)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) if has_room && can_be_label(kind) => entry.insert(TypeMeter::new(destination, kind)),
            Entry::Vacant(_) => self.other.get_or_insert_with(|| TypeMeter::new(destination, OTHER_TYPES)),
        }
    }
}

impl TypeMeter {
    fn new(destination: &str, kind: &str) -> Self {
        let labels = [("destination", destination.to_owned()), ("type", kind.to_owned())];
        let attempts = |outcome: &str| {
            let labels = [&labels[..], &[("outcome", outcome.to_owned())]].concat();
            counter!("litepost_type_attempts_total", &labels)
        };

        Self {
            delivered: attempts("delivered"),
            failed: attempts("failed"),
            duration: histogram!("litepost_type_duration_seconds", &labels),
            timed_calls: 0.0,
            total_seconds: 0.0,
        }
    }
}

/// Whether a type is short, and its label differs from every other type's. The Prometheus exporter takes a backslash
/// before these characters for an escape, and two series with the same labels would spoil the scrape.
fn can_be_label(kind: &str) -> bool {
    let looks_escaped = ["\\\\", "\\\"", "\\\n"].iter().any(|sequence| kind.contains(sequence));
    kind.len() <= TYPE_BYTES_MAX && kind != OTHER_TYPES && !looks_escaped
}

#[cfg(test)]
mod tests {
    use litepost_core::{Event, LogChunk, Seq};

    use super::*;

    fn record(destination: &str, kinds: &[&str], outcome: &Outcome, seconds: u64) {
        let event_of = |kind: &&str| {
            let mut event = Event::new(Seq(1), "id", "jobs", "{}");
            event.kind = (*kind).into();
            event
        };
        let chunk = LogChunk::new(kinds.iter().map(event_of).collect());
        let events: Vec<_> = (0..kinds.len()).filter_map(|index| EventRef::new(&chunk, index)).collect();
        record_call(&destination.into(), &events, &vec![outcome.clone(); kinds.len()], Duration::from_secs(seconds));
    }

    #[test]
    fn only_an_attempted_call_of_one_type_is_timed() {
        record("shop.timed", &["mail"], &Outcome::Delivered, 1);
        record("shop.timed", &["mail", "mail"], &Outcome::Delivered, 3);
        record("shop.timed", &["mail", "export"], &Outcome::Delivered, 60);
        record("shop.timed", &["mail"], &Outcome::Deferred, 60);

        assert_eq!(mean_durations("shop.timed"), [("mail".into(), Duration::from_secs(2))]);
    }

    #[test]
    fn a_type_that_cannot_be_a_label_is_not_named() {
        for kind in [r"App\Mail", r"App\\Mail", OTHER_TYPES, &"x".repeat(TYPE_BYTES_MAX + 1)] {
            record("shop.labels", &[kind], &Outcome::Delivered, 1);
        }

        assert_eq!(mean_durations("shop.labels"), [(r"App\Mail".into(), Duration::from_secs(1))]);
    }
}
