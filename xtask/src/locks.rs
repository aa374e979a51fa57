//! Checks that every lock file matches its manifests. Most of them belong to workspaces that only the release tier builds.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::Finding;
use crate::shell::{cargo, command, files, read, root};

/// Fails with the names of all stale lock files, and changes none.
pub fn check() -> Result<()> {
    let problem = |file: &String| Some(format!("{file}: {}", read(&mut checker(&root().join(file))?).err()?));
    let problems: Vec<String> = files()?.iter().filter_map(problem).collect();
    if problems.is_empty() { Ok(()) } else { Err(Finding(problems.join("\n")).into()) }
}

/// The command that fails if `file` is stale; `None` if it is no lock file.
fn checker(file: &Path) -> Option<Command> {
    let mut checker = match file.file_name()?.to_str()? {
        "Cargo.lock" => cargo(&["update", "--workspace", "--locked"]),
        "package-lock.json" => command("npm", &["ls", "--package-lock-only"]),
        _ => return None,
    };
    checker.current_dir(file.parent()?);
    Some(checker)
}
