//! The paths that a new configuration writes, which a sandbox or a container must make available.

use std::path::{Component, Path, PathBuf};

use litepost::location::{PathPattern, database_path};

use super::{InitAnswers, SinkKind};

/// The outbox's file or the pattern of its files, relative to the configuration. `None` for PostgreSQL.
pub(super) fn outbox_files(answers: &InitAnswers) -> Option<PathBuf> {
    match &answers.outbox {
        ("db_dir", directory) => Some(Path::new(directory).join("*.db")),
        (_, database) => database_path(database).ok().map(PathBuf::from),
    }
}

/// [`outbox_files`], and the file of a `file` sink.
pub(super) fn written_files(answers: &InitAnswers) -> Vec<PathBuf> {
    let sink = (answers.sink == SinkKind::File).then(|| PathBuf::from(&answers.to));
    outbox_files(answers).into_iter().chain(sink).collect()
}

/// The directory that holds `file`, or all matches of that pattern.
pub(super) fn directory(folder: &Path, file: &Path) -> PathBuf {
    normalize(
        &PathPattern::new(folder, file).map_or_else(|| folder.join(file).join(".."), |pattern| pattern.file_of("")),
    )
}

/// An absolute `path` without `.` and `..`. Links are not followed.
pub(super) fn normalize(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => _ = plain.pop(),
            part => plain.push(part),
        }
    }
    plain
}

/// Leaves out each directory that an earlier one contains.
pub(super) fn outermost(directories: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = Vec::new();
    for directory in directories {
        if !found.iter().any(|known| directory.starts_with(known)) {
            found.push(directory);
        }
    }
    found
}
