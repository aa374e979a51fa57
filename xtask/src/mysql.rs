//! The tests that start a MariaDB, with Oracle's MySQL in its place.
//!
//! Called by people (`cargo xtask mysql`); the system tier uses MySQL only where the two differ. Invariants: no test
//! that starts that server is left out (one here looks for them); MySQL is installed in the target folder only.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, bail};

use crate::runners::Build;
use crate::shell::{command, read, tee};
use crate::summary::Summary;
use crate::{crash, setup};

/// What names the folder of MySQL's programs; the test kit starts them when it is set.
const VARIABLE: &str = "LITEPOST_TEST_MYSQL_BIN";
/// The release that the system tier uses. The test kit looks for its folder.
pub const RELEASE: &str = "9.6.0";
/// Every test that starts the server has one of these in its name.
const WORDS: [&str; 9] = [
    "events_table::",
    "restored::",
    "mysql",
    "mariadb",
    "ledgers::",
    "secret",
    "dependent::",
    "renamed::",
    "records::",
];

/// Options of `cargo xtask mysql`.
#[derive(clap::Args)]
pub struct Args {
    /// The release to install from conda-forge when `LITEPOST_TEST_MYSQL_BIN` names no folder
    #[arg(long, default_value = RELEASE)]
    release: String,
}

/// Runs them all, and `cargo xtask crash` for this database.
pub fn run(args: &Args) -> Result<()> {
    setup::everything()?;
    let bin = programs(&args.release)?;
    let version = read(&mut command(bin.join("mysqld"), &["--version"]))?;
    println!("{}", version.trim());
    let with = |mut command: Command| tee(command.env(VARIABLE, &bin));
    let mut summary = Summary::default();
    summary.tests("Rust tests", || tee(Build::Usual.nextest("system")?.args(WORDS).env(VARIABLE, &bin)));
    summary.tests("Rust tests of the adapters", || with(Build::Adapters.nextest("default")?));
    summary.tests("Python tests", || with(Build::Usual.pytest(&["-k", "inbox"])?));
    summary.tests("mixed statements while all is killed", || with(crash::command(&crash::Args::of("mariadb"))));
    summary.close()
}

/// The folder with `mysqld`: the one that the variable names, or a package of conda-forge below the target folder.
pub fn programs(release: &str) -> Result<PathBuf> {
    if let Some(folder) = std::env::var_os(VARIABLE) {
        return Ok(folder.into());
    }
    let Some(bin) = setup::conda("mysql-server", release, "mysqld") else {
        bail!(
            "no MySQL: set {VARIABLE} to the folder that its mysqld is in, or install micromamba, which gets one from conda-forge"
        )
    };
    Ok(bin)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::{files, root};

    /// By the name of the function that starts it: a test, or what the tests of its module have in common.
    #[test]
    fn every_test_that_starts_the_server_is_run() {
        let starts = ["MariaDb::start", "Target::all(", "Target::mariadb("];
        let mut found = 0;
        for file in files().unwrap().iter().filter(|name| name.starts_with("crates/") && name.contains("/tests/")) {
            let text = std::fs::read_to_string(root().join(file)).unwrap_or_default();
            let mut function = String::new();
            for line in text.lines() {
                if let Some((_, name)) = line.split_once("fn ") {
                    function = name.split('(').next().unwrap_or_default().to_owned();
                }
                if starts.iter().any(|start| line.contains(start)) {
                    let name = format!("{}::{function}", file.trim_end_matches(".rs").replace('/', "::"));
                    assert!(WORDS.iter().any(|word| name.contains(word)), "{name} would not be run");
                    found += 1;
                }
            }
        }
        assert!(found > 20, "{found}");
    }
}
