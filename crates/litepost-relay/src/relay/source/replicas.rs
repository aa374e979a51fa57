//! Gives the replicas of a file that takes turns a pending event for any work that has none.
//!
//! A closed file is opened for its pending events. A first copy, new options and a table that was rebuilt without its triggers
//! cause none. Invariant: when a turn ends, the replicas either have an event for such work or are woken again later.

use std::time::Duration;

use litepost::connection::{self, Access};
use litepost::lanes::LaneStore;
use litepost_engine::{DestinationConfig, WriterHandle};
use litepost_replicate::{Capture, Error};

use super::Source;
use super::closed::read_closed;
use crate::relay::sqlite::SqliteLanes;
use crate::stores::stamps::Stamps;

/// A migration seems over after this long without a write.
const QUIET: Duration = Duration::from_millis(500);
/// How many times that is awaited, since the application may never pause.
const QUIET_WAITS_MAX: u32 = 10;

/// What the replicas of a file were last woken for.
#[derive(Default)]
pub(in crate::relay) struct Awakened {
    replicas: Vec<DestinationConfig>,
    pub(super) has_failed: bool,
}

impl Source {
    pub(super) fn replicas(&self) -> impl Iterator<Item = &DestinationConfig> {
        self.destinations.iter().filter(|destination| destination.pipeline.topics.is_internal())
    }

    /// Lets the creation or migration of a replicated file finish before the relay opens it. The relay's writes would fail a
    /// migration whose transactions read first.
    pub(super) async fn wait_for_migration(&self) {
        if self.until_idle || self.replicas().next().is_none() || self.config.tenant.is_none() {
            return;
        }
        let (path, mut seen) = (self.config.path.clone(), Stamps::of(&self.config.path));
        let is_current = move || {
            connection::open(path, Access::ReadOnly).is_ok_and(|open| Capture::is_installed(&open).unwrap_or(false))
        };
        // SQLite deletes the -wal of an empty file that it opens.
        if seen.database.is_some() && read_closed(is_current).await == Some(true) {
            return;
        }
        for _ in 0..QUIET_WAITS_MAX {
            self.end.run_until_cancelled(tokio::time::sleep(QUIET)).await;
            if std::mem::replace(&mut seen, Stamps::of(&self.config.path)) == seen {
                return;
            }
        }
    }

    /// Called when a turn begins and, for replicas that a reload has changed meanwhile, when it ends.
    pub(super) async fn wake_replicas(&mut self, writer: &WriterHandle, is_beginning: bool) {
        let replicas: Vec<DestinationConfig> = self.replicas().cloned().collect();
        if replicas.is_empty() || !self.closes_when_idle() || self.until_idle {
            self.woken = Awakened::default();
            return;
        }
        let is_new = !replicas.iter().all(|replica| self.woken.replicas.iter().any(|known| known.is_same(replica)));
        if !is_new && !is_beginning {
            return;
        }
        let wake = move |lanes: &mut SqliteLanes| Ok(wake(lanes.store(), is_new).map_err(|error| error.to_string()));
        match writer.call_as(wake).await.flatten() {
            Ok(()) => self.woken = Awakened { replicas, has_failed: false },
            Err(error) if self.woken.has_failed => tracing::debug!(%error, "cannot wake the replicas"),
            Err(error) => {
                tracing::warn!(database = %self.config.path.display(), %error, "cannot wake the replicas; retrying");
                self.woken.has_failed = true;
            }
        }
    }
}

fn wake(store: &mut LaneStore, is_new: bool) -> Result<(), Error> {
    // Updating the triggers appends such an event too.
    let has_written = Capture::default().poll(store.connection())?;
    if !has_written && is_new { Capture::wake_replicas(store.connection()) } else { Ok(()) }
}
