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

const BAR: &str = "{prefix} [{wide_bar}] {human_pos}/{human_len} sources, {msg}";

#[derive(Default)]
struct FileProgress {
    /// When the database and its -wal were last written, at the last two reads. A commit can become visible after its write.
    written: [[Option<SystemTime>; 2]; 2],
    progress: Option<ReplicaProgress>,
}

impl FileProgress {
    fn is_copied(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| !progress.copying)
    }

    fn update(&mut self, path: &Path, name: &str) {
        let written = [path, &beside(path, "-wal")].map(|path| path.metadata().and_then(|found| found.modified()).ok());
        if self.written != [written; 2] {
            self.written = [self.written[1], written];
            self.progress =
                replica::progress(path).unwrap_or_default().into_iter().find(|found| found.destination == name);
            // A copy has the progress of its original.
            self.progress.take_if(|progress| !progress.copying && replicas::is_copy(path));
        }
    }
}

pub(super) struct PatternProgress {
    name: Arc<str>,
    pattern: PathPattern,
    files: HashMap<PathBuf, FileProgress>,
    /// The last line, and when it was printed.
    reported: Option<(String, Instant)>,
    bar: Option<ProgressBar>,
}

impl PatternProgress {
    pub(super) fn new(replica: &ConfiguredReplica) -> Option<Self> {
        let pattern = PathPattern::new(Path::new(""), &replica.database)?;
        Some(Self { name: Arc::clone(&replica.name), pattern, files: HashMap::new(), reported: None, bar: None })
    }

    /// Blocks while it reads the files.
    pub(super) fn report(mut self, style: &ProgressOutput) -> Self {
        let mut known = std::mem::take(&mut self.files);
        for path in self.pattern.files() {
            let Some(mut file) = known.remove(&path).or_else(|| has_content(&path).then(FileProgress::default)) else {
                continue;
            };
            if !file.is_copied() {
                file.update(&path, &self.name);
            }
            self.files.insert(path, file);
        }
        if !self.files.is_empty() {
            self.show(style);
        }
        self
    }

    fn show(&mut self, style: &ProgressOutput) {
        let (sources, copied) = (self.files.len(), self.files.values().filter(|file| file.is_copied()).count());
        let mut total = ReplicaProgress {
            destination: self.name.to_string(),
            copying: copied < sources,
            ..ReplicaProgress::default()
        };
        self.files.values().filter_map(|file| file.progress.as_ref()).for_each(|progress| total.add(progress));
        let (all, rows) = (output::count(sources, "source"), output::count(total.rows_copied, "row"));
        if let (ProgressOutput::Bars(bars), true) = (style, total.copying) {
            let bar = self.bar.get_or_insert_with(|| bars.add(bar(&self.name, sources)));
            bar.set_length(sources as u64);
            bar.set_position(copied as u64);
            return bar.set_message(rows);
        }
        self.bar = None;
        let line = if total.copying {
            format!("{}: copying: {copied} of {all} complete, {rows}", self.name)
        } else {
            format!("{}: the copy of {all} is complete; following changes", self.name)
        };
        if self
            .reported
            .as_ref()
            .is_some_and(|(last, at)| *last == line || (total.copying && at.elapsed() < LINE_INTERVAL))
        {
            return;
        }
        if matches!(style, ProgressOutput::Json) {
            let json = serde_json::json!({
                "destination": total.destination, "copying": total.copying, "rows_copied": total.rows_copied,
                "sources": sources, "sources_copied": copied,
            });
            drop(output::json(&json));
        } else {
            report::say(&line);
        }
        self.reported = Some((line, clock::start()));
    }
}

fn bar(name: &str, sources: usize) -> ProgressBar {
    let style =
        ProgressStyle::with_template(BAR).unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ");
    ProgressBar::new(sources as u64)
        .with_style(style)
        .with_prefix(name.to_owned())
        .with_finish(ProgressFinish::AndClear)
}
