//! `cargo xtask test`: the base tier or, with `--system`, the system tier. CONTRIBUTING.md describes the tiers.
//!
//! Invariant: the base tier needs no root, builds no broker client, and installs only into the target directory.

use std::process::Command;

use anyhow::{Result, anyhow};
use clap::ValueEnum as _;

use crate::ci::Part;
use crate::runners::{Build, Servers, base_targets, building_meanwhile, cores, litepost};
use crate::shell::{command, root, run as sh, tee};
use crate::summary::Summary;
use crate::{blocks, contrib, node, quickstart, setup};

/// Makes a test fail if it starts a server.
const BASE: (&str, &str) = ("LITEPOST_TEST_TIER", "base");

const OTHER_TIERS: &str = "
This was the base tier. The others need Debian, root and micromamba; see CONTRIBUTING.md.
  .ci/run               the linters, this tier, and the system tier: brokers, real servers, slow tests, Node.js, the browser
  cargo xtask release   packages, real applications, adapters, AWS, long seeds, benchmarks, licences";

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
        summary.step("installing and compiling", prepare_system);
    } else {
        setup::base_tools()?;
        summary.step("installing and compiling", || install_and_compile(setup::base, Build::Base, &base_targets()?));
    }
    if summary.has_failed() {
        return summary.close();
    }
    match (&args.filter, args.system) {
        (None, false) => base(&mut summary),
        (None, true) => system(&mut summary, Part::value_variants(), &[]),
        (Some(filter), false) => summary.tests("Rust tests", || tee(base_rust_tests()?.arg(filter))),
        (Some(filter), true) => summary.tests("Rust system tests", || tee(Build::Usual.nextest("system")?.arg(filter))),
    }
    let result = summary.close();
    if !args.system {
        println!("{OTHER_TIERS}");
    }
    result
}

/// Installs what the system tier needs, and compiles it.
pub fn prepare_system() -> Result<()> {
    setup::compilers()?;
    setup::openssl()?;
    install_and_compile(setup::everything, Build::Usual, &["--tests".to_owned()])
}

/// Compiles the tests while `install` runs.
fn install_and_compile(install: fn() -> Result<()>, build: Build, targets: &[String]) -> Result<()> {
    std::thread::scope(|scope| {
        let installing = scope.spawn(install);
        sh(build.cargo(&["test", "--no-run"]).args(targets))?;
        build.litepost()?;
        installing.join().unwrap_or_else(|_| Err(anyhow!("the installation has panicked")))
    })
}

fn base_rust_tests() -> Result<Command> {
    let mut tests = Build::Base.nextest("base")?;
    tests.args(base_targets()?).envs([BASE]);
    Ok(tests)
}

/// The base tier, as steps of `summary`.
fn base(summary: &mut Summary) {
    summary.beside(
        |summary| summary.tests("Rust tests", || tee(&mut base_rust_tests()?)),
        "Python tests",
        || {
            let mut tests =
                Build::Base.pytest(&["--ignore=tests/system", &format!("--numprocesses={}", cores() + 1)])?;
            tests.envs([BASE]);
            Ok(tests)
        },
    );
}

/// These `parts` of the system tier, as steps of `summary`. `builds` run meanwhile, for later steps.
pub fn system(summary: &mut Summary, parts: &[Part], builds: &[Command]) {
    let rust = |summary: &mut Summary| {
        if parts.contains(&Part::Rust) {
            summary.tests("Rust system tests", || {
                let shared = Servers::start(&["shared-rabbitmq".to_owned()])?;
                tee(Build::Usual.nextest("system")?.envs(shared.variables.clone()))
            });
        }
    };
    let node_and_manual = |summary: &mut Summary| {
        if parts.contains(&Part::Node) {
            node::test(summary);
        }
        if parts.contains(&Part::Manual) {
            summary.tests("quick starts", quickstart::test);
            summary.tests("the manual's examples", blocks::test);
        }
    };
    if parts.contains(&Part::Rust) {
        summary.tests("doc tests", || tee(&mut Build::Usual.cargo(&["test", "--doc"])));
    }
    building_meanwhile(summary, builds, |summary| {
        if parts.contains(&Part::Python) {
            summary.beside(rust, "Python system tests", || Build::Usual.pytest(&["tests/system"]));
        } else {
            rust(summary);
        }
        if parts.contains(&Part::Browser) {
            summary.beside(node_and_manual, "the dashboard in Chromium", browser_tests);
        } else {
            node_and_manual(summary);
        }
        if parts.contains(&Part::Contrib) {
            summary.step("alert rules, Dockerfile, unit", contrib::check);
        }
    });
}

/// The dashboard beside a real relay, in a real browser.
fn browser_tests() -> Result<Command> {
    let mut node = command("node", &["--test", "--test-reporter=tap"]);
    node.current_dir(root().join("tests/browser")).env("LITEPOST_BIN", litepost()?);
    Ok(node)
}
