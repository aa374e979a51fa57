//! The paths that a new configuration writes, which a sandbox or a container must make available.

use std::path::{Component, Path, PathBuf};

use litepost::location::{PathPattern, database_path};

use super::{InitAnswers, SinkKind};

/// The outbox's file or the pattern of its files, relative to the configuration. `None` for PostgreSQL.
pub(super) fn outbox_files(answers: &InitAnswers) -> Option<PathBuf> {
    // The answer is a configuration key and its value.
    match &answers.outbox {
        ("db_dir", directory) => Some(Path::new(directory).join("*.db")),
        (_, database) => database_path(database).ok().map(PathBuf::from),
    }
}

/// [`outbox_files`], and the file of a `file` sink.
pub(super) fn written_files(answers: &InitAnswers) -> Vec<PathBuf> {
    let sink_file = (answers.sink == SinkKind::File).then(|| PathBuf::from(&answers.to));
    outbox_files(answers).into_iter().chain(sink_file).collect()
}

/// The directory that holds `file`, or all matches of that pattern.
pub(super) fn containing_directory(folder: &Path, file: &Path) -> PathBuf {
    let directory = match PathPattern::new(folder, file) {
        // Matches are named relative to the pattern's fixed directory, so the empty name gives that directory.
        Some(pattern) => pattern.file_of(""),
        None => folder.join(file).join(".."),
    };
    normalize(&directory)
}

/// An absolute `path` without `.` and `..`. Links are not followed.
pub(super) fn normalize(path: &Path) -> PathBuf {
    let mut normalized_path = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => _ = normalized_path.pop(),
            component => normalized_path.push(component),
        }
    }
    normalized_path
}

/// Leaves out each directory that an earlier one contains.
pub(super) fn outermost_directories(directories: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
    let mut outermost: Vec<PathBuf> = Vec::new();
    for directory in directories {
        if !outermost.iter().any(|earlier_directory| directory.starts_with(earlier_directory)) {
            outermost.push(directory);
        }
    }
    outermost
}
