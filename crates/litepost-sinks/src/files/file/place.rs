//! Finds out how much of an interrupted batch was written.
//!
//! Invariant: the answer comes from the content of the file that the batch went to. Without that file, delivery stops.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use litepost::platform::{FileId, file_id, open_file_id};
use litepost_core::Unavailable;

use super::recent::{Identity, line_digest, short_digest};
use super::writer::{cut_torn_line, directory, unavailable};
use crate::platform::open_event_file;

/// How many bytes before a batch recognise its file.
const ANCHOR_BYTES: u64 = 256;

/// Where a batch is appended.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) offset: u64,
    /// Finds the file after a rename.
    pub(super) file: u64,
    /// The digest of the bytes before `offset`. An empty file has none, so its modification time shows that it was not written
    /// and truncated since.
    pub(super) anchor: u64,
}

impl Place {
    pub(super) fn end_of(file: &mut File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let offset = metadata.len();
        Ok(Self { offset, file: mark(open_file_id(file)?, &metadata), anchor: anchor(file, offset)? })
    }

    /// How many of `lines` were written: to `current`, the file at `path`; to a renamed one; or to one that an operator supplies.
    pub(super) fn count_written(
        self,
        lines: &[Identity],
        path: &Path,
        current: &mut File,
        journal: &Path,
    ) -> Result<usize, Unavailable> {
        if lines.is_empty() {
            return Ok(0);
        }
        if let Some(count) = self.count_in(current, path, lines)? {
            return Ok(count);
        }
        let is_renamed = |other: &Path| match (file_id(other), other.metadata()) {
            (Ok(id), Ok(metadata)) => metadata.is_file() && mark(id, &metadata) == self.file,
            _ => false,
        };
        let others = std::fs::read_dir(directory(path)).into_iter().flatten().flatten().map(|entry| entry.path());
        for other in others.filter(|other| is_renamed(other)) {
            let mut file = open_event_file(&other).map_err(|e| unavailable(&other, "cannot be opened", &e))?;
            if let Some(count) = self.count_in(&mut file, &other, lines)? {
                cut_torn_line(&mut file, &other)?;
                return Ok(count);
            }
        }
        let supplied = path.with_file_name(format!("litepost-recover-{:016x}", self.anchor ^ self.file));
        match File::open(&supplied).and_then(|mut file| self.count(&mut file, lines, true)) {
            Ok(Some(count)) => return Ok(count),
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(unavailable(&supplied, "cannot be read", &e)),
            _ => {}
        }
        let cause = format!(
            "{} was moved, compressed or truncated after a write of {} lines at byte {} was interrupted, so they may or may \
             not be in the rotated file",
            path.display(),
            lines.len(),
            self.offset
        );
        let remedy = format!(
            "Move an uncompressed copy of that file to {}, or delete {} to accept repeated lines",
            supplied.display(),
            journal.display()
        );
        Err(Unavailable::stopped(&cause, &remedy))
    }

    /// Counts in a file that the relay has written, and syncs the lines that will now count as delivered.
    fn count_in(self, file: &mut File, path: &Path, lines: &[Identity]) -> Result<Option<usize>, Unavailable> {
        file.sync_data()
            .and_then(|()| self.count(file, lines, false))
            .map_err(|e| unavailable(path, "cannot be read", &e))
    }

    /// `None` if the batch did not go to this file.
    fn count(self, file: &mut File, lines: &[Identity], is_copy: bool) -> io::Result<Option<usize>> {
        let length = file.metadata()?.len();
        let has_anchor = self.offset > 0 || (length == 0 && !is_copy);
        if length < self.offset || (has_anchor && anchor(file, self.offset)? != self.anchor) {
            return Ok(None);
        }
        file.seek(SeekFrom::Start(self.offset))?;
        let (mut reader, mut line) = (BufReader::new(file), Vec::new());
        for (count, event) in lines.iter().enumerate() {
            line.clear();
            reader.read_until(b'\n', &mut line)?;
            let is_whole = line.ends_with(b"\n");
            if !is_whole || line_digest(&line) != event.line {
                let is_torn = !is_whole && line.first().is_none_or(|first| *first == b'{');
                return Ok((has_anchor || count > 0 || is_torn).then_some(count));
            }
        }
        Ok(Some(lines.len()))
    }
}

/// The creation time distinguishes a file from a later one with its inode.
fn mark(id: FileId, metadata: &std::fs::Metadata) -> u64 {
    short_digest(format!("{} {:?}", id.inode, metadata.created().ok()).as_bytes())
}

fn anchor(file: &mut File, offset: u64) -> io::Result<u64> {
    if offset == 0 {
        return Ok(short_digest(format!("{:?}", file.metadata()?.modified().ok()).as_bytes()));
    }
    let (start, mut before) = (offset.saturating_sub(ANCHOR_BYTES), Vec::new());
    file.seek(SeekFrom::Start(start))?;
    file.take(offset - start).read_to_end(&mut before)?;
    Ok(short_digest(&before))
}
