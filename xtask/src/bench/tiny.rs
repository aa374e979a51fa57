//! The release part `benchmarks`: every benchmark at a tiny size, in an unoptimised build.
//!
//! Invariant: a benchmark fails here only if it does not finish or its own check of the data fails, never for a time.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::{PUSH, cargo_targets};
use crate::peers;
use crate::runners::Build;
use crate::shell::{command, run as sh, under};
use crate::summary::Summary;

/// Tells a benchmark to use its smallest sizes, and not to fail for a missed target.
pub(super) const QUICK: (&str, &str) = ("LITEPOST_BENCH_QUICK", "1");

/// Ends a benchmark that hangs, with its children.
const TIMEOUT: [&str; 3] = ["timeout", "--kill-after=10", "15m"];

/// The parts of bench targets that run only when they are named.
const NAMED_PARTS: [(&str, &str); 3] = [("brokers", "sqs sns"), ("drain", "--curve"), ("drain", "--curves")];

/// Every script, with the number of binaries that it takes and the arguments for its sizes.
const SCRIPTS: [(&str, usize, &str); 22] = [
    (PUSH, 0, "--turns 100 --backlog 0 1000"),
    ("clients/python/benches/writer_bad_link.py", 1, "--seconds=1"),
    ("clients/python/benches/writer_drain.py", 1, "--rows=500 --turns=1"),
    ("crates/litepost-relay/benches/named_tables.py", 1, ""),
    ("crates/litepost-relay/benches/tenants.py", 1, "--files=60 --seconds=1"),
    ("tests/bench/bulk_commands.py", 1, "100 1000"),
    ("tests/bench/deferred.py", 1, "1"),
    ("tests/bench/expressions.py", 1, ""),
    ("tests/bench/flash_wear.py", 1, ""),
    ("tests/bench/incident.py", 1, ""),
    ("tests/bench/isolation.py", 1, "--seconds=1 --keys=20 --rounds=1"),
    ("tests/bench/jobs.py", 1, ""),
    ("tests/bench/many_sources.py", 1, "--files=20 --seconds=1 --copied-files=2 --rows=100 --rounds=1"),
    ("tests/bench/planning.py", 1, ""),
    ("tests/bench/postgres_outbox.py", 1, "--rounds=1 --seconds=1 --events=4000 --total=10000 --backlog=10000"),
    ("tests/bench/producer_costs.py", 1, ""),
    (
        "tests/bench/replication.py",
        1,
        "--open-rounds=1 --idle-seconds=1 --rows=10000 --rounds=1 --write-rounds=1 --lag-seconds=1 --memory-rows=10000",
    ),
    ("tests/bench/scheduled.py", 1, "100 2000"),
    ("tests/bench/servers.py", 1, ""),
    ("tests/bench/slow_link.py", 1, "--seconds=5"),
    ("tests/bench/sql_ledger.py", 2, "--events=1000 --rounds=1"),
    ("tests/bench/tracked_jobs.py", 1, ""),
];

/// The arguments that make a script's run tiny.
pub(super) fn sizes(script: &str) -> impl Iterator<Item = &'static str> {
    SCRIPTS.into_iter().filter(move |(path, ..)| *path == script).flat_map(|(.., sizes)| sizes.split_whitespace())
}

/// Runs each benchmark as a step of `summary`.
pub fn run(summary: &mut Summary) {
    let mut benchmarks = Vec::new();
    summary.step("compiling the benchmarks", || {
        sh(&mut Build::Full.cargo(&["test", "--no-run", "--bench=*"]))?;
        benchmarks = commands(&peers::python()?, &Build::Full.litepost()?)?;
        Ok(())
    });
    for (name, benchmark) in benchmarks {
        summary.step(&name, || sh(under(&TIMEOUT, &benchmark).envs([QUICK])));
    }
}

fn commands(python: &Path, litepost: &Path) -> Result<Vec<(String, Command)>> {
    let targets = cargo_targets()?;
    let programs = targets.iter().map(|target| (target.as_str(), "")).chain(NAMED_PARTS).map(|(target, parts)| {
        let mut program = Build::Full.cargo(&["test", "--quiet", "--bench", target]);
        program.arg("--").args(parts.split_whitespace()).env("LITEPOST_BENCH_PYTHON", python);
        (format!("{target} {parts}").trim_end().to_owned(), program)
    });
    let scripts = SCRIPTS.into_iter().map(|(path, binaries, _)| {
        let mut script = command(python, &[path]);
        script.args(vec![litepost; binaries]).args(sizes(path));
        (path.rsplit('/').next().unwrap_or(path).to_owned(), script)
    });
    Ok(programs.chain(scripts).collect())
}

#[cfg(test)]
mod tests {
    use super::SCRIPTS;
    use crate::shell::{files, root};

    #[test]
    fn every_script_is_listed() {
        let mut scripts = files().unwrap();
        scripts.retain(|path| path.starts_with("tests/bench/") || path.contains("/benches/"));
        // The others are modules, or peers that a bench target starts.
        scripts.retain(|path| !path.contains("/peers"));
        scripts.retain(|path| std::fs::read_to_string(root().join(path)).unwrap().contains("__main__"));
        scripts.sort();
        assert_eq!(scripts, SCRIPTS.map(|(path, ..)| path));
    }
}
