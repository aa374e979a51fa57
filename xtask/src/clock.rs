//! The one place where this program reads clocks.
//!
//! Called by `summary` and `bench`. Invariant: durations come from the monotonic clock, dates from the wall.

use std::time::Instant;

/// Started once; tells how long ago.
pub struct Watch {
    started: Instant,
    cpu_seconds: Option<f64>,
}

impl Watch {
    #[expect(clippy::disallowed_methods, reason = "this is the clock module")]
    pub fn start() -> Self {
        Self { started: Instant::now(), cpu_seconds: cpu_seconds() }
    }

    pub fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// The CPU time since the start, of this process and the descendants that were reaped meanwhile. Only Linux reports it.
    pub fn cpu_seconds(&self) -> Option<f64> {
        Some(cpu_seconds()? - self.cpu_seconds?)
    }
}

fn cpu_seconds() -> Option<f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The fields utime, stime, cutime and cstime.
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    ticks.map(|ticks| Some(ticks.parse::<f64>().ok()? / TICKS_PER_SECOND)).sum()
}

/// Seconds since the Unix epoch.
pub fn seconds() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_second()).unwrap_or(0)
}

/// The time of day in UTC, RFC 3339, to the second.
pub fn date() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}
