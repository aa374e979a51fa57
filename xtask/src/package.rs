//! `cargo xtask package`: packages every published crate and compiles it from its package. Nothing is uploaded.
//!
//! Not a part of `.ci/run`, because it compiles the workspace again.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::quickstart::Folder;
use crate::shell::{cargo, command, read, run as sh, target};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A packaged manifest has no profiles. Repeating the workspace's lets Cargo reuse its compiled dependencies.
const PROFILE: [&str; 4] = [
    "profile.dev.debug='line-tables-only'",
    "profile.dev.debug-assertions=false",
    "profile.dev.overflow-checks=true",
    "profile.dev.package.'*'.debug=false",
];

/// Verifies the main workspace, then the adapters against its packages.
pub fn run() -> Result<()> {
    let metadata: Value = serde_json::from_str(&read(&mut cargo(&["metadata", "--no-deps", "--format-version=1"]))?)?;
    let mut main = package(&PROFILE);
    for member in metadata["packages"].as_array().context("cargo metadata lists no packages")? {
        if member["publish"].is_null() {
            main.args(["--package", member["name"].as_str().context("a package has no name")?]);
        }
    }
    sh(main.arg("--locked"))?;
    adapters()?;
    check_contents()
}

fn package(settings: &[&str]) -> Command {
    let mut package = cargo(&["package", "--allow-dirty", "--target-dir"]);
    package.arg(target()).args(settings.iter().flat_map(|setting| ["--config", setting]));
    package
}

/// The adapters need crates that no registry has yet, so the packages made above are patched in. A patch changes the lock
/// file, so this works on a copy.
fn adapters() -> Result<()> {
    let copy = Folder::new()?;
    let files = read(&mut command("git", &["ls-files", "--cached", "--others", "--exclude-standard", "adapters"]))?;
    read(command("cp", &["--parents", "--dereference"]).args(files.lines()).arg(copy.path()))?;
    let mut patches = Vec::new();
    for name in
        ["litepost", "litepost-macros", "litepost-core", "litepost-store", "litepost-inbox", "litepost-postgres"]
    {
        let directory = copy.path().join("crates").join(name);
        std::fs::create_dir_all(&directory)?;
        let archive = target().join(format!("package/{name}-{VERSION}.crate"));
        read(command("tar", &["--strip-components=1", "-xf"]).arg(archive).current_dir(&directory))?;
        patches.push(format!("patch.crates-io.{name}.path='{}'", directory.display()));
    }
    let settings: Vec<&str> = patches.iter().map(String::as_str).chain(PROFILE).collect();
    for manifest in ["adapters/Cargo.toml", "adapters/litepost-sqlx08/Cargo.toml"] {
        sh(package(&settings)
            .args(["--workspace", "--all-features", "--manifest-path"])
            .arg(copy.path().join(manifest)))?;
    }
    Ok(())
}

/// Cargo does not check that a package has its readme and licence texts.
fn check_contents() -> Result<()> {
    for entry in std::fs::read_dir(target().join("package"))? {
        let archive = entry?.path();
        if archive.extension().is_some_and(|extension| extension == "crate") {
            let listed = read(command("tar", &["-tf"]).arg(&archive))?;
            for file in ["/README.md\n", "/LICENSE-MIT\n", "/LICENSE-APACHE\n"] {
                ensure!(listed.contains(file), "{} lacks {file}", archive.display());
            }
            println!("{}", archive.display());
        }
    }
    Ok(())
}
