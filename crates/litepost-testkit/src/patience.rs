//! How long a test waits for what must happen.
//!
//! Called by tests that watch another process or thread. Invariant: the bound is one of time and not of looks, each of which
//! takes long on a machine with much to do; and it is shorter than the one after which the test runner ends a test unheard.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::clock;

/// Far more than anything takes that happens at all.
const ENOUGH: Duration = Duration::from_secs(120);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// What is left of it, for tests with a loop of their own.
#[derive(Debug)]
pub struct Patience {
    began: Instant,
    pause_max: Duration,
}

impl Patience {
    /// Two minutes from now.
    #[allow(clippy::new_without_default, reason = "a moment is no default")]
    pub fn new() -> Self {
        Self { began: clock::now(), pause_max: PAUSE_MAX }
    }

    /// The same with a pause that stays short, to catch a state that soon passes.
    pub fn transient() -> Self {
        Self { pause_max: PAUSE_MIN, ..Self::new() }
    }

    /// Whether there is some left.
    pub fn is_left(&self) -> bool {
        clock::now().duration_since(self.began) < ENOUGH
    }

    /// The pause before the next poll. It grows with the wait, because many polls start a program.
    pub fn pause(&self) -> Duration {
        (clock::now().duration_since(self.began) / 2).clamp(PAUSE_MIN, self.pause_max)
    }
}

/// Waits until `holds`, which must then stay true for a while.
///
/// # Panics
/// When it does not within two minutes.
#[track_caller]
pub fn until(what: &str, holds: impl FnMut() -> bool) {
    poll(&Patience::new(), what, holds);
}

/// As [`until`] with short pauses, for a state that soon passes.
///
/// # Panics
/// As [`until`].
#[track_caller]
pub fn until_transient(what: &str, holds: impl FnMut() -> bool) {
    poll(&Patience::transient(), what, holds);
}

#[track_caller]
fn poll(patience: &Patience, what: &str, mut holds: impl FnMut() -> bool) {
    while !holds() {
        assert!(patience.is_left(), "never happened: {what}");
        sleep(patience.pause());
    }
}
