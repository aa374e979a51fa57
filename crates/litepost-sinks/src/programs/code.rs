//! Finds the directories that hold a handler's code, for `litepost run --watch`.

use std::path::{Path, PathBuf};

use secrecy::ExposeSecret as _;

use super::LaunchSpec;

/// The working directory, and the directory of a Node.js handler's file or those of a Python handler's `PYTHONPATH`.
pub(super) fn directories(launch: &LaunchSpec, is_python: bool, name: &str) -> Vec<PathBuf> {
    let others: Vec<PathBuf> = if is_python {
        let own = launch.env.get("PYTHONPATH").map(|path| path.expose_secret().into());
        own.or_else(|| std::env::var_os("PYTHONPATH")).iter().flat_map(std::env::split_paths).collect()
    } else {
        name.rsplit_once(':')
            .and_then(|(file, _)| Path::new(file).parent())
            .map(Path::to_path_buf)
            .into_iter()
            .collect()
    };
    let folder = Path::new(".").join(&launch.folder);
    others.iter().map(|other| folder.join(other)).chain([folder.clone()]).collect()
}
