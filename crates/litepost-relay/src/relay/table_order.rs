//! Sends the earlier tables of a `db_dir` first, although each table has a file and lanes of its own.
//!
//! A statement is sent once it is older than the first pending statement of every earlier table. Many pushes share a millisecond, so
//! on a tie the earlier table goes first. The lanes of this relay publish their progress in a [`TableFile`], and those of other
//! relays are read from the file.
//!
//! Invariant: a table waits only for earlier tables, so no two wait for each other.

mod admission;
mod earlier_table;
mod file;
mod gate;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litepost_engine::DestinationConfig;
use litepost_engine::table_gate::{TableGate, TableGateFactory};
use parking_lot::Mutex;

use self::admission::WaitScope;
use self::file::TableFile;
use self::gate::LaneGate;
use super::config::OutboxConfig;

/// The table files of one relay. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct TableFiles(Arc<Mutex<HashMap<PathBuf, Arc<TableFile>>>>);

impl TableFiles {
    /// The shared state of the outbox's file; `None` unless the outbox is in a `db_dir`.
    pub(super) fn of_outbox(&self, outbox: &OutboxConfig) -> Option<Arc<TableFile>> {
        let is_in_db_dir = outbox.may_be_missing;
        is_in_db_dir.then(|| self.file_at(outbox.path()))
    }

    fn file_at(&self, path: &Path) -> Arc<TableFile> {
        let mut files = self.0.lock();
        Arc::clone(files.entry(path.to_owned()).or_insert_with(|| Arc::new(TableFile::new(path))))
    }

    /// Returns a factory for the gates that make the lanes of `file` wait for the earlier tables.
    pub(super) fn gate_factory(&self, file: Arc<TableFile>, is_drain: bool) -> TableGateFactory {
        let files = self.clone();
        Box::new(move |destination: &DestinationConfig, lane| {
            let order = destination.settings.table_order.clone()?;
            // The process that runs a user's `writer_class` orders the tables that are still delivering. The gate then
            // handles only the tables that have finished, which happens only in a drain.
            let scope = match (order.is_kept_by_writer, is_drain) {
                (false, _) => WaitScope::AllTables,
                (true, true) => WaitScope::FinishedTables,
                (true, false) => WaitScope::Nothing,
            };

            let table_index = order.tables.iter().position(|table| *table == file.table)?;
            let file_of = |table| files.file_at(&file.path.with_file_name(format!("{table}.db")));
            let earlier_files = order.tables[..table_index].iter().map(file_of).collect();

            let lane_id = (Arc::clone(&destination.name), lane);
            Some(Arc::new(LaneGate::new(Arc::clone(&file), lane_id, earlier_files, scope, is_drain))
                as Arc<dyn TableGate>)
        })
    }
}
