//! `cargo xtask release`: the checks that are too slow for `.ci/run`. Nothing is published.
//!
//! Invariant: every chosen part runs even if an earlier one failed, and one failed step fails the run.

use std::path::PathBuf;

use anyhow::Result;
use clap::ValueEnum;

use crate::runners::{Build, MANIFESTS};
use crate::shell::{command, run as sh, target, tee};
use crate::summary::Summary;
use crate::{
    applications, bench, book, cross, deb, dist, drivers, instructions, lint, npm, package, pythons, released_manual,
    sbom, setup, versions, wheel,
};

/// Options of `cargo xtask release`.
#[derive(clap::Args)]
pub struct Args {
    /// The parts to run [default: all]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// Licences, sources and advisories of the dependencies
    Licences,
    /// The last release's manual, against the current code
    ReleasedManual,
    /// The API documentation and the book
    Docs,
    /// Gitea, Prefect, Synapse and Wagtail, moved to PostgreSQL
    Applications,
    /// The Next.js guide, in a new project
    Nextjs,
    /// The tests of the adapters for sqlx
    Adapters,
    /// Applications on rusqlite 0.32 and sqlx 0.8
    Drivers,
    /// The Python tests on each supported version
    Pythons,
    /// The PostgreSQL store and destination, on the oldest supported version and on the newest
    PostgresVersions,
    /// Type checks on the oldest supported Rust
    RustVersions,
    /// The Debian, npm and Python packages, with a debug binary
    Packages,
    /// The tests in `extended` modules: AWS, MQTT's other modes, long seeds and load; and costly tests at their full size
    Extended,
    /// Clippy and the other Rust tests again, with AWS and the vendored OpenSSL
    AllFeatures,
    /// Every benchmark at a tiny size, unoptimised; no time is judged
    Benchmarks,
    /// Type checks for Windows, macOS and ARM Linux
    Cross,
    /// Every published crate, compiled from its package
    Crates,
    /// The instructions per event, against their budgets
    Instructions,
    /// The release artifacts, from an optimised static binary
    Dist,
}

/// Runs the chosen parts.
pub fn run(args: &Args) -> Result<()> {
    setup::everything()?;
    let mut summary = Summary::default();
    for part in if args.parts.is_empty() { Part::value_variants() } else { &args.parts } {
        steps(*part, &mut summary);
    }
    summary.close()
}

fn steps(part: Part, summary: &mut Summary) {
    match part {
        Part::Licences => check_dependencies(summary),
        Part::ReleasedManual => released_manual::test(summary, &released_manual::Args::default()),
        Part::Docs => {
            summary.step("API documentation", api_documentation);
            summary.step("the book", book::book);
        }
        Part::Applications => applications::test(summary, &[]),
        Part::Nextjs => summary.step("the Next.js guide", npm::test_nextjs_guide),
        Part::Adapters => {
            summary.tests("the adapters", || tee(&mut Build::Adapters.nextest("default")?));
            summary.tests("the adapters' doc tests", || tee(&mut Build::Adapters.cargo(&["test", "--doc"])));
        }
        Part::Drivers => drivers::test(summary),
        Part::Pythons => pythons::found(summary),
        Part::PostgresVersions => versions::test_postgres(summary),
        Part::RustVersions => versions::check_rust(summary),
        Part::Packages => {
            summary.tests("the Debian package", || Ok(deb::test()));
            summary.step("the npm package", npm::test);
            summary.step("bill of materials", sbom::test);
            summary.step("the pure-Python wheel", wheel::test_pure);
            summary.tests("the wheel", wheel::test);
        }
        Part::Extended => {
            let differential = ["tests/system/test_writer_differential.py", "-k", "daemon"];
            summary.tests("more histories beside sqloutbox", || {
                tee(Build::Full.pytest(&differential)?.env("LITEPOST_SEEDS", "5..20"))
            });
            summary.tests("more histories through the writer", || {
                tee(Build::Full.pytest(&[differential[0], "-k", "test_the_host_ends"])?.env("LITEPOST_SEEDS", "0..400"))
            });
            summary.tests("more histories of related tables", || {
                tee(Build::Full.pytest(&["tests/system/test_related_tables.py"])?.env("LITEPOST_SEEDS", "1..6"))
            });
            summary
                .tests("extended Rust tests", || tee(Build::Full.nextest("extended")?.env("LITEPOST_FULL_SIZE", "1")));
        }
        Part::AllFeatures => {
            summary.step("clippy, all features", || sh(&mut lint::clippy_on(Build::Full)));
            for tier in ["base", "system"] {
                summary.tests(&format!("{tier} tier, all features"), || tee(&mut Build::Full.nextest(tier)?));
            }
        }
        Part::Benchmarks => bench::tiny::run(summary),
        Part::Cross => summary.step("other platforms", || cross::cross(&cross::Args::default())),
        Part::Crates => summary.step("crates", package::run),
        Part::Instructions => summary.step("instructions per event", || instructions::run(&instructions::Args::all())),
        Part::Dist => summary.step("release artifacts", || dist::run(&dist::Args::default())),
    }
}

fn api_documentation() -> Result<()> {
    let document = |build: Build, targets: &[&str]| {
        let mut rustdoc = build.cargo(&["doc", "--no-deps", "--keep-going", "--document-private-items"]);
        sh(rustdoc.args(targets).env("RUSTDOCFLAGS", "-D warnings"))
    };

    // The binary has `doc = false`, so its comments are checked only if it is named.
    document(Build::Full, &["--bin=litepost"])?;
    // Cargo would take its pages for those of the library with the same name.
    std::fs::remove_dir_all(target().join("doc/litepost"))?;

    document(Build::Full, &[])?;
    document(Build::Adapters, &[])
}

/// cargo-deny: licences, sources and advisories of every lock file.
fn check_dependencies(summary: &mut Summary) {
    const UNREACHABLE: &str = "the database of rustsec.org cannot be fetched";

    summary.step("licences, bans, sources", || run_cargo_deny(&["check", "bans", "licenses", "sources"]));

    let check_advisories = || run_cargo_deny(&["--offline", "check", "advisories"]);
    if fetch_advisories().is_ok() {
        summary.step("advisories", check_advisories);
    } else if has_cached_advisories() {
        summary.step("advisories, from an older copy", check_advisories);
        summary.skip("current advisories", UNREACHABLE);
    } else {
        summary.skip("advisories", UNREACHABLE);
    }
}

fn run_cargo_deny(arguments: &[&str]) -> Result<()> {
    let deny = setup::deny()?;
    MANIFESTS
        .into_iter()
        .try_for_each(|manifest| sh(command(&deny, &["--manifest-path", manifest, "--all-features"]).args(arguments)))
}

fn fetch_advisories() -> Result<()> {
    sh(&mut command(setup::deny()?, &["fetch", "db"]))
}

fn has_cached_advisories() -> bool {
    let default_home = || std::env::home_dir().map(|home| home.join(".cargo"));
    let Some(cargo_home) = std::env::var_os("CARGO_HOME").map(PathBuf::from).or_else(default_home) else {
        return false;
    };

    let databases = std::fs::read_dir(cargo_home.join("advisory-dbs"));
    databases.is_ok_and(|entries| entries.flatten().any(|entry| entry.path().is_dir()))
}
