//! The working directory by the name through which it was entered, so that a deployment can move a link such as `current`.

use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

static LOGICAL_PATH: LazyLock<Option<PathBuf>> = LazyLock::new(find_logical_path);

/// Finds the path through which the working directory was entered now, before a deployment can move a link in it.
pub(crate) fn remember_logical_path() {
    LazyLock::force(&LOGICAL_PATH);
}

/// The path through which the working directory was entered: `$PWD`, if that leads there. A service manager sets none;
/// then a link `current` beside the release, or beside the directory of releases, counts.
fn find_logical_path() -> Option<PathBuf> {
    let real_path = std::env::current_dir().ok()?;
    let shell_path = std::env::var_os("PWD").map(PathBuf::from).filter(|path| path.is_absolute());

    // Any ancestor may be the release. The link is in its parent or grandparent.
    let link_paths = real_path.ancestors().flat_map(|release| {
        let path_in_release = real_path.strip_prefix(release).unwrap_or(Path::new(""));
        release.ancestors().skip(1).take(2).map(move |parent| parent.join("current").join(path_in_release))
    });
    shell_path.into_iter().chain(link_paths).find(|path| is_working_directory(path))
}

/// Whether `path` leads to the working directory.
fn is_working_directory(path: &Path) -> bool {
    path.canonicalize().is_ok_and(|real_path| {
        Path::new(".").canonicalize().is_ok_and(|working_directory| working_directory == real_path)
    })
}

/// The path through which the working directory was entered, if it now leads to another directory.
pub(crate) fn moved_directory() -> Option<&'static Path> {
    LOGICAL_PATH.as_deref().filter(|directory| directory.is_dir() && !is_working_directory(directory))
}

/// As [`std::path::absolute`], but from the path through which the working directory was entered.
pub(crate) fn absolute(path: &Path) -> std::io::Result<PathBuf> {
    // After a link, `..` does not undo the previous component.
    let base = LOGICAL_PATH.clone().filter(|_| path.components().all(|part| part != Component::ParentDir));
    std::path::absolute(base.unwrap_or_default().join(path)).map(|path| path.components().collect())
}

/// This program, if possible by the name through which it was started. Package managers keep that name across upgrades.
pub(crate) fn program_path() -> Option<PathBuf> {
    let real_path = std::env::current_exe().ok()?.canonicalize().ok()?;
    let invoked_name = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let search_path = std::env::var_os("PATH").unwrap_or_default();

    let candidates = std::env::split_paths(&search_path)
        .map(|directory| directory.join(&invoked_name))
        .chain([invoked_name.clone()]);
    let invoked_path = candidates
        .filter_map(|path| absolute(&path).ok())
        .find(|path| path.canonicalize().is_ok_and(|target| target == real_path));
    invoked_path.or(Some(real_path))
}
