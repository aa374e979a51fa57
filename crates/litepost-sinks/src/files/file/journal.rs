//! Records who wrote which lines and where the file ends, in a hidden file beside the events that is not rotated with them.
//!
//! A batch is recorded as an intent before it is appended, and as done after it is stored. Invariants: only the last batch can
//! lack its result, and nothing is appended until the file that it went to has shown how much of it was written. A line is
//! forgotten only after its outbox has durably settled it.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use litepost::location::directory;
use litepost::platform::sync_directory;
use litepost_core::{Seq, Unavailable};
use litepost_engine::saved::SettledEvents;

use super::place::FilePosition;
use super::recent::{LINES_MAX, LineAuthor, LineIdentity, digest};
use super::writer::unavailable;
use crate::platform::open_event_file;

/// Divides a disk's sector, so that a power cut loses whole records.
const RECORD_BYTES: u64 = 64;

/// The first word of a record that is not a line. A power cut can leave zeros.
const BLANK: u64 = 0;
const INTENT: u64 = 1;
const DONE: u64 = 2;

pub(super) struct Journal {
    path: PathBuf,
    file: File,
    pub(super) sync: bool,
    /// The length before the last intent.
    settled_bytes: u64,
    /// Oldest first.
    lines: Vec<LineIdentity>,
    keys: HashSet<u128>,
    /// Where the last stored line ends.
    pub(super) end: FilePosition,
    /// So many of the newest lines are kept although they are settled, to tell whose lines the file has.
    window: usize,
    /// The lanes that have reported their progress, and the lines that were recorded since the first of them did.
    reported: HashSet<u64>,
    lines_since_report: usize,
}

/// A batch without a result.
struct WriteIntent {
    place: FilePosition,
    /// Where its lines begin in the journal.
    start: u64,
    lines: Vec<LineIdentity>,
}

/// The journal of the file at `path`.
pub(super) fn path_of(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    path.with_file_name(format!(".litepost-file-{:032x}", digest(name)))
}

/// As [`FilePosition::require_kept`] for the last finished batch, without the file's lock. Passes if there is nothing to compare.
pub(super) fn require_kept(path: &Path) -> Result<(), Unavailable> {
    let last_record = || -> io::Result<[u64; 8]> {
        let (mut journal, mut words) = (File::open(path_of(path))?, [[0; 8]; 8]);
        let records = journal.metadata()?.len() / RECORD_BYTES;
        journal.seek(SeekFrom::Start(records.saturating_sub(1) * RECORD_BYTES))?;
        journal.read_exact(words.as_flattened_mut())?;
        Ok(words.map(u64::from_le_bytes))
    };
    let Ok([DONE, offset, file, anchor, modified, ..]) = last_record() else { return Ok(()) };
    let Ok(mut events) = File::open(path) else { return Ok(()) };
    FilePosition { offset, file, anchor, modified }.require_kept(path, &mut events)
}

impl Journal {
    /// Opens the journal of the locked file `events` at `path`, and resolves an interrupted batch. `None` if this user may not write it.
    pub(super) fn open(path: &Path, events: &mut File, sync: bool) -> Result<Option<Self>, Unavailable> {
        let own = path_of(path);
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
        let (mut lines, mut end, intent) = read(&mut file).map_err(failed)?;
        if let Some(intent) = intent {
            let count = intent.place.count_written(&intent.lines, path, events)?;
            file.set_len(intent.start + count as u64 * RECORD_BYTES).map_err(failed)?;
            end = FilePosition::default();
            append(&mut file, &marker(DONE, end)).map_err(failed)?;
            lines.extend(&intent.lines[..count]);
        }
        let keys = lines.iter().map(|line| line.key_in_run()).collect();
        let (window, reported) = (LINES_MAX, HashSet::new());
        Ok(Some(Self {
            path: own,
            file,
            sync,
            settled_bytes: 0,
            lines,
            keys,
            end,
            window,
            reported,
            lines_since_report: 0,
        }))
    }

    /// The lines that were written, to whichever file.
    pub(super) fn lines(&self) -> &[LineIdentity] {
        &self.lines
    }

    pub(super) fn has(&self, event: LineIdentity) -> bool {
        [event, LineIdentity { event: 0, ..event }].iter().any(|known| self.keys.contains(&known.key_in_run()))
    }

    /// The positions of those `events`, all of one run, that a later line of their key follows.
    pub(super) fn passed(&self, events: &[LineIdentity]) -> Vec<Seq> {
        let Some(run) = events.first().map(|event| event.writer.run) else { return Vec::new() };
        let mut newest: HashMap<u64, Seq> = events.iter().map(|event| (event.group, Seq::ZERO)).collect();
        for line in self.lines.iter().filter(|line| line.writer.run == run) {
            newest.entry(line.group).and_modify(|seq| *seq = line.seq.max(*seq));
        }
        events.iter().filter(|event| event.seq < newest[&event.group]).map(|event| event.seq).collect()
    }

    /// Records lines that the file already has, and where it ends.
    pub(super) fn found(&mut self, events: &[LineIdentity], end: FilePosition) -> io::Result<()> {
        if events.is_empty() && end == self.end {
            return Ok(());
        }
        append(&mut self.file, &records(events))?;
        self.done(events, end)
    }

    /// Records that these lines are about to be appended at `place`.
    pub(super) fn intend(&mut self, place: FilePosition, events: &[LineIdentity]) -> io::Result<()> {
        if self.file.metadata()?.len() / RECORD_BYTES > (self.lines.len() + self.window) as u64 {
            self.shorten()?;
        }
        self.settled_bytes = self.file.metadata()?.len();
        let intent = [marker(INTENT, place), records(events)].concat();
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
    pub(super) fn done(&mut self, events: &[LineIdentity], end: FilePosition) -> io::Result<()> {
        append(&mut self.file, &marker(DONE, end))?;
        self.end = end;
        self.lines.extend(events);
        self.keys.extend(events.iter().map(|event| event.key_in_run()));
        self.lines_since_report += events.len();
        if self.lines_since_report > self.window / 2 {
            self.reported.clear();
            self.lines_since_report = 0;
        }
        Ok(())
    }

    /// Whether it is time to call [`Journal::forget`] for this lane.
    pub(super) fn asks(&self, writer: LineAuthor) -> bool {
        self.lines.len() > self.window && !self.reported.contains(&writer.lane)
    }

    /// Forgets the older lines that the writer's outbox will not send again.
    pub(super) fn forget(&mut self, writer: LineAuthor, saved: &SettledEvents) {
        self.reported.insert(writer.lane);
        let is_settled = |line: &LineIdentity| match line.writer {
            of if of.lane == writer.lane => saved.is_settled(line.seq, line.group),
            of if of.run == writer.run => saved.is_settled_by_all(line.seq),
            of => of.outbox == writer.outbox,
        };
        let older = self.lines.len().saturating_sub(self.window);
        for line in self.lines.extract_if(..older, |line| is_settled(line)) {
            self.keys.remove(&line.key_in_run());
        }
    }

    fn shorten(&mut self) -> io::Result<()> {
        let next = self.path.with_extension("new");
        let mut file = open_event_file(&next)?;
        file.set_len(0)?;
        append(&mut file, &records(&self.lines))?;
        append(&mut file, &marker(DONE, self.end))?;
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

fn marker(kind: u64, FilePosition { offset, file, anchor, modified }: FilePosition) -> Vec<u8> {
    [kind, offset, file, anchor, modified, 0, 0, 0].map(u64::to_le_bytes).concat()
}

fn records(events: &[LineIdentity]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for &LineIdentity { line, writer: LineAuthor { outbox, run, lane }, seq, event, group } in events {
        let words = [outbox, run, lane, seq.0.cast_unsigned(), group, event];
        bytes.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
        bytes.extend_from_slice(&line.to_le_bytes());
    }
    bytes
}

/// The lines that were written, where they end, and the last batch if it has no result. An incomplete record is removed.
fn read(file: &mut File) -> io::Result<(Vec<LineIdentity>, FilePosition, Option<WriteIntent>)> {
    let length = file.metadata()?.len();
    if !length.is_multiple_of(RECORD_BYTES) {
        file.set_len(length - length % RECORD_BYTES)?;
    }
    file.rewind()?;
    let mut reader = BufReader::with_capacity(1 << 16, file);
    let (mut lines, mut end, mut intent) = (Vec::new(), FilePosition::default(), None::<WriteIntent>);
    for number in 1..=length / RECORD_BYTES {
        let mut words = [[0; 8]; 8];
        reader.read_exact(words.as_flattened_mut())?;
        match words.map(u64::from_le_bytes) {
            [BLANK, ..] => {}
            [kind @ (INTENT | DONE), offset, file, anchor, modified, ..] => {
                lines.extend(intent.take().into_iter().flat_map(|earlier| earlier.lines));
                end = FilePosition { offset, file, anchor, modified };
                intent = (kind == INTENT).then(|| WriteIntent {
                    place: end,
                    start: number * RECORD_BYTES,
                    lines: Vec::new(),
                });
            }
            [outbox, run, lane, seq, group, event, low, high] => {
                let line = (u128::from(high) << 64) | u128::from(low);
                let event = LineIdentity {
                    line,
                    writer: LineAuthor { outbox, run, lane },
                    seq: Seq(seq.cast_signed()),
                    event,
                    group,
                };
                intent.as_mut().map_or(&mut lines, |intent| &mut intent.lines).push(event);
            }
        }
    }
    Ok((lines, end, intent))
}

#[cfg(test)]
mod tests {
    use litepost_core::pipeline::{BlockedGroup, BlockedState, LaneState};
    use litepost_core::{Millis, OrderingGroup, OrderingGroupKind};

    use super::*;

    fn open(path: &Path) -> Journal {
        Journal { window: 4, ..Journal::open(path, &mut open_event_file(path).unwrap(), false).unwrap().unwrap() }
    }

    fn write(journal: &mut Journal, event: LineIdentity) {
        journal.intend(FilePosition::default(), &[event]).unwrap();
        journal.done(&[event], FilePosition::default()).unwrap();
    }

    fn topic(name: &str) -> OrderingGroup {
        OrderingGroup { kind: OrderingGroupKind::Topic, name: name.into() }
    }

    fn event(writer: LineAuthor, seq: i64, name: &str) -> LineIdentity {
        LineIdentity::new(&seq.to_le_bytes(), writer, Seq(seq), topic(name).hash())
    }

    #[test]
    fn a_line_is_kept_until_it_is_settled_however_many_follow() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("events");
        let (north, south) = (LineAuthor::of("north", "", "0"), LineAuthor::of("south", "", "0"));
        let other_lane = LineAuthor::of("north", "", "1");
        let settled = [
            event(LineAuthor::of("north", "rewound", "0"), 9, "a"),
            event(other_lane, 1, "a"),
            event(north, 2, "paused"),
        ];
        let unsettled =
            [event(north, 3, "paused"), event(other_lane, 4, "a"), event(south, 1, "a"), event(north, 999, "a")];
        let paused = BlockedGroup {
            first: Seq(3),
            waiting: 1,
            state: BlockedState::Held,
            attempts: 0,
            error_code: None,
            error: None,
            blocked_at: Millis(0),
            next_attempt: Millis(0),
        };
        let mut state = LaneState { blocked: [(topic("paused"), paused)].into(), ..LaneState::default() };
        for event in settled.into_iter().chain(unsettled) {
            write(&mut open(&path), event);
        }
        let mut journal = open(&path);
        for seq in 5..100 {
            if journal.asks(north) {
                journal.forget(north, &SettledEvents::new(&state, Seq(2)));
            }
            write(&mut journal, event(north, seq, "a"));
            state.acked = Seq(seq);
        }
        let journal = open(&path);
        assert_eq!(unsettled.map(|event| journal.has(event)), [true; 4]);
        assert_eq!(settled.map(|event| journal.has(event)), [false; 3]);
        assert!(journal.file.metadata().unwrap().len() < 20 * RECORD_BYTES);
    }

    #[test]
    fn a_torn_record_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("events");
        let [old, new] = [1, 2].map(|seq| event(LineAuthor::of("north", "", ""), seq, "a"));
        append(&mut open(&path).file, &[vec![0; 64], records(&[old]), vec![7; 3]].concat()).unwrap();
        write(&mut open(&path), new);
        let journal = open(&path);
        assert!(journal.has(old) && journal.has(new));
    }
}
