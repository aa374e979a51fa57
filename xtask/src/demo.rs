//! `cargo xtask demo`: the main job on an embedded default, with a proof at the end.
//!
//! Called by people who want to see it work. Invariant: the demonstration is the product's own (`litepost demo`);
//! this only builds the binary and hands the arguments on.

use std::process::Command;

use anyhow::Result;

use crate::shell::{cargo, command, run as sh, target};

const SELECTION: [&str; 2] = ["--package=litepost-cli", "--no-default-features"];

/// Options of `cargo xtask demo`.
#[derive(clap::Args)]
pub struct Args {
    /// How often the relay is killed (SIGKILL) on the way
    #[arg(long)]
    kills: Option<u32>,
    /// Handed on to `litepost demo` (see `cargo xtask demo -- --help`)
    #[arg(last = true)]
    rest: Vec<String>,
}

/// Builds a binary without the optional features, none of which the demo uses, and runs its demonstration.
pub fn run(args: &Args) -> Result<()> {
    sh(cargo(&["build", "--profile", "demo"]).args(SELECTION))?;
    let mut demo = command(target().join("demo/litepost"), &["demo"]);
    if let Some(kills) = args.kills {
        demo.arg("--kills").arg(kills.to_string());
    }
    sh(demo.args(&args.rest))
}

/// The command that type-checks the demo's binary.
pub fn check_command() -> Command {
    let mut check = cargo(&["check"]);
    check.args(SELECTION);
    check
}
