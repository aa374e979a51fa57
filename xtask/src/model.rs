//! `cargo xtask model`: the seeded model test of the whole system, with more seeds than the test suite runs.

use anyhow::Result;
use clap::ValueEnum;

use crate::runners::Build;
use crate::shell::tee;
use crate::summary::Summary;

/// Options of `cargo xtask model`.
#[derive(clap::Args)]
pub struct Args {
    /// How many random plans to run. A tenth as many of each other kind follow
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

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Plans {
    /// Any of the model's steps
    Random,
    /// One SQL destination that is often restored from its backup
    Restore,
    /// Sinks with one receiver that are renamed, split and rolled back
    Edit,
    /// The same edits between sinks with `start = "continue"` and different receivers
    Successor,
    /// A SQL destination with a paused key that drops a table and regains it
    Regain,
    /// INSERTs, UPDATEs and DELETEs with default settings, whose rows must be right after one plain replay
    Statement,
}

/// Runs one search after the other.
pub fn run(args: &Args) -> Result<()> {
    let kinds = args.plans.as_ref().map_or(Plans::value_variants(), std::slice::from_ref);
    let store = if args.postgres { "postgres" } else { "sqlite" };
    let mut summary = Summary::default();
    for kind in kinds {
        let seeds = if *kind == args.plans.unwrap_or(Plans::Random) { args.seeds } else { args.seeds.div_ceil(10) };
        let plans = format!("{kind:?}").to_lowercase();
        let mut model = Build::Usual.cargo(&["test", "--test", "model"]);
        model.args(["--", "--nocapture", "--exact", &format!("extended::search_{plans}_plans_in_{store}")]);
        let settings = [("MODEL_SEED", args.seed), ("MODEL_SEEDS", seeds), ("MODEL_SHRINK", args.shrink)];
        model.envs(settings.map(|(name, value)| (name, value.to_string())));
        summary.tests(&format!("{seeds} {plans} plans"), || tee(&mut model));
    }
    summary.close()
}
