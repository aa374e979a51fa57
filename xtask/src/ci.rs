//! `cargo xtask ci`, which `.ci/run` calls after `cargo xtask test`: the linters and the system tier.
//!
//! Invariant: every step runs even if an earlier one failed, and one failed step fails the run.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::runners::Build;
use crate::shell::run as sh;
use crate::summary::Summary;
use crate::{Finding, demo, installs, lint, setup, test};

/// Runs every step.
pub fn run() -> Result<()> {
    setup::linters()?;
    let mut summary = Summary::default();
    lint::without_clippy(&mut summary);
    // Before the other build, whose binary this one would replace.
    let base_tests = Build::Base.base_test_names();
    summary.step("installing and compiling", test::prepare_system);
    summary.step("every test has a tier", || check_tiers(&base_tests?, &Build::Usual.base_test_names()?));
    test::system(&mut summary, &lint::clippy_commands());
    summary.step("clippy", lint::clippy);
    summary.step("install commands", installs::check);
    summary.step("the demo's features", || sh(&mut demo::check_command()));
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
