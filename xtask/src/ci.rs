//! `cargo xtask ci`, which `.ci/run` calls: the linters, the base tier and the system tier.
//!
//! Invariant: every step runs even if an earlier one failed, and one failed step fails the run.

use anyhow::Result;

use crate::summary::Summary;
use crate::{lint, setup, test};

/// Runs every step.
pub fn run() -> Result<()> {
    setup::linters()?;
    setup::openssl()?;
    let mut summary = Summary::default();
    lint::without_clippy(&mut summary);
    summary.step("installing and compiling", || test::install_and_compile(setup::everything));
    test::base(&mut summary);
    test::system(&mut summary, lint::clippy_commands());
    summary.step("clippy", lint::clippy);
    summary.close()
}
