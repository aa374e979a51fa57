//! `litepost torture`: breaks an installation of its own on purpose and proves that nothing is lost.
//!
//! Everything happens in a folder of its own (and in the PostgreSQL database that is named). What is broken and when
//! follows from the seed; a plan that failed is printed, shortened as far as could be done, to be run again.

use std::path::PathBuf;

use clap::Args;
use litepost_torture::{
    NetworkFaultCounts, PostgresTarget, ProducerRate, SoakReport, SoakSample, TortureError, TorturePlan, TortureReport,
    TortureSetup, shortest, soak, torture, torture_postgres,
};
use serde::Serialize;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};
use crate::report;

const EXAMPLES: &str = "\
Examples:
  litepost torture                                 run for one minute with a random seed
  litepost torture --minutes 10 --seed 42          repeat the same faults at the same times
  litepost torture --plan plan.json                replay the plan from an earlier run
  litepost torture --own-postgres                  also start, kill and freeze a PostgreSQL server
  litepost torture --postgres-outbox --relays 3    keep the outbox in that server
  litepost torture --postgres postgres://localhost/scratch --json
  litepost torture --soak --minutes 30             run at half capacity and check for leaks

The destinations are a file, a SQLite database, an in-process webhook receiver and, optionally,
PostgreSQL. Replay a plan with the same destinations; the history lists faults that could not be
applied. With --postgres, the table litepost_torture is recreated and only network faults are
injected. Adding --postgres-outbox also recreates the schema litepost_torture_outbox.";

/// Break an installation on purpose and prove that nothing is lost.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[allow(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct TortureCommand {
    /// Duration in minutes
    #[arg(long, value_name = "N", default_value_t = 1.0, value_parser = minutes)]
    minutes: f64,
    /// Random seed for the faults
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Run this plan instead (JSON, as printed)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "minutes"])]
    plan: Option<PathBuf>,
    /// Number of producer processes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    producers: u16,
    /// Run at half the measured capacity, and check that memory, descriptors and files do not grow
    #[arg(long, conflicts_with_all = ["plan", "relays"])]
    soak: bool,
    /// Number of relays
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=16))]
    relays: u16,
    /// Deliver to this PostgreSQL database as well
    #[arg(long, value_name = "URL", env = "LITEPOST_TORTURE_POSTGRES", hide_env_values = true)]
    postgres: Option<String>,
    /// Start a PostgreSQL for this run (initdb and postgres must be installed), deliver to it, and kill and freeze it too
    #[arg(long, conflicts_with = "soak")]
    own_postgres: bool,
    /// Keep the outbox in PostgreSQL: in the database of --postgres, or else in a server started for this run
    #[arg(long, conflicts_with = "soak")]
    postgres_outbox: bool,
    /// Maximum number of runs used to shorten a failing plan
    #[arg(long, value_name = "N", default_value_t = 12)]
    shrink: usize,
    /// Directory to work in and keep [default: a temporary directory, kept only on failure]
    #[arg(long, value_name = "FOLDER")]
    folder: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The producer's process.
#[derive(Debug, Args)]
pub(crate) struct TortureProducerCommand {
    /// The outbox
    database: PathBuf,
    /// What it tells the check
    journal: PathBuf,
    /// Its number
    producer: u64,
    /// The run's seed
    seed: u64,
    /// How fast it writes (JSON)
    #[arg(value_parser = pace)]
    pace: ProducerRate,
}

/// The name of that command.
const PRODUCER: &str = "torture-producer";

#[derive(Serialize)]
struct TortureOutput<'a> {
    #[serde(flatten)]
    verdict: &'a TortureReport,
    plan: &'a TorturePlan,
    shortest: Option<&'a TorturePlan>,
}

/// Runs it.
pub(crate) fn run(command: &TortureCommand) -> Result<(), CommandError> {
    let program = std::env::current_exe().map_err(|error| {
        CommandError::unexpected(format!("cannot locate this executable: {error}"), "report this as a bug")
    })?;
    let folder = command
        .folder
        .clone()
        .unwrap_or_else(|| std::env::temp_dir().join(format!("litepost-torture-{}", std::process::id())));
    let postgres = match &command.postgres {
        _ if command.own_postgres => PostgresTarget::Own,
        Some(url) => PostgresTarget::Theirs(url.clone()),
        None if command.postgres_outbox => PostgresTarget::Own,
        None => PostgresTarget::None,
    };
    let setup = TortureSetup { program, producer_command: PRODUCER, folder, postgres };
    let ok = if command.soak { soaked(command, &setup)? } else { tortured(command, &setup)? };
    if ok && command.folder.is_none() {
        // A temporary folder that cannot be removed is the system's to remove.
        let _ = std::fs::remove_dir_all(&setup.folder);
    }
    if ok { Ok(()) } else { Err(CommandError::Finding) }
}

/// Whether nothing was wrong.
fn tortured(command: &TortureCommand, setup: &TortureSetup) -> Result<bool, CommandError> {
    let plan = plan(command, setup)?;
    report::say(&format!(
        "seed {}: {} producers, {} relays, {} faults in {} seconds",
        plan.seed,
        plan.producers,
        plan.relays,
        plan.faults.len(),
        plan.ms / 1_000
    ));
    let skipped = plan.faults.iter().filter(|fault| fault.deed.needs_sqlite()).count();
    if command.postgres_outbox && skipped > 0 {
        report::say(&format!("not applied, because they need an outbox in SQLite: {skipped} of these faults"));
    }
    let verdict = carry_out(command, setup, &plan)?;
    let shorter = if verdict.ok { None } else { Some(shorten(command, setup, &plan)?) };
    print_report(command, &TortureOutput { verdict: &verdict, plan: &plan, shortest: shorter.as_ref() })?;
    Ok(verdict.ok)
}

fn carry_out(
    command: &TortureCommand,
    setup: &TortureSetup,
    plan: &TorturePlan,
) -> Result<TortureReport, TortureError> {
    if command.postgres_outbox { torture_postgres(setup, plan) } else { torture(setup, plan) }
}

/// The same for a soak.
fn soaked(command: &TortureCommand, setup: &TortureSetup) -> Result<bool, CommandError> {
    let (seed, ms) = (seed(command), ms(command));
    report::say(&format!("seed {seed}: {} producers, {} seconds", command.producers, ms / 1_000));
    let json = command.json;
    let found = soak(setup, seed, command.producers.into(), ms, |sample| {
        if !json {
            report::say(&line(sample));
        }
    })?;
    if json {
        output::json(&found)?;
        return Ok(found.verdict.ok);
    }
    let SoakReport { most_per_second, per_second, left, dead, verdict, .. } = &found;
    let mut out = BufferedStdout::new();
    out.line(format_args!("capacity {most_per_second} events/s, tested at {per_second}"))?;
    out.line(format_args!("left when everything was delivered and pruned: {left} bytes, {dead} dead letters"))?;
    summary(&mut out, verdict)?;
    if !verdict.ok {
        for violation in &verdict.violations {
            out.line(format_args!("{violation:?}"))?;
        }
        out.line(format_args!("files: {}", verdict.folder.display()))?;
    }
    out.flush()?;
    Ok(verdict.ok)
}

fn line(sample: &SoakSample) -> String {
    let mib = |bytes: u64| bytes >> 20;
    format!(
        "{:>6} s  memory {:>4} MiB  descriptors {:>3}  wal {:>3} MiB  database {:>4} MiB  behind {}",
        sample.at_ms / 1_000,
        mib(sample.memory),
        sample.descriptors,
        mib(sample.wal),
        mib(sample.database),
        sample.behind
    )
}

/// What was done, and that nothing is wrong if so.
fn summary(out: &mut BufferedStdout, verdict: &TortureReport) -> Result<(), CommandError> {
    out.line(format_args!(
        "{} committed, {} rolled back, {} open when their producer was killed; {} faults, {} restarts",
        verdict.committed, verdict.rolled_back, verdict.open, verdict.faults, verdict.restarts
    ))?;
    for (destination, count) in &verdict.delivered {
        out.line(format_args!("{destination}: {count} events"))?;
    }
    let network = &verdict.network;
    if network != &NetworkFaultCounts::default() {
        out.line(format_args!(
            "webhooks: {} responses lost, {} late, {} requests duplicated, {} refused; {} repeats, all explained",
            network.lost, network.late, network.doubled, network.refused, verdict.repeated
        ))?;
        out.line(format_args!(
            "postgres: {} COMMIT responses lost, killed {} times",
            network.commits_lost, network.server_kills
        ))?;
    }
    if verdict.ok {
        out.line("nothing lost, nothing duplicated, every key in order, the counters reconcile")?;
    }
    Ok(())
}

/// Writes events until it is killed.
pub(crate) fn produce(command: &TortureProducerCommand) -> Result<(), CommandError> {
    Ok(litepost_torture::produce(&command.database, &command.journal, command.producer, command.seed, command.pace)?)
}

fn plan(command: &TortureCommand, setup: &TortureSetup) -> Result<TorturePlan, CommandError> {
    let Some(path) = &command.plan else {
        let (producers, relays) = (command.producers.into(), command.relays.into());
        return Ok(TorturePlan::new(seed(command), producers, relays, ms(command), setup.postgres.reach()));
    };
    let wrong = |why: String| {
        CommandError::user(format!("the plan {}: {why}", path.display()), "use a plan printed by an earlier run")
    };
    let text = std::fs::read_to_string(path).map_err(|error| wrong(error.to_string()))?;
    serde_json::from_str(&text).map_err(|error| wrong(error.to_string()))
}

fn seed(command: &TortureCommand) -> u64 {
    command.seed.unwrap_or_else(|| crate::clock::wall_ms().unsigned_abs() & 0xffff_ffff)
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "between 0 and a month")]
fn ms(command: &TortureCommand) -> u64 {
    (command.minutes * 60_000.0) as u64
}

fn shorten(command: &TortureCommand, setup: &TortureSetup, plan: &TorturePlan) -> Result<TorturePlan, CommandError> {
    report::say("it failed; looking for a shorter plan that fails too");
    Ok(shortest(plan, command.shrink, |plan| carry_out(command, setup, plan).map(|verdict| !verdict.ok))?)
}

fn print_report(command: &TortureCommand, answer: &TortureOutput<'_>) -> Result<(), CommandError> {
    if command.json {
        return output::json(answer);
    }
    let verdict = answer.verdict;
    let mut out = BufferedStdout::new();
    summary(&mut out, verdict)?;
    if verdict.ok {
        return out.flush();
    }
    for line in &verdict.history {
        out.line(line)?;
    }
    for violation in &verdict.violations {
        out.line(format_args!("{violation:?}"))?;
    }
    let json = |plan: &TorturePlan| serde_json::to_string(plan).unwrap_or_default();
    out.line(format_args!("files: {}", verdict.folder.display()))?;
    out.line(format_args!("plan: {}", json(answer.plan)))?;
    if let Some(shortest) = answer.shortest {
        out.line(format_args!("shortest plan that failed: {}", json(shortest)))?;
    }
    out.flush()
}

fn pace(text: &str) -> Result<ProducerRate, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

fn minutes(text: &str) -> Result<f64, String> {
    match crate::flags::duration_within(text, 60_000, 0, u64::MAX).map(|time| time.as_secs_f64() / 60.0) {
        Ok(minutes) if (0.01..=40_000.0).contains(&minutes) => Ok(minutes),
        _ => Err("give a number of minutes between 0.01 and 40000".to_owned()),
    }
}

impl From<TortureError> for CommandError {
    fn from(error: TortureError) -> Self {
        let (message, hint) = (error.to_string(), error.hint());
        match error {
            TortureError::Postgres(_) | TortureError::NoPostgres | TortureError::PostgresOutbox(_) => {
                Self::user(message, hint)
            }
            _ => Self::unexpected(message, hint),
        }
    }
}
