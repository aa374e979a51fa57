//! `cargo xtask demo`: the main job on an embedded default, with a proof at the end.
//!
//! Called by people who want to see it work. Invariant: the demonstration is the product's own (`litepost demo`);
//! this only builds the binary and hands the arguments on.

use anyhow::Result;

use crate::shell::{cargo, command, run as sh, target};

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
    sh(&mut cargo(&["build", "--profile", "demo", "--package", "litepost-cli", "--no-default-features"]))?;
    let mut demo = command(target().join("demo/litepost"), &["demo"]);
    if let Some(kills) = args.kills {
        demo.arg("--kills").arg(kills.to_string());
    }
    sh(demo.args(&args.rest))
}
