//! Recognises the events that a file already holds.
//!
//! An id does not identify an event, because the outboxes of several tenants may share a file. Invariant: when in doubt, an event
//! is written again.

use std::collections::{HashSet, VecDeque};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};

use litepost_core::{Event, Seq, fnv1a};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::shared::media_type::ENCRYPTION_HEADER;

/// How many of the newest lines are remembered. More than a pipeline has in its window (16 MiB of events of at least 192 bytes) and
/// delivered without having saved it (twice 32,768), so everything that a crash can send again is among them.
pub(super) const LINES_MAX: usize = 262_144;

/// How much of the end of an existing file is read, in bytes: the same (32 MiB), twice over.
const TAIL_SCAN_BYTES: u64 = 64 << 20;

/// One of these is in every line with an encrypted payload, which differs with each attempt.
const ENCRYPTED: [&str; 2] = [ENCRYPTION_HEADER, "application/jose"];

/// The outbox, run and lane that wrote a line.
#[derive(Clone, Copy)]
pub(super) struct LineAuthor {
    pub(super) outbox: u64,
    /// Changes when the outbox's events are meant to be written again.
    pub(super) run: u64,
    /// The lane, within the run.
    pub(super) lane: u64,
}

impl LineAuthor {
    pub(super) fn of(origin: &str, run: &str, lane: &str) -> Self {
        let [outbox, run, lane] = [origin, &format!("{origin} {run}"), &format!("{origin} {run} {lane}")]
            .map(|name| short_digest(name.as_bytes()));
        Self { outbox, run, lane }
    }
}

/// An event, by its line and its writer.
#[derive(Clone, Copy)]
pub(super) struct LineIdentity {
    pub(super) line: u128,
    pub(super) writer: LineAuthor,
    pub(super) seq: Seq,
    /// See [`fingerprint`]. It is 0 in the journals of version 0.1.2.
    pub(super) event: u64,
    /// The event's [`litepost_core::line_hash`], which only decides when it is forgotten.
    pub(super) group: u64,
}

/// Distinguishes the events that have had one position. Unlike their lines, it does not depend on the sink's `body` or format.
pub(super) fn fingerprint(event: &Event) -> u64 {
    (fnv1a(event.id.as_bytes()) ^ event.created_at.0.cast_unsigned()).max(1)
}

impl LineIdentity {
    pub(super) fn new(line: &[u8], writer: LineAuthor, seq: Seq, group: u64) -> Self {
        Self { line: line_digest(line), writer, seq, event: 0, group }
    }

    fn key(self) -> u128 {
        self.line ^ u128::from(self.writer.outbox)
    }

    pub(super) fn key_in_run(self) -> u128 {
        match self.event {
            0 => self.line ^ u128::from(self.writer.run),
            event => (u128::from(event ^ self.writer.run) << 64) | u128::from(self.seq.0.cast_unsigned()),
        }
    }
}

/// The newest lines of a file. Those that were found in it have no outbox until the journal names one, or one claims them.
#[derive(Default)]
pub(super) struct RecentLines {
    queue: VecDeque<u128>,
    set: HashSet<u128>,
}

impl RecentLines {
    pub(super) fn read(file: &mut File) -> io::Result<Self> {
        let start = file.metadata()?.len().saturating_sub(TAIL_SCAN_BYTES);
        file.seek(SeekFrom::Start(start))?;
        let (mut recent, mut line) = (Self::default(), Vec::new());
        let mut reader = BufReader::with_capacity(1 << 16, file);
        while reader.read_until(b'\n', &mut line)? > 0 {
            recent.push(line_digest(&line));
            line.clear();
        }
        Ok(recent)
    }

    /// Assigns the lines that were found to the outboxes that wrote them.
    pub(super) fn assign(&mut self, written: &[LineIdentity]) {
        let found: Vec<_> = written.iter().filter(|event| self.set.contains(&event.line)).collect();
        for event in found {
            self.set.remove(&event.line);
            self.set.insert(event.key());
        }
    }

    /// Whether the file holds the event. One line counts for one outbox only.
    pub(super) fn claims(&mut self, event: LineIdentity) -> bool {
        if self.set.remove(&event.line) {
            // The queue keeps its length, so that no line is forgotten before its own event is resent.
            self.set.insert(event.key());
        }
        self.set.contains(&event.key())
    }

    pub(super) fn remember(&mut self, event: LineIdentity) {
        self.push(event.key());
    }

    fn push(&mut self, key: u128) {
        if self.set.insert(key) {
            self.queue.push_back(key);
        }
        if self.queue.len() > LINES_MAX
            && let Some(oldest) = self.queue.pop_front()
        {
            self.set.remove(&oldest);
        }
    }
}

pub(super) fn line_digest(line: &[u8]) -> u128 {
    #[derive(Deserialize)]
    struct StableEventFields {
        id: String,
        created_at: Option<i64>,
        time: Option<String>,
    }
    let encrypted = std::str::from_utf8(line).ok().filter(|text| ENCRYPTED.iter().any(|mark| text.contains(mark)));
    match encrypted.and_then(|text| serde_json::from_str(text).ok()) {
        Some(StableEventFields { id, created_at, time }) => digest(format!("{created_at:?} {time:?} {id}").as_bytes()),
        None => digest(line),
    }
}

/// 128 bits of SHA-256: two texts that share them will not be met, and a collision would lose an event.
pub(super) fn digest(text: &[u8]) -> u128 {
    Sha256::digest(text).iter().take(16).fold(0, |sum, &byte| (sum << 8) | u128::from(byte))
}

pub(super) fn short_digest(text: &[u8]) -> u64 {
    Sha256::digest(text).iter().take(8).fold(0, |sum, &byte| (sum << 8) | u64::from(byte))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_line_that_is_found_counts_for_one_outbox() {
        let plain = "{\"id\":\"a\",\"payload\":1}\n";
        let sealed = |payload: &str, at: i64| {
            format!(
                "{{\"id\":\"b\",\"payload\":\"{payload}\",\"created_at\":{at},\"headers\":{{\"{ENCRYPTION_HEADER}\":1}}}}\n"
            )
        };
        let mut file = tempfile::tempfile().unwrap();
        write!(file, "{plain}{}", sealed("x", 1)).unwrap();
        let mut recent = RecentLines::read(&mut file).unwrap();
        let mut claims = |line: &str, outbox: &str| {
            recent.claims(LineIdentity::new(line.as_bytes(), LineAuthor::of(outbox, "", ""), Seq(1), 0))
        };
        assert!(!claims(&plain.replace('1', "2"), "south"));
        assert_eq!([claims(plain, "north"), claims(plain, "north"), claims(plain, "south")], [true, true, false]);
        assert_eq!([claims(&sealed("x", 2), "north"), claims(&sealed("y", 1), "north")], [false, true]);
    }
}
