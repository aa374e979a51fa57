//! Records who wrote the newest lines, in a hidden file beside the events that is not rotated with them.
//!
//! A batch is recorded as an intent before it is appended, and as done after it is stored. Invariant: only the last batch can
//! lack its result, and nothing is appended until the file that it went to has shown how much of it was written.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use litepost::platform::sync_directory;
use litepost_core::Unavailable;

use super::place::Place;
use super::recent::{Identity, LINES_MAX, Recent, Writer, digest};
use super::writer::{directory, unavailable};
use crate::platform::open_event_file;

const RECORD_BYTES: u64 = 32;
/// A longer journal is shortened to its newest [`LINES_MAX`] lines.
const BYTES_MAX: u64 = 2 * LINES_MAX as u64 * RECORD_BYTES;

/// The first word of a record that is not a line. A power cut can leave zeros.
const BLANK: u64 = 0;
const INTENT: u64 = 1;
const DONE: u64 = 2;

pub(super) struct Journal {
    path: PathBuf,
    file: File,
    sync: bool,
    /// The length before the last intent.
    settled_bytes: u64,
    /// The lines of earlier relays. Newer ones do not displace them, because a paused topic is resent late.
    inherited: HashSet<u128>,
    written: Recent,
}

/// A batch without a result.
struct Intent {
    place: Place,
    /// Where its lines begin in the journal.
    start: u64,
    lines: Vec<Identity>,
}

impl Journal {
    /// Opens the journal of the locked file `events` at `path`, and returns its lines too. `None` if this user may not write it.
    pub(super) fn open(
        path: &Path,
        events: &mut File,
        sync: bool,
        previous: Option<Self>,
    ) -> Result<Option<(Self, Vec<Identity>)>, Unavailable> {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        let own = path.with_file_name(format!(".litepost-{:032x}", digest(name)));
        let failed = |e: io::Error| unavailable(&own, "cannot be used as the file's journal", &e);
        let is_new = !own.exists();
        let mut file = match open_event_file(&own) {
            Err(e) if matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem) => {
                let path = own.display();
                tracing::warn!(%path, error = %e, "cannot write the journal; a crash around a rotation may repeat lines");
                return Ok(None);
            }
            opened => opened.map_err(failed)?,
        };
        if is_new && sync {
            sync_directory(directory(path)).map_err(failed)?;
        }
        let (mut lines, intent) = read(&mut file).map_err(failed)?;
        if let Some(intent) = intent {
            let count = intent.place.count_written(&intent.lines, path, events, &own)?;
            file.set_len(intent.start + count as u64 * RECORD_BYTES).map_err(failed)?;
            append(&mut file, &marker([DONE, 0, 0, 0])).map_err(failed)?;
            lines.extend(&intent.lines[..count]);
        }
        lines.drain(..lines.len().saturating_sub(LINES_MAX));
        let keys = lines.iter().map(|line| line.key_in_run());
        let (inherited, written) = match previous {
            Some(previous) => (previous.inherited, keys.collect()),
            None => (keys.collect(), Recent::default()),
        };
        Ok(Some((Self { path: own, file, sync, settled_bytes: 0, inherited, written }, lines)))
    }

    /// Whether the event was written, to whichever file.
    pub(super) fn has(&self, event: Identity) -> bool {
        self.inherited.contains(&event.key_in_run()) || self.written.has(event.key_in_run())
    }

    /// Records lines that the file already has.
    pub(super) fn found(&mut self, events: &[Identity]) -> io::Result<()> {
        append(&mut self.file, &records(events))?;
        self.remember(events);
        Ok(())
    }

    /// Records that these lines are about to be appended at `place`.
    pub(super) fn intend(&mut self, place: Place, events: &[Identity]) -> io::Result<()> {
        if self.file.metadata()?.len() > BYTES_MAX {
            self.shorten()?;
        }
        self.settled_bytes = self.file.metadata()?.len();
        let intent = [marker([INTENT, place.offset, place.file, place.anchor]), records(events)].concat();
        let recorded =
            append(&mut self.file, &intent).and_then(|()| if self.sync { self.file.sync_data() } else { Ok(()) });
        if recorded.is_err() {
            let _ = self.retract();
        }
        recorded
    }

    /// Records that none of the intended lines was written. This needs no space on a full disk.
    pub(super) fn retract(&mut self) -> io::Result<()> {
        self.file.set_len(self.settled_bytes)
    }

    /// Records that the intended lines are stored. The next intent syncs this.
    pub(super) fn done(&mut self, events: &[Identity]) -> io::Result<()> {
        append(&mut self.file, &marker([DONE, 0, 0, 0]))?;
        self.remember(events);
        Ok(())
    }

    /// Syncs each intent from now on.
    pub(super) fn sync_intents(&mut self) {
        self.sync = true;
    }

    fn remember(&mut self, events: &[Identity]) {
        for event in events {
            self.written.push(event.key_in_run());
        }
    }

    fn shorten(&mut self) -> io::Result<()> {
        let (lines, _) = read(&mut self.file)?;
        let next = self.path.with_extension("new");
        let mut file = open_event_file(&next)?;
        file.set_len(0)?;
        append(&mut file, &records(&lines[lines.len().saturating_sub(LINES_MAX)..]))?;
        file.sync_data()?;
        std::fs::rename(&next, &self.path)?;
        self.file = file;
        sync_directory(directory(&self.path))
    }
}

fn append(file: &mut File, records: &[u8]) -> io::Result<()> {
    file.seek(SeekFrom::End(0))?;
    file.write_all(records)
}

fn marker(words: [u64; 4]) -> Vec<u8> {
    words.map(u64::to_le_bytes).concat()
}

fn records(events: &[Identity]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for event in events {
        bytes.extend_from_slice(&event.writer.outbox.to_le_bytes());
        bytes.extend_from_slice(&event.writer.run.to_le_bytes());
        bytes.extend_from_slice(&event.line.to_le_bytes());
    }
    bytes
}

/// The lines that were written, and the last batch if it has no result. An incomplete record is removed.
fn read(file: &mut File) -> io::Result<(Vec<Identity>, Option<Intent>)> {
    let length = file.metadata()?.len();
    if !length.is_multiple_of(RECORD_BYTES) {
        file.set_len(length - length % RECORD_BYTES)?;
    }
    file.rewind()?;
    let mut reader = BufReader::with_capacity(1 << 16, file);
    let (mut lines, mut intent) = (Vec::new(), None::<Intent>);
    for number in 1..=length / RECORD_BYTES {
        let mut words = [[0; 8]; 4];
        reader.read_exact(words.as_flattened_mut())?;
        match words.map(u64::from_le_bytes) {
            [BLANK, ..] => {}
            [INTENT, offset, file, anchor] => {
                let place = Place { offset, file, anchor };
                let earlier = intent.replace(Intent { place, start: number * RECORD_BYTES, lines: Vec::new() });
                lines.extend(earlier.into_iter().flat_map(|earlier| earlier.lines));
            }
            [DONE, ..] => lines.extend(intent.take().into_iter().flat_map(|intent| intent.lines)),
            [outbox, run, low, high] => {
                let line = (u128::from(high) << 64) | u128::from(low);
                let event = Identity { line, writer: Writer { outbox, run } };
                intent.as_mut().map_or(&mut lines, |intent| &mut intent.lines).push(event);
            }
        }
    }
    Ok((lines, intent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_or_torn_journal_keeps_its_newest_lines() {
        let [old, new] = [b"old", b"new"].map(|line| Identity::new(line, Writer::of("north", "")));
        for (blank, torn) in [(BYTES_MAX, 0), (0, 3)] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("events");
            let mut events = open_event_file(&path).unwrap();
            let place = Place::end_of(&mut events).unwrap();
            let mut open = || Journal::open(&path, &mut events, false, None).unwrap().unwrap().0;
            let mut file = open().file;
            file.set_len(blank).unwrap();
            append(&mut file, &[records(&[old]), vec![7; torn]].concat()).unwrap();
            let mut journal = open();
            journal.intend(place, &[new]).unwrap();
            journal.done(&[new]).unwrap();
            let journal = open();
            assert!(journal.has(old) && journal.has(new));
            assert_eq!(journal.file.metadata().unwrap().len(), 4 * RECORD_BYTES);
        }
    }
}
