//! Writes rustdoc's JSON for every library of a checkout, reusing the dependencies that are already compiled.
//!
//! `cargo doc` would check all dependencies of the main workspace again. `cargo test --doc` calls rustdoc with those that the
//! tests have built, so a wrapper turns that call into one that writes JSON.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Result;

use crate::runners::{ADAPTERS, adapters_target};
use crate::shell::{cargo, run, target};

/// The adapter that belongs to no workspace, and has no lock file.
pub const SQLX_08: &str = "adapters/litepost-sqlx08/Cargo.toml";

/// JSON output is unstable. `RUSTC_BOOTSTRAP` is set for rustdoc alone, since setting it for cargo rebuilds the dependencies.
const WRAPPER: &str = r#"#!/bin/sh
for argument do
  shift
  case "$previous $argument" in
    *" --test" | *" --test-run-directory" | "--test-run-directory "* | *" -o" | "-o "*) ;;
    *) set -- "$@" "$argument" ;;
  esac
  previous=$argument
done
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format json -o "$LITEPOST_JSON" \
  --document-private-items --document-hidden-items --cap-lints allow
"#;

/// Replaces the contents of `out` with one file per library.
pub fn write_json(checkout: &Path, out: &Path) -> Result<()> {
    empty_directory(out)?;
    let wrapper = target().join("semver/rustdoc");
    std::fs::write(&wrapper, WRAPPER)?;
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;
    let workspaces: [(&str, &[&str], _); 3] = [
        ("Cargo.toml", &["test", "--doc", "--locked"], target()),
        (ADAPTERS, &["doc", "--lib", "--no-deps", "--locked"], adapters_target()),
        (SQLX_08, &["doc", "--lib", "--no-deps"], adapters_target()),
    ];
    for (manifest, arguments, target) in workspaces {
        let mut cargo = cargo(arguments);
        cargo.args(["--workspace", "--all-features", "--manifest-path"]).arg(checkout.join(manifest));
        run(cargo.env("CARGO_TARGET_DIR", target).env("RUSTDOC", &wrapper).env("LITEPOST_JSON", out))?;
    }
    Ok(())
}

/// Creates `directory`, without what an earlier run left there.
pub fn empty_directory(directory: &Path) -> Result<()> {
    if directory.exists() {
        std::fs::remove_dir_all(directory)?;
    }
    Ok(std::fs::create_dir_all(directory)?)
}
