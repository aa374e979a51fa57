//! `cargo xtask lint`: formatters, linters and the type checker, for source and tests alike.
//!
//! Also a part of `ci`. Invariant: every step runs even if an earlier one failed. A new language adds its formatter,
//! linter and type checker here.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::runners::Build;
use crate::shell::{cargo, command, files, root, run as sh};
use crate::summary::Summary;
use crate::{laws, locks, node, setup, tidy, unused};

/// Installs the tools and runs every check.
pub fn run() -> Result<()> {
    setup::linters()?;
    let mut summary = Summary::default();
    without_clippy(&mut summary);
    summary.step("clippy", clippy);
    summary.close()
}

/// The checks that compile nothing, as steps of `summary`.
pub fn without_clippy(summary: &mut Summary) {
    // First, because other Cargo commands update a stale lock file.
    summary.step("lock files", locks::check);
    summary.step("rustfmt", rustfmt);
    summary.step("house rules", tidy::run);
    summary.step("link laws", laws::check);
    summary.step("unused dependencies", unused::check);
    summary.step("the sqlx adapters are equal", compare_sqlx_adapters);
    summary.step("ruff", ruff);
    summary.step("pyright", pyright);
    summary.step("biome", node::biome);
    summary.step("tsc", node::tsc);
}

fn rustfmt() -> Result<()> {
    // With `--all`, each of the other workspaces would check the main one again, as its dependency.
    let manifests = files()?.into_iter().filter(|name| name.ends_with("/Cargo.toml"));
    let results: Vec<Result<()>> =
        manifests.map(|manifest| sh(&mut cargo(&["fmt", "--check", "--manifest-path", &manifest]))).collect();
    results.into_iter().collect()
}

/// The adapters for sqlx 0.8 and 0.9 each have a copy of the same source.
fn compare_sqlx_adapters() -> Result<()> {
    for file in ["src/enqueue.rs", "src/postgres.rs"] {
        let read_copy = |adapter: &str| std::fs::read(root().join("adapters").join(adapter).join(file));
        ensure!(read_copy("litepost-sqlx")? == read_copy("litepost-sqlx08")?, "the two copies of {file} differ");
    }

    Ok(())
}

pub fn clippy() -> Result<()> {
    clippy_commands().iter_mut().try_for_each(sh)
}

pub fn clippy_commands() -> Vec<Command> {
    // The adapters use litepost without its driver, which must leave no unused code.
    let driverless =
        cargo(&["clippy", "--package", "litepost", "--no-default-features", "--lib", "--", "-D", "warnings"]);
    // The adapters come first, because in the background the others lock the target directory that nextest is about to read.
    vec![clippy_on(Build::Adapters), clippy_on(Build::Usual), driverless]
}

pub fn clippy_on(build: Build) -> Command {
    let mut clippy = build.cargo(&["clippy", "--all-targets"]);
    clippy.args(["--", "-D", "warnings"]);
    clippy
}

/// Every Python file in the repository. The package has its own settings; `ruff.toml` covers the rest.
fn ruff() -> Result<()> {
    let ruff = setup::python_client()?.join("ruff");
    sh(&mut command(&ruff, &["format", "--check", "--no-cache", "."]))?;
    sh(&mut command(&ruff, &["check", "--no-cache", "."]))
}

/// The package's source only.
fn pyright() -> Result<()> {
    let python = setup::python_client()?.join("python");
    // Its makers publish it on npm; the package on PyPI is a third party's copy.
    let mut pyright = command("npx", &["--yes", "pyright@1.1.414", "--project", "clients/python", "--pythonpath"]);
    sh(pyright.arg(python))
}
