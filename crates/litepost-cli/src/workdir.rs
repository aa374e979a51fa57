//! The working directory by the name through which it was entered, so that a deployment can move a link such as `current`.

use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

static LOGICAL: LazyLock<Option<PathBuf>> = LazyLock::new(find);

/// Finds the name now, before a deployment can move the link.
pub(crate) fn remember() {
    LazyLock::force(&LOGICAL);
}

/// `$PWD` if it names the working directory. A service manager sets none; then a link `current` beside the release, or beside the
/// directory of releases, counts.
fn find() -> Option<PathBuf> {
    let real = std::env::current_dir().ok()?;
    let shell = std::env::var_os("PWD").map(PathBuf::from).filter(|path| path.is_absolute());
    let links = real.ancestors().flat_map(|release| {
        let below = real.strip_prefix(release).unwrap_or(Path::new(""));
        release.ancestors().skip(1).take(2).map(move |parent| parent.join("current").join(below))
    });
    shell.into_iter().chain(links).find(|path| is_current(path))
}

/// Whether `path` leads to the working directory.
fn is_current(path: &Path) -> bool {
    path.canonicalize().is_ok_and(|real| Path::new(".").canonicalize().is_ok_and(|own| own == real))
}

/// That name, if it now leads to another directory.
pub(crate) fn moved() -> Option<&'static Path> {
    LOGICAL.as_deref().filter(|directory| directory.is_dir() && !is_current(directory))
}

/// As [`std::path::absolute`], from that name.
pub(crate) fn absolute(path: &Path) -> std::io::Result<PathBuf> {
    // After a link, `..` does not undo the previous component.
    let base = LOGICAL.clone().filter(|_| path.components().all(|part| part != Component::ParentDir));
    std::path::absolute(base.unwrap_or_default().join(path)).map(|path| path.components().collect())
}

/// This program, if possible by the name through which it was started. Package managers keep that name across upgrades.
pub(crate) fn program() -> Option<PathBuf> {
    let real = std::env::current_exe().ok()?.canonicalize().ok()?;
    let name = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let search = std::env::var_os("PATH").unwrap_or_default();
    let named = std::env::split_paths(&search).map(|directory| directory.join(&name)).chain([name.clone()]);
    let found =
        named.filter_map(|path| absolute(&path).ok()).find(|path| path.canonicalize().is_ok_and(|own| own == real));
    found.or(Some(real))
}
