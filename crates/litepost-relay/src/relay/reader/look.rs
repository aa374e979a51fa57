//! Looks for commits, and for what operators ask for, when the reader has heard something or has waited for long.
//!
//! Part of the reader's thread. Invariant: a commit that a parked lane waits for is found by a look that follows it: a hint is
//! followed by looks until the commit can be seen, and without any hint there is a look now and then.

use std::time::Duration;

use super::{ANOTHER, Parked, WISHES_EVERY, Worker, explain};
use crate::clock;

/// A write to the -wal is seen before its commit is: look again this soon, this many times. With `synchronous=FULL` a sync lies
/// between the two, behind which nothing is written any more.
pub(in crate::relay) const LOOK_AGAIN: [Duration; 13] = [
    Duration::from_micros(20),
    Duration::from_micros(40),
    Duration::from_micros(80),
    Duration::from_micros(160),
    Duration::from_micros(320),
    Duration::from_micros(640),
    Duration::from_micros(1_280),
    Duration::from_micros(2_560),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(40),
    Duration::from_millis(80),
];

/// A commit was found, and what was heard of may have been the next one, which is still being synced: the looks go on, but not so
/// soon.
pub(in crate::relay) const LOOK_ON_AFTER: usize = 3;

/// How long a look is repeated at once before the thread sleeps again: a commit follows its first write within
/// microseconds, and a processor that sleeps takes tens of them to wake.
pub(in crate::relay) const LOOK_ON: Duration = Duration::from_micros(60);
/// After a commit that somebody waited for, no other is listened for during this time, and what comes meanwhile is read at
/// once. Whoever commits seldom notices nothing; whoever commits more often than this would otherwise wake the relay with
/// each commit, and have it beside himself at each.
const CALM: Duration = Duration::from_millis(1);
impl Worker {
    /// Looks for a commit. A hint comes a moment before what it is about can be seen, so a look is followed by others, whatever it
    /// finds; whoever asks meanwhile is answered.
    pub(super) fn wake(&mut self) {
        self.look = None;
        let until = clock::instant() + LOOK_ON;
        while !self.look_now() {
            if self.parked.is_empty() {
                return;
            }
            let now = clock::instant();
            if now >= until {
                self.look = Some((now + LOOK_AGAIN[0], 0));
                return;
            }
            std::hint::spin_loop();
        }
        self.look = Some((clock::instant() + LOOK_AGAIN[LOOK_ON_AFTER], LOOK_ON_AFTER));
    }

    /// The next look for what a hint was about; or one for its own sake, after a long time without any.
    pub(super) fn look_again(&mut self) {
        let before = self.look.take();
        self.look_now();
        if let Some((_, nth)) = before
            && let Some(pause) = LOOK_AGAIN.get(nth + 1)
        {
            self.look = Some((clock::instant() + *pause, nth + 1));
        }
    }

    /// Whether another connection has committed since the log was last found to end; then whoever waits is answered.
    fn look_now(&mut self) -> bool {
        let version = self.log.data_version().ok();
        let committed = version.is_none() || version != self.version;
        if committed {
            let waited = self.parked.len();
            self.answer_parked();
            if self.parked.len() < waited {
                self.calm_until = clock::instant() + CALM;
            }
        }
        self.look_for_wishes(version);
        committed
    }

    /// Lanes that always find something, or that rest in between, never wait for a commit, with which wishes are looked for.
    pub(super) fn look_for_wishes_now_and_then(&mut self) {
        let now = clock::instant();
        if now >= self.wishes_at {
            self.wishes_at = now + WISHES_EVERY;
            self.look_for_wishes(self.log.data_version().ok());
        }
    }

    /// Whether an operator asks for a lane: a look at a table that is empty as a rule, once per commit. `version` was
    /// asked for before, so what is committed meanwhile is noticed by the next look.
    pub(super) fn look_for_wishes(&mut self, version: Option<i64>) {
        if version.is_some() && version == self.wishes_version {
            return;
        }
        match self.log.wishes() {
            Ok(wishes) => {
                self.wishes_version = version;
                self.wishes.send_if_modified(|known| {
                    let changed = *known != wishes;
                    *known = wishes;
                    changed
                });
            }
            Err(error) => tracing::debug!(error = %explain(&error), "cannot check for operator requests"),
        }
    }

    fn answer_parked(&mut self) {
        // Where several lanes wait at the same place the first one's read serves all.
        let era = self.era;
        for Parked { after, reply } in std::mem::take(&mut self.parked) {
            if era != self.era {
                let _ = reply.send(Err(ANOTHER.to_owned()));
            } else if !reply.is_closed() {
                self.read(after, false, reply);
            }
        }
    }
}
