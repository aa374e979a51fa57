//! Finds the directories that hold a handler's code, for `litepost run --watch`.

use std::path::{Path, PathBuf};

use secrecy::ExposeSecret as _;

use super::LaunchSpec;

/// The working directory, and the directory of a Node.js handler's file or those of a Python handler's `PYTHONPATH`.
pub(super) fn directories(launch: &LaunchSpec, is_python: bool, handler_name: &str) -> Vec<PathBuf> {
    let code_dirs: Vec<PathBuf> = if is_python {
        let configured_path = launch.env.get("PYTHONPATH").map(|path| path.expose_secret().into());
        configured_path.or_else(|| std::env::var_os("PYTHONPATH")).iter().flat_map(std::env::split_paths).collect()
    } else {
        // A Node.js handler is named `./file.js:export`.
        handler_name
            .rsplit_once(':')
            .and_then(|(file, _)| Path::new(file).parent())
            .map(Path::to_path_buf)
            .into_iter()
            .collect()
    };

    let working_dir = Path::new(".").join(&launch.folder);
    code_dirs.iter().map(|code_dir| working_dir.join(code_dir)).chain([working_dir.clone()]).collect()
}
