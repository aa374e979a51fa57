//! How long each outbox file keeps the events that no destination takes, its size limits, and its captured tables.
//!
//! Set by whoever owns the configuration, read by each file's housekeeping. Invariant: a file without an entry keeps the
//! retention that is stored in it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use litepost::StoreError;
use litepost::lanes::LaneStore;
use litepost::limits::ByteLimit;
use litepost_replicate::changes::Declaration;

/// The retention of unrouted events by file. Clones share their values, so a running relay follows changes.
#[derive(Clone, Debug, Default)]
pub struct UnroutedRetention(Arc<Mutex<HashMap<PathBuf, Option<i64>>>>, Arc<Mutex<ByteLimits>>, Arc<Mutex<Changes>>);

type Changes = HashMap<PathBuf, Declaration>;
type ByteLimits = Vec<(PathBuf, ByteLimit, Option<i64>)>;

impl UnroutedRetention {
    /// Replaces all values, which are milliseconds: 0 drops unrouted events, `None` keeps them for ever.
    /// [`crate::config::Config::retain_unrouted`] returns those of a configuration.
    pub fn set(&self, by_file: HashMap<PathBuf, Option<i64>>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = by_file;
    }

    /// Replaces the size limits, which are stored in the files together with the retention.
    /// [`crate::config::Config::byte_limits`] returns those of a configuration.
    pub fn set_byte_limits(&self, limits: Vec<(PathBuf, ByteLimit, Option<i64>)>) {
        *self.1.lock().unwrap_or_else(PoisonError::into_inner) = limits;
    }

    /// Replaces the tables whose changes become events. A file without an entry keeps the triggers that it has.
    /// [`crate::config::Config::changes`] returns those of a configuration.
    pub fn set_changes(&self, by_file: HashMap<PathBuf, Declaration>) {
        *self.2.lock().unwrap_or_else(PoisonError::into_inner) = by_file;
    }

    pub(super) fn changes(&self, path: &Path) -> Option<Declaration> {
        self.2.lock().unwrap_or_else(PoisonError::into_inner).get(path).cloned()
    }

    /// The values for the outbox `name`.
    pub(super) fn of(&self, name: &Path) -> Stored {
        let limits = self.1.lock().unwrap_or_else(PoisonError::into_inner);
        Stored {
            keep_ms: self.0.lock().unwrap_or_else(PoisonError::into_inner).get(name).copied(),
            limits: limits.iter().filter(|limit| limit.0 == name).map(|(_, limit, bytes)| (*limit, *bytes)).collect(),
        }
    }

    /// Stores the values for `path` in that file.
    pub(super) fn apply(&self, path: &Path, store: &mut LaneStore) -> Result<(), StoreError> {
        let Stored { keep_ms, limits } = self.of(path);
        limits.into_iter().try_for_each(|(limit, bytes)| store.set_byte_limit(limit, bytes))?;
        keep_ms.map_or(Ok(()), |keep_ms| store.set_retain_unrouted(keep_ms))
    }
}

/// The settings that a relay stores in an outbox. What is absent is left as it is.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Stored {
    #[allow(clippy::option_option, reason = "absent, unlimited or a time")]
    pub(super) keep_ms: Option<Option<i64>>,
    pub(super) limits: Vec<(ByteLimit, Option<i64>)>,
}
