//! `cargo xtask crash`: mixed statements into every SQL database while relays are killed and servers restart.
//!
//! Called by people, and by `mysql`. Invariant: the run is a test of `litepost-cli` and its small form runs with every other
//! test; this only hands it the size and the seed.

use std::process::Command;

use anyhow::Result;

use crate::runners::Build;
use crate::setup;
use crate::shell::run as sh;

const STATEMENTS: u64 = 100_000;
const KILLS: u64 = 50;
const RESTARTS: u64 = 5;

/// Options of `cargo xtask crash`.
#[derive(clap::Args)]
pub struct Args {
    /// Only this database: sqlite, postgres, mariadb or libsql
    target: Option<String>,
    /// How many statements
    #[arg(long, default_value_t = STATEMENTS)]
    statements: u64,
    /// How often the relay is killed
    #[arg(long, default_value_t = KILLS)]
    kills: u64,
    /// How often the server is restarted, every other time as a crash
    #[arg(long, default_value_t = RESTARTS)]
    restarts: u64,
    /// The seed of the statements; a run prints it
    #[arg(long)]
    seed: Option<u64>,
}

impl Args {
    /// A run of the usual size into one database.
    pub fn of(target: &str) -> Self {
        Self { target: Some(target.to_owned()), statements: STATEMENTS, kills: KILLS, restarts: RESTARTS, seed: None }
    }
}

/// Runs it, one database after the other.
pub fn run(args: &Args) -> Result<()> {
    setup::everything()?;
    sh(&mut command(args))
}

/// The command that does.
pub fn command(args: &Args) -> Command {
    let filters =
        ["crash::", "crash::system::"].map(|module| module.to_owned() + args.target.as_deref().unwrap_or_default());
    // Of the whole workspace, as every other test: nothing is compiled for this alone.
    let mut crash = Build::Usual.cargo(&["test", "--test", "it"]);
    crash.args(["--", "--nocapture", "--test-threads=1"]);
    crash.args(filters).env("LITEPOST_CRASH", format!("{},{},{}", args.statements, args.kills, args.restarts));
    if let Some(seed) = args.seed {
        crash.env("LITEPOST_CRASH_SEED", seed.to_string());
    }
    crash
}
