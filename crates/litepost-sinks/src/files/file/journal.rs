//! The digests of the lines that a lane has written, for when their file is moved or compressed after a crash.
//!
//! Invariant: a digest is added only after its line is stored. The journal is not synced; a gap can only make an event repeat.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;

use super::recent::{Identity, LINES_MAX, Recent};

const DIGEST_BYTES: usize = size_of::<u128>();
const KEPT_BYTES: usize = LINES_MAX * DIGEST_BYTES;

pub(super) struct Journal {
    path: PathBuf,
    file: Option<File>,
}

impl Journal {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, file: None }
    }

    pub(super) fn read(&self) -> Recent {
        let (mut recent, bytes) = (Recent::default(), std::fs::read(&self.path).unwrap_or_default());
        for digest in bytes.as_chunks::<DIGEST_BYTES>().0 {
            recent.push(u128::from_le_bytes(*digest));
        }
        recent
    }

    pub(super) fn add(&mut self, events: &[Identity]) -> io::Result<()> {
        let mut file = self.file.take().map_or_else(|| crate::platform::open_event_file(&self.path), Ok)?;
        let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
        let mut digests = Vec::with_capacity(events.len() * DIGEST_BYTES);
        if length > 2 * KEPT_BYTES || length % DIGEST_BYTES != 0 {
            let all = std::fs::read(&self.path)?;
            let whole = all.len() - all.len() % DIGEST_BYTES;
            digests.extend_from_slice(&all[whole.saturating_sub(KEPT_BYTES)..whole]);
            file.set_len(0)?;
        }
        digests.extend(events.iter().flat_map(|event| event.key().to_le_bytes()));
        file.seek(SeekFrom::End(0))?;
        file.write_all(&digests)?;
        self.file = Some(file);
        Ok(())
    }

    pub(super) fn remove(&mut self) {
        self.file = None;
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_or_torn_journal_keeps_its_newest_digests() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("journal");
        let [old, new] = [b"old", b"new"].map(|line| Identity::new(line, 1));
        for (before, torn) in [(2 * KEPT_BYTES, 0), (0, 3)] {
            std::fs::write(&path, [vec![0; before], old.key().to_le_bytes().to_vec(), vec![7; torn]].concat()).unwrap();
            let mut journal = Journal::new(path.clone());
            journal.add(&[new]).unwrap();
            let mut recent = journal.read();
            assert!(recent.claims(old) && recent.claims(new));
            assert!(std::fs::read(&path).unwrap().len() <= KEPT_BYTES + DIGEST_BYTES);
        }
    }
}
