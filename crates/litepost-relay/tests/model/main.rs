//! A seeded, shrinking model test of the whole system: the real store, engine and operations, with producers, destinations,
//! faults, operators and changes of the configuration at random.
//!
//! `cargo xtask model` runs more seeds, and shrinks the failures. A seed fixes the steps; threads and timers still vary between runs.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout, reason = "a test")]

mod edits;
mod extended;
mod failover;
mod holds;
mod layout;
mod liveness;
mod observe;
mod operators;
mod oracle;
mod outbox;
mod places;
mod plan;
mod relays;
mod statements;
#[cfg(feature = "postgres")]
mod system;
mod world;

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use litepost_testkit::servers::Postgres;

use crate::outbox::Outbox;
use crate::plan::{Plan, Step};
use crate::statements::StatementPlan;
use crate::world::World;

/// Runs wait for timers much of the time, so several share a core.
const RUNS_AT_ONCE: usize = 4;
/// The search ends after this many failures.
const FAILURES_MAX: usize = 5;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

/// A plan. Any list of its steps is a valid plan too.
trait Runnable: Clone + Debug {
    type Step: Clone;

    fn steps(&self) -> &[Self::Step];

    fn with_steps(&self, steps: Vec<Self::Step>) -> Self;

    fn run(&self, folder: &Path, outbox: Outbox, server: Option<&Postgres>);
}

impl Runnable for Plan {
    type Step = Step;

    fn steps(&self) -> &[Step] {
        &self.steps
    }

    fn with_steps(&self, steps: Vec<Step>) -> Self {
        Self { steps, ..self.clone() }
    }

    fn run(&self, folder: &Path, outbox: Outbox, _server: Option<&Postgres>) {
        World::new(self, folder, outbox).run();
    }
}

/// Runs a plan with its outbox in `server`, or in SQLite. Panics if litepost disagrees with the model.
fn run(plan: &impl Runnable, server: Option<&Postgres>) {
    let folder = tempfile::tempdir().unwrap();
    let outbox = match server {
        #[cfg(feature = "postgres")]
        Some(server) => Outbox::postgres(server, relays::runtime()),
        _ => Outbox::sqlite(folder.path()),
    };
    plan.run(folder.path(), outbox, server);
}

fn disagreement(plan: &impl Runnable, server: Option<&Postgres>) -> Option<String> {
    let panic = catch_unwind(AssertUnwindSafe(|| run(plan, server))).err()?;
    Some(panic.downcast_ref::<String>().cloned().unwrap_or_default())
}

/// The shortest plan found that fails in the same way, with its message. Shrinking takes minutes, so it is off unless
/// `MODEL_SHRINK` gives a number of runs.
fn shrink<P: Runnable>(plan: &P, mut message: String, server: Option<&Postgres>) -> (P, String) {
    let kind = |message: &str| message.split(':').next().map(str::to_owned);
    let runs = usize::try_from(setting("MODEL_SHRINK").unwrap_or(0)).unwrap();
    let fails = |steps: &[_]| {
        let found = disagreement(&plan.with_steps(steps.to_vec()), server);
        Ok::<_, ()>(found.filter(|found| kind(found) == kind(&message)).map(|found| message = found).is_some())
    };
    let steps = litepost_torture::shortest_list(plan.steps(), runs, fails).unwrap();
    (plan.with_steps(steps), message)
}

fn search<P: Runnable>(plan_of: fn(u64) -> P, seeds: u64, server: Option<&Postgres>) {
    let first = setting("MODEL_SEED").unwrap_or(0);
    let (next, end, failures) =
        (AtomicU64::new(first), first + setting("MODEL_SEEDS").unwrap_or(seeds), Mutex::new(Vec::new()));
    let work = || {
        while let seed = next.fetch_add(1, Ordering::Relaxed)
            && seed < end
            && failures.lock().unwrap().len() < FAILURES_MAX
        {
            let plan = plan_of(seed);
            if let Some(message) = disagreement(&plan, server) {
                let (plan, message) = shrink(&plan, message, server);
                let failure = format!("seed {seed}: {message}\n  {plan:?}");
                println!("{failure}");
                failures.lock().unwrap().push(failure);
            }
        }
    };
    std::thread::scope(|scope| (0..RUNS_AT_ONCE).for_each(|_| drop(scope.spawn(work))));
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[cfg(feature = "postgres")]
fn postgres() -> Postgres {
    Postgres::start_with(&["fsync=off", "max_connections=300"])
}

#[test]
fn search_random_plans() {
    search(Plan::random, 4, None);
}

#[test]
fn search_statement_plans() {
    search(StatementPlan::random, 4, None);
}
