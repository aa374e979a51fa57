//! Orders the statements of a `db_dir` across its tables, although each table has a file and lanes of its own.
//!
//! A statement is sent once it is older than the first pending statement of every table that it waits for: those that it names, or
//! all earlier ones. Many pushes share a millisecond, so on a tie the earlier table goes first. The lanes of this relay publish their
//! progress in a [`TableFile`], and those of other relays are read from the file.
//!
//! Invariant: a table waits only for an earlier table, or for one whose next statement is older than all of its own next ones. So no
//! two wait for each other, whatever the clock does.

mod admission;
mod earlier_table;
mod file;
mod gate;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litepost_engine::DestinationConfig;
use litepost_engine::table_gate::{TableGate, TableGateFactory, TableOrderRule};
use parking_lot::Mutex;

use self::admission::{OtherTables, WaitScope};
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

    /// Returns a factory for the gates that make the lanes of `file` wait for the other tables.
    pub(super) fn gate_factory(&self, file: Arc<TableFile>, is_drain: bool) -> TableGateFactory {
        let files = self.clone();
        Box::new(move |destination: &DestinationConfig, lane| {
            let order = destination.settings.table_order.clone()?;
            // The process that runs a user's `writer_class` orders the tables that are still delivering. The gate then
            // handles only the tables that have finished, which happens only in a drain.
            let scope = match (order.rule, is_drain) {
                (TableOrderRule::NamedTables(named_tables), _) => WaitScope::NamedTables(named_tables),
                (TableOrderRule::EarlierTables, _) => WaitScope::AllTables,
                (TableOrderRule::KeptByWriter, true) => WaitScope::FinishedTables,
                (TableOrderRule::KeptByWriter, false) => WaitScope::Nothing,
            };

            let table_index = order.tables.iter().position(|table| *table == file.table)?;
            let file_of = |table| files.file_at(&file.path.with_file_name(format!("{table}.db")));
            let other_tables = OtherTables::new(
                (Arc::clone(&destination.name), destination.pipeline.ordering),
                order.tables.iter().map(file_of).collect(),
                table_index,
                scope,
            );

            let lane_id = (Arc::clone(&destination.name), lane);
            Some(Arc::new(LaneGate::new(Arc::clone(&file), lane_id, other_tables, is_drain)) as Arc<dyn TableGate>)
        })
    }
}
