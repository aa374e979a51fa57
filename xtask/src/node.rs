//! `cargo xtask node`: the Node package and the framework recipes, with the real drivers and tools.
//!
//! Called by `test`, `lint` and `setup`. Invariant: a missing driver or Node.js version fails the run; nothing is skipped.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::shell::{command, files, has, read, replacements, root, run as sh, tee};
use crate::summary::Summary;
use crate::{blocks, setup};

/// The tests that run once per driver.
const DRIVER_TESTS: [&str; 5] = [
    "clients/node/test/cancel.test.js",
    "clients/node/test/deliver.test.js",
    "clients/node/test/inbox.test.js",
    "clients/node/test/migrate.test.js",
    "clients/node/test/outbox.test.js",
];

/// Installs what is missing and runs the tests.
pub fn run() -> Result<()> {
    setup::everything()?;
    let mut summary = Summary::default();
    test(&mut summary);
    summary.close()
}

/// The tests, as steps of `summary`.
pub fn test(summary: &mut Summary) {
    summary.tests("the Node package and framework recipes", || {
        let mut tests = files()?;
        let folders = ["clients/node/test/", "tests/frameworks/"];
        tests.retain(|name| name.ends_with(".test.js") && folders.iter().any(|folder| name.starts_with(folder)));
        tee(runner(Path::new("node"))?.args(tests).env("LITEPOST_TEST_RECENT_NODE", with_sqlite()?))
    });
    summary.tests("the Node package on node:sqlite", || {
        tee(runner(&with_sqlite()?)?.args(DRIVER_TESTS).env("LITEPOST_TEST_DRIVERS", "node:sqlite"))
    });
}

fn runner(node: &Path) -> Result<Command> {
    let mut runner = command(node, &["--test", "--test-reporter=tap", "--test-concurrency=2"]);
    runner.env("LITEPOST_BIN", blocks::litepost()?);
    Ok(runner)
}

/// Puts conda-forge's Node.js on the commands' `PATH`, unless the machine has one that Prisma supports. Debian 12's is too old.
pub fn install() -> Result<()> {
    let probe =
        "const [major, minor] = process.versions.node.split('.'); assert(major > 20 || (major == 20 && minor >= 19))";
    if has("npm") && read(&mut command("node", &["-e", probe])).is_ok() {
        return Ok(());
    }
    let bin = from_conda()?.with_file_name("");
    std::fs::create_dir_all(replacements())?;
    // Only these, because the folder also has the programs of Node's libraries, such as openssl.
    sh(command("ln", &["-sf"]).args(["node", "npm", "npx"].map(|name| bin.join(name))).arg(replacements()))
}

/// A Node.js that has a recent `node:sqlite` and strips TypeScript's types: the machine's, or conda-forge's.
pub fn with_sqlite() -> Result<PathBuf> {
    let probe = "assert.equal(new (require('node:sqlite').DatabaseSync)(':memory:').isTransaction, false); \
        assert(process.features.typescript)";
    if read(&mut command("node", &["-e", probe])).is_ok() {
        return Ok("node".into());
    }
    from_conda()
}

fn from_conda() -> Result<PathBuf> {
    setup::conda_file("nodejs", "22", "bin/node")
        .context("some tests need Node.js 22.18 or later; install it, or install micromamba")
}

/// Formatting and lints of JavaScript, TypeScript and CSS, apart from the files that `biome.json` exempts.
pub fn biome() -> Result<()> {
    tool("biome", &["ci", "--error-on-warnings"])
}

/// Types of the files that `tsconfig.json` lists.
pub fn tsc() -> Result<()> {
    tool("tsc", &["--project", "tsconfig.json"])
}

fn tool(name: &str, args: &[&str]) -> Result<()> {
    setup::npm_ci(&root().join("package-lock.json"))?;
    sh(&mut command(root().join("node_modules/.bin").join(name), args))
}
