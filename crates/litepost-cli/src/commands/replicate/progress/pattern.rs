//! Shows how many files of a pattern have been copied.
//!
//! Invariant: a file is read only when it has changed, and no longer once its copy is complete.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use litepost::location::{PathPattern, beside};
use litepost_relay::config::ConfiguredReplica;
use litepost_relay::replica::{self, ReplicaProgress};

use super::super::stored::has_content;
use super::{LINE_INTERVAL, ProgressOutput};
use crate::{clock, output, replicas, report};

const BAR_TEMPLATE: &str = "{prefix} [{wide_bar}] {human_pos}/{human_len} sources, {msg}";

#[derive(Default)]
struct FileProgress {
    /// When the database and its -wal were last written, at the last two reads. A commit can become visible after its write.
    recent_write_times: [[Option<SystemTime>; 2]; 2],
    progress: Option<ReplicaProgress>,
}

impl FileProgress {
    fn is_copied(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| !progress.copying)
    }

    /// Rereads the replica's progress, unless the file had its current write times at both of the last two reads. One
    /// read is not enough, because a commit can become visible after its write.
    fn update(&mut self, path: &Path, replica_name: &str) {
        let write_times =
            [path, &beside(path, "-wal")].map(|path| path.metadata().and_then(|metadata| metadata.modified()).ok());
        if self.recent_write_times != [write_times; 2] {
            let [_, previous_write_times] = self.recent_write_times;
            self.recent_write_times = [previous_write_times, write_times];

            self.progress = replica::progress(path)
                .unwrap_or_default()
                .into_iter()
                .find(|progress| progress.destination == replica_name);
            // A duplicated file carries its original's progress, so it does not count as complete.
            self.progress.take_if(|progress| !progress.copying && replicas::is_copy(path));
        }
    }
}

pub(super) struct PatternProgress {
    name: Arc<str>,
    pattern: PathPattern,
    files: HashMap<PathBuf, FileProgress>,
    /// The last line, and when it was printed.
    last_report: Option<(String, Instant)>,
    bar: Option<ProgressBar>,
}

impl PatternProgress {
    /// `None` unless the replica's database is a pattern.
    pub(super) fn new(replica: &ConfiguredReplica) -> Option<Self> {
        let pattern = PathPattern::new(Path::new(""), &replica.database)?;
        Some(Self { name: Arc::clone(&replica.name), pattern, files: HashMap::new(), last_report: None, bar: None })
    }

    /// Updates and prints the progress of the matching files. New files are skipped while empty. Blocks while it reads.
    pub(super) fn report(mut self, style: &ProgressOutput) -> Self {
        let mut previous_files = std::mem::take(&mut self.files);
        for path in self.pattern.files() {
            let Some(mut file) =
                previous_files.remove(&path).or_else(|| has_content(&path).then(FileProgress::default))
            else {
                continue;
            };
            if !file.is_copied() {
                file.update(&path, &self.name);
            }
            self.files.insert(path, file);
        }

        if !self.files.is_empty() {
            self.print_progress(style);
        }
        self
    }

    /// Shows the totals as a bar, or as a line if that has changed. During the copy, lines are rate-limited.
    fn print_progress(&mut self, style: &ProgressOutput) {
        let source_count = self.files.len();
        let copied_count = self.files.values().filter(|file| file.is_copied()).count();
        let mut total = ReplicaProgress {
            destination: self.name.to_string(),
            copying: copied_count < source_count,
            ..ReplicaProgress::default()
        };
        self.files.values().filter_map(|file| file.progress.as_ref()).for_each(|progress| total.add(progress));
        let sources_text = output::count(source_count, "source");
        let rows_text = output::count(total.rows_copied, "row");

        if let ProgressOutput::Bars(bars) = style
            && total.copying
        {
            let bar = self.bar.get_or_insert_with(|| bars.add(new_progress_bar(&self.name, source_count)));
            bar.set_length(source_count as u64);
            bar.set_position(copied_count as u64);
            bar.set_message(rows_text);
            return;
        }

        // Dropping the bar clears it.
        self.bar = None;
        let line = if total.copying {
            format!("{}: copying: {copied_count} of {sources_text} complete, {rows_text}", self.name)
        } else {
            format!("{}: the copy of {sources_text} is complete; following changes", self.name)
        };
        let is_repeated_or_early = self.last_report.as_ref().is_some_and(|(last_line, reported_at)| {
            *last_line == line || (total.copying && reported_at.elapsed() < LINE_INTERVAL)
        });
        if is_repeated_or_early {
            return;
        }

        if matches!(style, ProgressOutput::Json) {
            let json = serde_json::json!({
                "destination": total.destination, "copying": total.copying, "rows_copied": total.rows_copied,
                "sources": source_count, "sources_copied": copied_count,
            });
            // Replication continues if nobody reads the output.
            drop(output::json(&json));
        } else {
            report::say(&line);
        }
        self.last_report = Some((line, clock::start()));
    }
}

fn new_progress_bar(name: &str, sources: usize) -> ProgressBar {
    let style = ProgressStyle::with_template(BAR_TEMPLATE)
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .progress_chars("=> ");
    ProgressBar::new(sources as u64)
        .with_style(style)
        .with_prefix(name.to_owned())
        .with_finish(ProgressFinish::AndClear)
}
