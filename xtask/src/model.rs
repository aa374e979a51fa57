//! `cargo xtask model`: the seeded model test of the whole system, with more seeds than the test suite runs.

use anyhow::Result;
use clap::ValueEnum;

use crate::runners::Build;
use crate::shell::tee;
use crate::summary::Summary;

/// Options of `cargo xtask model`.
#[derive(clap::Args)]
pub struct Args {
    /// How many random plans to run. A tenth as many restore plans follow, and as many edit plans
    #[arg(long, default_value_t = 2_000)]
    seeds: u64,
    /// The first seed; a failure prints its seed and its shortest plan
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Only this kind of plan, with all of the seeds
    #[arg(long)]
    plans: Option<Plans>,
    /// How many runs to spend on shrinking a failure
    #[arg(long, default_value_t = 150)]
    shrink: u64,
    /// Keep the outbox in PostgreSQL
    #[arg(long)]
    postgres: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Plans {
    /// Any of the model's steps
    Random,
    /// One SQL destination that is often restored from its backup
    Restore,
    /// Sinks with one receiver that are renamed, split and rolled back
    Edit,
}

/// Runs one search after the other.
pub fn run(args: &Args) -> Result<()> {
    let searches = match args.plans {
        None => vec![("random", args.seeds), ("restore", args.seeds.div_ceil(10)), ("edit", args.seeds.div_ceil(10))],
        Some(Plans::Random) => vec![("random", args.seeds)],
        Some(Plans::Restore) => vec![("restore", args.seeds)],
        Some(Plans::Edit) => vec![("edit", args.seeds)],
    };
    let store = if args.postgres { "postgres" } else { "sqlite" };
    let mut summary = Summary::default();
    for (plans, seeds) in searches {
        let mut model = Build::Usual.cargo(&["test", "--test", "model"]);
        model.args(["--", "--nocapture", "--exact", &format!("extended::search_{plans}_plans_in_{store}")]);
        let settings = [("MODEL_SEED", args.seed), ("MODEL_SEEDS", seeds), ("MODEL_SHRINK", args.shrink)];
        model.envs(settings.map(|(name, value)| (name, value.to_string())));
        summary.tests(&format!("{seeds} {plans} plans"), || tee(&mut model));
    }
    summary.close()
}
