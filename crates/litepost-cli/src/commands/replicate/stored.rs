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
    file.metadata().is_ok_and(|metadata| metadata.len() > 0)
}

impl StoredReplicaOptions {
    /// Reads the options of earlier runs. For a pattern, they are those of the first file that has the replica,
    /// with the exclusions of all.
    pub(super) fn read(source: &Path, replica_name: &str) -> Result<Self, Error> {
        let working_directory = Path::new("");
        let Some(pattern) = PathPattern::new(working_directory, source) else {
            return Self::read_file(source, replica_name);
        };

        let with_stored_options = |file: PathBuf| {
            let options = litepost_replicate::stored_options(&file, replica_name).ok().flatten()?;
            Some((options, file))
        };
        let mut started_files =
            pattern.files().into_iter().filter(|file| has_content(file)).filter_map(with_stored_options);

        let mut stored =
            started_files.find_map(|(_, file)| Self::read_file(&file, replica_name).ok()).unwrap_or_default();
        if let Some(options) = &mut stored.options {
            options.exclude.extend(started_files.flat_map(|(other_options, _)| other_options.exclude));
        }
        Ok(stored)
    }

    /// Reads the options that earlier runs of the replica stored in `file`; the defaults if there are none.
    fn read_file(file: &Path, replica_name: &str) -> Result<Self, Error> {
        let Some(options) = litepost_replicate::stored_options(file, replica_name)? else { return Ok(Self::default()) };
        let summary =
            replica::summaries(file)?.into_iter().find(|summary| summary.progress.destination == replica_name);
        Ok(Self {
            options: Some(options),
            rounds: litepost_replicate::stored_rounding(file, replica_name)?,
            time_zones: litepost_replicate::stored_time_zones(file, replica_name)?,
            max_backlog: litepost_replicate::stored_max_backlog(file, replica_name)?,
            // The column and value that mark this file's rows, if several sources share the target's tables.
            tag: summary.and_then(|summary| summary.member).map(|member| member.tag),
        })
    }
}
