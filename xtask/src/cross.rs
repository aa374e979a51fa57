//! `cargo xtask cross`: type-checks the libraries and the CLI for other platforms, with warnings denied.
//!
//! Run before a release and after a change to a `platform` module. No C is compiled and nothing is linked or run, so no
//! SDK is needed. docs/reference/platforms.md states what this does and does not show.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::Finding;
use crate::shell::{command, has, run, target};

const TARGETS: [&str; 3] = ["x86_64-pc-windows-msvc", "aarch64-apple-darwin", "aarch64-unknown-linux-gnu"];
const RUST: &str = "1.94.0";
/// The `links` names of the crates whose build scripts only compile C.
const NATIVE_LIBRARIES: [&str; 5] = ["ring_core_0_17_14_", "zstd", "z", "openssl", "rdkafka"];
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
    let tools = toolchain()?;
    let mut failed = Vec::new();
    for triple in TARGETS.into_iter().filter(|triple| args.target.as_deref().is_none_or(|asked| asked == *triple)) {
        match run(&mut clippy(tools.as_deref(), triple)?) {
            Ok(()) => println!("{triple}: type-checked"),
            Err(error) if error.is::<Finding>() => failed.push(triple),
            Err(error) => return Err(error),
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(Finding(format!("the check failed for {}", failed.join(", "))).into()) }
}

/// Installs the targets' standard libraries. Returns the `bin` directory of conda-forge's Rust, or `None` for rustup's.
fn toolchain() -> Result<Option<PathBuf>> {
    let prefix = target().join(format!("conda-rust-{RUST}"));
    let installed = TARGETS.iter().all(|triple| prefix.join("lib/rustlib").join(triple).is_dir());
    if !(installed && prefix.join("bin/cargo-clippy").is_file()) {
        if !has("micromamba") {
            if !has("rustup") {
                bail!("cannot install the targets' standard libraries: install micromamba or rustup");
            }
            run(command("rustup", &["target", "add"]).args(TARGETS))?;
            return Ok(None);
        }
        // micromamba refuses the remains of an interrupted installation.
        let _ = std::fs::remove_dir_all(&prefix);
        let mut create = command("micromamba", &["create", "--yes", "--quiet", "--override-channels"]);
        create.args(["--channel", "conda-forge", "--prefix"]).arg(&prefix).arg(format!("rust={RUST}"));
        run(create.args(TARGETS.map(|triple| format!("rust-std-{triple}={RUST}"))))?;
    }
    Ok(Some(prefix.canonicalize().context("cannot find the installed toolchain")?.join("bin")))
}

fn clippy(tools: Option<&Path>, triple: &str) -> Result<Command> {
    // One directory for all targets, so that they share build scripts and macros.
    let output = target().join("cross");
    let mut clippy = command(tools.map_or_else(|| "cargo".into(), |bin| bin.join("cargo")), &["clippy", "--locked"]);
    if let Some(bin) = tools {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths([bin.to_owned()].into_iter().chain(std::env::split_paths(&path)))?;
        clippy.env("PATH", path).env("RUSTC", bin.join("rustc")).env_remove("CARGO");
    }
    // An override replaces the crate's build script.
    for library in NATIVE_LIBRARIES {
        clippy.args(["--config", &format!("target.{triple}.{library}.rustc-link-lib=[]")]);
    }
    // SQLite's build script also writes the bindings, so it runs, but is told that the library already exists.
    clippy.env("LIBSQLITE3_SYS_USE_PKG_CONFIG", "1").env("SQLITE3_LIB_DIR", &output);
    clippy.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    clippy.args(["--target", triple, "--keep-going", "--target-dir"]).arg(&output);
    clippy.args(["--package", "litepost-cli", "--package", "litepost-inbox", "--features"]);
    clippy.arg(INBOX_FEATURES.map(|feature| format!("litepost-inbox/{feature}")).join(","));
    clippy.args(["--", "--deny", "warnings"]);
    Ok(clippy)
}
