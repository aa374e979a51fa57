//! Checks the journal of a `writer_class` before a built-in type takes over its destination.
//!
//! The journal (`clients/python/src/litepost/_writer/journal.py`) lists the events that the writer was given. A built-in type
//! would repeat those that are not settled in the outbox. Invariant: reads only.

use std::collections::HashMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use litepost::connection::{self, AccessMode};
use litepost_core::{Seq, hint};
use litepost_store::LaneError;

/// The journal's flags for an event that was executed, or may have been.
const POSSIBLY_APPLIED_FLAGS: i64 = 1 | 2;

/// Fails, with instructions, if the destination's former `writer_class` (a user's Python class) may have applied events
/// after `settled_seq`. `names` are the destination's current name and the name of its stored state.
pub(super) fn require_settled(
    outbox_path: &Path,
    names: &[Arc<str>; 2],
    origin: &str,
    settled_seq: Seq,
) -> Result<(), LaneError> {
    let outbox_name = outbox_path.file_name().unwrap_or_default().display();
    // A journal has the first form of name in a `db_dir`, and the second beside a single database.
    let journal_stems =
        names.iter().flat_map(|name| [format!(".litepost-writer-{name}"), format!("{outbox_name}-writer-{name}")]);
    let journal_paths = journal_stems.map(|stem| outbox_path.with_file_name(stem + ".state"));

    for journal_path in journal_paths.filter(|path| path.exists()) {
        let problem = match count_unsettled_events(&journal_path, outbox_path, names, origin, settled_seq) {
            Ok(0) => continue,
            Ok(count) => format!("may have applied {count} pending events, which this type would repeat"),
            Err(error) => format!("left a journal that cannot be read ({error})"),
        };
        return Err(LaneError::new(hint!(
            "the destination's former writer_class {problem}; restore writer_class, run \
             `litepost run --until-idle`, then change the type; to accept duplicates instead, delete {}",
            journal_path.display()
        )));
    }
    Ok(())
}

/// Counts the events after `settled_seq` that a Python `writer_class` may have applied, according to its journal. A
/// rewind under either of the destination's `names` asks for duplicates, so records from before it are ignored.
fn count_unsettled_events(
    journal_path: &Path,
    outbox_path: &Path,
    names: &[Arc<str>; 2],
    origin: &str,
    settled_seq: Seq,
) -> Result<usize, Box<dyn Error>> {
    let rewound_at: i64 = connection::open(outbox_path, AccessMode::ReadOnly)?.query_row(
        "SELECT coalesce(max(at), 0) FROM litepost_audit WHERE action = 'rewind' AND destination IN (?1, ?2)",
        [&*names[0], &*names[1]],
        |row| row.get(0),
    )?;

    let journal = connection::open(journal_path, AccessMode::ReadOnly)?;
    let mut statement = journal
        .prepare("SELECT seqs, flags FROM record WHERE origin = ?1 AND last > ?2 AND at >= ?3 ORDER BY rowid")?;
    let mut records = statement.query((origin, settled_seq.0, rewound_at))?;

    // Later records override earlier ones.
    let mut flags_by_seq = HashMap::new();
    while let Some(record) = records.next()? {
        let seqs: Vec<i64> = serde_json::from_str(record.get_ref(0)?.as_str()?)?;
        let flags: Vec<i64> = serde_json::from_str(record.get_ref(1)?.as_str()?)?;
        flags_by_seq.extend(seqs.into_iter().zip(flags));
    }

    Ok(flags_by_seq
        .into_iter()
        .filter(|(seq, flags)| *seq > settled_seq.0 && flags & POSSIBLY_APPLIED_FLAGS != 0)
        .count())
}
