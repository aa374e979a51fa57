//! `cargo xtask ci`: everything that must hold before a change lands, the same on every machine.
//!
//! Called by people before they push. Invariant: every step runs whatever became of the ones before it, and
//! one failed step makes the run fail.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result};

use crate::shell::{cargo, command, run as sh};
use crate::summary::Summary;
use crate::test::{MANIFESTS, own_target};
use crate::{book, docs, instructions, lint, pythons, setup, test};

/// Options of `cargo xtask ci`.
#[derive(clap::Args)]
pub struct Args {
    /// Leave the tests out: only what needs no server (the exit code says nothing about tests then)
    #[arg(long)]
    without_tests: bool,
}

/// Runs every step.
pub fn run(args: &Args) -> Result<()> {
    let mut summary = Summary::default();
    summary.step("tools and servers", if args.without_tests { setup::linters } else { setup::everything });
    lint::all(&mut summary);
    summary.step("licences, bans, sources", dependencies);
    summary.step("documentation", documentation);
    summary.step("generated documents", docs::check);
    summary.step("the book", book::book);
    if !args.without_tests {
        test::all(&mut summary, setup::nextest().as_deref());
        pythons::found(&mut summary);
        summary.step("instructions per event", || instructions::run(&instructions::Args::all()));
    }
    summary.close()
}

fn documentation() -> Result<()> {
    MANIFESTS.into_iter().try_for_each(|manifest| {
        let scope = ["doc", "--manifest-path", manifest, "--workspace", "--no-deps", "--all-features"];
        let mut doc = cargo(&scope);
        sh(own_target(manifest, doc.arg("--document-private-items").env("RUSTDOCFLAGS", "-D warnings")))
    })
}

/// cargo-deny: licences, sources and known faults of every lock file.
fn dependencies() -> Result<()> {
    let deny = setup::deny()?;
    let check = |options: &[&str], what: &[&str]| {
        MANIFESTS.into_iter().try_for_each(|manifest| {
            let scope = ["--manifest-path", manifest, "--all-features"];
            sh(command(&deny, &scope).args(options).arg("check").args(what))
        })
    };
    check(&[], &["bans", "licenses", "sources"])?;
    let home =
        std::env::var_os("CARGO_HOME").map(Into::into).or_else(|| std::env::home_dir().map(|home| home.join(".cargo")));
    let databases: PathBuf = home.context("no home folder")?.join("advisory-dbs");
    // It lies outside the package registries, and some machines reach only those: an older copy is better than none.
    let fetched = command(&deny, &["fetch", "db"]).stderr(Stdio::null()).status()?.success();
    let kept = || std::fs::read_dir(&databases).is_ok_and(|all| all.flatten().any(|entry| entry.path().is_dir()));
    if fetched || kept() {
        return check(&["--offline"], &["advisories"]);
    }
    println!("known faults of dependencies: not checked, the database of rustsec.org cannot be fetched");
    Ok(())
}
