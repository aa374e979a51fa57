//! `litepost adopt` for the files that a pattern matches.
//!
//! Invariant: a copy is not adopted if another match has its origin, because both would deliver the same pending events.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use litepost_core::HintScope;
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
    fn report_skipped(&mut self, path: &Path, failure: CommandError, scope: &HintScope) {
        report::failure(&failure.about(path), scope);
        self.skipped.push(path.display().to_string());
    }
}

/// Adopts the copies among `files`, and continues after an error. A copy is skipped if another file has its origin,
/// because both would deliver the same pending events.
pub(super) fn adopt_copies(files: &[PathBuf], args: &EpochChangeArgs, scope: &HintScope) -> Result<(), CommandError> {
    if args.in_place {
        return Err(CommandError::user("--in-place takes one file, not a pattern", NAME_ONE));
    }

    let audit = &args.hands;
    let mut report = AdoptReport { dry_run: audit.dry_run, ..AdoptReport::default() };
    let mut outboxes = Vec::new();
    for path in files {
        match read_identity(path) {
            Ok(outbox) => outboxes.extend(outbox),
            Err(error) => report.report_skipped(path, error.into(), scope),
        }
    }

    let mut paths_by_origin: BTreeMap<&str, Vec<&Path>> = BTreeMap::new();
    for outbox in &outboxes {
        paths_by_origin.entry(&outbox.origin).or_default().push(outbox.path);
    }

    for MatchedOutbox { path, origin, .. } in outboxes.iter().filter(|outbox| outbox.is_copy) {
        let adoption_result = match paths_by_origin[origin.as_str()].iter().find(|other_path| *other_path != path) {
            Some(other_path) => Err(same_origin_error(path, other_path)),
            None => args.apply(&OutboxLocation::File(path.into()), &Operation::Adopt { in_place: false }),
        };
        match adoption_result {
            Ok(epoch_change) => report.adopted.extend(epoch_change),
            Err(failure) => report.report_skipped(path, failure, scope),
        }
    }

    // Printed last, so that a closed pipe cannot end the command halfway.
    let print_result = print_report(&report, files.len(), args);
    if report.skipped.is_empty() { print_result } else { Err(CommandError::Finding) }
}

/// Reads the outbox's origin, and whether it is a copy. `None` if the file has no outbox yet.
fn read_identity(path: &Path) -> Result<Option<MatchedOutbox<'_>>, StoreError> {
    // SQLite deletes the -wal of an empty file, which its creator may be about to use.
    if path.metadata().is_ok_and(|metadata| metadata.len() == 0) {
        return Ok(None);
    }

    let store = OutboxLocation::File(path.into()).store();
    let result = store
        .read(|snapshot| Ok(MatchedOutbox { path, origin: snapshot.identity()?.origin, is_copy: snapshot.is_copy() }));
    match result {
        Err(StoreError::NotMigrated) => Ok(None),
        result => result.map(Some),
    }
}

fn same_origin_error(copy: &Path, other: &Path) -> CommandError {
    CommandError::user(
        format!("{} was not adopted, because {} has the same origin", copy.display(), other.display()),
        "move the forgotten copy out of the pattern, and repeat the command. If both are to stay, adopt them one by one; \
         each then delivers the pending events that they share",
    )
}

fn print_report(report: &AdoptReport, file_count: usize, args: &EpochChangeArgs) -> Result<(), CommandError> {
    if args.json {
        return output::json(report);
    }

    report.adopted.iter().try_for_each(EpochChangeOutput::print)?;

    let audit = &args.hands;
    let adopted_count = report.adopted.len();
    let skipped_count = report.skipped.len();
    output::line(format_args!(
        "{}: {adopted_count} {}, {skipped_count} skipped, {} not detected as a copy",
        output::count(file_count, "file"),
        audit.would("adopted", "would be adopted"),
        file_count - adopted_count - skipped_count
    ))
}
