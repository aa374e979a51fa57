//! The choices that earlier runs have stored in a source, or in the files of a pattern.

use std::path::{Path, PathBuf};

use litepost::location::PathPattern;
use litepost_relay::replica::{self, ReplicationOptions};
use litepost_replicate::destination::SourceTag;
use litepost_replicate::{Error, MaxBacklog, TimeZones};

/// The default is that of a replica that has not been started.
#[derive(Default)]
pub(super) struct StoredReplicaOptions {
    pub(super) options: Option<ReplicationOptions>,
    pub(super) rounds: bool,
    pub(super) time_zones: TimeZones,
    pub(super) max_backlog: Option<MaxBacklog>,
    pub(super) tag: Option<SourceTag>,
}

/// Whether a file has content. SQLite deletes the -wal of an empty one, which its creator may be about to use.
pub(super) fn has_content(file: &Path) -> bool {
    file.metadata().is_ok_and(|found| found.len() > 0)
}

impl StoredReplicaOptions {
    /// For a pattern, the choices of the first file that has the replica, with the exclusions of all.
    pub(super) fn read(source: &Path, name: &str) -> Result<Self, Error> {
        let Some(pattern) = PathPattern::new(Path::new(""), source) else { return Self::of_file(source, name) };
        let options = |file: PathBuf| Some((litepost_replicate::stored_options(&file, name).ok()??, file));
        let mut started = pattern.files().into_iter().filter(|file| has_content(file)).filter_map(options);
        let mut stored = started.find_map(|(_, file)| Self::of_file(&file, name).ok()).unwrap_or_default();
        if let Some(options) = &mut stored.options {
            options.exclude.extend(started.flat_map(|(other, _)| other.exclude));
        }
        Ok(stored)
    }

    fn of_file(file: &Path, name: &str) -> Result<Self, Error> {
        let Some(options) = litepost_replicate::stored_options(file, name)? else { return Ok(Self::default()) };
        let summary = replica::summaries(file)?.into_iter().find(|summary| summary.progress.destination == name);
        Ok(Self {
            options: Some(options),
            rounds: litepost_replicate::stored_rounding(file, name)?,
            time_zones: litepost_replicate::stored_time_zones(file, name)?,
            max_backlog: litepost_replicate::stored_max_backlog(file, name)?,
            tag: summary.and_then(|summary| summary.member).map(|member| member.tag),
        })
    }
}
