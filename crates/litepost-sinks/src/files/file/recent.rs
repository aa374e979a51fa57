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
const ENCRYPTION_MARKERS: [&str; 2] = [ENCRYPTION_HEADER, "application/jose"];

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
    /// Hashes each name together with those before it, so that runs and lanes are distinct across outboxes.
    pub(super) fn of(origin: &str, run: &str, lane: &str) -> Self {
        let [outbox, run, lane] = [origin, &format!("{origin} {run}"), &format!("{origin} {run} {lane}")]
            .map(|name| short_digest(name.as_bytes()));
        Self { outbox, run, lane }
    }
}

/// An event, by its line and its writer.
#[derive(Clone, Copy)]
pub(super) struct LineIdentity {
    pub(super) digest: u128,
    pub(super) writer: LineAuthor,
    pub(super) seq: Seq,
    /// See [`fingerprint`]. It is 0 in the journals of version 0.1.2.
    pub(super) fingerprint: u64,
    /// The event's [`litepost_core::line_hash`], which only decides when it is forgotten.
    pub(super) group: u64,
}

/// Distinguishes the events that have had one position. Unlike their lines, it does not depend on the sink's `body` or format.
pub(super) fn fingerprint(event: &Event) -> u64 {
    // Never 0, which stands for a missing fingerprint.
    (fnv1a(event.id.as_bytes()) ^ event.created_at.0.cast_unsigned()).max(1)
}

impl LineIdentity {
    pub(super) fn new(line: &[u8], writer: LineAuthor, seq: Seq, group: u64) -> Self {
        Self { digest: line_digest(line), writer, seq, fingerprint: 0, group }
    }

    /// Identifies the line's text together with the outbox that wrote it.
    fn key_in_outbox(self) -> u128 {
        self.digest ^ u128::from(self.writer.outbox)
    }

    /// Identifies the event within its writer's run: by fingerprint and position, or without a fingerprint by its text.
    pub(super) fn key_in_run(self) -> u128 {
        match self.fingerprint {
            0 => self.digest ^ u128::from(self.writer.run),
            fingerprint => (u128::from(fingerprint ^ self.writer.run) << 64) | u128::from(self.seq.0.cast_unsigned()),
        }
    }
}

/// The newest lines of a file. Those that were found in it have no outbox until the journal names one, or one claims them.
#[derive(Default)]
pub(super) struct RecentLines {
    eviction_queue: VecDeque<u128>,
    keys: HashSet<u128>,
}

impl RecentLines {
    /// Remembers the digests of the lines at the end of `file`.
    pub(super) fn read(file: &mut File) -> io::Result<Self> {
        let start = file.metadata()?.len().saturating_sub(TAIL_SCAN_BYTES);
        file.seek(SeekFrom::Start(start))?;

        let mut recent = Self::default();
        let mut line = Vec::new();
        let mut reader = BufReader::with_capacity(1 << 16, file);
        while reader.read_until(b'\n', &mut line)? > 0 {
            recent.insert_key(line_digest(&line));
            line.clear();
        }
        Ok(recent)
    }

    /// Assigns the file's lines to the outboxes that wrote them: each bare digest becomes a key that names the outbox.
    pub(super) fn assign_to_outboxes(&mut self, journal_lines: &[LineIdentity]) {
        let lines_in_file: Vec<_> = journal_lines.iter().filter(|line| self.keys.contains(&line.digest)).collect();
        for line in lines_in_file {
            self.keys.remove(&line.digest);
            self.keys.insert(line.key_in_outbox());
        }
    }

    /// Whether the file holds the event. One line counts for one outbox only.
    pub(super) fn claims(&mut self, line: LineIdentity) -> bool {
        // A bare digest is a line that no outbox has claimed yet.
        if self.keys.remove(&line.digest) {
            // The queue keeps its length, so that no line is forgotten before its own event is resent.
            self.keys.insert(line.key_in_outbox());
        }
        self.keys.contains(&line.key_in_outbox())
    }

    pub(super) fn remember(&mut self, line: LineIdentity) {
        self.insert_key(line.key_in_outbox());
    }

    fn insert_key(&mut self, key: u128) {
        if self.keys.insert(key) {
            self.eviction_queue.push_back(key);
        }
        if self.eviction_queue.len() > LINES_MAX
            && let Some(oldest) = self.eviction_queue.pop_front()
        {
            self.keys.remove(&oldest);
        }
    }
}

/// The digest of a line. An encrypted payload differs with each attempt, so such a line is identified by id and time.
pub(super) fn line_digest(line: &[u8]) -> u128 {
    #[derive(Deserialize)]
    struct StableEventFields {
        id: String,
        created_at: Option<i64>,
        time: Option<String>,
    }

    let encrypted_line =
        std::str::from_utf8(line).ok().filter(|text| ENCRYPTION_MARKERS.iter().any(|marker| text.contains(marker)));
    match encrypted_line.and_then(|text| serde_json::from_str(text).ok()) {
        Some(StableEventFields { id, created_at, time }) => digest(format!("{created_at:?} {time:?} {id}").as_bytes()),
        None => digest(line),
    }
}

/// The first 128 bits of SHA-256. A collision would lose an event, and at this length none will occur.
pub(super) fn digest(text: &[u8]) -> u128 {
    Sha256::digest(text).iter().take(16).fold(0, |value, &byte| (value << 8) | u128::from(byte))
}

/// The first 64 bits of SHA-256.
pub(super) fn short_digest(text: &[u8]) -> u64 {
    Sha256::digest(text).iter().take(8).fold(0, |value, &byte| (value << 8) | u64::from(byte))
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
