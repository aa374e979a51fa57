//! `cargo xtask model`: the seeded model test of the whole system, with more seeds than the test suite runs.

use anyhow::Result;

use crate::shell::{cargo, run as sh};

/// Options of `cargo xtask model`.
#[derive(clap::Args)]
pub struct Args {
    /// How many seeds to run
    #[arg(long, default_value_t = 2_000)]
    seeds: u64,
    /// The first seed; a failure prints its seed and its shortest plan
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// How many runs to spend on shrinking a failure
    #[arg(long, default_value_t = 150)]
    shrink: u64,
    /// Keep the outbox in PostgreSQL
    #[arg(long)]
    postgres: bool,
}

/// Runs the model test.
pub fn run(args: &Args) -> Result<()> {
    let test = if args.postgres { "postgres_agrees" } else { "sqlite_agrees" };
    let mut model = cargo(&["test", "--workspace", "--all-features", "--test", "model", "--", "--nocapture", test]);
    model.env("MODEL_SHRINK", args.shrink.to_string());
    sh(model.env("MODEL_SEEDS", args.seeds.to_string()).env("MODEL_SEED", args.seed.to_string()))
}
