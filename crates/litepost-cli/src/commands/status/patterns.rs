//! The files of `database` patterns in `status`: their totals, and those that need attention or cannot be read.
//!
//! Invariant: the text for people has a bounded length, however many files match. JSON lists them all.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use litepost::StoreError;
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::config::OutboxFile;
use litepost_store::health::{HealthProblem, Severity};

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::places::OutboxSelection;
use crate::places::describe_skipped_file;
use crate::report;
use crate::status_rows::sources::{self, SourceRow};
use crate::status_rows::{OutboxRow, StatusRow};
use crate::store::ReadOnlyStore;

/// The most files that are named in one list.
const MAX_LISTED_FILES: usize = 20;

struct PatternStatus {
    /// `None` for the pattern of `--database`.
    app: Option<String>,
    glob: PathBuf,
    /// Whether its unreadable files count among the sources of a replica.
    is_replica_source: bool,
    skipped_files: Vec<(PathBuf, StoreError)>,
}

impl PatternStatus {
    /// Whether the destination of `row` belongs to this pattern's app. The pattern of `--database` covers all.
    fn covers_row(&self, row: &StatusRow) -> bool {
        self.app.as_ref().is_none_or(|app| *app == row.app)
    }
}

pub(super) struct PatternStatuses {
    patterns: Vec<PatternStatus>,
}

impl PatternStatuses {
    /// Starts a status for each file pattern of `selection`. If `--database` is a pattern, `selection` becomes the list
    /// of its matching files.
    pub(super) fn expand(selection: &mut OutboxSelection) -> Result<Self, CommandError> {
        let new_status = |app: Option<&str>, glob: PathBuf, is_replica_source| PatternStatus {
            app: app.map(str::to_owned),
            glob,
            is_replica_source,
            skipped_files: Vec::new(),
        };

        if let Some(glob) = selection.expand_pattern()? {
            let app = None;
            // No configuration says whether the files are replicated, so unreadable ones count for any replica found.
            let is_replica_source = true;
            return Ok(Self { patterns: vec![new_status(app, glob, is_replica_source)] });
        }

        let apps = selection.config().map_or(&[][..], |config| &config.apps);
        let replicated_apps: Vec<String> =
            apps.iter().filter(|app| !app.replicas().is_empty()).map(|app| app.name.clone()).collect();
        let status_of_app = |(app, glob): (&str, &Path)| {
            let is_replica_source = replicated_apps.iter().any(|name| name == app);
            new_status(Some(app), glob.to_owned(), is_replica_source)
        };
        Ok(Self { patterns: selection.patterns().map(status_of_app).collect() })
    }

    /// Whether `file` matches a pattern, and has no outbox or cannot be read. It is then kept for
    /// [`PatternStatuses::annotate_rows`]. A transient error counts only for a replica's source.
    pub(super) fn skip_if_unreadable(&mut self, file: &ReadOnlyStore, outbox: Option<&OutboxFile>) -> bool {
        let app = outbox.map(|outbox| &outbox.app);
        let Some(pattern) = self.patterns.iter_mut().find(|pattern| pattern.app.as_ref() == app) else { return false };
        let Some(path) = file.location.file() else { return false };

        // SQLite deletes the -wal of an empty file, which its creator may be about to use.
        let is_empty = path.metadata().is_ok_and(|metadata| metadata.len() == 0);
        let error = if is_empty { Some(StoreError::NotMigrated) } else { file.read(|_| Ok(())).err() };
        let Some(error) = error.filter(|error| pattern.is_replica_source || !error.is_transient()) else {
            return false;
        };

        pattern.skipped_files.push((path.to_owned(), error));
        true
    }

    /// Names the problems of each file, and adds the skipped files to their replicas or reports them. True if one cannot be read.
    pub(super) fn annotate_rows(&self, rows: &mut [StatusRow], scope: &HintScope) -> bool {
        for pattern in &self.patterns {
            for outbox in rows.iter_mut().filter(|row| pattern.covers_row(row)).flat_map(|row| &mut row.outboxes) {
                let problems = outbox.status.problems.iter().filter(|problem| problem.severity() > Severity::Notice);
                outbox.problems = problems.map(HealthProblem::kind).collect();

                let wait_notices = outbox.status.problems.iter().filter(|problem| {
                    matches!(
                        problem,
                        HealthProblem::AwaitingTurn { .. } | HealthProblem::Handover { .. } | HealthProblem::NotOpened
                    )
                });
                outbox.notices = wait_notices.map(HealthProblem::kind).collect();
            }

            if pattern.is_replica_source {
                add_skipped_sources(pattern, rows, scope);
            } else {
                let describe_skip = |(path, error): &(PathBuf, StoreError)| describe_skipped_file(path, error, scope);
                for line in
                    truncate_list(pattern.skipped_files.iter().map(describe_skip), &hint!("`litepost doctor`"), scope)
                {
                    report::say(&format!("warning: {line}"));
                }
            }
        }

        let mut errors = self.patterns.iter().flat_map(|pattern| &pattern.skipped_files).map(|(_, error)| error);
        errors.any(|error| !matches!(error, StoreError::NotMigrated | StoreError::Missing { .. }))
    }

    /// The pattern whose files have this destination.
    pub(super) fn pattern_of(&self, row: &StatusRow) -> Option<String> {
        self.patterns.iter().find(|pattern| pattern.covers_row(row)).map(|pattern| pattern.glob.display().to_string())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// The destinations that have several files. A replica's sources are summed up with its progress.
    fn multi_file_rows<'a>(&self, rows: &'a [StatusRow]) -> impl Iterator<Item = &'a StatusRow> {
        rows.iter().filter(|row| self.pattern_of(row).is_some() && row.outboxes.len() > 1 && row.sources.is_empty())
    }

    /// Prints how many files of each destination are in which state.
    pub(super) fn print_totals(&self, rows: &[StatusRow], out: &mut BufferedStdout) -> Result<(), CommandError> {
        for (index, row) in self.multi_file_rows(rows).enumerate() {
            let mut count_by_condition = BTreeMap::<_, usize>::new();
            for outbox in &row.outboxes {
                *count_by_condition.entry(outbox.status.condition).or_default() += 1;
            }

            let counts: Vec<String> =
                count_by_condition.iter().map(|(condition, count)| format!("{count} {}", condition.label())).collect();
            let line =
                format!("{}: {}: {}", row.full_name(), output::count(row.outboxes.len(), "file"), counts.join(", "));
            let separator = if index == 0 { "\n" } else { "" };
            out.line(format_args!("{}{}", separator, harmless(&line)))?;
        }
        Ok(())
    }

    /// Prints the files that have a problem, and then those that wait.
    pub(super) fn print_attention(
        &self,
        rows: &[StatusRow],
        out: &mut BufferedStdout,
        scope: &HintScope,
    ) -> Result<(), CommandError> {
        self.print_files(rows, ["NEEDS ATTENTION", "PROBLEMS"], |outbox| &outbox.problems, out, scope)?;
        self.print_files(rows, ["WAITING", "NOTICES"], |outbox| &outbox.notices, out, scope)
    }

    /// Prints a table of the files for which `problem_kinds` returns any, the most urgent first.
    fn print_files(
        &self,
        rows: &[StatusRow],
        [file_heading, kinds_heading]: [&'static str; 2],
        problem_kinds: fn(&OutboxRow) -> &[&'static str],
        out: &mut BufferedStdout,
        scope: &HintScope,
    ) -> Result<(), CommandError> {
        let all_files = self.multi_file_rows(rows).flat_map(|row| row.outboxes.iter().map(move |outbox| (row, outbox)));
        let mut affected_files: Vec<(&StatusRow, &OutboxRow)> =
            all_files.filter(|(_, outbox)| !problem_kinds(outbox).is_empty()).collect();
        affected_files.sort_by_key(|(_, outbox)| {
            let severity = outbox.status.problems.iter().map(HealthProblem::severity).max();
            std::cmp::Reverse((severity, outbox.status.oldest_age_ms))
        });

        let mut table = output::table([file_heading, "DESTINATION", "PENDING", "OLDEST", kinds_heading]);
        for (row, outbox) in affected_files.iter().take(MAX_LISTED_FILES) {
            table.add_row([
                harmless(&outbox.database),
                harmless(&row.full_name()),
                outbox.pending.to_string(),
                outbox.status.oldest_age_ms.map_or_else(|| "-".into(), output::age),
                problem_kinds(outbox).join(", ").replace('_', " "),
            ]);
        }

        if !affected_files.is_empty() {
            out.line(format_args!("\n{}", output::trimmed(&table)))?;
        }
        match affected_files.len().checked_sub(MAX_LISTED_FILES) {
            Some(unlisted_count @ 1..) => out.line(describe_remainder(unlisted_count, &json_status_command(), scope)),
            _ => Ok(()),
        }
    }
}

pub(super) fn json_status_command() -> Hint {
    hint!("`litepost status --json`")
}

fn describe_remainder(count: usize, full_list_command: &Hint, scope: &HintScope) -> String {
    hint!("and {count} more; see {full_list_command}").render(scope)
}

/// The first few of `lines`, followed by a line that counts the others and refers to `full_list_command`.
pub(super) fn truncate_list(
    lines: impl Iterator<Item = String>,
    full_list_command: &Hint,
    scope: &HintScope,
) -> Vec<String> {
    let mut lines: Vec<String> = lines.collect();
    let unlisted_count = lines.drain(lines.len().min(MAX_LISTED_FILES)..).count();
    lines.extend((unlisted_count > 0).then(|| describe_remainder(unlisted_count, full_list_command, scope)));
    lines
}

/// Adds the skipped files to the pattern's replicas, or reports them if none has started.
fn add_skipped_sources(pattern: &PatternStatus, rows: &mut [StatusRow], scope: &HintScope) {
    let skipped_sources: Vec<SourceRow> =
        pattern.skipped_files.iter().map(|(path, error)| SourceRow::from_read_error(path, error)).collect();
    if skipped_sources.is_empty() {
        return;
    }

    let mut replica_rows = rows.iter_mut().filter(|row| !row.sources.is_empty() && pattern.covers_row(row)).peekable();
    if replica_rows.peek().is_none() {
        report::say(&format!("warning: skipping {}", sources::describe_totals(&skipped_sources)));
        for finding in sources::grouped_findings(&skipped_sources, scope) {
            report::say(&harmless(&finding.render(scope).to_string()));
        }
    }

    for row in replica_rows {
        row.sources.extend_from_slice(&skipped_sources);
        // Recomputes the row's findings.
        row.describe(scope);
    }
}
