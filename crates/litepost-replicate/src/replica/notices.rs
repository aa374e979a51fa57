//! Tells the user what a running replica has found, each thing once in a process.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use parking_lot::Mutex;
use rusqlite::Connection;

use super::Replication;
use crate::Error;
use crate::destination::{ReplicaTarget, TargetPlan, TimeNotes};

/// Shared by all connections of a replica.
#[derive(Debug, Default)]
pub(super) struct NoticeLog {
    reported_notes: Mutex<BTreeSet<String>>,
    /// Takes the replica's name and a note. Without it, notes are logged.
    print: OnceLock<fn(&str, &str)>,
    /// The same for warnings.
    print_warning: OnceLock<fn(&str, &str)>,
}

impl Replication {
    /// Names the units of the numbers that become times in `copied_tables`, and warns of any unit that seems wrong.
    /// `target` must have a plan.
    pub(super) fn report_time_units(
        &self,
        source: &Connection,
        target: &mut dyn ReplicaTarget,
        copied_tables: &BTreeSet<String>,
    ) -> Result<(), Error> {
        let TimeNotes { units, warnings } = target.check_times(source, copied_tables)?;
        for note in &units {
            self.note(note);
        }
        self.warn(&warnings);
        Ok(())
    }

    pub(super) fn warn(&self, warnings: &[String]) {
        for warning in warnings {
            self.report_once(warning, self.runtime.notices.print_warning.get().copied());
        }
    }

    /// Says that a unit comes too late, if a table that was cut over has numbers that became times. The target does not
    /// record units, so nothing shows whether today's is the one that it was filled with.
    pub(super) fn cut_over_times_note(
        source: &Connection,
        target: &mut dyn ReplicaTarget,
        plan: &TargetPlan,
    ) -> Result<Option<String>, Error> {
        let cut_over_tables: BTreeSet<String> = plan.cut_over.iter().cloned().collect();
        let has_times = !cut_over_tables.is_empty() && !target.check_times(source, &cut_over_tables)?.units.is_empty();

        let note = "after the cutover, a new unit does not change the times that the target has already, so compare the \
            examples with them; correct wrong ones there from the source's values, or replicate with the right --type and \
            then run --repair --overwrite, which discards the application's writes to all tables";
        Ok(has_times.then(|| note.to_owned()))
    }

    /// Passes notes to `print` and not to the log, with the replica's name.
    pub fn print_notes(&self, print: fn(&str, &str)) {
        self.runtime.notices.print.get_or_init(|| print);
    }

    /// As [`Replication::print_notes`], for warnings.
    pub fn print_warnings(&self, print: fn(&str, &str)) {
        self.runtime.notices.print_warning.get_or_init(|| print);
    }

    /// Reports a note, unless that was done before.
    pub fn note(&self, note: &str) {
        self.report_once(note, self.runtime.notices.print.get().copied());
    }

    fn report_once(&self, note: &str, print: Option<fn(&str, &str)>) {
        let notices = &self.runtime.notices;
        let is_new = notices.reported_notes.lock().insert(note.to_owned());
        if !is_new {
            return;
        }

        if let Some(print) = print {
            print(&self.destination, note);
        } else {
            tracing::warn!(destination = %self.destination, "{note}");
        }
    }
}
