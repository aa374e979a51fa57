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
const COPYING_POLL: Duration = Duration::from_millis(200);
const FOLLOWING_POLL: Duration = Duration::from_secs(1);
/// Between two lines about the same copy.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

const BAR: &str = "{prefix} [{wide_bar}] {human_pos}/{human_len} rows, {msg}, {eta} left";

pub(super) struct ProgressReporter {
    watched: Vec<WatchedReplica>,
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
    open: Option<SourceConnection>,
    /// Whether it was copying at the last report, and when that was.
    reported: Option<(bool, Instant)>,
    bar: Option<ProgressBar>,
}

impl ProgressReporter {
    pub(super) fn new(replicas: &[ConfiguredReplica], json: bool) -> Self {
        let watch = |replica: &ConfiguredReplica| WatchedReplica {
            name: Arc::clone(&replica.name),
            database: replica.database.clone(),
            open: None,
            reported: None,
            bar: None,
        };
        let style = match (json, std::io::stderr().is_terminal()) {
            (true, _) => ProgressOutput::Json,
            (false, true) => ProgressOutput::Bars(MultiProgress::new()),
            (false, false) => ProgressOutput::Lines,
        };
        let (patterns, files): (Vec<_>, Vec<_>) = replicas.iter().partition(|replica| replica.is_pattern());
        Self {
            watched: files.into_iter().map(watch).collect(),
            patterns: patterns.into_iter().filter_map(PatternProgress::new).collect(),
            style,
        }
    }

    /// Reports until `--remove` has removed every replica.
    pub(super) async fn until_removed(&mut self) {
        while !self.watched.is_empty() || !self.patterns.is_empty() {
            for pattern in std::mem::take(&mut self.patterns) {
                let style = self.style.clone();
                self.patterns.extend(tokio::task::spawn_blocking(move || pattern.report(&style)).await);
            }
            for index in (0..self.watched.len()).rev() {
                let watched = &mut self.watched[index];
                let (database, open) = (watched.database.clone(), watched.open.take());
                // The relay reports a source that is missing or cannot be read.
                let reading = tokio::task::spawn_blocking(move || read(&database, open));
                let Ok(Some((found, open))) = reading.await else { continue };
                watched.open = Some(open);
                if let Some(progress) = found.iter().find(|progress| progress.destination == *watched.name) {
                    watched.report(progress, &self.style);
                } else {
                    let name = Arc::clone(&self.watched.remove(index).name);
                    report::say(&format!("{name}: the replica was removed"));
                }
            }
            let copying = self.watched.iter().any(|watched| watched.reported.is_none_or(|(copying, _)| copying));
            tokio::time::sleep(if copying { COPYING_POLL } else { FOLLOWING_POLL }).await;
        }
    }
}

/// A connection and its file. It is kept, because a new one would parse the whole schema.
type SourceConnection = (FileId, Connection);

fn read(database: &Path, open: Option<SourceConnection>) -> Option<(Vec<ReplicaProgress>, SourceConnection)> {
    let file = file_id(database).ok()?;
    let connection = match open {
        Some((known, connection)) if known == file => connection,
        _ => connection::open(database, AccessMode::ReadOnly).ok()?,
    };
    Some((litepost_replicate::progress(&connection).ok()?, (file, connection)))
}

impl WatchedReplica {
    fn report(&mut self, progress: &ReplicaProgress, style: &ProgressOutput) {
        // The rows have not been counted yet.
        if progress.copying && progress.rows_total == 0 {
            return;
        }
        let tables = format!("{} of {}", progress.tables_copied, output::count(progress.tables, "table"));
        let is_due =
            |(copying, at): (bool, Instant)| copying != progress.copying || (copying && at.elapsed() >= LINE_INTERVAL);
        let is_due = self.reported.is_none_or(is_due);
        if is_due {
            self.reported = Some((progress.copying, clock::start()));
        }
        match style {
            ProgressOutput::Bars(bars) if progress.copying => {
                // Each setter may draw, so the first frame must be complete already.
                let first = || bars.add(bar(&self.name, progress.rows_total).with_message(tables.clone()));
                let bar = self.bar.get_or_insert_with(first);
                bar.set_length(progress.rows_total);
                bar.set_message(tables);
                bar.set_position(progress.rows_copied);
            }
            _ if !is_due => {}
            // Replication continues if nobody reads the output.
            ProgressOutput::Json => drop(output::json(progress)),
            _ if progress.copying => report::say(&format!(
                "{}: copying: {} of {} rows, {tables}",
                self.name, progress.rows_copied, progress.rows_total
            )),
            _ => {
                self.clear();
                report::say(&format!("{}: the copy is complete; following changes", self.name));
            }
        }
    }

    fn clear(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

impl Drop for WatchedReplica {
    fn drop(&mut self) {
        self.clear();
    }
}

fn bar(name: &str, rows: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(BAR).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(rows).with_style(style.progress_chars("=> ")).with_prefix(name.to_owned())
}
