//! The npm packages: the client, the relay, and both in one. With the relay, `npx litepost` works.
//!
//! Called by `dist`, and by `release` and `cargo xtask npm` with the debug build. Invariant: the package's `bin` is the binary itself, so
//! no wrapper stands between it and its signals, and installing runs no script.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use crate::quickstart::Folder;
use crate::shell::{command, read, root, run as sh};
use crate::{blocks, node, notices};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const INSTALLED_COMMAND: &str = "node_modules/.bin/litepost";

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

/// Builds the packages in a temporary directory, and tests them.
pub fn run(args: &Args) -> Result<()> {
    let program = args.binary.clone().map_or_else(blocks::litepost, |path| Ok(std::path::absolute(path)?))?;
    let out = Folder::new()?;
    try_out(&package(&program, out.path(), "gzip -1")?)
}

/// As a step of `cargo xtask test`.
pub fn test() -> Result<()> {
    run(&Args { binary: None })
}

/// Builds the packages of `program` into `out`, and tests them.
pub fn release(program: &Path, out: &Path) -> Result<()> {
    try_out(&package(program, out, "gzip -9")?)
}

/// Follows the Next.js guide with the packages of the debug build.
pub fn test_nextjs_guide() -> Result<()> {
    let packages = Folder::new()?;
    package(&blocks::litepost()?, packages.path(), "gzip -1")?;

    node::install()?;
    let mut runner = command("node", &["--test", "tests/frameworks/nextjs.js"]);
    sh(runner.env("LITEPOST_TEST_PACKAGES", packages.path()))
}

struct Tarballs {
    client: PathBuf,
    relay: PathBuf,
    combined: PathBuf,
}

fn package(program: &Path, out: &Path, compressor: &str) -> Result<Tarballs> {
    let cpu = match std::env::consts::ARCH {
        "x86_64" => "x64",
        "aarch64" => "arm64",
        other => bail!("npm's name for the architecture {other} is unknown"),
    };
    read(command("npm", &["pack", "--silent"]).arg(root().join("clients/node")).current_dir(out))?;
    let scratch = Folder::new()?;
    let client = out.join(format!("litepost-{VERSION}.tgz"));
    sh(command("tar", &["-xf"]).arg(&client).current_dir(scratch.path()))?;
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

    let pack = |name: String, paths: &[&str]| {
        let archive = out.join(name);
        let mut tar = command("tar", &["--owner=0", "--group=0", "--sort=name", "-I", compressor, "-cf"]);
        sh(tar.arg(&archive).args(paths).current_dir(scratch.path())).map(|()| archive)
    };
    let combined = pack(format!("litepost-{VERSION}-linux-{cpu}.tgz"), &["package"])?;

    let name = format!("litepost-relay-linux-{cpu}");
    let mut relay = json!({ "name": name, "description": format!("The litepost relay for Linux on {cpu}") });
    for field in ["version", "license", "bin", "os", "cpu"] {
        relay[field] = written[field].clone();
    }
    std::fs::write(&manifest, format!("{relay:#}\n"))?;
    let paths = ["package/package.json", "package/bin/litepost", &format!("package/{}", notices::FILE)];
    Ok(Tarballs { client, relay: pack(format!("{name}-{VERSION}.tgz"), &paths)?, combined })
}

fn try_out(tarballs: &Tarballs) -> Result<()> {
    let project = Project::new()?;
    sh(project.command("npm", &["install"]).arg(&tarballs.combined))?;
    deliver_to_handler(&project)?;

    let project = Project::new()?;
    sh(project.command("npm", &["install"]).arg(&tarballs.client))?;
    sh(project.command("npm", &["install", "--save-optional"]).arg(&tarballs.relay))?;
    // npm on a Mac, as far as `process.platform` decides.
    std::fs::write(project.path("darwin.cjs"), "Object.defineProperty(process, 'platform', { value: 'darwin' });")?;
    sh(project.command("npm", &["ci"]).env("NODE_OPTIONS", "--require ./darwin.cjs"))?;
    ensure!(!project.path(INSTALLED_COMMAND).exists(), "npm installs the Linux relay on macOS");
    sh(&mut project.command("node", &["--eval", "require('litepost')"]))?;
    sh(&mut project.command("npm", &["ci"]))?;
    deliver_to_handler(&project)
}

/// An empty npm project that cannot reach a registry.
struct Project {
    folder: Folder,
    cache: Folder,
}

impl Project {
    fn new() -> Result<Self> {
        let project = Self { folder: Folder::new()?, cache: Folder::new()? };
        std::fs::write(project.path("package.json"), r#"{ "private": true }"#)?;
        Ok(project)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn command(&self, program: &str, args: &[&str]) -> Command {
        let mut command = command(program, args);
        command.current_dir(self.folder.path()).env_remove("NODE_PATH").env("npm_config_cache", self.cache.path());
        command.envs([("npm_config_offline", "true"), ("npm_config_audit", "false"), ("npm_config_fund", "false")]);
        command
    }
}

fn deliver_to_handler(project: &Project) -> Result<()> {
    // Without it, npx could run a `litepost` from the PATH.
    let program = project.path(INSTALLED_COMMAND).canonicalize().context("the package installs no command")?;
    notices::check(&program, &program.with_file_name(".."))?;
    let litepost = |line: &str| sh(project.command("npx", &["litepost"]).args(line.split(' ')));
    let enqueue = r#"enqueue --topic orders --key 501 --payload {"total":4999}"#;
    litepost("init --database shop.db --sink handler")?;
    litepost("migrate")?;
    litepost(enqueue)?;
    litepost("run --until-idle")?;

    std::fs::write(project.path("handlers.mjs"), HANDLER)?;
    litepost(&format!("run -- litepost {enqueue}"))?;
    let handled = std::fs::read_to_string(project.path("handled")).context("the handler was not called")?;
    ensure!(handled == "501 4999\n", "the handler received {handled:?}");
    Ok(())
}
