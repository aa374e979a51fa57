//! How long each outbox keeps the events that no destination takes, its size limits, and its captured tables.
//!
//! They come with the relay's configuration, unless its owner sets them. Invariant: an outbox keeps what it has stored for a
//! setting that neither of them names.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litepost::StoreError;
use litepost::lanes::LaneStore;
use litepost::limits::ByteLimit;
use litepost_replicate::changes::CaptureDeclaration;
use parking_lot::Mutex;

use super::config::{LiveSettings, UnpackedSourceConfig};

/// The retention of unrouted events by file. Clones share their values, so a running relay follows changes.
#[derive(Clone, Debug, Default)]
pub struct UnroutedRetention(Arc<Mutex<RetentionSettings>>);

/// Once a setter has been called, its field replaces that part of `configured`.
#[derive(Debug, Default)]
struct RetentionSettings {
    configured: HashMap<PathBuf, LiveSettings>,
    retention_overrides: Option<HashMap<PathBuf, Option<i64>>>,
    limit_overrides: Option<Vec<(PathBuf, ByteLimit, Option<i64>)>>,
    capture_overrides: Option<HashMap<PathBuf, CaptureDeclaration>>,
}

impl UnroutedRetention {
    /// Replaces all values, which are milliseconds: 0 drops unrouted events, `None` keeps them for ever.
    /// [`crate::config::Config::retain_unrouted`] returns those of a configuration.
    pub fn set(&self, by_file: HashMap<PathBuf, Option<i64>>) {
        self.0.lock().retention_overrides = Some(by_file);
    }

    /// Replaces the size limits, which are stored in the files together with the retention.
    /// [`crate::config::Config::byte_limits`] returns those of a configuration.
    pub fn set_byte_limits(&self, limits: Vec<(PathBuf, ByteLimit, Option<i64>)>) {
        self.0.lock().limit_overrides = Some(limits);
    }

    /// Replaces the tables whose changes become events. A file without an entry keeps the triggers that it has.
    /// [`crate::config::Config::changes`] returns those of a configuration.
    pub fn set_changes(&self, by_file: HashMap<PathBuf, CaptureDeclaration>) {
        self.0.lock().capture_overrides = Some(by_file);
    }

    /// Replaces the configured settings with those of `sources`.
    pub(super) fn configure(&self, sources: &[UnpackedSourceConfig]) {
        self.0.lock().configured =
            sources.iter().map(|source| (source.outbox.path.clone(), source.live.clone())).collect();
    }

    /// The tables whose changes are captured in the file `path`. [`Self::set_changes`] overrides the configuration.
    pub(super) fn capture_declaration(&self, path: &Path) -> Option<CaptureDeclaration> {
        let settings = self.0.lock();
        match &settings.capture_overrides {
            Some(overrides) => overrides.get(path).cloned(),
            None => settings.configured.get(path)?.changes.clone(),
        }
    }

    /// The retention and size limits to store in an outbox. Values from a setter override the configuration.
    pub(super) fn stored_settings(&self, outbox_name: &Path) -> StoredSettings {
        let settings = self.0.lock();
        let mut outbox_settings =
            settings.configured.get(outbox_name).map(|live_settings| live_settings.stored.clone()).unwrap_or_default();

        if let Some(retention_overrides) = &settings.retention_overrides {
            outbox_settings.keep_ms = retention_overrides.get(outbox_name).copied();
        }
        if let Some(limit_overrides) = &settings.limit_overrides {
            outbox_settings.limits = limit_overrides
                .iter()
                .filter(|(name, ..)| name == outbox_name)
                .map(|(_, limit, bytes)| (*limit, *bytes))
                .collect();
        }
        outbox_settings
    }

    /// Everything that opening the file `path` puts into effect.
    pub(super) fn file_settings(&self, path: &Path) -> FileSettings {
        (self.stored_settings(path), self.capture_declaration(path))
    }

    /// Stores the size limits and the retention of unrouted events in the file `path`.
    pub(super) fn write_settings(&self, path: &Path, store: &mut LaneStore) -> Result<(), StoreError> {
        let StoredSettings { keep_ms, limits } = self.stored_settings(path);
        limits.into_iter().try_for_each(|(limit, bytes)| store.set_byte_limit(limit, bytes))?;
        keep_ms.map_or(Ok(()), |keep_ms| store.set_retain_unrouted(keep_ms))
    }
}

pub(super) type FileSettings = (StoredSettings, Option<CaptureDeclaration>);

/// The settings that a relay stores in an outbox. An absent setting is left as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredSettings {
    #[allow(clippy::option_option, reason = "absent, unlimited or a time")]
    pub(crate) keep_ms: Option<Option<i64>>,
    pub(crate) limits: Vec<(ByteLimit, Option<i64>)>,
}
