//! `cargo xtask test`: the base tier or, with `--system`, the system tier. CONTRIBUTING.md describes the tiers.
//!
//! Invariant: the base tier needs no root, and installs only into the target directory.

use std::process::Command;

use anyhow::{Result, anyhow};

use crate::runners::{Build, Servers, base_targets, building_meanwhile, cores, litepost, pytest};
use crate::shell::{command, root, run as sh, tee};
use crate::summary::Summary;
use crate::{blocks, contrib, node, quickstart, setup};

/// Makes a test fail if it starts a server.
const BASE: (&str, &str) = ("LITEPOST_TEST_TIER", "base");

const OTHER_TIERS: &str = "
This was the base tier. The others need Debian, root and micromamba; see CONTRIBUTING.md.
  .ci/run               the linters, this tier, and the system tier: real servers, Node.js, the browser, the manual's examples
  cargo xtask release   packages, real applications, old drivers, AWS, long seeds, semver, licences, instruction budgets";

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub struct Args {
    /// Only the Rust tests whose name contains this
    filter: Option<String>,
    /// Run the system tier instead, and install the servers that it needs
    #[arg(long)]
    system: bool,
    /// The same as without it
    #[arg(long, conflicts_with = "system")]
    quick: bool,
}

/// Runs a tier, or what the filter names in it.
pub fn run(args: &Args) -> Result<()> {
    let mut summary = Summary::default();
    if args.system {
        summary.step("installing", setup::everything);
    } else {
        setup::base_tools()?;
        summary.step("installing and compiling", || install_and_compile(setup::base));
    }
    if summary.has_failed() {
        return summary.close();
    }
    match (&args.filter, args.system) {
        (None, false) => base(&mut summary),
        (None, true) => system(&mut summary, Vec::new()),
        (Some(filter), false) => summary.tests("Rust tests", || tee(base_rust_tests()?.arg(filter))),
        (Some(filter), true) => summary.tests("Rust system tests", || tee(Build::Usual.nextest("system")?.arg(filter))),
    }
    let result = summary.close();
    if !args.system {
        println!("{OTHER_TIERS}");
    }
    result
}

/// Compiles the base tier while `install` runs.
pub fn install_and_compile(install: fn() -> Result<()>) -> Result<()> {
    std::thread::scope(|scope| {
        let installing = scope.spawn(install);
        sh(Build::Usual.cargo(&["test", "--no-run"]).args(base_targets()?))?;
        litepost()?;
        installing.join().unwrap_or_else(|_| Err(anyhow!("the installation has panicked")))
    })
}

fn base_rust_tests() -> Result<Command> {
    let mut tests = Build::Usual.nextest("base")?;
    tests.args(base_targets()?).envs([BASE]);
    Ok(tests)
}

/// The base tier, as steps of `summary`.
pub fn base(summary: &mut Summary) {
    summary.beside(
        |summary| summary.tests("Rust tests", || tee(&mut base_rust_tests()?)),
        "Python tests",
        || {
            let mut tests = pytest(&["--ignore=tests/system", &format!("--numprocesses={}", cores() + 1)])?;
            tests.envs([BASE]);
            Ok(tests)
        },
    );
}

/// The system tier, as steps of `summary`. `builds` run meanwhile, for later steps.
pub fn system(summary: &mut Summary, mut builds: Vec<Command>) {
    summary.step("compiling the system tests", || {
        sh(&mut Build::Usual.cargo(&["test", "--no-run", "--tests"]))?;
        litepost().map(drop)
    });
    summary.tests("doc tests", || tee(&mut Build::Usual.cargo(&["test", "--doc"])));
    // First, because the others lock the target directory that nextest is about to read.
    builds.insert(0, Build::Adapters.cargo(&["test", "--no-run"]));
    building_meanwhile(builds, || {
        let rust_tests = || {
            let shared = Servers::start(&["shared-rabbitmq".to_owned()])?;
            tee(Build::Usual.nextest("system")?.envs(shared.variables.clone()))
        };
        let rust = |summary: &mut Summary| summary.tests("Rust system tests", rust_tests);
        summary.beside(rust, "Python system tests", || pytest(&["tests/system"]));
        summary.tests("quick starts", quickstart::test);
        let others = |summary: &mut Summary| {
            node::test(summary);
            summary.tests("the manual's examples", blocks::test);
        };
        summary.beside(others, "the dashboard in Chromium", browser_tests);
        summary.step("alert rules, Dockerfile, unit", contrib::check);
    });
    summary.tests("the adapters", || tee(&mut Build::Adapters.nextest("default")?));
    summary.tests("the adapters' doc tests", || tee(&mut Build::Adapters.cargo(&["test", "--doc"])));
}

/// The dashboard beside a real relay, in a real browser.
fn browser_tests() -> Result<Command> {
    let mut node = command("node", &["--test", "--test-reporter=tap"]);
    node.current_dir(root().join("tests/browser")).env("LITEPOST_BIN", litepost()?);
    Ok(node)
}
