//! The commands that compile and run tests.
//!
//! Invariant: the system tier, clippy and the test programs use one set of features and one environment, so the workspace is
//! compiled once for all of them. The base tier compiles it with fewer features, but shares their dependencies.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::Value;

use crate::setup;
use crate::shell::{Ended, cargo, command, path_with, read, root, run as sh, target, under};
use crate::summary::Summary;

/// The workspace of adapters to drivers that bring a SQLite of their own.
pub const ADAPTERS: &str = "adapters/Cargo.toml";

/// The manifests of both workspaces.
pub const MANIFESTS: [&str; 2] = ["Cargo.toml", ADAPTERS];

/// What a cargo command builds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Build {
    /// The workspace without the broker clients, S3 and OTLP. It needs only a C compiler.
    Base,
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
            Self::Base if std::env::var_os(DEBUG_INFORMATION).is_some() => cargo.args(BASE_SELECTION),
            Self::Base => cargo.args(BASE_SELECTION).env(DEBUG_INFORMATION, "false"),
            Self::Usual if has_openssl() => {
                cargo.arg(USUAL_FEATURES).envs([("OPENSSL_NO_VENDOR", "1"), UNOPTIMISED_KAFKA])
            }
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
        let mut tests = self.with_nextest(&["run", "--no-fail-fast", "--no-tests=fail", "--profile", profile])?;
        // Most tests spend more time waiting for servers or timers than computing.
        let threads = 3 * cores();
        tests.args(["--test-threads", &threads.to_string()]);
        Ok(tests)
    }

    /// The names of the Rust tests in this build that the profile `base` selects.
    pub fn base_test_names(self) -> Result<BTreeSet<String>> {
        let mut list = self.with_nextest(&["list", "--profile=base", "--message-format=oneline"])?;
        Ok(read(list.args(base_targets()?))?.lines().map(str::to_owned).collect())
    }

    fn with_nextest(self, arguments: &[&str]) -> Result<Command> {
        let nextest = setup::nextest()?;
        let mut cargo = self.cargo(&[&["nextest"], arguments].concat());
        cargo.env("PATH", path_with(nextest.parent().filter(|bin| bin.is_absolute()).map(Path::to_owned).as_slice()));
        Ok(cargo)
    }

    /// This build's `litepost` binary. The other programs that tests start are built with it.
    pub fn litepost(self) -> Result<PathBuf> {
        // Every build puts its binary at the same path.
        static IN_PLACE: Mutex<Option<Build>> = Mutex::new(None);
        let mut in_place = IN_PLACE.lock().unwrap_or_else(PoisonError::into_inner);
        if *in_place != Some(self) {
            // With `--examples`, dependencies have the features that they have in tests.
            sh(&mut self.cargo(&["build", "--quiet", "--bins", "--examples"]))?;
            *in_place = Some(self);
        }
        Ok(target().join("debug/litepost"))
    }

    /// The tests of the Python package, with this build's binary.
    pub fn pytest(self, args: &[&str]) -> Result<Command> {
        let mut pytest = command(setup::python_client()?.join("python"), &["-m", "pytest", "-q", "--durations=20"]);
        pytest.args(args).current_dir(root().join("clients/python")).env("LITEPOST_BIN", self.litepost()?);
        Ok(pytest)
    }
}

pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The two examples use brokers, and have only system tests.
const BASE_SELECTION: [&str; 4] = [
    "--exclude=embedded",
    "--exclude=outbox-to-inbox",
    "--no-default-features",
    "--features=litepost-cli/failpoints,litepost-cli/mysql,litepost-cli/postgres,litepost-cli/top",
];

/// The base tier compiles faster without it. A panic still names its line, but a backtrace only its functions.
const DEBUG_INFORMATION: &str = "CARGO_PROFILE_DEV_DEBUG";

const USUAL_FEATURES: &str = "--features=litepost-cli/failpoints,litepost-inbox/amqp,litepost-inbox/kafka,litepost-inbox/nats,litepost-inbox/redis";

/// Replaces librdkafka's `-O2`, which quadruples its compile time. `CFLAGS` would reach SQLite too. The vendored OpenSSL is also built
/// with `make`, and must not get these flags.
const UNOPTIMISED_KAFKA: (&str, &str) = ("GNUMAKEFLAGS", "CPPFLAGS=-fPIC CPPFLAGS+=-I.");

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

/// The system tier's `litepost` binary.
pub fn litepost() -> Result<PathBuf> {
    Build::Usual.litepost()
}

/// Runs `steps`, and meanwhile `builds` on the CPU time that they leave. The steps that need the builds report their errors.
pub fn building_meanwhile(summary: &mut Summary, builds: &[Command], steps: impl FnOnce(&mut Summary)) {
    if builds.is_empty() {
        return steps(summary);
    }
    let start = |build| under(&["nice", "-n", "19"], build);
    std::thread::scope(|scope| {
        let building = scope.spawn(|| builds.iter().map(|build| Ended::run(&mut start(build))).collect::<Vec<_>>());
        steps(summary);
        summary.step("compiling in the background", || {
            let ended = building.join().map_err(|_| anyhow!("its thread has panicked"))?;
            ended.into_iter().try_for_each(|build| build?.reap().map(drop))
        });
    });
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
