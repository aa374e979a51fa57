//! `cargo xtask semver`: compares the Rust API of every published library with the last release, using cargo-semver-checks.
//!
//! Called by people; it is not part of CI, because the first run compiles the tool and the release. Each workspace is documented
//! once, with its own lock file: left to itself, the tool would build every dependency again for each crate.

mod merge;

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::setup;
use crate::shell::{cargo, command, root, run as sh, target};
use crate::summary::Summary;
use crate::test::{MANIFESTS, adapters_target};

/// The commit of the last release.
const RELEASE: &str = "486492d";

/// Its libraries, as rustdoc names them.
const LIBRARIES: [&str; 8] = [
    "litepost",
    "litepost_core",
    "litepost_inbox",
    "litepost_relay",
    "litepost_torture",
    "litepost_web",
    "litepost_sqlx",
    "litepost_inbox_sqlx",
];

/// The crates that released items have moved to, by the library that re-exports them.
const MOVED: [(&str, &[&str]); 2] =
    [("litepost", &["litepost_store"]), ("litepost_relay", &["litepost_engine", "litepost_sinks"])];

/// JSON output is unstable. `RUSTC_BOOTSTRAP` is set for rustdoc alone, since setting it for cargo rebuilds the dependencies.
const RUSTDOC: &str = "#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc \"$@\"\n";
const RUSTDOC_FLAGS: &str =
    "-Z unstable-options --output-format json --document-private-items --document-hidden-items --cap-lints allow";

/// Checks every library.
pub fn run() -> Result<()> {
    setup::compilers()?;
    let tool = setup::program("cargo-semver-checks@0.51.0")?;
    let released = target().join("semver").join(RELEASE);
    let released_targets = [released.join("target"), released.join("target/adapters")];
    if !released.join("Cargo.toml").is_file() {
        std::fs::create_dir_all(&released)?;
        let archive = released.with_extension("tar");
        sh(command("git", &["archive", RELEASE, "--output"]).arg(&archive))?;
        sh(command("tar", &["--extract", "--file"]).arg(&archive).current_dir(&released))?;
    }
    let current_targets = [target(), adapters_target()];
    document(&released, &released_targets)?;
    document(&root(), &current_targets)?;
    let mut summary = Summary::default();
    for library in LIBRARIES {
        let json = |targets: &[PathBuf; 2]| {
            targets[usize::from(library.ends_with("_sqlx"))].join("doc").join(format!("{library}.json"))
        };
        let mut check = command(&tool, &["semver-checks", "--release-type", "minor"]);
        check
            .arg("--baseline-rustdoc")
            .arg(json(&released_targets))
            .arg("--current-rustdoc")
            .arg(with_moved_items(library, &json(&current_targets))?);
        summary.step(library, || sh(&mut check));
    }
    summary.close()
}

/// The JSON of `library`, including what it re-exports from the crates in [`MOVED`].
fn with_moved_items(library: &str, json: &Path) -> Result<PathBuf> {
    let Some((_, others)) = MOVED.iter().find(|(name, _)| *name == library) else { return Ok(json.to_owned()) };
    let mut crates = Vec::new();
    for name in [library].iter().chain(*others) {
        crates.push(serde_json::from_slice(&std::fs::read(json.with_file_name(format!("{name}.json")))?)?);
    }
    let merged = json.with_extension("merged.json");
    std::fs::write(&merged, merge::merge(&crates)?.to_string())?;
    Ok(merged)
}

/// Writes rustdoc's JSON for both workspaces of a checkout, each into its target directory.
fn document(checkout: &Path, targets: &[PathBuf; 2]) -> Result<()> {
    let rustdoc = target().join("semver/rustdoc");
    std::fs::write(&rustdoc, RUSTDOC)?;
    std::fs::set_permissions(&rustdoc, std::fs::Permissions::from_mode(0o755))?;
    for (manifest, target) in MANIFESTS.into_iter().zip(targets) {
        let mut doc = cargo(&["doc", "--locked", "--workspace", "--lib", "--no-deps", "--all-features"]);
        doc.arg("--manifest-path").arg(checkout.join(manifest)).env("CARGO_TARGET_DIR", target);
        sh(doc.env("RUSTDOC", &rustdoc).env("RUSTDOCFLAGS", RUSTDOC_FLAGS))?;
    }
    Ok(())
}
