//! `cargo xtask node`: the Node package and the framework recipes, with the real drivers and tools.
//!
//! Called by `test`, `lint` and `setup`. Invariant: a missing driver or Node.js version fails the run; nothing is skipped.

use anyhow::{Context as _, Result};

use crate::shell::{command, files, has, read, replacements, root, run as sh, tee};
use crate::summary::Summary;
use crate::{blocks, setup};

/// The oldest Node.js that the package supports.
const MAJOR_VERSION: &str = "26";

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

        let mut runner = command("node", &["--test", "--test-reporter=tap", "--test-concurrency=2"]);
        tee(runner.args(tests).env("LITEPOST_BIN", blocks::litepost()?))
    });
}

/// Puts conda-forge's Node.js on the commands' `PATH`, unless the machine has the version that the package requires.
pub fn install() -> Result<()> {
    let probe = format!("assert(parseInt(process.versions.node) >= {MAJOR_VERSION})");
    if has("npm") && read(&mut command("node", &["-e", &probe])).is_ok() {
        return Ok(());
    }

    let node = setup::conda_file("nodejs", MAJOR_VERSION, "bin/node");
    let bin =
        node.with_context(|| format!("install Node.js {MAJOR_VERSION} or later, or micromamba"))?.with_file_name("");
    std::fs::create_dir_all(replacements())?;
    // Only these, because the folder also has the programs of Node's libraries, such as openssl.
    sh(command("ln", &["-sf"]).args(["node", "npm", "npx"].map(|name| bin.join(name))).arg(replacements()))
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
