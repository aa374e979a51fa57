//! The files of `database` patterns in `status`: their totals, and those that need attention or cannot be read.
//!
//! Invariant: the text for people has a bounded length, however many files match. JSON lists them all.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use litepost::StoreError;
use litepost_relay::config::OutboxFile;
use litepost_store::health::{HealthProblem, Severity};

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::places::OutboxSelection;
use crate::report;
use crate::status_rows::sources::{self, SourceRow};
use crate::status_rows::{OutboxRow, StatusRow};
use crate::store::ReadOnlyStore;

/// The most files that are named in one list.
const FILES_MAX: usize = 20;

struct PatternStatus {
    /// `None` for the pattern of `--database`.
    app: Option<String>,
    text: PathBuf,
    /// Whether its unreadable files count among the sources of a replica.
    has_sources: bool,
    unread: Vec<(PathBuf, StoreError)>,
}

impl PatternStatus {
    fn has(&self, row: &StatusRow) -> bool {
        self.app.as_ref().is_none_or(|app| *app == row.app)
    }
}

pub(super) struct PatternStatuses(Vec<PatternStatus>);

impl PatternStatuses {
    /// Finds the patterns of `place`, and expands one that was given as `--database`.
    pub(super) fn expand(place: &mut OutboxSelection) -> Result<Self, CommandError> {
        let pattern = |app: Option<&str>, text: PathBuf, has_sources| PatternStatus {
            app: app.map(str::to_owned),
            text,
            has_sources,
            unread: Vec::new(),
        };
        if let (Some(files), OutboxSelection::Database(given)) = (place.matches()?, &*place) {
            let given = pattern(None, given.name().to_owned(), true);
            *place = OutboxSelection::Folder(files, Vec::new());
            return Ok(Self(vec![given]));
        }
        let apps = if let OutboxSelection::Config(config) = place { &config.apps[..] } else { &[] };
        let replicated: Vec<String> =
            apps.iter().filter(|app| !app.replicas().is_empty()).map(|app| app.name.clone()).collect();
        let of_app =
            |(app, text): (&str, &Path)| pattern(Some(app), text.to_owned(), replicated.iter().any(|name| name == app));
        Ok(Self(place.patterns().map(of_app).collect()))
    }

    /// Whether `file` is a match that has no outbox or cannot be read. It is then kept for [`PatternStatuses::add_to`].
    pub(super) fn skips(&mut self, file: &ReadOnlyStore, outbox: Option<&OutboxFile>) -> bool {
        let app = outbox.map(|outbox| &outbox.app);
        let Some(pattern) = self.0.iter_mut().find(|pattern| pattern.app.as_ref() == app) else { return false };
        // SQLite deletes the -wal of an empty file, which its creator may be about to use.
        let is_empty = file.location.name().metadata().is_ok_and(|found| found.len() == 0);
        let error = if is_empty { Some(StoreError::NotMigrated) } else { file.read(|_| Ok(())).err() };
        let Some(error) = error.filter(|error| pattern.has_sources || !error.is_transient()) else { return false };
        pattern.unread.push((file.location.name().to_owned(), error));
        true
    }

    /// Names the problems of each file, and adds the skipped files to their replicas or reports them. True if one cannot be read.
    pub(super) fn add_to(&self, rows: &mut [StatusRow]) -> bool {
        for pattern in &self.0 {
            for outbox in rows.iter_mut().filter(|row| pattern.has(row)).flat_map(|row| &mut row.outboxes) {
                let problems = outbox.status.problems.iter().filter(|problem| problem.severity() > Severity::Notice);
                outbox.problems = problems.map(HealthProblem::kind).collect();

                let waits = outbox.status.problems.iter().filter(|problem| {
                    matches!(problem, HealthProblem::AwaitingTurn { .. } | HealthProblem::Handover { .. })
                });
                outbox.notices = waits.map(HealthProblem::kind).collect();
            }
            if pattern.has_sources {
                add_sources(pattern, rows);
            } else {
                let line = |(path, error): &(PathBuf, StoreError)| format!("skipping {}: {error}", path.display());
                for line in bounded(pattern.unread.iter().map(line), "`litepost doctor`") {
                    report::say(&format!("warning: {line}"));
                }
            }
        }
        let mut errors = self.0.iter().flat_map(|pattern| &pattern.unread).map(|(_, error)| error);
        errors.any(|error| !matches!(error, StoreError::NotMigrated | StoreError::Missing { .. }))
    }

    /// The pattern whose files have this destination.
    pub(super) fn of(&self, row: &StatusRow) -> Option<String> {
        self.0.iter().find(|pattern| pattern.has(row)).map(|pattern| pattern.text.display().to_string())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The destinations that have several files. A replica's sources are summed up with its progress.
    fn spread<'a>(&self, rows: &'a [StatusRow]) -> impl Iterator<Item = &'a StatusRow> {
        rows.iter().filter(|row| self.of(row).is_some() && row.outboxes.len() > 1 && row.sources.is_empty())
    }

    /// Prints how many files of each destination are in which state.
    pub(super) fn print_totals(&self, rows: &[StatusRow], out: &mut BufferedStdout) -> Result<(), CommandError> {
        for (at, row) in self.spread(rows).enumerate() {
            let mut counts = BTreeMap::<_, usize>::new();
            row.outboxes.iter().for_each(|outbox| *counts.entry(outbox.status.condition).or_default() += 1);
            let counts: Vec<String> =
                counts.iter().map(|(state, files)| format!("{files} {}", state.label())).collect();
            let line =
                format!("{}: {}: {}", row.full_name(), output::count(row.outboxes.len(), "file"), counts.join(", "));
            out.line(format_args!("{}{}", if at == 0 { "\n" } else { "" }, harmless(&line)))?;
        }
        Ok(())
    }

    /// Prints the files that have a problem, and then those that wait.
    pub(super) fn print_attention(&self, rows: &[StatusRow], out: &mut BufferedStdout) -> Result<(), CommandError> {
        self.print_files(rows, ["NEEDS ATTENTION", "PROBLEMS"], |outbox| &outbox.problems, out)?;
        self.print_files(rows, ["WAITING", "NOTICES"], |outbox| &outbox.notices, out)
    }

    /// Prints the files that have `kinds` of problems, the most urgent first.
    fn print_files(
        &self,
        rows: &[StatusRow],
        [file_heading, kinds_heading]: [&'static str; 2],
        kinds: fn(&OutboxRow) -> &[&'static str],
        out: &mut BufferedStdout,
    ) -> Result<(), CommandError> {
        let all = self.spread(rows).flat_map(|row| row.outboxes.iter().map(move |outbox| (row, outbox)));
        let mut troubled: Vec<(&StatusRow, &OutboxRow)> = all.filter(|(_, outbox)| !kinds(outbox).is_empty()).collect();
        troubled.sort_by_key(|(_, outbox)| {
            let severity = outbox.status.problems.iter().map(HealthProblem::severity).max();
            std::cmp::Reverse((severity, outbox.status.oldest_age_ms))
        });
        let mut table = output::table([file_heading, "DESTINATION", "PENDING", "OLDEST", kinds_heading]);
        for (row, outbox) in troubled.iter().take(FILES_MAX) {
            table.add_row([
                harmless(&outbox.database),
                harmless(&row.full_name()),
                outbox.pending.to_string(),
                outbox.status.oldest_age_ms.map_or_else(|| "-".into(), output::age),
                kinds(outbox).join(", ").replace('_', " "),
            ]);
        }
        if !troubled.is_empty() {
            out.line(format_args!("\n{}", output::trimmed(&table)))?;
        }
        match troubled.len().checked_sub(FILES_MAX) {
            Some(others @ 1..) => out.line(more(others, JSON)),
            _ => Ok(()),
        }
    }
}

pub(super) const JSON: &str = "`litepost status --json`";

fn more(count: usize, see: &str) -> String {
    crate::hints::complete(&format!("and {count} more; see {see}"))
}

/// The first of `lines`, and the number of the others.
pub(super) fn bounded(lines: impl Iterator<Item = String>, see: &str) -> Vec<String> {
    let mut lines: Vec<String> = lines.collect();
    let others = lines.drain(lines.len().min(FILES_MAX)..).count();
    lines.extend((others > 0).then(|| more(others, see)));
    lines
}

/// Adds the skipped files to the pattern's replicas, or reports them if none has started.
fn add_sources(pattern: &PatternStatus, rows: &mut [StatusRow]) {
    let files: Vec<SourceRow> = pattern.unread.iter().map(|(path, error)| SourceRow::unread(path, error)).collect();
    if files.is_empty() {
        return;
    }
    let mut replicas = rows.iter_mut().filter(|row| !row.sources.is_empty() && pattern.has(row)).peekable();
    if replicas.peek().is_none() {
        report::say(&format!("warning: skipping {}", sources::totals(&files)));
        for finding in sources::findings(&files) {
            report::say(&harmless(&finding.to_string()));
        }
    }
    for row in replicas {
        row.sources.extend_from_slice(&files);
        row.describe();
    }
}
