//! What a reader thread waits on: a word from the lanes, a commit of another process, or time.
//!
//! Made by [`Wakes`](super::wake::Wakes) for each reader. On Linux the thread waits on the file-system watch itself, so
//! that a commit costs one wake-up and not two; elsewhere, and where the system has no more watches, another thread
//! tells it. Invariant: what is said while nobody waits ends the next wait at once.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::platform::{Notifier, Watching};

/// Why a wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    /// Somebody has rung.
    Rung,
    /// The database may have been written to.
    Written,
    /// Neither, for as long as was asked.
    Nothing,
}

/// The waiting side.
pub(super) enum Bell {
    /// Waits on the watch itself.
    Watching(Watching),
    /// Is told by another thread.
    Told(Arc<Told>),
}

impl Bell {
    /// Waits, for as long as `timeout` at most.
    pub(super) fn wait(&mut self, timeout: Duration) -> Heard {
        match self {
            Self::Watching(watching) => watching.wait(timeout),
            Self::Told(told) => told.wait(timeout),
        }
    }

    /// Waits for a ring alone: whoever is in the middle of a backlog learns nothing from a write, and would be woken by
    /// each, its own relay's included. What is written meanwhile ends the next [`Bell::wait`].
    pub(super) fn wait_for_ring(&mut self, timeout: Duration) -> Heard {
        match self {
            Self::Watching(watching) => watching.wait_for_ring(timeout),
            Self::Told(told) => told.wait_for_ring(timeout),
        }
    }

    /// The ringing side.
    pub(super) fn ring(&self) -> Ring {
        match self {
            Self::Watching(watching) => Ring::Event(watching.ring()),
            Self::Told(told) => Ring::Told(Arc::clone(told)),
        }
    }
}

/// The ringing side. Cheap to clone.
#[derive(Clone)]
pub(super) enum Ring {
    Event(Notifier),
    Told(Arc<Told>),
}

impl Ring {
    /// Ends a wait.
    pub(super) fn ring(&self) {
        match self {
            Self::Event(event) => event.notify(),
            Self::Told(told) => told.rung(),
        }
    }
}

/// A bell between threads.
#[derive(Default)]
pub(super) struct Told {
    said: Mutex<Said>,
    news: Condvar,
}

#[derive(Default)]
struct Said {
    rung: bool,
    written: bool,
    /// Whoever waits wants to hear of a ring alone.
    ring_only: bool,
}

impl Told {
    fn said(&self) -> MutexGuard<'_, Said> {
        self.said.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends a wait: the database may have been written to.
    pub(super) fn written(&self) {
        let mut said = self.said();
        said.written = true;
        if !said.ring_only {
            self.news.notify_one();
        }
    }

    fn rung(&self) {
        self.said().rung = true;
        self.news.notify_one();
    }

    fn wait_for_ring(&self, timeout: Duration) -> Heard {
        let mut said = self.said();
        said.ring_only = true;
        let quiet = |said: &mut Said| !said.rung;
        let (mut said, _) = self.news.wait_timeout_while(said, timeout, quiet).unwrap_or_else(PoisonError::into_inner);
        said.ring_only = false;
        if std::mem::take(&mut said.rung) { Heard::Rung } else { Heard::Nothing }
    }

    fn wait(&self, timeout: Duration) -> Heard {
        let said = self.said();
        let quiet = |said: &mut Said| !said.rung && !said.written;
        let (mut said, _) = self.news.wait_timeout_while(said, timeout, quiet).unwrap_or_else(PoisonError::into_inner);
        if std::mem::take(&mut said.rung) {
            Heard::Rung
        } else if std::mem::take(&mut said.written) {
            Heard::Written
        } else {
            Heard::Nothing
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    #[cfg(target_os = "linux")]
    use crate::clock;

    const LONG: Duration = Duration::from_secs(20);
    const SHORT: Duration = Duration::from_millis(1);

    #[cfg(target_os = "linux")]
    fn watching(folder: &std::path::Path) -> Bell {
        Bell::Watching(Watching::new(folder, vec!["shop.db-wal".into()]).unwrap())
    }

    #[test]
    fn what_is_said_before_the_wait_ends_it_and_only_once() {
        let folder = tempfile::tempdir().unwrap();
        let mut bells = vec![Bell::Told(Arc::default())];
        #[cfg(target_os = "linux")]
        bells.push(watching(folder.path()));
        for bell in &mut bells {
            let ring = bell.ring();
            ring.ring();
            ring.ring();
            assert_eq!(bell.wait(LONG), Heard::Rung);
            assert_eq!(bell.wait(SHORT), Heard::Nothing);
            std::thread::scope(|scope| {
                scope.spawn(|| ring.ring());
                assert_eq!(bell.wait(LONG), Heard::Rung);
            });
        }
        drop(folder);
    }

    #[test]
    fn a_word_of_the_other_thread_is_not_lost_behind_a_ring() {
        let told = Arc::<Told>::default();
        let mut bell = Bell::Told(Arc::clone(&told));
        told.written();
        bell.ring().ring();
        assert_eq!(bell.wait(LONG), Heard::Rung);
        assert_eq!(bell.wait(LONG), Heard::Written);
        assert_eq!(bell.wait(SHORT), Heard::Nothing);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_write_to_our_file_is_heard_and_to_another_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let mut bell = watching(folder.path());
        std::fs::write(folder.path().join("other.log"), "x").unwrap();
        assert_eq!(bell.wait(Duration::from_millis(50)), Heard::Nothing);
        std::fs::write(folder.path().join("shop.db-wal"), "x").unwrap();
        assert_eq!(bell.wait(LONG), Heard::Written);
        assert_eq!(bell.wait(SHORT), Heard::Nothing, "all of it is read at once");
        // Both at once: neither is lost.
        std::fs::write(folder.path().join("shop.db-wal"), "y").unwrap();
        bell.ring().ring();
        assert_eq!(bell.wait(LONG), Heard::Rung);
        assert_eq!(bell.wait(LONG), Heard::Written);
    }

    #[test]
    fn a_write_wakes_nobody_who_waits_for_a_ring_alone_and_is_heard_of_afterwards() {
        let folder = tempfile::tempdir().unwrap();
        let told = Arc::<Told>::default();
        let mut bells = vec![Bell::Told(Arc::clone(&told))];
        #[cfg(target_os = "linux")]
        bells.push(watching(folder.path()));
        for bell in &mut bells {
            told.written();
            std::fs::write(folder.path().join("shop.db-wal"), "x").unwrap();
            assert_eq!(bell.wait_for_ring(Duration::from_millis(50)), Heard::Nothing);
            bell.ring().ring();
            assert_eq!(bell.wait_for_ring(LONG), Heard::Rung);
            assert_eq!(bell.wait(LONG), Heard::Written);
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn while_nobody_listens_a_write_costs_its_writer_nothing_and_then_writes_are_heard_again() {
        let folder = tempfile::tempdir().unwrap();
        let wal = folder.path().join("shop.db-wal");
        std::fs::write(&wal, "x").unwrap();
        let mut bell = watching(folder.path());
        assert_eq!(bell.wait_for_ring(Duration::from_millis(50)), Heard::Nothing);
        let Bell::Watching(watching) = &mut bell else { panic!() };
        // The news that the watch is gone.
        watching.ours();
        std::fs::write(&wal, "y").unwrap();
        assert_eq!(watching.poll(clock::instant() + SHORT).unwrap(), (false, false), "the system has nothing to tell");
        assert_eq!(bell.wait(LONG), Heard::Written, "so whoever listens again looks first");
        assert_eq!(bell.wait(SHORT), Heard::Nothing);
        std::fs::write(&wal, "z").unwrap();
        assert_eq!(bell.wait(LONG), Heard::Written);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_that_is_made_anew_or_takes_the_name_is_heard_and_a_neighbour_is_not_even_told_of() {
        let folder = tempfile::tempdir().unwrap();
        let (wal, other) = (folder.path().join("shop.db-wal"), folder.path().join("target.db-wal"));
        std::fs::write(&wal, "x").unwrap();
        std::fs::write(&other, "x").unwrap();
        let mut bell = watching(folder.path());
        std::fs::write(&other, "y").unwrap();
        let Bell::Watching(watching) = &bell else { panic!() };
        assert_eq!(watching.poll(clock::instant() + SHORT).unwrap(), (false, false));

        std::fs::remove_file(&wal).unwrap();
        std::fs::write(&wal, "z").unwrap();
        assert_eq!(bell.wait(LONG), Heard::Written);
        std::fs::rename(&other, &wal).unwrap();
        assert_eq!(bell.wait(LONG), Heard::Written);
        // The news of what has gone may come by themselves.
        while bell.wait(Duration::from_millis(50)) != Heard::Nothing {}
        std::fs::write(&wal, "in the file that took the name").unwrap();
        assert_eq!(bell.wait(LONG), Heard::Written);
    }
}
