//! `cargo xtask mutants`: breaks the code that settles, leases, moves cursors and keeps ledgers, one small change at a
//! time, and runs the tests that must notice (cargo-mutants).
//!
//! Called by people. Invariant: a mutant that no test notices is a finding; the harmless kinds are listed in
//! docs/contribute/fault-testing.md. What is mutated is a copy of the tree, never the tree itself.

use anyhow::Result;
use clap::ValueEnum;

use crate::shell::{command, run as sh, target};
use crate::{Finding, setup};

/// Options of `cargo xtask mutants`.
#[derive(clap::Args)]
pub struct Args {
    /// Only this package (by default one after the other)
    #[arg(long)]
    package: Option<Package>,
    /// Only these files: a pattern relative to the root, more than once if need be
    #[arg(long)]
    file: Vec<String>,
    /// Only mutants whose name matches
    #[arg(long)]
    re: Vec<String>,
    /// The k-th of n parts, from 0 on: `0/4`
    #[arg(long)]
    shard: Option<String>,
    /// Go on where the last run ended: mutants that were noticed are not tried again
    #[arg(long)]
    iterate: bool,
    /// Trust that the tests pass without a mutant
    #[arg(long)]
    without_baseline: bool,
    /// Only list the mutants
    #[arg(long)]
    list: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Package {
    /// The pipeline, lanes, ranges and retries
    LitepostCore,
    /// Leases, settlements, cursors and what an operator does to them
    Litepost,
    /// The comparison of an outbox with a ledger after a restore
    LitepostEngine,
    /// The ledgers of SQL destinations
    LitepostSinks,
}

/// What is mutated in a package, and what must notice.
struct Part {
    package: Package,
    name: &'static str,
    /// The packages whose tests are run.
    tested_by: &'static [&'static str],
    files: &'static [&'static str],
    /// Arguments of `cargo test`: the quickest tests that are about these files.
    tests: &'static [&'static str],
    /// Longer than this is a hang.
    seconds: u32,
}

const PARTS: &[Part] = &[
    Part {
        package: Package::LitepostCore,
        name: "litepost-core",
        tested_by: &["litepost-core"],
        files: &[
            "crates/litepost-core/src/pipeline/*.rs",
            "crates/litepost-core/src/applied.rs",
            "crates/litepost-core/src/lanes.rs",
            "crates/litepost-core/src/ranges.rs",
            "crates/litepost-core/src/retry.rs",
        ],
        tests: &["--lib", "--test", "it", "--test", "sim"],
        seconds: 120,
    },
    Part {
        package: Package::Litepost,
        name: "litepost",
        tested_by: &["litepost", "litepost-store"],
        files: &[
            "crates/litepost/src/lanes/*.rs",
            "crates/litepost-store/src/lease.rs",
            "crates/litepost-store/src/operations/**/*.rs",
            "crates/litepost-store/src/routing.rs",
            "crates/litepost-store/src/routing/*.rs",
            "crates/litepost/src/admin/*.rs",
            "crates/litepost/src/incarnation.rs",
        ],
        tests: &["--lib", "--test", "it"],
        seconds: 240,
    },
    Part {
        package: Package::LitepostEngine,
        name: "litepost-engine",
        tested_by: &["litepost-engine", "litepost-relay"],
        files: &["crates/litepost-engine/src/recovery/*.rs"],
        tests: &["--lib", "--test", "it", "--", "recovery::", "copies::", "ledgers::", "records::", "restored::"],
        seconds: 300,
    },
    Part {
        package: Package::LitepostSinks,
        name: "litepost-sinks",
        tested_by: &["litepost-sql", "litepost-sinks", "litepost-relay"],
        files: &[
            "crates/litepost-sql/src/ledger/*.rs",
            "crates/litepost-sinks/src/sql/shared/engine.rs",
            "crates/litepost-sinks/src/sql/shared/engine/*.rs",
            "crates/litepost-sinks/src/sql/shared/outbox_seq.rs",
            "crates/litepost-sinks/src/sql/sqlite/ledger.rs",
        ],
        tests: &[
            "--lib",
            "--test",
            "it",
            "--",
            "sqlite_sink::",
            "memory::",
            "refused::",
            "ledgers::",
            "outbox_seq::",
            "copies::",
            "deferred::",
            "failures::",
            "hrana::",
            "in_turn::",
            "lanes::",
            "verify::",
        ],
        seconds: 300,
    },
];

/// Enough schedules to notice what the simulator notices at all, mostly; the nightly run has more.
const SCHEDULES: &str = "400";

/// Mutates one package after the other; what is not noticed is a [`Finding`].
pub fn run(args: &Args) -> Result<()> {
    let tool = setup::program("cargo-mutants")?;
    let mut missed = Vec::new();
    for part in PARTS.iter().filter(|part| args.package.is_none_or(|package| package == part.package)) {
        let folder = target().join("mutants").join(part.name);
        std::fs::create_dir_all(&folder)?;
        let mut mutants = command(&tool, &["mutants", "--package", part.name, "--jobs", "1", "--no-shuffle"]);
        if part.package == Package::Litepost {
            // The operator rules are tested through the SQLite store.
            mutants.args(["--package", "litepost-store"]);
        }
        if part.package == Package::LitepostSinks {
            mutants.args(["--package", "litepost-sql"]);
        }
        mutants.args(part.tested_by.iter().flat_map(|package| ["--test-package", package]));
        let given: Vec<&str> = args.file.iter().map(String::as_str).collect();
        for file in if given.is_empty() { part.files } else { &given } {
            mutants.args(["--file", file]);
        }
        for (option, values) in [("--re", &args.re[..]), ("--shard", args.shard.as_slice())] {
            for value in values {
                mutants.args([option, value]);
            }
        }
        if args.list {
            sh(mutants.arg("--list"))?;
            continue;
        }
        if args.iterate {
            mutants.arg("--iterate");
        }
        let seconds = part.seconds.to_string();
        mutants.args(["--baseline", if args.without_baseline { "skip" } else { "run" }, "--timeout", &seconds]);
        mutants.arg("--output").arg(&folder).arg("--").args(part.tests);
        // What the dependencies are built into stays for the next run; debug information nobody reads.
        mutants.env("CARGO_TARGET_DIR", target().join("mutants/build")).env("CARGO_PROFILE_DEV_DEBUG", "false");
        mutants.env("SIM_SCHEDULES", SCHEDULES);
        match sh(&mut mutants) {
            Ok(()) => {}
            // Its own exit codes say little; its lists say all.
            Err(error) if error.is::<Finding>() => {
                let list =
                    |name: &str| std::fs::read_to_string(folder.join("mutants.out").join(name)).unwrap_or_default();
                let lines = list("missed.txt");
                if lines.is_empty() && list("timeout.txt").is_empty() {
                    return Err(error);
                }
                missed.extend(lines.lines().map(ToOwned::to_owned));
            }
            Err(error) => return Err(error),
        }
    }
    if missed.is_empty() {
        return Ok(());
    }
    Err(Finding(format!("{} mutants that no test notices:\n{}", missed.len(), missed.join("\n"))).into())
}
