//! `litepost adopt` for the files that a pattern matches.
//!
//! Invariant: a copy is not adopted if another match has its origin, because both would deliver the same pending events.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::operations::Operation;
use serde::Serialize;

use super::{EpochChangeArgs, EpochChangeOutput, NAME_ONE};
use crate::failure::CommandError;
use crate::{output, report};

struct MatchedOutbox<'a> {
    path: &'a Path,
    origin: String,
    is_copy: bool,
}

#[derive(Default, Serialize)]
struct AdoptReport {
    dry_run: bool,
    adopted: Vec<EpochChangeOutput>,
    /// The files that could not be read, and the copies that were not adopted.
    skipped: Vec<String>,
}

impl AdoptReport {
    fn skip(&mut self, path: &Path, failure: CommandError) {
        report::failure(&failure.about(path));
        self.skipped.push(path.display().to_string());
    }
}

/// Adopts the copies among `files`, and continues after an error.
pub(super) fn adopt(files: &[PathBuf], how: &EpochChangeArgs) -> Result<(), CommandError> {
    if how.in_place {
        return Err(CommandError::user("--in-place takes one file, not a pattern", NAME_ONE));
    }
    let mut report = AdoptReport { dry_run: how.hands.dry_run, ..AdoptReport::default() };
    let mut matches = Vec::new();
    for path in files {
        match read(path) {
            Ok(found) => matches.extend(found),
            Err(error) => report.skip(path, error.into()),
        }
    }
    let mut by_origin: BTreeMap<&str, Vec<&Path>> = BTreeMap::new();
    for found in &matches {
        by_origin.entry(&found.origin).or_default().push(found.path);
    }
    for MatchedOutbox { path, origin, .. } in matches.iter().filter(|found| found.is_copy) {
        let adopted = match by_origin[origin.as_str()].iter().find(|other| *other != path) {
            Some(other) => Err(same_origin(path, other)),
            None => how.apply(&OutboxLocation::File(path.into()), &Operation::Adopt { in_place: false }),
        };
        match adopted {
            Ok(done) => report.adopted.extend(done),
            Err(failure) => report.skip(path, failure),
        }
    }
    // Printed last, so that a closed pipe cannot end the command halfway.
    let printed = print(&report, files.len(), how);
    if report.skipped.is_empty() { printed } else { Err(CommandError::Finding) }
}

/// `None` if the file has no outbox yet.
fn read(path: &Path) -> Result<Option<MatchedOutbox<'_>>, StoreError> {
    // SQLite deletes the -wal of an empty file, which its creator may be about to use.
    if path.metadata().is_ok_and(|found| found.len() == 0) {
        return Ok(None);
    }
    let store = OutboxLocation::File(path.into()).store();
    match store.read(|outbox| Ok(MatchedOutbox { path, origin: outbox.identity()?.origin, is_copy: outbox.is_copy() }))
    {
        Err(StoreError::NotMigrated) => Ok(None),
        found => found.map(Some),
    }
}

fn same_origin(copy: &Path, other: &Path) -> CommandError {
    CommandError::user(
        format!("{} was not adopted, because {} has the same origin", copy.display(), other.display()),
        "move the forgotten copy out of the pattern, and repeat the command. If both are to stay, adopt them one by one; \
         each then delivers the pending events that they share",
    )
}

fn print(report: &AdoptReport, matches: usize, how: &EpochChangeArgs) -> Result<(), CommandError> {
    if how.json {
        return output::json(report);
    }
    report.adopted.iter().try_for_each(EpochChangeOutput::print)?;
    let (adopted, skipped) = (report.adopted.len(), report.skipped.len());
    output::line(format_args!(
        "{}: {adopted} {}, {skipped} skipped, {} not detected as a copy",
        output::count(matches, "file"),
        how.hands.would("adopted", "would be adopted"),
        matches - adopted - skipped
    ))
}
