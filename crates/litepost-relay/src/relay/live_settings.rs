//! The current [`LiveSettings`] of a relay's outboxes.
//!
//! Invariant: an outbox keeps what it has stored for a setting that they do not name.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::Arc;

use litepost::StoreError;
use litepost::lanes::LaneStore;
use litepost::limits::ByteLimit;
use litepost_replicate::changes::CaptureDeclaration;
use parking_lot::Mutex;

use super::config::{LiveSettings, SourceConfig};

/// The settings of each outbox, by its name. Clones share them, so an open outbox follows a reload.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedLiveSettings(Arc<Mutex<HashMap<OsString, LiveSettings>>>);

impl SharedLiveSettings {
    /// Replaces the settings with those of `sources`.
    pub(super) fn configure(&self, sources: &[SourceConfig]) {
        *self.0.lock() =
            sources.iter().map(|source| (OsString::from(&source.outbox.location), source.live.clone())).collect();
    }

    /// The tables whose changes are captured in the file `path`.
    pub(super) fn capture_declaration(&self, path: &Path) -> Option<CaptureDeclaration> {
        self.0.lock().get(path.as_os_str())?.changes.clone()
    }

    /// The retention and size limits to store in an outbox.
    pub(super) fn stored_settings(&self, outbox: &(impl AsRef<OsStr> + ?Sized)) -> StoredSettings {
        self.0.lock().get(outbox.as_ref()).map_or_default(|settings| settings.stored.clone())
    }

    /// Everything that opening the file `path` puts into effect.
    pub(super) fn file_settings(&self, path: &Path) -> FileSettings {
        (self.stored_settings(path), self.capture_declaration(path))
    }

    /// Stores the size limits and the retention of unrouted events in the file `path`.
    pub(super) fn write_settings(&self, path: &Path, store: &mut LaneStore) -> Result<(), StoreError> {
        let StoredSettings { unrouted_retention, limits } = self.stored_settings(path);
        limits.into_iter().try_for_each(|(limit, bytes)| store.set_byte_limit(limit, bytes))?;
        unrouted_retention.map_or(Ok(()), |retention| store.set_retain_unrouted(retention))
    }
}

pub(super) type FileSettings = (StoredSettings, Option<CaptureDeclaration>);

/// The settings that a relay stores in an outbox. An absent setting is left as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredSettings {
    /// How long unrouted events are kept.
    pub unrouted_retention: Option<litepost_store::routing::UnroutedRetention>,
    /// The size limits. `None` removes one.
    pub limits: Vec<(ByteLimit, Option<i64>)>,
}
