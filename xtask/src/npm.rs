//! The npm packages: the client alone, and the client with the binary, so that `npx litepost` works.
//!
//! Called by `dist`, and by `release` and `cargo xtask npm` with the debug build. Invariant: the package's `bin` is the binary itself, so
//! no wrapper stands between it and its signals, and installing runs no script.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use crate::quickstart::Folder;
use crate::shell::{command, read, root, run as sh};
use crate::{blocks, notices};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Replaces the handler that `init` writes.
const HANDLER: &str = r#"import { appendFileSync } from "node:fs";
import "litepost/handler";
export const handle = (event) => appendFileSync("handled", `${event.key} ${event.payload.total}\n`);
"#;

/// Options of `cargo xtask npm`.
#[derive(clap::Args)]
pub struct Args {
    /// Package this binary instead of the debug build
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

/// Builds the packages in a temporary directory, and tests the one with the binary.
pub fn run(args: &Args) -> Result<()> {
    let program = args.binary.clone().map_or_else(blocks::litepost, |path| Ok(std::path::absolute(path)?))?;
    let out = Folder::new()?;
    try_out(&package(&program, out.path(), "gzip -1")?)
}

/// As a step of `cargo xtask test`.
pub fn test() -> Result<()> {
    run(&Args { binary: None })
}

/// Builds both packages into `out`, and tests the one with `program`.
pub fn release(program: &Path, out: &Path) -> Result<()> {
    try_out(&package(program, out, "gzip -9")?)
}

/// Packs the client, then a copy of it with the binary. Returns the copy.
fn package(program: &Path, out: &Path, compressor: &str) -> Result<PathBuf> {
    let cpu = match std::env::consts::ARCH {
        "x86_64" => "x64",
        "aarch64" => "arm64",
        other => bail!("npm's name for the architecture {other} is unknown"),
    };
    read(command("npm", &["pack", "--silent"]).arg(root().join("clients/node")).current_dir(out))?;
    let scratch = Folder::new()?;
    sh(command("tar", &["-xf"]).arg(out.join(format!("litepost-{VERSION}.tgz"))).current_dir(scratch.path()))?;
    let tree = scratch.path().join("package");
    std::fs::create_dir(tree.join("bin"))?;
    sh(command("strip", &["-o"]).arg(tree.join("bin/litepost")).arg(program))?;
    notices::write(program, &tree)?;

    let manifest = tree.join("package.json");
    // Edited by npm, which keeps the order of the conditions in `exports`.
    let fields = [("bin", json!({ "litepost": "bin/litepost" })), ("os", json!(["linux"])), ("cpu", json!([cpu]))];
    let fields = fields.map(|(name, value)| format!("{name}={value}"));
    sh(command("npm", &["pkg", "set", "--json"]).args(fields).current_dir(&tree))?;
    sh(command("npm", &["pkg", "set", &format!("files[]={}", notices::FILE)]).current_dir(&tree))?;
    let written: Value = serde_json::from_str(&std::fs::read_to_string(&manifest)?)?;
    ensure!(written["version"] == VERSION, "clients/node/package.json does not have the version {VERSION}");

    let archive = out.join(format!("litepost-{VERSION}-linux-{cpu}.tgz"));
    let mut tar = command("tar", &["--owner=0", "--group=0", "--sort=name", "-I", compressor, "-cf"]);
    sh(tar.arg(&archive).arg("package").current_dir(scratch.path()))?;
    Ok(archive)
}

/// Installs the package in an empty project, and delivers an application's event to a handler.
fn try_out(archive: &Path) -> Result<()> {
    let (project, cache) = (Folder::new()?, Folder::new()?);
    let project = project.path();
    std::fs::write(project.join("package.json"), r#"{ "private": true }"#)?;
    let inside = |program: &str, args: &[&str]| {
        let mut command = command(program, args);
        command.current_dir(project).env_remove("NODE_PATH");
        command.env("npm_config_offline", "true").env("npm_config_cache", cache.path());
        command
    };
    sh(inside("npm", &["install", "--no-audit", "--no-fund"]).arg(archive))?;
    // Otherwise npx could run a `litepost` from the PATH.
    ensure!(project.join("node_modules/.bin/litepost").is_file(), "the package installs no command");
    let litepost = |line: &str| sh(inside("npx", &["litepost"]).args(line.split(' ')));
    let enqueue = r#"enqueue --topic orders --key 501 --payload {"total":4999}"#;
    litepost("init --database shop.db --sink handler")?;
    litepost("migrate")?;
    litepost(enqueue)?;
    litepost("run --until-idle")?;

    std::fs::write(project.join("handlers.mjs"), HANDLER)?;
    litepost(&format!("run -- litepost {enqueue}"))?;
    let handled = std::fs::read_to_string(project.join("handled")).context("the handler was not called")?;
    ensure!(handled == "501 4999\n", "the handler received {handled:?}");
    Ok(())
}
