//! `cargo xtask cross`: type-checks the libraries and the CLI for other platforms, with warnings denied.
//!
//! Run before a release and after a change to a `platform` module. No C is compiled and nothing is linked or run, so no
//! SDK is needed. docs/reference/platforms.md states what this does and does not show.

use std::process::Command;

use anyhow::Result;

use crate::Finding;
use crate::shell::{run, target};
use crate::toolchain::Toolchain;

const TARGETS: [&str; 3] = ["x86_64-pc-windows-msvc", "aarch64-apple-darwin", "aarch64-unknown-linux-gnu"];
const RUST: &str = concat!(env!("CARGO_PKG_RUST_VERSION"), ".0");
/// The inbox's features that the CLI does not enable.
const INBOX_FEATURES: [&str; 6] = ["nats", "redis", "amqp", "kafka", "digest", "opentelemetry"];

/// Options of `cargo xtask cross`.
#[derive(clap::Args, Default)]
pub struct Args {
    /// The target to check; all of them by default
    #[arg(value_parser = TARGETS)]
    target: Option<String>,
}

/// Checks each target, also after one has failed.
pub fn cross(args: &Args) -> Result<()> {
    let toolchain = Toolchain::install(RUST, &TARGETS)?;
    let mut failed = Vec::new();
    for triple in TARGETS.into_iter().filter(|triple| args.target.as_deref().is_none_or(|asked| asked == *triple)) {
        match run(&mut clippy(&toolchain, triple)?) {
            Ok(()) => println!("{triple}: type-checked"),
            Err(error) if error.is::<Finding>() => failed.push(triple),
            Err(error) => return Err(error),
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(Finding(format!("the check failed for {}", failed.join(", "))).into()) }
}

fn clippy(toolchain: &Toolchain, triple: &str) -> Result<Command> {
    // One directory for all targets, so that they share build scripts and macros.
    let mut clippy = toolchain.type_check("clippy", triple, &target().join("cross"))?;
    clippy.args(["--package", "litepost-cli", "--package", "litepost-inbox", "--features"]);
    clippy.arg(INBOX_FEATURES.map(|feature| format!("litepost-inbox/{feature}")).join(","));
    clippy.args(["--", "--deny", "warnings"]);
    Ok(clippy)
}
