//! The commands that compile and run tests.
//!
//! Invariant: the base and system tiers, clippy and the test programs use one set of features and one environment, so the
//! workspace is compiled once for all of them.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use crate::setup;
use crate::shell::{cargo, command, path_with, read, root, run as sh, target};

/// The workspace of adapters to drivers that bring a SQLite of their own.
pub const ADAPTERS: &str = "adapters/Cargo.toml";

/// The manifests of both workspaces.
pub const MANIFESTS: [&str; 2] = ["Cargo.toml", ADAPTERS];

/// What a cargo command builds.
#[derive(Clone, Copy)]
pub enum Build {
    /// The workspace without the AWS SDK, and with the system's OpenSSL if it has the headers. Each would add minutes.
    Usual,
    /// The workspace with every feature, and with the vendored OpenSSL that releases have.
    Full,
    /// The adapters. They have another lock file, so they get another target directory.
    Adapters,
}

impl Build {
    /// `cargo SUBCOMMAND` for this build.
    pub fn cargo(self, subcommand: &[&str]) -> Command {
        let mut cargo = cargo(subcommand);
        cargo.arg("--workspace");
        match self {
            Self::Usual if has_openssl() => cargo.arg(USUAL_FEATURES).env("OPENSSL_NO_VENDOR", "1"),
            Self::Usual => cargo.arg(USUAL_FEATURES),
            Self::Full => cargo.arg("--all-features"),
            Self::Adapters => {
                cargo.args(["--all-features", "--manifest-path", ADAPTERS]).env("CARGO_TARGET_DIR", adapters_target())
            }
        };
        cargo
    }

    /// The Rust tests of a profile in `.config/nextest.toml`.
    pub fn nextest(self, profile: &str) -> Result<Command> {
        let nextest = setup::nextest()?;
        let mut tests = self.cargo(&["nextest", "run", "--no-fail-fast", "--no-tests=fail", "--profile", profile]);
        // Most tests spend more time waiting for servers or timers than computing.
        let threads = 3 * cores();
        tests.args(["--test-threads", &threads.to_string()]);
        tests.env("PATH", path_with(nextest.parent().filter(|bin| bin.is_absolute()).map(Path::to_owned).as_slice()));
        Ok(tests)
    }
}

pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

const USUAL_FEATURES: &str = "--features=litepost-cli/failpoints";

fn has_openssl() -> bool {
    static FOUND: OnceLock<bool> = OnceLock::new();
    *FOUND.get_or_init(|| read(&mut command("pkg-config", &["--atleast-version=3", "openssl"])).is_ok())
}

/// Where the adapters are built.
pub fn adapters_target() -> PathBuf {
    target().join("adapters")
}

/// The cargo arguments that select the test programs of the base tier, so that the others are not compiled for it.
pub fn base_targets() -> Result<Vec<String>> {
    let metadata: Value = serde_json::from_str(&read(&mut cargo(&["metadata", "--no-deps", "--format-version=1"]))?)?;
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let targets = list(&metadata["packages"]).into_iter().flat_map(|package| list(&package["targets"]));
    let tests = targets.filter(|target| target["kind"][0] == "test");
    let names: BTreeSet<String> = tests.filter_map(|target| target["name"].as_str().map(str::to_owned)).collect();
    let programs = names.iter().filter(|name| !name.starts_with("system")).map(|name| format!("--test={name}"));
    Ok(["--lib".to_owned(), "--bins".to_owned()].into_iter().chain(programs).collect())
}

/// The tests' build of the `litepost` binary. The first call builds it, and the other programs that tests start.
pub fn litepost() -> Result<PathBuf> {
    static BUILT: OnceLock<()> = OnceLock::new();
    if BUILT.get().is_none() {
        // With `--examples`, dependencies have the features that they have in tests.
        sh(&mut Build::Usual.cargo(&["build", "--quiet", "--bins", "--examples"]))?;
        let _ = BUILT.set(());
    }
    Ok(target().join("debug/litepost"))
}

/// The tests of the Python package.
pub fn pytest(args: &[&str]) -> Result<Command> {
    let mut pytest = command(setup::python_client()?.join("python"), &["-m", "pytest", "-q", "--durations=20"]);
    pytest.args(args).current_dir(root().join("clients/python")).env("LITEPOST_BIN", litepost()?);
    Ok(pytest)
}

/// Does `work`, and meanwhile runs `builds` on the CPU time that it leaves. The steps that need them report their errors.
pub fn building_meanwhile<T>(builds: Vec<Command>, work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for build in builds {
                let mut gently = command("nice", &["-n", "19"]);
                gently.arg(build.get_program()).args(build.get_args());
                gently.envs(build.get_envs().filter_map(|(name, value)| Some((name, value?))));
                let _ = gently.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
            }
        });
        work()
    })
}

/// Servers of `litepost-test-servers`, which stop when this is dropped.
pub struct Servers {
    process: Child,
    /// The environment variables with their addresses.
    pub variables: Vec<(String, String)>,
}

impl Servers {
    pub fn start(names: &[String]) -> Result<Self> {
        let mut program = Command::new(target().join("debug/litepost-test-servers"));
        let process = program.args(names).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut servers = Self { process, variables: Vec::new() };
        for line in BufReader::new(servers.process.stdout.take().context("a pipe")?).lines() {
            let line = line?;
            if line.is_empty() {
                return Ok(servers);
            }
            let (name, value) = line.split_once('=').with_context(|| format!("no variable: {line}"))?;
            servers.variables.push((name.to_owned(), value.to_owned()));
        }
        bail!("{} did not start", names.join(", "))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.process.wait();
    }
}
