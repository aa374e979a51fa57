//! Shows how far the copy is: a bar on a terminal, and a line every few seconds elsewhere.
//!
//! It reads what the replica has recorded in the source, so it is also right while another process does the work.

mod pattern;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use litepost::connection::{self, AccessMode};
use litepost::platform::{FileId, file_id};
use litepost_relay::config::ConfiguredReplica;
use litepost_relay::replica::ReplicaProgress;
use rusqlite::Connection;

use self::pattern::PatternProgress;
use crate::{clock, output, report};

/// Between two reads of the progress: during a copy, and afterwards.
const COPYING_POLL_INTERVAL: Duration = Duration::from_millis(200);
const FOLLOWING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Between two lines about the same copy.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

const BAR_TEMPLATE: &str = "{prefix} [{wide_bar}] {human_pos}/{human_len} rows, {msg}, {eta} left";

pub(super) struct ProgressReporter {
    replicas: Vec<WatchedReplica>,
    patterns: Vec<PatternProgress>,
    style: ProgressOutput,
}

#[derive(Clone)]
enum ProgressOutput {
    Bars(MultiProgress),
    Lines,
    Json,
}

struct WatchedReplica {
    name: Arc<str>,
    database: PathBuf,
    connection: Option<SourceConnection>,
    /// Whether it was copying at the last report, and when that was.
    last_report: Option<(bool, Instant)>,
    bar: Option<ProgressBar>,
}

impl ProgressReporter {
    pub(super) fn new(replicas: &[ConfiguredReplica], prints_json: bool) -> Self {
        let watch = |replica: &ConfiguredReplica| WatchedReplica {
            name: Arc::clone(&replica.name),
            database: replica.database.clone(),
            connection: None,
            last_report: None,
            bar: None,
        };
        let style = match (prints_json, std::io::stderr().is_terminal()) {
            (true, _) => ProgressOutput::Json,
            (false, true) => ProgressOutput::Bars(MultiProgress::new()),
            (false, false) => ProgressOutput::Lines,
        };

        let (patterns, files): (Vec<_>, Vec<_>) = replicas.iter().partition(|replica| replica.is_pattern());
        Self {
            replicas: files.into_iter().map(watch).collect(),
            patterns: patterns.into_iter().filter_map(PatternProgress::new).collect(),
            style,
        }
    }

    /// Reports until `--remove` has removed every replica.
    pub(super) async fn report_until_removed(&mut self) {
        while !self.replicas.is_empty() || !self.patterns.is_empty() {
            // Each pattern moves to a blocking thread, which hands it back.
            for pattern in std::mem::take(&mut self.patterns) {
                let style = self.style.clone();
                if let Ok(pattern) = tokio::task::spawn_blocking(move || pattern.report(&style)).await {
                    self.patterns.push(pattern);
                }
            }

            // Backwards, so that a removal shifts none of the remaining indexes.
            for index in (0..self.replicas.len()).rev() {
                let replica = &mut self.replicas[index];
                let database = replica.database.clone();
                let cached_connection = replica.connection.take();
                let read_task = tokio::task::spawn_blocking(move || read_progress(&database, cached_connection));
                // The relay reports a source that is missing or cannot be read.
                let Ok(Some((progress_list, connection))) = read_task.await else { continue };
                replica.connection = Some(connection);

                if let Some(progress) = progress_list.iter().find(|progress| progress.destination == *replica.name) {
                    replica.report(progress, &self.style);
                } else {
                    let name = Arc::clone(&self.replicas.remove(index).name);
                    report::say(&format!("{name}: the replica was removed"));
                }
            }

            let is_copying =
                self.replicas.iter().any(|replica| replica.last_report.is_none_or(|(is_copying, _)| is_copying));
            tokio::time::sleep(if is_copying { COPYING_POLL_INTERVAL } else { FOLLOWING_POLL_INTERVAL }).await;
        }
    }
}

/// A connection and its file. It is kept, because a new one would parse the whole schema.
type SourceConnection = (FileId, Connection);

/// Reads the progress of the file's replicas, and returns the connection for reuse; `None` on any error. The cached
/// connection is not used if the file was replaced.
fn read_progress(
    database: &Path,
    cached_connection: Option<SourceConnection>,
) -> Option<(Vec<ReplicaProgress>, SourceConnection)> {
    let current_file_id = file_id(database).ok()?;
    let connection = match cached_connection {
        Some((cached_file_id, connection)) if cached_file_id == current_file_id => connection,
        _ => connection::open(database, AccessMode::ReadOnly).ok()?,
    };

    let progress_list = litepost_replicate::progress(&connection).ok()?;
    Some((progress_list, (current_file_id, connection)))
}

impl WatchedReplica {
    /// Updates the bar, or prints a line when a copy starts or ends, and at intervals in between.
    fn report(&mut self, progress: &ReplicaProgress, style: &ProgressOutput) {
        // The rows have not been counted yet.
        if progress.copying && progress.rows_total == 0 {
            return;
        }

        let tables_text = format!("{} of {}", progress.tables_copied, output::count(progress.tables, "table"));
        let is_line_due = self.last_report.is_none_or(|(was_copying, reported_at)| {
            was_copying != progress.copying || (was_copying && reported_at.elapsed() >= LINE_INTERVAL)
        });
        if is_line_due {
            self.last_report = Some((progress.copying, clock::start()));
        }

        match style {
            ProgressOutput::Bars(bars) if progress.copying => {
                // Each setter may draw, so the first frame must be complete already.
                let add_bar =
                    || bars.add(new_progress_bar(&self.name, progress.rows_total).with_message(tables_text.clone()));
                let bar = self.bar.get_or_insert_with(add_bar);
                bar.set_length(progress.rows_total);
                bar.set_message(tables_text);
                bar.set_position(progress.rows_copied);
            }
            _ if !is_line_due => {}
            // Replication continues if nobody reads the output.
            ProgressOutput::Json => drop(output::json(progress)),
            _ if progress.copying => report::say(&format!(
                "{}: copying: {} of {} rows, {tables_text}",
                self.name, progress.rows_copied, progress.rows_total
            )),
            _ => {
                self.clear_bar();
                report::say(&format!("{}: the copy is complete; following changes", self.name));
            }
        }
    }

    fn clear_bar(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

impl Drop for WatchedReplica {
    fn drop(&mut self) {
        self.clear_bar();
    }
}

fn new_progress_bar(name: &str, rows: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(BAR_TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(rows).with_style(style.progress_chars("=> ")).with_prefix(name.to_owned())
}
