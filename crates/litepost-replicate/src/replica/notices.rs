//! Tells the user what a running replica has found, each thing once in a process.

use std::collections::BTreeSet;
use std::sync::{Mutex, OnceLock, PoisonError};

use super::Replication;

/// Shared by all connections of a replica.
#[derive(Debug, Default)]
pub(super) struct NoticeLog {
    reported_notes: Mutex<BTreeSet<String>>,
    /// Takes the replica's name and a note. Without it, notes are logged.
    print: OnceLock<fn(&str, &str)>,
}

impl Replication {
    /// Passes notes to `print` and not to the log, with the replica's name.
    #[doc(hidden)]
    pub fn print_notes(&self, print: fn(&str, &str)) {
        self.runtime.notices.print.get_or_init(|| print);
    }

    /// Reports a note, unless that was done before.
    #[doc(hidden)]
    pub fn note(&self, note: &str) {
        let notices = &self.runtime.notices;
        let is_new = notices.reported_notes.lock().unwrap_or_else(PoisonError::into_inner).insert(note.to_owned());
        if !is_new {
            return;
        }

        if let Some(print) = notices.print.get() {
            print(&self.destination, note);
        } else {
            tracing::warn!(destination = %self.destination, "{note}");
        }
    }
}
