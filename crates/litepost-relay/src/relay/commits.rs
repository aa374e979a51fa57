//! Hears of commits to outbox files, for programs that follow a log without delivering it.
//!
//! Used by `litepost tail --follow`. Invariant: a hint only; whoever follows looks for himself, and looks again when no
//! hint comes.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use litepost_engine::{HintSubscription, RecheckBackoff};

use super::notifier::FileNotifier;

/// Waits for commits of other connections to some outbox files.
pub struct CommitWatcher {
    /// The lock only keeps the type `Sync`.
    hints: parking_lot::Mutex<(mpsc::Receiver<()>, Vec<HintSubscription>)>,
    /// Keeps the channel open when nothing is watched.
    _sender: mpsc::SyncSender<()>,
    recheck: RecheckBackoff,
}

impl CommitWatcher {
    /// Watches the folders of these databases. Where the system offers no watch, every wait lasts half a second.
    #[must_use]
    pub fn watch(databases: &[PathBuf]) -> Self {
        let (notifier, (sender, hints)) = (Arc::<FileNotifier>::default(), mpsc::sync_channel(1));
        let subscribe = |database: &PathBuf| {
            let sender = sender.clone();
            notifier.watch(database, Arc::new(move || sender.try_send(()).unwrap_or_default()))
        };
        let subscriptions = databases.iter().map(subscribe).collect();
        Self { hints: (hints, subscriptions).into(), _sender: sender, recheck: RecheckBackoff::IDLE }
    }

    /// Waits for a write, half a second at most, and then calls `look`: again, after a moment, as long as it finds
    /// nothing, since a write to the -wal is heard of before its commit can be seen. Whether it has found something. The next call
    /// looks on, since what was heard of may have been the commit behind that.
    pub fn wait<E>(&mut self, mut look: impl FnMut() -> Result<bool, E>) -> Result<bool, E> {
        let (hints, _) = self.hints.get_mut();
        loop {
            if hints.recv_timeout(self.recheck.pause()).is_ok() {
                self.recheck = RecheckBackoff::SOON;
            }
            if look()? {
                self.recheck = RecheckBackoff::LATER;
                return Ok(true);
            }
            if self.recheck.is_idle() {
                return Ok(false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_to_any_of_the_files_is_heard_and_looked_for_again() {
        let folder = tempfile::tempdir().unwrap();
        let files: Vec<PathBuf> = ["a.db", "b.db"].map(|name| folder.path().join(name)).to_vec();
        for watched in [&files[..1], &files[..]] {
            let mut commits = CommitWatcher::watch(watched);
            for file in watched {
                std::fs::write(file, "x").unwrap();
                let mut looks = 0;
                // What was written is not there at the first look, nor at the second.
                let mut look = || -> Result<bool, std::convert::Infallible> {
                    looks += 1;
                    Ok(looks == 3)
                };
                let found = std::iter::repeat_with(|| commits.wait(&mut look).unwrap()).take(3).any(|found| found);
                assert!(found, "{}", file.display());
            }
        }
    }

    #[test]
    fn behind_a_commit_that_was_found_looks_go_on() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a.db");
        let mut commits = CommitWatcher::watch(std::slice::from_ref(&file));
        std::fs::write(&file, "x").unwrap();
        while !commits.wait(|| Ok::<_, std::convert::Infallible>(true)).unwrap() {}
        // Nothing is written any more; what is looked for can be seen at the third look.
        let mut looks = 0;
        let mut look = || -> Result<bool, std::convert::Infallible> {
            looks += 1;
            Ok(looks == 3)
        };
        assert!(commits.wait(&mut look).unwrap(), "in one call, and not half a second each");
    }

    #[test]
    fn an_error_of_the_look_is_the_answer() {
        let folder = tempfile::tempdir().unwrap();
        let mut commits = CommitWatcher::watch(&[folder.path().join("a.db")]);
        assert_eq!(commits.wait(|| Err::<bool, _>("gone")), Err("gone"));
    }
}
