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
use litepost_core::{StopReason, Unavailable, UnavailableKind, hint};

use super::journal;
use super::recent::{LineIdentity, line_digest, short_digest};
use super::writer::{cut_torn_line, unavailable};

/// How many bytes before a position recognise its file.
const ANCHOR_BYTES: u64 = 256;

/// What compressors add to a file's name. They create their output before they read, and delete their input at the end.
const COMPRESSED_EXTENSIONS: [&str; 7] = ["gz", "xz", "zst", "bz2", "lz4", "lz", "zip"];

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct FilePosition {
    pub(super) offset: u64,
    /// Finds the file after a rename.
    pub(super) file_id: u64,
    /// The digest of the bytes before `offset`. An empty file has none, so its modification time shows that it was not written
    /// and truncated since.
    pub(super) anchor_digest: u64,
    /// The file's modification time, in seconds. An older file is not a copy of it.
    pub(super) modified_secs: u64,
}

impl FilePosition {
    /// The position at the end of `file`, with what is needed to recognise that file later.
    pub(super) fn end_of(file: &mut File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let offset = metadata.len();
        Ok(Self {
            offset,
            file_id: file_identity_digest(open_file_id(file)?, &metadata),
            anchor_digest: read_anchor_digest(file, offset)?,
            modified_secs: modified_unix_secs(&metadata),
        })
    }

    /// The end of `text`, once that is appended here to `file`. `None` if the file does not have it there.
    pub(super) fn end_after_append(self, text: &[u8], file: &mut File) -> io::Result<Option<Self>> {
        let offset = self.offset + text.len() as u64;

        // Only the anchor is compared: the last `ANCHOR_BYTES` before the new end.
        let anchor_bytes = read_anchor_bytes(file, offset)?;
        let is_long_enough = anchor_bytes.len() as u64 == offset.min(ANCHOR_BYTES);
        let overlap_bytes = anchor_bytes.len().min(text.len());
        let has_text = is_long_enough && anchor_bytes.ends_with(&text[text.len() - overlap_bytes..]);

        let modified_secs = modified_unix_secs(&file.metadata()?);
        Ok(has_text.then(|| Self { offset, anchor_digest: short_digest(&anchor_bytes), modified_secs, ..self }))
    }

    /// Whether `file` still has the lines before this position.
    pub(super) fn is_intact_in(self, file: &mut File) -> bool {
        self.offset == 0 || read_anchor_digest(file, self.offset).is_ok_and(|digest| digest == self.anchor_digest)
    }

    /// Fails if `current_file`, which is at `path`, was truncated, and no copy has the lines before this position.
    pub(super) fn require_kept(self, path: &Path, current_file: &mut File) -> Result<(), Unavailable> {
        if self.is_intact_in(current_file) || !self.is_same_file_as(path) {
            return Ok(());
        }

        // With no lines to count, this only searches for a copy that reaches this position.
        self.count_written(&[], path, current_file).map(drop)
    }

    /// How many of `lines` were written at this position: to `current_file`, which is at `path`; to a rotated file; or
    /// to one that an operator supplies.
    pub(super) fn count_written(
        self,
        lines: &[LineIdentity],
        path: &Path,
        current_file: &mut File,
    ) -> Result<usize, Unavailable> {
        if let Some(count) = self.count_in_original(current_file, path, lines)? {
            return Ok(count);
        }

        let entries = std::fs::read_dir(directory(path)).into_iter().flatten().flatten();
        let siblings = entries.filter(|entry| Some(&*entry.file_name()) != path.file_name());
        let siblings: Vec<PathBuf> = siblings.map(|entry| entry.path()).collect();
        let is_being_compressed = |sibling: &Path| {
            siblings.iter().any(|archive| {
                COMPRESSED_EXTENSIONS.iter().any(|extension| has_extension(archive, extension))
                    && archive.with_extension("") == sibling
            })
        };

        // Try the file itself under a new name.
        // A compressor may have read to the end before the lines were appended, so only its output counts.
        if let Some(renamed_path) =
            siblings.iter().find(|sibling| self.is_same_file_as(sibling) && !is_being_compressed(sibling))
        {
            let open_result = File::options().read(true).write(true).open(renamed_path);
            let mut file = open_result.map_err(|error| unavailable(renamed_path, "cannot be opened", &error))?;
            if let Some(count) = self.count_in_original(&mut file, renamed_path, lines)? {
                cut_torn_line(&mut file, renamed_path)?;
                return Ok(count);
            }
        }

        // Try its copies: from copytruncate if the file is still at `path`, and otherwise from gzip.
        let is_truncated = self.is_same_file_as(path);
        let copies = siblings
            .iter()
            .filter(|sibling| self.may_be_copy(path, sibling) && (is_truncated || has_extension(sibling, "gz")));
        if let Some(count) = copies.filter_map(|copy| self.count_in_copy(copy, lines).ok()?).max() {
            if is_truncated {
                let path = path.display();
                tracing::warn!(%path, "the file was truncated. Its copy is complete, but copytruncate can lose lines; rotate by renaming");
            }
            return Ok(count);
        }

        // Try the path at which the error below asks the operator to put a copy.
        let recovery_path = path.with_file_name(format!("litepost-recover-{:016x}", self.anchor_digest ^ self.file_id));
        match self.count_in_copy(&recovery_path, lines) {
            Ok(Some(count)) => return Ok(count),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(unavailable(&recovery_path, "cannot be read", &error));
            }
            _ => {}
        }

        match siblings.iter().find(|sibling| self.may_be_copy(path, sibling) && is_being_compressed(sibling)) {
            Some(input) => {
                Err(Unavailable::new(UnavailableKind::Busy, format!("{} is being compressed", input.display())))
            }
            None => Err(self.missing_copy_error(path, &recovery_path, lines.len(), is_truncated)),
        }
    }

    /// Stops the destination because no file shows what was written, and tells the operator how to recover.
    fn missing_copy_error(
        self,
        path: &Path,
        recovery_path: &Path,
        line_count: usize,
        is_truncated: bool,
    ) -> Unavailable {
        let offset = self.offset;
        let journal_path = journal::journal_path_of(path);
        let journal_path = journal_path.display();
        let recovery_path = recovery_path.display();
        let path = path.display();

        if is_truncated && offset > 0 {
            return Unavailable::stopped(
                StopReason::FileTruncated,
                &format!(
                    "{path} has lost data: it was truncated, and no copy beside it has all {offset} bytes that were delivered"
                ),
                hint!(
                    "Rotate by renaming, not with copytruncate. Move a complete, uncompressed copy to {recovery_path}. Without one, \
                     run `litepost rewind DESTINATION --to N` with the first missing event that is still stored, and delete {journal_path}"
                ),
            );
        }

        Unavailable::stopped(
            StopReason::FileRotated,
            &format!(
                "{path} was moved, compressed or truncated during a write of {line_count} lines at byte {offset}, so they may or may not \
                 be in the rotated file"
            ),
            hint!(
                "Move an uncompressed copy of that file to {recovery_path}, or delete {journal_path} to accept repeated lines"
            ),
        )
    }

    /// Whether `path` names the file in which this position was taken.
    fn is_same_file_as(self, path: &Path) -> bool {
        match (file_id(path), path.metadata()) {
            (Ok(id), Ok(metadata)) => file_identity_digest(id, &metadata) == self.file_id,
            _ => false,
        }
    }

    /// Whether `other` is recent, and is named like `events.1` or `events-20250131.gz`. Another destination may have equal lines.
    fn may_be_copy(self, path: &Path, other: &Path) -> bool {
        let [name, other_name] = [path, other].map(|path| path.file_name().unwrap_or_default().as_encoded_bytes());
        let has_rotated_name = matches!(other_name.strip_prefix(name), Some([b'.' | b'-' | b'_', b'0'..=b'9', ..]));
        let is_recent_file =
            |metadata: Metadata| metadata.is_file() && modified_unix_secs(&metadata) >= self.modified_secs;
        has_rotated_name && other.metadata().is_ok_and(is_recent_file)
    }

    /// How many of `lines` are at this position in a file that the relay has written; `None` if the batch did not go
    /// there. Syncs the file, because those lines will now count as delivered.
    fn count_in_original(
        self,
        file: &mut File,
        path: &Path,
        lines: &[LineIdentity],
    ) -> Result<Option<usize>, Unavailable> {
        let mut sync_and_count = || {
            file.sync_data()?;
            if self.offset == 0 && file.metadata()?.len() == 0 {
                // An empty file's anchor is its modification time, which shows if it was written and truncated since.
                let is_untouched = read_anchor_digest(file, 0)? == self.anchor_digest;
                return Ok(is_untouched.then_some(0));
            }

            file.seek(SeekFrom::Start(self.offset.saturating_sub(ANCHOR_BYTES)))?;
            self.count_matching_lines(BufReader::new(&*file), lines)
        };

        sync_and_count().map_err(|error| unavailable(path, "cannot be read", &error))
    }

    /// How many of `lines` are at this position in a plain or gzipped copy; `None` if the batch did not go there.
    /// A compressed file that is not finished gives an error, unless it has all lines.
    fn count_in_copy(self, copy: &Path, lines: &[LineIdentity]) -> io::Result<Option<usize>> {
        let mut file = File::open(copy)?;
        let anchor_start = self.offset.saturating_sub(ANCHOR_BYTES);
        if !has_extension(copy, "gz") {
            file.seek(SeekFrom::Start(anchor_start))?;
            return self.count_matching_lines(BufReader::new(file), lines);
        }

        // A gzip stream cannot seek, so read and discard its beginning.
        let mut reader = BufReader::new(MultiGzDecoder::new(file));
        io::copy(&mut reader.by_ref().take(anchor_start), &mut io::sink())?;
        self.count_matching_lines(reader, lines)
    }

    /// How many of `lines` follow this position; `None` if the batch went to another file. `reader` starts at the
    /// anchor: the bytes before this position, whose digest recognises the file.
    fn count_matching_lines(self, mut reader: impl BufRead, lines: &[LineIdentity]) -> io::Result<Option<usize>> {
        let mut buffer = Vec::new();
        reader.by_ref().take(self.offset.min(ANCHOR_BYTES)).read_to_end(&mut buffer)?;
        if self.offset > 0 && short_digest(&buffer) != self.anchor_digest {
            return Ok(None);
        }

        for (matched_count, expected_line) in lines.iter().enumerate() {
            buffer.clear();
            reader.read_until(b'\n', &mut buffer)?;
            let is_whole = buffer.ends_with(b"\n");
            if !is_whole || line_digest(&buffer) != expected_line.digest {
                // At offset 0 there is no anchor. Only a matching line, or the torn start of one, identifies the file.
                let is_torn = !is_whole && buffer.first().is_none_or(|first_byte| *first_byte == b'{');
                let is_right_file = self.offset > 0 || matched_count > 0 || is_torn;
                return Ok(is_right_file.then_some(matched_count));
            }
        }
        Ok(Some(lines.len()))
    }
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|actual| actual == extension)
}

fn modified_unix_secs(metadata: &Metadata) -> u64 {
    metadata
        .modified()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
        .map_or(0, |since_epoch| since_epoch.as_secs())
}

/// The creation time distinguishes a file from a later one with its inode.
fn file_identity_digest(id: FileId, metadata: &Metadata) -> u64 {
    short_digest(format!("{} {:?}", id.inode, metadata.created().ok()).as_bytes())
}

/// The digest of the bytes before `offset`. At offset 0 there are none, so it covers the modification time instead.
fn read_anchor_digest(file: &mut File, offset: u64) -> io::Result<u64> {
    if offset == 0 {
        return Ok(short_digest(format!("{:?}", file.metadata()?.modified().ok()).as_bytes()));
    }
    Ok(short_digest(&read_anchor_bytes(file, offset)?))
}

/// Reads up to `ANCHOR_BYTES` that end at `offset`.
fn read_anchor_bytes(file: &mut File, offset: u64) -> io::Result<Vec<u8>> {
    let start = offset.saturating_sub(ANCHOR_BYTES);
    file.seek(SeekFrom::Start(start))?;

    let mut anchor_bytes = Vec::new();
    file.take(offset - start).read_to_end(&mut anchor_bytes)?;
    Ok(anchor_bytes)
}
