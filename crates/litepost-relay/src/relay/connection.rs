//! The relay's writing connection to a SQLite outbox. It checks a closed file for work, and then serves the file's turn.
//!
//! Invariant: it is used for another turn only while the file and its schema are those that it was opened with.

use std::path::Path;
use std::sync::Arc;

use litepost::StoreError;
use litepost::incarnation::mark_of;
use litepost::lanes::LaneStore;

use super::replaced::OpenFile;

/// Identifies a file and its schema.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct SchemaMark {
    file_mark: Option<String>,
    pub(super) version: i64,
    layout_checksum: i64,
}

pub(super) struct FileConnection {
    pub(super) store: LaneStore,
    /// As it was when the connection was opened.
    pub(super) schema: SchemaMark,
    /// Whether that schema has sqloutbox's queue.
    pub(super) has_sqloutbox: bool,
    /// Last, because it must outlive the connections.
    pub(super) file: Arc<OpenFile>,
}

impl FileConnection {
    /// Connects, and records the identity of the file and its schema, so that a later change can be noticed. Blocks.
    pub(super) fn open(path: &Path) -> Result<Self, StoreError> {
        let file = Arc::new(OpenFile::new(path));
        let file_mark = mark_of(path);

        let store = LaneStore::open(path)?;
        file.record_wal_ids();
        // A conflict is another process that uses the file with a different -wal and -shm.
        let conflict_watch = store.watch_wal_sharing(path);
        file.set_conflict_watch(conflict_watch);

        let (version, layout_checksum) = store.schema_mark()?;
        // The file may also hold a queue of the sqloutbox library, which the relay imports.
        let has_sqloutbox = store.has_sqloutbox()?;
        Ok(Self { store, schema: SchemaMark { file_mark, version, layout_checksum }, has_sqloutbox, file })
    }

    /// Whether it is as good as a new connection: no process uses a different -wal, the schema is unchanged, and the
    /// log's positions have not restarted. The caller has checked that the file was not replaced. Blocks.
    pub(super) fn is_reusable(&self) -> bool {
        let schema_at_open = (self.schema.version, self.schema.layout_checksum);
        !self.file.has_wal_conflict()
            && self.store.schema_mark().is_ok_and(|current_schema| current_schema == schema_at_open)
            && self.store.require_continuous().is_ok()
    }
}

impl Drop for FileConnection {
    fn drop(&mut self) {
        // Closing checkpoints the WAL, unless a conflict is known.
        if !self.file.has_wal_conflict() {
            self.file.clear_wal_if_vacant();
        }
    }
}
