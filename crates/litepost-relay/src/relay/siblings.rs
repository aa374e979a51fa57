//! Gives a new file of a pattern or a `db_dir` the pauses that were set for all files, before its first lease.
//!
//! Invariant: a pause that is set later finds this file itself, because the file has its tables by now.

use std::sync::Arc;

use litepost_engine::settings::SiblingFiles;
use litepost_store::StoreError;
use litepost_store::operations::{
    AuditAttribution, Operation, OperationScope, Operator, PauseExtent, PauseRecord, SharedPauses, read_shared_pauses,
};
use parking_lot::Mutex;

use crate::stores::OutboxLocation;

/// One file without a shared pause would suffice, but it may have been restored from a backup.
const CONFIRMING_FILES: usize = 3;

/// The files of one app. They are searched for one new file at a time, so that at the first start of a large pattern
/// only the first few searches read every file.
pub(crate) type AppFiles = Arc<Mutex<Vec<OutboxLocation>>>;

pub(crate) struct Siblings {
    pub(crate) own: OutboxLocation,
    pub(crate) all: AppFiles,
}

impl std::fmt::Debug for Siblings {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Siblings").field("own", &self.own).finish_non_exhaustive()
    }
}

impl SiblingFiles for Siblings {
    fn inherit_pauses(&self, destination: &str) -> Result<(), StoreError> {
        let mut inherited_pauses = Vec::new();
        for pause in self.find_shared_pauses(destination) {
            if self.open_operator(&pause)?.inherit_pause(&pause)? {
                inherited_pauses.push(pause);
            }
        }
        if inherited_pauses.is_empty() {
            return Ok(());
        }

        // A `resume` may have passed this file between the search and the copy.
        let current_pauses = self.find_shared_pauses(destination);
        for pause in inherited_pauses.iter().filter(|pause| !includes(&current_pauses, pause)) {
            let scope = match pause.kind.as_str() {
                "topic" => OperationScope::Topic(pause.name.clone()),
                "key" => OperationScope::Key(pause.name.clone()),
                _ => OperationScope::Destination,
            };
            let resume = Operation::Resume { destination: destination.into(), scope, extent: PauseExtent::AllFiles };
            // If this fails, the pause stays, and `litepost status` shows it.
            let _ = self.open_operator(pause)?.run(&resume, drop);
        }
        Ok(())
    }
}

impl Siblings {
    /// The shared pauses that are in force in any other file that can be read.
    fn find_shared_pauses(&self, destination: &str) -> Vec<PauseRecord> {
        let mut pauses = Vec::new();
        let mut confirming_count = 0;
        let mut has_found_mark = false;

        let mut files = self.all.lock();
        for index in 0..files.len() {
            let file = &files[index];
            // SQLite deletes the -wal of an empty file, which its creator may be about to use.
            let has_content = || file.file().is_some_and(|path| path.metadata().is_ok_and(|file| file.len() > 0));
            if *file == self.own || !has_content() {
                continue;
            }

            match file.store().read(|snapshot| read_shared_pauses(snapshot, destination)) {
                Ok(SharedPauses::Some(mut found_pauses)) => {
                    has_found_mark = true;
                    found_pauses.retain(|pause| !includes(&pauses, pause));
                    pauses.extend(found_pauses);
                }
                Ok(SharedPauses::None) if !has_found_mark => {
                    // The next search begins with the files that have an answer.
                    files.swap(confirming_count, index);
                    confirming_count += 1;
                    if confirming_count == CONFIRMING_FILES {
                        break;
                    }
                }
                Ok(SharedPauses::None | SharedPauses::Unknown) | Err(_) => {}
            }
        }
        pauses
    }

    fn open_operator(&self, pause: &PauseRecord) -> Result<Operator, StoreError> {
        Operator::open(
            &*self.own.store(),
            AuditAttribution { actor: pause.actor.clone(), reason: pause.reason.clone() },
        )
    }
}

fn includes(pauses: &[PauseRecord], pause: &PauseRecord) -> bool {
    pauses.iter().any(|other| other.kind == pause.kind && other.name == pause.name)
}
