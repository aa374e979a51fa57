//! `cargo xtask ci`, which `.ci/run` calls after `cargo xtask test`: the linters and the system tier.
//!
//! Invariant: every chosen part runs even if an earlier one failed, and one failed step fails the run.

use std::collections::BTreeSet;

use anyhow::Result;
use clap::ValueEnum;

use crate::runners::Build;
use crate::shell::run as sh;
use crate::summary::Summary;
use crate::{Finding, demo, installs, lint, setup, test};

/// Options of `cargo xtask ci`.
#[derive(clap::Args)]
pub struct Args {
    /// The parts to run [default: all]
    parts: Vec<Part>,
}

/// A part of the run.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Formatters, linters, type checkers and lock files
    Lint,
    /// The documented install commands, each feature alone, and the demo's features
    Installs,
    /// The Rust system tests and doc tests, and that every test has a tier
    Rust,
    /// The Python system tests
    Python,
    /// The Node.js package and the framework recipes
    Node,
    /// The manual's examples and the quick starts
    Manual,
    /// The dashboard in Chromium
    Browser,
    /// The alert rules, the Dockerfile and the systemd unit
    Contrib,
}

/// Runs the chosen parts.
pub fn run(args: &Args) -> Result<()> {
    let parts = if args.parts.is_empty() { Part::value_variants() } else { &args.parts };
    setup::linters()?;
    let (mut summary, mut builds) = (Summary::default(), Vec::new());
    if parts.contains(&Part::Lint) {
        lint::without_clippy(&mut summary);
        builds.extend(lint::clippy_commands());
    }
    if parts.contains(&Part::Installs) {
        summary.step("install commands", installs::check);
        builds.push(demo::check_command());
    }
    if parts.iter().any(|part| !matches!(part, Part::Lint | Part::Installs)) {
        // Before the other build, whose binary this one would replace.
        let base_tests = parts.contains(&Part::Rust).then(|| Build::Base.base_test_names());
        summary.step("installing and compiling", test::prepare_system);
        if let Some(base_tests) = base_tests {
            summary.step("every test has a tier", || check_tiers(&base_tests?, &Build::Usual.base_test_names()?));
        }
        test::system(&mut summary, parts, &builds);
    }
    if parts.contains(&Part::Lint) {
        summary.step("clippy", lint::clippy);
    }
    if parts.contains(&Part::Installs) {
        summary.step("the demo's features", || sh(&mut demo::check_command()));
    }
    summary.close()
}

/// A test whose location is in the base tier would never run if it needed a feature that the base tier's build lacks.
fn check_tiers(built: &BTreeSet<String>, located: &BTreeSet<String>) -> Result<()> {
    let missing: Vec<&str> = located.difference(built).map(String::as_str).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let names = missing.join("\n  ");
    Err(Finding(format!("the base tier does not build these tests; move them into a module `system`:\n  {names}"))
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_that_only_the_larger_build_has_is_named() {
        let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        assert!(check_tiers(&names(&["a", "without"]), &names(&["a"])).is_ok());
        let error = check_tiers(&names(&["a"]), &names(&["a", "kafka"])).unwrap_err();
        assert!(error.to_string().ends_with("\n  kafka"), "{error}");
    }
}
