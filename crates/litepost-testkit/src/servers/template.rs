//! Data directories of empty database servers, initialised once and shared by all tests.
//!
//! Called when a server starts: initialising costs seconds of processor time, copying a fraction of one. Invariant: a
//! template appears under its name only when it is complete.

use std::path::Path;

use super::{consumers, is_root, new_folder, run};

/// Copies the template of `program` to `data`. If there is none, `initialise` first creates one at the path it is given, as the
/// system user `owner` when the test runs as root.
pub(super) fn copy(program: &str, owner: &str, data: &Path, initialise: impl FnOnce(&Path)) {
    let builds = consumers("python").and_then(|python| python.ancestors().nth(3).map(Path::to_owned));
    let builds = builds.unwrap_or_else(std::env::temp_dir);
    let root = is_root();
    // Root's templates belong to the server's user, and no other user can read them.
    let name = format!("template-{}{}", program.replace('/', "-"), if root { "-root" } else { "" });
    let template = builds.join(&name);
    if !template.exists() {
        // The server's user may not be able to reach the build directory.
        let scratch = new_folder("litepost-template-");
        if root {
            run(&["chown".into(), owner.into(), scratch.display().to_string()]);
        }
        initialise(&scratch.join("data"));
        let partial = tempfile::Builder::new().prefix(&name).tempdir_in(&builds).expect("a writable build directory");
        copy_tree(&scratch.join("data"), &partial.path().join("data"));
        // This fails only if another test was first.
        let _ = std::fs::rename(partial.path().join("data"), &template);
        let _ = std::fs::remove_dir_all(&scratch);
    }
    copy_tree(&template, data);
}

fn copy_tree(from: &Path, to: &Path) {
    run(&["cp".into(), "-a".into(), "--sparse=always".into(), from.display().to_string(), to.display().to_string()]);
}
