//! Finds the files of replicated patterns that `status` cannot read, so that they count among their replica's sources.

use std::path::{Path, PathBuf};

use litepost::StoreError;
use litepost_relay::stores::Location;

use crate::failure::Failure;
use crate::output::harmless;
use crate::places::Place;
use crate::report;
use crate::standing::Row;
use crate::standing::sources::{self, SourceRow};

/// Such files, by their app; `None` stands for the pattern of `--database`.
pub(super) struct Unread(Vec<(Option<String>, Vec<SourceRow>)>);

fn unread(path: &Path) -> Option<SourceRow> {
    // SQLite deletes the -wal of an empty file, which its creator may be about to use.
    let is_empty = path.metadata().is_ok_and(|found| found.len() == 0);
    let error = if is_empty { StoreError::NotMigrated } else { Location::of(path).store().read(|_| Ok(())).err()? };
    Some(SourceRow::unread(path, &error))
}

impl Unread {
    /// Takes the files out of `place`, and expands a pattern given as `--database`.
    pub(super) fn take(place: &mut Place) -> Result<Self, Failure> {
        let mut all = Vec::new();
        if let Place::Config(config) = place {
            for app in config.apps.iter_mut().filter(|app| app.is_pattern() && !app.replicas().is_empty()) {
                let found = app.candidates().into_iter().filter_map(|path| Some((unread(&path)?, path)));
                let (rows, paths): (Vec<_>, Vec<PathBuf>) = found.unzip();
                for path in paths {
                    app.skip_file(path);
                }
                all.push((Some(app.name.clone()), rows));
            }
        } else if let Some(mut files) = place.matches()? {
            let mut rows = Vec::new();
            files.retain(|path| unread(path).map(|row| rows.push(row)).is_none());
            all.push((None, rows));
            *place = Place::Folder(files, Vec::new());
        }
        Ok(Self(all))
    }

    /// Adds the files to their replicas, or reports them if none has started. Returns whether one has a problem.
    pub(super) fn add_to(self, rows: &mut [Row]) -> bool {
        for (app, files) in self.0.iter().filter(|(_, files)| !files.is_empty()) {
            let is_theirs = |row: &&mut Row| !row.sources.is_empty() && app.as_ref().is_none_or(|app| *app == row.app);
            let mut replicas = rows.iter_mut().filter(is_theirs).peekable();
            if replicas.peek().is_none() {
                report::say(&format!("warning: skipping {}", sources::totals(files)));
                for finding in sources::findings(files) {
                    report::say(&harmless(&finding.to_string()));
                }
            }
            for row in replicas {
                row.sources.extend_from_slice(files);
                row.describe();
            }
        }
        self.0.iter().flat_map(|(_, files)| files).any(|file| !file.problems.is_empty())
    }
}
