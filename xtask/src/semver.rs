//! `cargo xtask semver`: compares the Rust API of every published library with the last release, using cargo-semver-checks.
//!
//! A part of `release` and not of CI, because the first run compiles the tool and the release. Each release passed this
//! check, so the last one contains the API of all earlier ones.

mod document;
mod merge;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::setup;
use crate::shell::{command, root, run as sh, target};
use crate::summary::Summary;

/// The commit of the last release.
const RELEASE: &str = "b07e88db";

/// The libraries that are unpublished, or documented as outside semantic versioning. What others re-export from them is checked.
const EXEMPT: [&str; 6] =
    ["litepost_connect", "litepost_engine", "litepost_replicate", "litepost_sql", "litepost_store", "litepost_testkit"];

/// Checks every library.
pub fn run() -> Result<()> {
    setup::compilers()?;
    let tool = setup::program("cargo-semver-checks@0.51.0")?;
    let (released, current) = (released_json()?, target().join("semver/current"));
    document::write_json(&root(), &current)?;
    let mut summary = Summary::default();
    for library in libraries(&released)? {
        summary.step(&library, || {
            let mut check = command(&tool, &["semver-checks", "--release-type", "minor"]);
            check.arg("--baseline-rustdoc").arg(with_reexports(&library, &released)?);
            sh(check.arg("--current-rustdoc").arg(with_reexports(&library, &current)?))
        });
    }
    summary.close()
}

/// The directory with the release's JSON, which is written once per version of rustdoc.
fn released_json() -> Result<PathBuf> {
    let version = crate::shell::read(&mut command("rustdoc", &["--version"]))?;
    let version = version.split_whitespace().nth(1).context("rustdoc names no version")?;
    let json = target().join(format!("semver/{RELEASE}-rustdoc-{version}"));
    if json.is_dir() {
        return Ok(json);
    }
    let [checkout, archive, partial] = ["checkout", "checkout.tar", "partial"].map(|name| json.with_file_name(name));
    document::empty_directory(&checkout)?;
    sh(command("git", &["archive", RELEASE, "--output"]).arg(&archive))?;
    sh(command("tar", &["--extract", "--file"]).arg(&archive).current_dir(&checkout))?;
    // Both trees share target directories, where cargo tells their crates apart only by version.
    let own = concat!("\nversion = \"", env!("CARGO_PKG_VERSION"), "\"\n");
    let manifest = std::fs::read_to_string(checkout.join("Cargo.toml"))?;
    ensure!(!manifest.contains(own), "the release {RELEASE} has this tree's version; raise the version first");
    // Otherwise cargo takes this package for a member of the repository around the checkout.
    let standalone = checkout.join(document::SQLX_08);
    std::fs::write(&standalone, std::fs::read_to_string(&standalone)? + "\n[workspace]\n")?;
    document::write_json(&checkout, &partial)?;
    // Biome fails if it finds the release's configuration.
    std::fs::remove_dir_all(&checkout)?;
    std::fs::rename(partial, &json)?;
    Ok(json)
}

/// The libraries to check, as rustdoc names them.
fn libraries(json: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for file in std::fs::read_dir(json)? {
        let file = file?.file_name();
        names.extend(file.to_string_lossy().strip_suffix(".json").map(str::to_owned));
    }
    names.retain(|name| name.starts_with("litepost") && !EXEMPT.contains(&name.as_str()));
    names.sort();
    ensure!(!names.is_empty(), "{} holds no library; delete it", json.display());
    Ok(names)
}

/// Writes the JSON of `library` together with that of the crates whose items it re-exports, and returns its path.
fn with_reexports(library: &str, json: &Path) -> Result<PathBuf> {
    let (mut names, mut crates) = (vec![library.to_owned()], Vec::new());
    while let Some(name) = names.get(crates.len()) {
        let file = json.join(format!("{name}.json"));
        let one: Value = serde_json::from_slice(&std::fs::read(&file).with_context(|| format!("{name} is gone"))?)?;
        for other in merge::reexported_crates(&one) {
            if other.starts_with("litepost") && !names.iter().any(|name| name == other) {
                names.push(other.to_owned());
            }
        }
        crates.push(one);
    }
    let merged = json.join(format!("{library}.merged"));
    std::fs::write(&merged, merge::merge(&crates)?.to_string())?;
    Ok(merged)
}
