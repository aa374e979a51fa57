//! `cargo xtask test`: install what is missing, then run every test of the project.
//!
//! Called by people, `ci` and `.ci/run`. Invariant: the exit code is 0 only when every test ran and passed;
//! a part of the project that has no tests yet is not mentioned, one that has them is never left out.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, anyhow};

use crate::shell::{cargo, command, path_with, root, target, tee};
use crate::summary::Summary;
use crate::{applications, blocks, contrib, deb, drivers, node, quickstart, sbom, setup, wheel};

/// The workspace of adapters to drivers that bring a SQLite of their own.
pub const ADAPTERS: &str = "adapters/Cargo.toml";

/// The manifests of both workspaces.
pub const MANIFESTS: [&str; 2] = ["Cargo.toml", ADAPTERS];

/// What the workspaces are tested with. One build serves all tests, since another takes minutes.
pub const FEATURES: [&str; 1] = ["--all-features"];

/// Where the adapters are built.
pub fn adapters_target() -> PathBuf {
    target().join("adapters")
}

/// The adapters build into a directory of their own: they have another lock file, with other versions.
pub fn own_target<'a>(manifest: &str, command: &'a mut Command) -> &'a mut Command {
    if manifest == ADAPTERS {
        command.env("CARGO_TARGET_DIR", adapters_target());
    }
    command
}

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub struct Args {
    /// Only tests whose name contains this (Rust tests of the main workspace only)
    filter: Option<String>,
    /// Only the Rust tests that need no root, no server and no system package; nothing is installed on the system
    #[arg(long)]
    quick: bool,
}

/// Runs everything, or what the filter names.
pub fn run(args: &Args) -> Result<()> {
    if args.quick {
        return quick(args.filter.as_deref());
    }
    if args.filter.is_none() {
        setup::micromamba()?;
    }
    setup::compilers()?;
    compiled_meanwhile(setup::everything)?;
    let nextest = setup::nextest();
    let mut summary = Summary::default();
    if let Some(filter) = &args.filter {
        summary.tests("Rust tests", || tee(&mut rust_tests(nextest.as_deref(), &["--workspace", filter])));
    } else {
        all(&mut summary, nextest.as_deref());
    }
    summary.close()
}

/// The tests of the profile `quick` in `.config/nextest.toml`.
fn quick(filter: Option<&str>) -> Result<()> {
    let nextest = setup::nextest().context("--quick needs cargo-nextest: cargo install --locked cargo-nextest")?;
    let mut summary = Summary::default();
    summary.tests("quick Rust tests", || {
        tee(rust_tests(Some(&nextest), &["--workspace", "--profile", "quick"]).args(filter))
    });
    summary.close()
}

/// Does `work` while the Rust tests are being compiled. What a compiler says is said again, and counts, when they are run.
fn compiled_meanwhile(work: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut compile = rust_tests(None, &["--workspace", "--no-run", "--quiet"]);
    let compiling = compile.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let done = work();
    if let Ok(mut compiling) = compiling {
        if done.is_err() {
            let _ = compiling.kill();
        }
        let _ = compiling.wait();
    }
    done
}

/// Compiles what the later steps need, when the processors have nothing better to do: half of the tests wait. Whatever does not
/// compile is said by the step that needs it.
fn compile_for_later() {
    let mut adapters = rust_tests(None, &["--manifest-path", ADAPTERS, "--workspace", "--no-run"]);
    adapters.env("CARGO_TARGET_DIR", adapters_target());
    // Not the CLI: its default build would replace the binary that the running tests start.
    for build in [adapters].into_iter().chain(drivers::builds()) {
        let mut gently = command("nice", &["-n", "19"]);
        gently.arg(build.get_program()).args(build.get_args());
        gently.envs(build.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let _ = gently.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}

/// Every test of the project, as steps of `summary`. What they need is there already.
pub fn all(summary: &mut Summary, nextest: Option<&[PathBuf]>) {
    std::thread::scope(|scope| {
        scope.spawn(compile_for_later);
        summary.tests("Rust tests", || tee(&mut rust_tests(nextest, &["--workspace"])));
    });
    summary.tests("documentation tests", || tee(cargo(&["test", "--workspace", "--doc"]).args(FEATURES)));
    if root().join(ADAPTERS).is_file() {
        let adapters = ["--manifest-path", ADAPTERS, "--workspace"];
        let target = adapters_target();
        summary.tests("Rust tests of the adapters", || {
            tee(rust_tests(nextest, &adapters).env("CARGO_TARGET_DIR", &target))
        });
        summary.tests("documentation tests of the adapters", || {
            let scope = ["test", "--manifest-path", ADAPTERS, "--workspace", "--all-features", "--doc"];
            tee(cargo(&scope).env("CARGO_TARGET_DIR", &target))
        });
    }
    summary.tests("quick starts", quickstart::test);
    drivers::test(summary);
    std::thread::scope(|scope| {
        let python = python_beside_others().map(|mut pytest| scope.spawn(move || pytest.output()));
        node::test(summary);
        summary.tests("the documentation's blocks", blocks::test);
        summary.step("Gitea, moved to PostgreSQL", || applications::move_one("gitea"));
        summary.tests("the dashboard in Chromium", browser_tests);
        summary.tests("Python tests", || {
            let output = python?.join().map_err(|_| anyhow!("the thread that runs pytest has panicked"))??;
            let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            print!("{text}");
            Ok((output.status.success(), text))
        });
    });
    summary.tests("the Debian package, installed, started, upgraded", || Ok(deb::test()));
    summary.step("the npm package with the binary, installed and used", crate::npm::test);
    summary.step("alert rules, Dockerfile, unit", contrib::check);
    summary.step("bill of materials", sbom::test);
    summary.tests("the wheel, installed and used", wheel::test);
    summary.step("the pure-Python wheel, installed and used", wheel::test_pure);
}

/// The Python tests use one processor at most, so they run beside other steps. They get a copy of the binary, which those steps
/// may link again.
fn python_beside_others() -> Result<Command> {
    let mut pytest = python_tests(&[])?;
    let directory = target().join("python-tests");
    std::fs::create_dir_all(&directory)?;
    std::fs::copy(quickstart::litepost()?, directory.join("litepost"))?;
    pytest.env("LITEPOST_BIN", directory.join("litepost"));
    Ok(pytest)
}

/// The dashboard beside a real relay, in a real browser.
fn browser_tests() -> Result<(bool, String)> {
    crate::shell::run(&mut cargo(&["build", "-p", "litepost-cli", "--bin", "litepost"]))?;
    let mut node = command("node", &["--test", "--test-reporter=tap"]);
    node.current_dir(root().join("tests/browser")).env("LITEPOST_BIN", target().join("debug/litepost"));
    tee(&mut node)
}

/// The command that runs Rust tests: nextest where it is to be had, else `cargo test`.
pub fn rust_tests(nextest: Option<&[PathBuf]>, args: &[&str]) -> Command {
    let Some(folders) = nextest else {
        let mut command = cargo(&["test", "--no-fail-fast", "--lib", "--bins", "--tests"]);
        command.args(FEATURES).args(args);
        return command;
    };
    let mut command = cargo(&["nextest", "run", "--no-fail-fast", "--no-tests=fail"]);
    command.args(FEATURES);
    // Half of them wait for servers, for leases, for time to pass.
    let threads = 2 * std::thread::available_parallelism().map_or(1, usize::from);
    command.args(["--test-threads", &threads.to_string()]).args(args).env("PATH", path_with(folders));
    command
}

/// The command that runs the tests of the Python package.
pub fn python_tests(args: &[&str]) -> Result<Command> {
    let python = setup::python_client()?.join("python");
    let mut pytest = command(python, &["-m", "pytest", "-q", "-rs"]);
    pytest.args(args).current_dir(root().join("clients/python")).env("LITEPOST_BIN", quickstart::litepost()?);
    Ok(pytest)
}
