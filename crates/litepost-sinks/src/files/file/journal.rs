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
use crate::platform::open_event_file as open_or_create;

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
    bytes_before_intent: u64,
    /// Oldest first.
    lines: Vec<LineIdentity>,
    line_keys: HashSet<u128>,
    /// Where the last stored line ends.
    pub(super) end: FilePosition,
    /// This many of the newest lines are kept even if settled, to identify the outboxes that wrote the file's lines.
    min_lines_kept: usize,
    /// The lanes that have reported their progress, and the lines that were recorded since the first of them did.
    reported_lanes: HashSet<u64>,
    lines_since_report: usize,
}

/// A batch without a result.
struct WriteIntent {
    position: FilePosition,
    /// Where its lines begin in the journal.
    lines_offset: u64,
    lines: Vec<LineIdentity>,
}

/// The journal of the file at `path`.
pub(super) fn journal_path_of(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    path.with_file_name(format!(".litepost-file-{:032x}", digest(name)))
}

/// Fails if the file at `path` was truncated, and no copy has its last finished batch. Needs no lock on the file.
/// Passes if there is nothing to compare.
pub(super) fn require_kept(path: &Path) -> Result<(), Unavailable> {
    let read_last_record = || -> io::Result<[u64; 8]> {
        let mut journal = File::open(journal_path_of(path))?;
        let record_count = journal.metadata()?.len() / RECORD_BYTES;
        journal.seek(SeekFrom::Start(record_count.saturating_sub(1) * RECORD_BYTES))?;

        // A record is eight little-endian words.
        let mut words = [[0; 8]; 8];
        journal.read_exact(words.as_flattened_mut())?;
        Ok(words.map(u64::from_le_bytes))
    };

    // A `DONE` record says where a finished batch ends. `anchor_digest` hashes the bytes before that offset.
    let Ok([DONE, offset, file_id, anchor_digest, modified_secs, ..]) = read_last_record() else { return Ok(()) };
    let Ok(mut event_file) = File::open(path) else { return Ok(()) };
    FilePosition { offset, file_id, anchor_digest, modified_secs }.require_kept(path, &mut event_file)
}

impl Journal {
    /// Opens the journal of the locked `event_file` at `path`, and resolves an interrupted batch. `None` if this user
    /// may not write the journal.
    pub(super) fn open(path: &Path, event_file: &mut File, sync: bool) -> Result<Option<Self>, Unavailable> {
        let journal_path = journal_path_of(path);
        let to_outage = |error: io::Error| unavailable(&journal_path, "cannot be used as the file's journal", &error);

        let is_new = !journal_path.exists();
        let mut file = match open_or_create(&journal_path) {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem) =>
            {
                let path = journal_path.display();
                tracing::warn!(%path, error = %error, "cannot write the journal; a crash around a rotation may repeat lines");
                return Ok(None);
            }
            result => result.map_err(to_outage)?,
        };
        if is_new && sync {
            sync_directory(directory(path)).map_err(to_outage)?;
        }

        let (mut lines, mut end, intent) = read_journal(&mut file).map_err(to_outage)?;
        if let Some(intent) = intent {
            // The last batch has no result. Keep the records of only those lines that reached the event file.
            let written_count = intent.position.count_written(&intent.lines, path, event_file)?;
            file.set_len(intent.lines_offset + written_count as u64 * RECORD_BYTES).map_err(to_outage)?;
            // Mark the batch as finished, at an unknown position.
            end = FilePosition::default();
            append_records(&mut file, &encode_marker(DONE, end)).map_err(to_outage)?;
            lines.extend(&intent.lines[..written_count]);
        }

        let line_keys = lines.iter().map(|line| line.key_in_run()).collect();
        Ok(Some(Self {
            path: journal_path,
            file,
            sync,
            bytes_before_intent: 0,
            lines,
            line_keys,
            end,
            min_lines_kept: LINES_MAX,
            reported_lanes: HashSet::new(),
            lines_since_report: 0,
        }))
    }

    /// The lines that were written, to whichever file.
    pub(super) fn lines(&self) -> &[LineIdentity] {
        &self.lines
    }

    /// Whether the line's run has already written it.
    pub(super) fn contains(&self, line: LineIdentity) -> bool {
        // The journals of version 0.1.2 have no fingerprints.
        let legacy_line = LineIdentity { fingerprint: 0, ..line };
        [line, legacy_line].iter().any(|candidate| self.line_keys.contains(&candidate.key_in_run()))
    }

    /// The positions of those `events` whose ordering group has a later event in the journal. All are of one run.
    pub(super) fn overtaken_seqs(&self, events: &[LineIdentity]) -> Vec<Seq> {
        let Some(run) = events.first().map(|event| event.writer.run) else { return Vec::new() };

        let mut newest_seq_by_group: HashMap<u64, Seq> = events.iter().map(|event| (event.group, Seq::ZERO)).collect();
        for line in self.lines.iter().filter(|line| line.writer.run == run) {
            newest_seq_by_group.entry(line.group).and_modify(|seq| *seq = line.seq.max(*seq));
        }

        events.iter().filter(|event| event.seq < newest_seq_by_group[&event.group]).map(|event| event.seq).collect()
    }

    /// Records lines that the file already has, and where it ends.
    pub(super) fn record_existing(&mut self, lines: &[LineIdentity], end: FilePosition) -> io::Result<()> {
        if lines.is_empty() && end == self.end {
            return Ok(());
        }

        append_records(&mut self.file, &encode_lines(lines))?;
        self.record_done(lines, end)
    }

    /// Records that these lines are about to be appended at `position`.
    pub(super) fn record_intent(&mut self, position: FilePosition, lines: &[LineIdentity]) -> io::Result<()> {
        let record_count = self.file.metadata()?.len() / RECORD_BYTES;
        let has_many_obsolete_records = record_count > (self.lines.len() + self.min_lines_kept) as u64;
        if has_many_obsolete_records {
            self.compact()?;
        }

        self.bytes_before_intent = self.file.metadata()?.len();
        let intent = [encode_marker(INTENT, position), encode_lines(lines)].concat();
        let result = append_records(&mut self.file, &intent)
            .and_then(|()| if self.sync { self.file.sync_data() } else { Ok(()) });
        if result.is_err() {
            let _ = self.retract_intent();
        }
        result
    }

    /// Records that none of the intended lines was written. This needs no space on a full disk.
    pub(super) fn retract_intent(&mut self) -> io::Result<()> {
        self.file.set_len(self.bytes_before_intent)
    }

    /// Records that the intended lines are stored. The next intent syncs this.
    pub(super) fn record_done(&mut self, lines: &[LineIdentity], end: FilePosition) -> io::Result<()> {
        append_records(&mut self.file, &encode_marker(DONE, end))?;

        self.end = end;
        self.lines.extend(lines);
        self.line_keys.extend(lines.iter().map(|line| line.key_in_run()));

        // Periodically ask every lane for its progress again, so that settled lines can be forgotten.
        self.lines_since_report += lines.len();
        if self.lines_since_report > self.min_lines_kept / 2 {
            self.reported_lanes.clear();
            self.lines_since_report = 0;
        }
        Ok(())
    }

    /// Whether it is time to call [`Journal::forget_settled`] for this lane.
    pub(super) fn asks(&self, writer: LineAuthor) -> bool {
        self.lines.len() > self.min_lines_kept && !self.reported_lanes.contains(&writer.lane)
    }

    /// Takes a lane's report of its progress, and forgets the older lines that its outbox will not send again.
    pub(super) fn forget_settled(&mut self, writer: LineAuthor, settled_events: &SettledEvents) {
        self.reported_lanes.insert(writer.lane);

        // A lane belongs to a run. An outbox begins a new run when its events are meant to be written again.
        let is_settled = |line: &LineIdentity| match line.writer {
            author if author.lane == writer.lane => settled_events.is_settled(line.seq, line.group),
            author if author.run == writer.run => settled_events.is_settled_by_all(line.seq),
            // The lines of this outbox's other runs are obsolete. Those of other outboxes stay.
            author => author.outbox == writer.outbox,
        };

        let forgettable_count = self.lines.len().saturating_sub(self.min_lines_kept);
        for line in self.lines.extract_if(..forgettable_count, |line| is_settled(line)) {
            self.line_keys.remove(&line.key_in_run());
        }
    }

    /// Atomically replaces the journal with one that has only the remembered lines.
    fn compact(&mut self) -> io::Result<()> {
        let temporary_path = self.path.with_extension("new");
        let mut file = open_or_create(&temporary_path)?;
        file.set_len(0)?;
        append_records(&mut file, &encode_lines(&self.lines))?;
        append_records(&mut file, &encode_marker(DONE, self.end))?;
        file.sync_data()?;

        std::fs::rename(&temporary_path, &self.path)?;
        self.file = file;
        sync_directory(directory(&self.path))
    }
}

fn append_records(file: &mut File, records: &[u8]) -> io::Result<()> {
    file.seek(SeekFrom::End(0))?;
    file.write_all(records)
}

/// The record that begins (`INTENT`) or ends (`DONE`) a batch, padded to eight words.
fn encode_marker(kind: u64, FilePosition { offset, file_id, anchor_digest, modified_secs }: FilePosition) -> Vec<u8> {
    [kind, offset, file_id, anchor_digest, modified_secs, 0, 0, 0].map(u64::to_le_bytes).concat()
}

/// One record per line: six little-endian words, and the 128-bit digest.
fn encode_lines(lines: &[LineIdentity]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for &LineIdentity { digest, writer: LineAuthor { outbox, run, lane }, seq, fingerprint, group } in lines {
        let words = [outbox, run, lane, seq.0.cast_unsigned(), group, fingerprint];
        bytes.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
        bytes.extend_from_slice(&digest.to_le_bytes());
    }
    bytes
}

/// The lines that were written, where they end, and the last batch if it has no result. An incomplete record is removed.
fn read_journal(file: &mut File) -> io::Result<(Vec<LineIdentity>, FilePosition, Option<WriteIntent>)> {
    let length_bytes = file.metadata()?.len();
    if !length_bytes.is_multiple_of(RECORD_BYTES) {
        file.set_len(length_bytes - length_bytes % RECORD_BYTES)?;
    }

    file.rewind()?;
    let mut reader = BufReader::with_capacity(1 << 16, file);
    let mut lines = Vec::new();
    let mut end = FilePosition::default();
    let mut intent: Option<WriteIntent> = None;
    for record_number in 1..=length_bytes / RECORD_BYTES {
        // A record is eight little-endian words. The first tells a marker from a line.
        let mut words = [[0; 8]; 8];
        reader.read_exact(words.as_flattened_mut())?;
        match words.map(u64::from_le_bytes) {
            // A power cut can leave zeros.
            [BLANK, ..] => {}
            [kind @ (INTENT | DONE), offset, file_id, anchor_digest, modified_secs, ..] => {
                // Any marker shows that the batch before it was written.
                lines.extend(intent.take().into_iter().flat_map(|finished_intent| finished_intent.lines));
                end = FilePosition { offset, file_id, anchor_digest, modified_secs };
                intent = (kind == INTENT).then(|| WriteIntent {
                    position: end,
                    lines_offset: record_number * RECORD_BYTES,
                    lines: Vec::new(),
                });
            }
            [outbox, run, lane, seq, group, fingerprint, digest_low, digest_high] => {
                let line = LineIdentity {
                    digest: (u128::from(digest_high) << 64) | u128::from(digest_low),
                    writer: LineAuthor { outbox, run, lane },
                    seq: Seq(seq.cast_signed()),
                    fingerprint,
                    group,
                };
                match &mut intent {
                    Some(intent) => intent.lines.push(line),
                    None => lines.push(line),
                }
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
        Journal {
            min_lines_kept: 4,
            ..Journal::open(path, &mut open_or_create(path).unwrap(), false).unwrap().unwrap()
        }
    }

    fn write(journal: &mut Journal, event: LineIdentity) {
        journal.record_intent(FilePosition::default(), &[event]).unwrap();
        journal.record_done(&[event], FilePosition::default()).unwrap();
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
                journal.forget_settled(north, &SettledEvents::new(&state, Seq(2)));
            }
            write(&mut journal, event(north, seq, "a"));
            state.acked = Seq(seq);
        }
        let journal = open(&path);
        assert_eq!(unsettled.map(|event| journal.contains(event)), [true; 4]);
        assert_eq!(settled.map(|event| journal.contains(event)), [false; 3]);
        assert!(journal.file.metadata().unwrap().len() < 20 * RECORD_BYTES);
    }

    #[test]
    fn a_torn_record_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("events");
        let [old, new] = [1, 2].map(|seq| event(LineAuthor::of("north", "", ""), seq, "a"));
        append_records(&mut open(&path).file, &[vec![0; 64], encode_lines(&[old]), vec![7; 3]].concat()).unwrap();
        write(&mut open(&path), new);
        let journal = open(&path);
        assert!(journal.contains(old) && journal.contains(new));
    }
}
