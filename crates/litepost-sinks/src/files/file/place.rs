//! Finds out what became of the lines at a position of the file, after a crash, a rotation or a truncation.
//!
//! Invariant: the answer comes from the content of that file, or of the copy that replaces it. Without one, delivery stops.

use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use flate2::read::MultiGzDecoder;
use litepost::location::directory;
use litepost::platform::{FileId, file_id, open_file_id};
use litepost_core::{StopReason, Unavailable, UnavailableKind};

use super::journal;
use super::recent::{LineIdentity, line_digest, short_digest};
use super::writer::{cut_torn_line, unavailable};

/// How many bytes before a position recognise its file.
const ANCHOR_BYTES: u64 = 256;

/// What compressors add to a file's name. They create their output before they read, and delete their input at the end.
const COMPRESSED: [&str; 7] = ["gz", "xz", "zst", "bz2", "lz4", "lz", "zip"];

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct FilePosition {
    pub(super) offset: u64,
    /// Finds the file after a rename.
    pub(super) file: u64,
    /// The digest of the bytes before `offset`. An empty file has none, so its modification time shows that it was not written
    /// and truncated since.
    pub(super) anchor: u64,
    /// The file's modification time, in seconds. An older file is not a copy of it.
    pub(super) modified: u64,
}

impl FilePosition {
    pub(super) fn end_of(file: &mut File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let (offset, modified) = (metadata.len(), modified(&metadata));
        Ok(Self { offset, file: mark(open_file_id(file)?, &metadata), anchor: anchor(file, offset)?, modified })
    }

    /// The end of `text`, once that is appended here to `file`. `None` if the file does not have it there.
    pub(super) fn after(self, text: &[u8], file: &mut File) -> io::Result<Option<Self>> {
        let offset = self.offset + text.len() as u64;
        let before = bytes_before(file, offset)?;
        let shared = before.len().min(text.len());
        let has_text =
            before.len() as u64 == offset.min(ANCHOR_BYTES) && before.ends_with(&text[text.len() - shared..]);
        let modified = modified(&file.metadata()?);
        Ok(has_text.then(|| Self { offset, anchor: short_digest(&before), modified, ..self }))
    }

    /// Whether `file` still has the lines before this position.
    pub(super) fn is_in(self, file: &mut File) -> bool {
        self.offset == 0 || anchor(file, self.offset).is_ok_and(|found| found == self.anchor)
    }

    /// Stops if `current`, the file at `path`, was truncated, and no copy has the lines before this position.
    pub(super) fn require_kept(self, path: &Path, current: &mut File) -> Result<(), Unavailable> {
        if self.is_in(current) || !self.is_of(path) {
            return Ok(());
        }
        self.count_written(&[], path, current).map(drop)
    }

    /// How many of `lines` were written: to `current`, the file at `path`; to a rotated one; or to one that an operator supplies.
    pub(super) fn count_written(
        self,
        lines: &[LineIdentity],
        path: &Path,
        current: &mut File,
    ) -> Result<usize, Unavailable> {
        if let Some(count) = self.count_in(current, path, lines)? {
            return Ok(count);
        }
        let entries = std::fs::read_dir(directory(path)).into_iter().flatten().flatten();
        let others = entries.filter(|entry| Some(&*entry.file_name()) != path.file_name());
        let others: Vec<PathBuf> = others.map(|entry| entry.path()).collect();
        let is_being_compressed = |other: &Path| {
            others.iter().any(|output| {
                COMPRESSED.iter().any(|kind| has_extension(output, kind)) && output.with_extension("") == other
            })
        };
        // A compressor may have read to the end before the lines were appended, so only its output counts.
        if let Some(renamed) = others.iter().find(|other| self.is_of(other) && !is_being_compressed(other)) {
            let opened = File::options().read(true).write(true).open(renamed);
            let mut file = opened.map_err(|e| unavailable(renamed, "cannot be opened", &e))?;
            if let Some(count) = self.count_in(&mut file, renamed, lines)? {
                cut_torn_line(&mut file, renamed)?;
                return Ok(count);
            }
        }
        let is_truncated = self.is_of(path);
        let copies =
            others.iter().filter(|other| self.may_be_copy(path, other) && (is_truncated || has_extension(other, "gz")));
        if let Some(count) = copies.filter_map(|copy| self.count_in_copy(copy, lines).ok()?).max() {
            if is_truncated {
                let path = path.display();
                tracing::warn!(%path, "the file was truncated. Its copy is complete, but copytruncate can lose lines; rotate by renaming");
            }
            return Ok(count);
        }
        let supplied = path.with_file_name(format!("litepost-recover-{:016x}", self.anchor ^ self.file));
        match self.count_in_copy(&supplied, lines) {
            Ok(Some(count)) => return Ok(count),
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(unavailable(&supplied, "cannot be read", &e)),
            _ => {}
        }
        match others.iter().find(|other| self.may_be_copy(path, other) && is_being_compressed(other)) {
            Some(input) => {
                Err(Unavailable::new(UnavailableKind::Busy, format!("{} is being compressed", input.display())))
            }
            None => Err(self.stop(path, &supplied, lines.len(), is_truncated)),
        }
    }

    fn stop(self, path: &Path, supplied: &Path, lines: usize, is_truncated: bool) -> Unavailable {
        let (journal, offset) = (journal::path_of(path), self.offset);
        let (path, supplied, journal) = (path.display(), supplied.display(), journal.display());
        if is_truncated && offset > 0 {
            return Unavailable::stopped(
                StopReason::FileTruncated,
                &format!(
                    "{path} has lost data: it was truncated, and no copy beside it has all {offset} bytes that were delivered"
                ),
                &format!(
                    "Rotate by renaming, not with copytruncate. Move a complete, uncompressed copy to {supplied}. Without one, \
                     run `litepost rewind DESTINATION --to N` with the first missing event that is still stored, and delete {journal}"
                ),
            );
        }
        Unavailable::stopped(
            StopReason::FileRotated,
            &format!(
                "{path} was moved, compressed or truncated during a write of {lines} lines at byte {offset}, so they may or may not \
                 be in the rotated file"
            ),
            &format!(
                "Move an uncompressed copy of that file to {supplied}, or delete {journal} to accept repeated lines"
            ),
        )
    }

    fn is_of(self, path: &Path) -> bool {
        matches!((file_id(path), path.metadata()), (Ok(id), Ok(metadata)) if mark(id, &metadata) == self.file)
    }

    /// Whether `other` is recent, and is named like `events.1` or `events-20250131.gz`. Another destination may have equal lines.
    fn may_be_copy(self, path: &Path, other: &Path) -> bool {
        let [name, other_name] = [path, other].map(|path| path.file_name().unwrap_or_default().as_encoded_bytes());
        matches!(other_name.strip_prefix(name), Some([b'.' | b'-' | b'_', b'0'..=b'9', ..]))
            && other.metadata().is_ok_and(|found| found.is_file() && modified(&found) >= self.modified)
    }

    /// Counts in a file that the relay has written, and syncs the lines that will now count as delivered.
    fn count_in(self, file: &mut File, path: &Path, lines: &[LineIdentity]) -> Result<Option<usize>, Unavailable> {
        let mut count = || {
            file.sync_data()?;
            if self.offset == 0 && file.metadata()?.len() == 0 {
                return Ok((anchor(file, 0)? == self.anchor).then_some(0));
            }
            file.seek(SeekFrom::Start(self.offset.saturating_sub(ANCHOR_BYTES)))?;
            self.count(BufReader::new(&*file), lines)
        };
        count().map_err(|e| unavailable(path, "cannot be read", &e))
    }

    /// A compressed file that is not finished gives an error, unless it has all lines.
    fn count_in_copy(self, copy: &Path, lines: &[LineIdentity]) -> io::Result<Option<usize>> {
        let (mut file, start) = (File::open(copy)?, self.offset.saturating_sub(ANCHOR_BYTES));
        if !has_extension(copy, "gz") {
            file.seek(SeekFrom::Start(start))?;
            return self.count(BufReader::new(file), lines);
        }
        let mut text = BufReader::new(MultiGzDecoder::new(file));
        io::copy(&mut text.by_ref().take(start), &mut io::sink())?;
        self.count(text, lines)
    }

    /// `None` if the batch did not go to the file that `text` reads, from the start of the anchor.
    fn count(self, mut text: impl BufRead, lines: &[LineIdentity]) -> io::Result<Option<usize>> {
        let mut line = Vec::new();
        text.by_ref().take(self.offset.min(ANCHOR_BYTES)).read_to_end(&mut line)?;
        if self.offset > 0 && short_digest(&line) != self.anchor {
            return Ok(None);
        }
        for (count, event) in lines.iter().enumerate() {
            line.clear();
            text.read_until(b'\n', &mut line)?;
            let is_whole = line.ends_with(b"\n");
            if !is_whole || line_digest(&line) != event.line {
                let is_torn = !is_whole && line.first().is_none_or(|first| *first == b'{');
                return Ok((self.offset > 0 || count > 0 || is_torn).then_some(count));
            }
        }
        Ok(Some(lines.len()))
    }
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

fn modified(metadata: &Metadata) -> u64 {
    metadata.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map_or(0, |since| since.as_secs())
}

/// The creation time distinguishes a file from a later one with its inode.
fn mark(id: FileId, metadata: &Metadata) -> u64 {
    short_digest(format!("{} {:?}", id.inode, metadata.created().ok()).as_bytes())
}

fn anchor(file: &mut File, offset: u64) -> io::Result<u64> {
    if offset == 0 {
        return Ok(short_digest(format!("{:?}", file.metadata()?.modified().ok()).as_bytes()));
    }
    Ok(short_digest(&bytes_before(file, offset)?))
}

fn bytes_before(file: &mut File, offset: u64) -> io::Result<Vec<u8>> {
    let (start, mut before) = (offset.saturating_sub(ANCHOR_BYTES), Vec::new());
    file.seek(SeekFrom::Start(start))?;
    file.take(offset - start).read_to_end(&mut before)?;
    Ok(before)
}
