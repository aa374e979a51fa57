//! Runs a command's work in each of several outboxes, and reports what was done in which.
//!
//! Invariants: a failure ends only the work that depends on it; no file is left out of the report.

use std::collections::BTreeSet;
use std::path::Path;

use litepost_core::HintScope;
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use serde_json::{Value, json};

use crate::failure::CommandError;
use crate::output::{self, harmless};
use crate::places::{OutboxSelection, SelectedOutbox};
use crate::report;

/// Why the work was not done in a file.
pub(crate) enum NotDone {
    /// There is nothing to do in this file. The error becomes the command's if that is true of every file.
    Skipped(CommandError),
    /// The later tables of a `db_dir` are not attempted, but other tenants and apps are.
    Failed(CommandError),
    /// Every file would fail in this way, so no other is attempted.
    FailsEverywhere(CommandError),
    /// A signal has asked the command to stop before this file.
    Interrupted,
}

impl<E: Into<CommandError>> From<E> for NotDone {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// The states of a file, in the order in which they are reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileState {
    Done,
    Skipped,
    Failed,
    NotAttempted,
    Unreadable,
}

impl FileState {
    const ALL: [Self; 5] = [Self::Done, Self::Skipped, Self::Failed, Self::NotAttempted, Self::Unreadable];

    /// Its name in JSON, and in text.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Done => ("done", "succeeded"),
            Self::Skipped => ("skipped", "nothing to do"),
            Self::Failed => ("failed", "failed"),
            Self::NotAttempted => ("not_attempted", "not attempted"),
            Self::Unreadable => ("unreadable", "unreadable"),
        }
    }
}

struct FileResult {
    location: OutboxLocation,
    state: FileState,
    error: Option<CommandError>,
}

/// What a command has done in each file.
#[must_use = "`finish` reports the failures"]
pub(crate) struct FileResults {
    files: Vec<FileResult>,
    has_partial_work: bool,
    hint: &'static str,
    scope: HintScope,
}

/// Runs `work` in each of `outboxes`, in their order.
pub(crate) fn run<'a>(
    selection: &OutboxSelection,
    outboxes: &[&'a SelectedOutbox],
    mut work: impl FnMut(&'a SelectedOutbox) -> Result<(), NotDone>,
) -> FileResults {
    let mut files = Vec::new();
    let mut stopped_folders: BTreeSet<Option<&Path>> = BTreeSet::new();
    let mut is_stopped = false;

    for &outbox in outboxes {
        let folder = outbox.location.file().and_then(Path::parent);
        let is_attempted = !(is_stopped || outbox.is_table() && stopped_folders.contains(&folder));
        let (state, error) = match is_attempted.then(|| work(outbox)) {
            None => (FileState::NotAttempted, None),
            Some(Err(NotDone::Interrupted)) => {
                is_stopped = true;
                (FileState::NotAttempted, None)
            }
            Some(Ok(())) => (FileState::Done, None),
            Some(Err(NotDone::Skipped(error))) => (FileState::Skipped, Some(error)),
            Some(Err(NotDone::Failed(error))) => {
                stopped_folders.extend(outbox.is_table().then_some(folder));
                (FileState::Failed, Some(error))
            }
            Some(Err(NotDone::FailsEverywhere(error))) => {
                is_stopped = true;
                (FileState::Failed, Some(error))
            }
        };
        files.push(FileResult { location: outbox.location.clone(), state, error });
    }

    files.extend(selection.unreadable_beside(outboxes).into_iter().map(|file| FileResult {
        location: OutboxLocation::File(file.path.clone()),
        // After `migrate` such a file is delivered from, so it must not seem to be covered.
        state: if matches!(file.error, StoreError::SchemaOlder { .. }) {
            FileState::Failed
        } else {
            FileState::Unreadable
        },
        error: Some(CommandError::user(file.error.to_string(), file.error.hint())),
    }));
    FileResults {
        files,
        has_partial_work: false,
        hint: "resolve any error above, then run this command again",
        scope: selection.scope.clone(),
    }
}

impl FileResults {
    /// Tells whether anything was changed, which can be true of a file that has then failed.
    pub(crate) fn with_partial_work(self, has_partial_work: bool) -> Self {
        Self { has_partial_work, ..self }
    }

    /// Counts a file that cannot be read as a failure.
    pub(crate) fn failing_unreadable(mut self) -> Self {
        for file in self.files.iter_mut().filter(|file| file.state == FileState::Unreadable) {
            file.state = FileState::Failed;
        }
        self
    }

    /// Adds the results of further files.
    pub(crate) fn followed_by(mut self, later: Self) -> Self {
        for file in later.files {
            if self.files.iter().all(|known| known.location != file.location) {
                self.files.push(file);
            }
        }
        self
    }

    /// Replaces the advice to repeat the command after some files have failed.
    pub(crate) fn with_hint(self, hint: &'static str) -> Self {
        Self { hint, ..self }
    }

    /// Whether every file was attempted, and none has failed.
    pub(crate) fn is_complete(&self) -> bool {
        self.count(FileState::Failed) + self.count(FileState::NotAttempted) == 0
    }

    /// The names of the files in which there was nothing to do.
    pub(crate) fn skipped_files(&self) -> Vec<String> {
        self.names_of(FileState::Skipped)
    }

    /// What follows a total that does not cover every file, as in ` in 2 of 3 files`.
    pub(crate) fn extent(&self) -> String {
        let file_count = self.files.len() - self.count(FileState::Skipped);
        let done_count = self.count(FileState::Done);
        if done_count == file_count || self.files.len() == 1 {
            String::new()
        } else {
            format!(" in {done_count} of {}", output::count(file_count, "file"))
        }
    }

    /// Adds the field `files` to a command's JSON object, unless the command has reached every file.
    pub(crate) fn add_to(&self, mut document: Value) -> Value {
        if !self.is_complete() || self.count(FileState::Unreadable) > 0 {
            let describe = |file: &FileResult| {
                let (state, _) = file.state.names();
                let error = file.error.as_ref().map(CommandError::message);
                json!({ "database": file.location.to_string(), "state": state, "error": error })
            };
            document["files"] = self.files.iter().map(describe).collect();
        }
        document
    }

    /// Prints the command's result with `print`, unless an error says all, and then reports each failure.
    pub(crate) fn finish(self, print: impl FnOnce(&Self) -> Result<(), CommandError>) -> Result<(), CommandError> {
        let is_only_failure = self.files.len() == 1 && !self.is_complete() && !self.has_partial_work;
        if is_only_failure || self.is_all_skipped() {
            return self.into_result();
        }

        let print_result = print(&self);
        if self.is_complete() {
            return print_result;
        }
        if self.files.len() == 1 {
            return self.into_result();
        }

        let summary = self.summary();
        let mut is_unexpected = false;
        for file in self.files.into_iter().filter(|file| file.state == FileState::Failed) {
            let Some(error) = file.error else { continue };
            is_unexpected |= error.exit_code() == CommandError::UNEXPECTED;
            report::failure(&error.about(&file.location), &self.scope);
        }
        let hint = self.hint;
        Err(if is_unexpected { CommandError::unexpected(summary, hint) } else { CommandError::user(summary, hint) })
    }

    /// The first failure, or the reason why every file was skipped. Prints nothing.
    pub(crate) fn into_result(self) -> Result<(), CommandError> {
        let state = if self.is_all_skipped() { FileState::Skipped } else { FileState::Failed };
        let first_error = self.files.into_iter().find(|file| file.state == state).and_then(|file| file.error);
        first_error.map_or(Ok(()), Err)
    }

    fn is_all_skipped(&self) -> bool {
        let skipped_count = self.count(FileState::Skipped);
        skipped_count > 0 && skipped_count + self.count(FileState::Unreadable) == self.files.len()
    }

    /// The names of the files, on one line for each state.
    fn summary(&self) -> String {
        let mut lines = vec!["the command was not completed in every file".to_owned()];
        for state in FileState::ALL.into_iter().filter(|state| self.count(*state) > 0) {
            let (_, label) = state.names();
            lines.push(format!("  {label}: {}", self.names_of(state).join(", ")));
        }
        lines.join("\n")
    }

    fn names_of(&self, state: FileState) -> Vec<String> {
        let files = self.files.iter().filter(|file| file.state == state);
        files.map(|file| harmless(&file.location.to_string())).collect()
    }

    fn count(&self, state: FileState) -> usize {
        self.files.iter().filter(|file| file.state == state).count()
    }
}
