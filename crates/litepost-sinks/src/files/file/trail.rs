//! Records which files a lane writes to, so that a relay finds them after a crash even if they were rotated.
//!
//! The record is a hidden file beside the events, and a clean stop removes it once the lane has caught up. It is not synced.
//! Invariant: a record that is missing, outdated or unreadable can only make an event repeat.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use litepost::platform::file_id;
use serde::{Deserialize, Serialize};

use super::journal::Journal;
use super::recent::{Identity, Recent, digest};
use super::writer::EventFile;
use crate::sink::SinkContext;

/// Unsaved events are at most seconds old, so they are in the last few files.
const FILES_MAX: usize = 3;

/// Identifies a file under any name. The creation time tells it from a later file with its inode.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    inode: u64,
    created: SystemTime,
}

impl Mark {
    fn of(path: &Path) -> Option<Self> {
        Some(Self { inode: file_id(path).ok()?.inode, created: path.metadata().ok()?.created().ok()? })
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The outbox's epoch and [`SinkContext::restarts`]. After a change of either, events are meant to be written again.
    run: (i64, i64),
    files: Vec<Mark>,
}

/// The files of one lane.
pub(super) struct Trail {
    path: PathBuf,
    record: Record,
    is_saved: bool,
    journal: Journal,
    /// The lines that the lane's previous holder wrote.
    rotated: Vec<Recent>,
    /// Whether events that the previous holder wrote may still be resent.
    is_catching_up: bool,
}

impl Trail {
    pub(super) fn new(events: &Path, context: &SinkContext) -> Self {
        let name = events.file_name().unwrap_or_default().to_string_lossy();
        let lane = format!("{name} {} {} {}", context.state_name(), context.origin, context.lane.index);
        let path = events.with_file_name(format!(".litepost-{:032x}", digest(lane.as_bytes())));
        let (journal, record) = (
            Journal::new(path.with_extension("lines")),
            Record { run: (context.epoch, context.restarts()), files: Vec::new() },
        );
        Self { path, record, is_saved: false, journal, rotated: Vec::new(), is_catching_up: false }
    }

    /// Reads the rotated files of the previous holder.
    pub(super) fn resume(&mut self, events: &Path, sync: bool) {
        let found = std::fs::read(&self.path).ok().and_then(|text| serde_json::from_slice::<Record>(&text).ok());
        let Some(found) = found.filter(|found| found.run == self.record.run) else { return self.journal.remove() };
        (self.record, self.is_saved, self.is_catching_up) = (found, true, true);
        let current = Mark::of(events);
        if self.record.files.iter().any(|file| Some(*file) != current) {
            let folder = events.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
            let paths = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
            let is_rotated = |file: Mark| Some(file) != current && self.record.files.contains(&file);
            let rotated = paths.filter(|path| Mark::of(path).is_some_and(is_rotated));
            self.rotated = rotated.filter_map(|path| Some(EventFile::open(&path, sync).ok()?.recent)).collect();
        }
        self.rotated.push(self.journal.read());
    }

    /// Whether a rotated file holds the event.
    pub(super) fn claims(&mut self, event: Identity) -> bool {
        self.rotated.iter_mut().any(|file| file.claims(event))
    }

    /// To be called before each write to the file that is now at `events`.
    pub(super) fn note(&mut self, events: &Path) {
        let Some(file) = Mark::of(events) else { return };
        let files = &mut self.record.files;
        if files.last() != Some(&file) {
            files.push(file);
            files.drain(..files.len().saturating_sub(FILES_MAX));
        } else if self.is_saved {
            return;
        }
        self.is_saved = true;
        if let Err(error) = std::fs::write(&self.path, serde_json::to_vec(&self.record).unwrap_or_default()) {
            let path = self.path.display();
            tracing::warn!(%path, %error, "cannot record the current file; a crash around a rotation may repeat events");
        }
    }

    /// To be called once a batch is stored. `has_new` says whether any of its events had to be written.
    pub(super) fn stored(&mut self, events: &[Identity], has_new: bool) {
        self.is_catching_up &= !has_new;
        if let Err(error) = self.journal.add(events) {
            tracing::debug!(%error, "cannot record the written lines");
        }
    }

    pub(super) fn close(&mut self) {
        if !self.is_catching_up {
            self.journal.remove();
            let _ = std::fs::remove_file(&self.path);
        }
    }
}
