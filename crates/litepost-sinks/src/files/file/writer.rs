//! The file itself: opening, locking, cutting a torn line, appending whole lines, remembering what is in it.
//!
//! Called by the file sink under its lock. Invariant: between calls the file ends with a line break, and everything
//! in it has either been confirmed or is known here and will not be written again.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use litepost::location::directory;
use litepost::platform::{file_id, open_file_id, sync_directory, try_lock};
use litepost_core::{Unavailable, UnavailableKind};
use litepost_engine::saved::SettledEvents;
use litepost_store::failpoint::{self, Failpoint};

use super::journal::Journal;
use super::place::FilePosition;
use super::recent::{LineAuthor, LineIdentity, RecentLines};
use crate::platform::open_event_file;

/// What every line begins with, by format. A torn end that begins otherwise is none of ours and is left alone.
const LINE_STARTS: [&[u8]; 2] = [b"{\"id\":\"", b"{\"specversion\":\""];

/// An open, locked file of event lines.
pub(super) struct EventFile {
    path: PathBuf,
    file: File,
    sync: bool,
    recent: RecentLines,
    /// `None` if this user may not write it.
    journal: Option<Journal>,
    /// Where the last batch ended.
    end: FilePosition,
    /// Whether it was rotated or truncated during a batch, and has to be opened again.
    is_rotated: bool,
}

impl EventFile {
    /// The file that stands at `path` now: the open one, or a new one when there is none or it was renamed or truncated.
    pub(super) fn current<'a>(
        open: &'a mut Option<Self>,
        path: &Path,
        sync: bool,
    ) -> Result<&'a mut Self, Unavailable> {
        if let Some(file) = open.as_mut().filter(|file| file.journal.is_none()) {
            file.end.require_kept(path, &mut file.file)?;
        }
        open.take_if(|file| file.is_rotated || !file.still_at(path) || file.is_truncated());
        match open {
            Some(file) => {
                // Opened under a configuration that asked for less. The other way round it stays: whoever asks for it gets it.
                if sync && !file.sync {
                    file.file.sync_data().map_err(|e| unavailable(path, "cannot be synced", &e))?;
                    file.sync = true;
                    if let Some(journal) = &mut file.journal {
                        journal.sync = true;
                    }
                }
                Ok(file)
            }
            None => Ok(open.insert(Self::open(path, sync)?)),
        }
    }

    fn open(path: &Path, sync: bool) -> Result<Self, Unavailable> {
        let fail = |e: &io::Error| unavailable(path, "cannot be opened", e);
        let fresh = match std::fs::metadata(path) {
            Ok(meta) if !meta.is_file() => {
                return Err(server(path, "is not a regular file; use the stdout destination for pipes and terminals"));
            }
            Ok(_) => false,
            Err(e) if e.kind() == io::ErrorKind::NotFound => true,
            Err(e) => return Err(fail(&e)),
        };
        let mut file = open_event_file(path).map_err(|e| fail(&e))?;
        try_lock(&file).map_err(|e| locked(path, &e.into()))?;
        let journal = Journal::open(path, &mut file, sync)?;
        cut_torn_line(&mut file, path)?;
        let end = FilePosition::end_of(&mut file).map_err(|e| unavailable(path, "cannot be read", &e))?;
        // After `end` is taken, so that no truncation falls between the two.
        journal.as_ref().map_or(Ok(()), |journal| journal.end.require_kept(path, &mut file))?;
        let mut recent = RecentLines::read(&mut file).map_err(|e| unavailable(path, "cannot be read", &e))?;
        recent.assign_to_outboxes(journal.as_ref().map_or(&[], Journal::lines));
        if sync {
            // What a killed relay wrote may not be on disk yet, and what is found here counts as delivered.
            file.sync_data()
                .and_then(|()| if fresh { sync_directory(directory(path)) } else { Ok(()) })
                .map_err(|e| unavailable(path, "cannot be synced", &e))?;
        }
        let mut opened = Self { path: path.to_owned(), file, sync, recent, journal, end, is_rotated: false };
        opened.record(|journal| journal.record_existing(&[], end))?;
        Ok(opened)
    }

    pub(super) fn is_truncated(&mut self) -> bool {
        !self.end.is_intact_in(&mut self.file)
    }

    /// Whether it is time to call [`EventFile::forget`] for this lane.
    pub(super) fn asks(&self, writer: LineAuthor) -> bool {
        self.journal.as_ref().is_some_and(|journal| journal.asks(writer))
    }

    pub(super) fn forget(&mut self, writer: LineAuthor, saved: &SettledEvents) {
        if let Some(journal) = &mut self.journal {
            journal.forget_settled(writer, saved);
        }
    }

    pub(super) fn journal(&self) -> Option<&Journal> {
        self.journal.as_ref()
    }

    /// Whether `path` still names the open file (and not a renamed or deleted one).
    fn still_at(&self, path: &Path) -> bool {
        matches!((file_id(path), open_file_id(&self.file)), (Ok(there), Ok(here)) if there == here)
    }

    /// Appends the lines that were not written before. `false` if the file was rotated meanwhile: the caller then repeats the
    /// call on the [`EventFile::current`] one.
    pub(super) fn append(&mut self, lines: &[(LineIdentity, &[u8])]) -> Result<bool, Unavailable> {
        let (mut found, mut fresh, mut text) = (Vec::new(), Vec::new(), Vec::new());
        for &(event, line) in lines {
            if self.journal.as_ref().is_some_and(|journal| journal.contains(event)) {
                continue;
            }
            if self.recent.claims(event) {
                found.push(event);
            } else {
                fresh.push(event);
                text.extend_from_slice(line);
            }
        }
        let end = self.end;
        self.record(|journal| journal.record_existing(&found, end))?;
        if fresh.is_empty() {
            return Ok(true);
        }
        let place = FilePosition::end_of(&mut self.file).map_err(|e| unavailable(&self.path, "cannot be read", &e))?;
        // Checked before the intent replaces the journal's record of the end.
        if place != self.end && self.is_truncated() {
            return Ok(false);
        }
        self.record(|journal| journal.record_intent(place, &fresh))?;
        // The journal's sync takes long enough for a rotation to start compressing the file.
        self.is_rotated = !self.still_at(&self.path);
        let is_written =
            !self.is_rotated && self.write(&text, place.offset).map_err(|error| self.undo(place.offset, &error))?;
        if !is_written {
            return self.record(Journal::retract_intent).map(|()| false);
        }
        let end =
            place.end_after_append(&text, &mut self.file).map_err(|e| unavailable(&self.path, "cannot be read", &e))?;
        let Some(end) = end.filter(|_| !self.is_rotated) else {
            // The lines may have missed the rotated file or its copy. As after a crash, that file decides.
            self.is_rotated = true;
            if self.journal.is_some() {
                return Ok(false);
            }
            let mut current =
                open_event_file(&self.path).map_err(|e| unavailable(&self.path, "cannot be opened", &e))?;
            return Ok(place.count_written(&fresh, &self.path, &mut current)? == fresh.len());
        };
        self.end = end;
        for event in &fresh {
            self.recent.remember(*event);
        }
        self.record(|journal| journal.record_done(&fresh, end)).map(|()| true)
    }

    fn record(&mut self, step: impl FnOnce(&mut Journal) -> io::Result<()>) -> Result<(), Unavailable> {
        let recorded = self.journal.as_mut().map_or(Ok(()), step);
        recorded.map_err(|e| unavailable(&self.path, "has a journal that cannot be written", &e))
    }

    /// Takes back half a batch, or one that may not be on disk: after a failed sync the page cache lies.
    fn undo(&mut self, end: u64, error: &io::Error) -> Unavailable {
        if let Err(again) = self.file.metadata().and_then(|now| self.file.set_len(end.min(now.len()))) {
            let problem = format!("cannot be written ({error}) or truncated to its previous size");
            return unavailable(&self.path, &problem, &again);
        }
        // An intent that remains is resolved when the file is opened again.
        let _ = self.record(Journal::retract_intent);
        unavailable(&self.path, "cannot be written", error)
    }

    /// `false` if the file was truncated first. The lines are then taken back, because they are not at the `offset` that is recorded.
    fn write(&mut self, lines: &[u8], offset: u64) -> io::Result<bool> {
        self.file.seek(SeekFrom::End(0))?;
        pass(Failpoint::FileBeforeWrite)?;
        self.file.write_all(lines)?;
        let start = self.file.stream_position()?.saturating_sub(lines.len() as u64);
        if start < offset {
            return self.file.set_len(start).map(|()| false);
        }
        self.is_rotated = !self.still_at(&self.path);
        pass(Failpoint::FileBeforeSync)?;
        if self.sync {
            self.file.sync_data()?;
        }
        pass(Failpoint::FileAfterSync).map(|()| true)
    }
}

/// Fails as a full disk does, when a test asks for it.
fn pass(point: Failpoint) -> io::Result<()> {
    if failpoint::hit(point) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

/// Cuts what follows the last line break: the beginning of a line whose end a crash prevented.
pub(super) fn cut_torn_line(file: &mut File, path: &Path) -> Result<(), Unavailable> {
    let (len, whole) = whole_lines(file).map_err(|e| unavailable(path, "cannot be read", &e))?;
    if whole == len {
        return Ok(());
    }
    let mut start = vec![0; usize::try_from(len - whole).unwrap_or(usize::MAX).min(16)];
    let read = file.seek(SeekFrom::Start(whole)).and_then(|_| file.read_exact(&mut start));
    read.map_err(|e| unavailable(path, "cannot be read", &e))?;
    if !LINE_STARTS.iter().any(|ours| ours.starts_with(&start) || start.starts_with(ours)) {
        return Err(server(path, "ends with an incomplete line that is not an event; the file was left unchanged"));
    }
    tracing::warn!(path = %path.display(), bytes = len - whole, "removed an incomplete last line left by a crash");
    file.set_len(whole).and_then(|()| file.sync_data()).map_err(|e| unavailable(path, "cannot be repaired", &e))
}

/// The file's length, and where its last whole line ends.
fn whole_lines(file: &mut File) -> io::Result<(u64, u64)> {
    const STEP: u64 = 64 << 10;
    let len = file.metadata()?.len();
    let mut end = len;
    let mut buffer = Vec::new();
    while end > 0 {
        let start = end.saturating_sub(STEP);
        file.seek(SeekFrom::Start(start))?;
        buffer.clear();
        Read::by_ref(file).take(end - start).read_to_end(&mut buffer)?;
        if let Some(at) = buffer.iter().rposition(|&b| b == b'\n') {
            return Ok((len, start + at as u64 + 1));
        }
        end = start;
    }
    Ok((len, 0))
}

fn locked(path: &Path, e: &io::Error) -> Unavailable {
    match e.kind() {
        io::ErrorKind::WouldBlock => Unavailable::new(
            UnavailableKind::Fenced,
            format!("{} is locked by another relay or destination; give each its own file", path.display()),
        ),
        _ => unavailable(path, "cannot be locked", e),
    }
}

fn server(path: &Path, problem: &str) -> Unavailable {
    Unavailable::new(UnavailableKind::Server, format!("{} {problem}", path.display()))
}

pub(super) fn unavailable(path: &Path, problem: &str, e: &io::Error) -> Unavailable {
    let kind = match e.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => UnavailableKind::Denied,
        _ => UnavailableKind::Server,
    };
    Unavailable::new(kind, format!("{} {problem}: {e}", path.display()))
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;

    use super::*;

    fn line(id: &str) -> String {
        format!("{{\"id\":\"{id}\",\"payload\":\"x\"}}\n")
    }

    fn event(id: &str) -> LineIdentity {
        LineIdentity::new(line(id).as_bytes(), LineAuthor::of("north", "", ""), Seq(1), 0)
    }

    fn append(file: &mut EventFile, id: &str) -> Result<bool, Unavailable> {
        file.append(&[(event(id), line(id).as_bytes())])
    }

    fn open(path: &Path) -> Result<EventFile, Unavailable> {
        EventFile::open(path, true)
    }

    #[test]
    fn a_torn_line_is_cut_wherever_the_crash_fell() {
        let whole = line("a") + &line("b");
        let torn = line("c");
        for cut in 0..torn.len() {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("events.jsonl");
            std::fs::write(&path, whole.clone() + &torn[..cut]).unwrap();
            let mut file = open(&path).unwrap();
            assert!(file.recent.claims(event("a")) && file.recent.claims(event("b")));
            assert!(!file.recent.claims(event("c")), "a torn line was never delivered");
            append(&mut file, "c").unwrap();
            assert!(file.recent.claims(event("c")));
            assert_eq!(std::fs::read_to_string(&path).unwrap(), whole.clone() + &torn, "cut at {cut}");
        }
    }

    /// All sinks of a destination share the file, and a configuration that is read again may ask for more than it was opened with.
    #[test]
    fn whoever_asks_for_synced_writes_gets_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        let mut file = None;
        for (asked, synced) in [(false, false), (true, true), (false, true)] {
            assert_eq!(EventFile::current(&mut file, &path, asked).unwrap().sync, synced);
        }
    }

    #[test]
    fn what_is_no_event_file_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("precious");
        std::fs::write(&path, "SQLite format 3\0").unwrap();
        let error = open(&path).err().unwrap();
        assert!(
            error.message.contains("an incomplete line that is not an event; the file was left unchanged"),
            "{}",
            error.message
        );
        assert_eq!(std::fs::read(&path).unwrap(), b"SQLite format 3\0");
        let error = open(dir.path()).err().unwrap();
        assert!(error.message.contains("is not a regular file"), "{}", error.message);
    }

    #[test]
    fn two_writers_shut_each_other_out_and_a_renamed_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        let mut slot = None;
        append(EventFile::current(&mut slot, &path, true).unwrap(), "a").unwrap();
        let error = open(&path).err().unwrap();
        assert!(error.kind == UnavailableKind::Fenced && error.message.contains("another relay"), "{error:?}");
        #[cfg(unix)]
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&path).unwrap()) & 0o777, 0o600);
        std::fs::rename(&path, dir.path().join("events.1")).unwrap();
        assert!(!append(slot.as_mut().unwrap(), "b").unwrap(), "the rotation came after the path was checked");
        assert!(append(EventFile::current(&mut slot, &path, true).unwrap(), "b").unwrap());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), line("b"));
        assert_eq!(std::fs::read_to_string(dir.path().join("events.1")).unwrap(), line("a"));
    }

    #[test]
    fn a_write_that_follows_a_truncation_is_taken_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        let mut file = open(&path).unwrap();
        append(&mut file, "a").unwrap();
        std::fs::write(&path, "").unwrap();
        assert!(!file.write(line("b").as_bytes(), file.end.offset).unwrap());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "");
    }

    #[test]
    fn a_full_disk_leaves_no_torn_line() {
        // RLIMIT_FSIZE would take the whole test process; /dev/full is no regular file. A file opened read-only
        // fails in the same place.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        std::fs::write(&path, line("a")).unwrap();
        let file = File::open(&path).unwrap();
        let mut broken = EventFile { file, ..open(&path).unwrap() };
        assert!(append(&mut broken, "b").is_err());
        assert!(!broken.recent.claims(event("b")), "what was not written is not remembered");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), line("a"));
    }
}
