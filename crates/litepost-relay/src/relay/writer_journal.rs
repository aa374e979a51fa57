//! Checks the journal of a `writer_class` before a built-in type takes over its destination.
//!
//! The journal (`clients/python/src/litepost/_writer/journal.py`) lists the events that the writer was given. A built-in type
//! would repeat those that are not settled in the outbox. Invariant: reads only.

use std::collections::HashMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use litepost::connection::{self, AccessMode};
use litepost_core::Seq;

/// The journal's flags for an event that was executed, or may have been.
const DONE_OR_DOUBTFUL: i64 = 1 | 2;

/// Fails, with instructions, if a writer under one of the destination's `names` may have applied events after `settled`.
pub(super) fn require_settled(outbox: &Path, names: &[Arc<str>; 2], origin: &str, settled: Seq) -> Result<(), String> {
    let file = outbox.file_name().unwrap_or_default().display();
    let files = names.iter().flat_map(|name| [format!(".litepost-writer-{name}"), format!("{file}-writer-{name}")]);
    for journal in files.map(|file| outbox.with_file_name(file + ".state")).filter(|journal| journal.exists()) {
        let problem = match unsettled(&journal, outbox, names, origin, settled) {
            Ok(0) => continue,
            Ok(count) => format!("may have applied {count} pending events, which this type would repeat"),
            Err(error) => format!("left a journal that cannot be read ({error})"),
        };
        return Err(format!(
            "the destination's former writer_class {problem}; restore writer_class, run \
                 `litepost run --until-idle`, then change the type; to accept duplicates instead, delete {}",
            journal.display()
        ));
    }
    Ok(())
}

/// Counts those events. A rewind asks for duplicates, so records from before it are ignored.
fn unsettled(
    journal: &Path,
    outbox: &Path,
    names: &[Arc<str>; 2],
    origin: &str,
    settled: Seq,
) -> Result<usize, Box<dyn Error>> {
    let rewound_at: i64 = connection::open(outbox, AccessMode::ReadOnly)?.query_row(
        "SELECT coalesce(max(at), 0) FROM litepost_audit WHERE action = 'rewind' AND destination IN (?1, ?2)",
        [&*names[0], &*names[1]],
        |row| row.get(0),
    )?;
    let journal = connection::open(journal, AccessMode::ReadOnly)?;
    let mut statement = journal
        .prepare("SELECT seqs, flags FROM record WHERE origin = ?1 AND last > ?2 AND at >= ?3 ORDER BY rowid")?;
    let mut records = statement.query((origin, settled.0, rewound_at))?;
    // Later records override earlier ones.
    let mut states = HashMap::new();
    while let Some(record) = records.next()? {
        let seqs: Vec<i64> = serde_json::from_str(record.get_ref(0)?.as_str()?)?;
        let flags: Vec<i64> = serde_json::from_str(record.get_ref(1)?.as_str()?)?;
        states.extend(seqs.into_iter().zip(flags));
    }
    Ok(states.into_iter().filter(|(seq, flags)| *seq > settled.0 && flags & DONE_OR_DOUBTFUL != 0).count())
}
