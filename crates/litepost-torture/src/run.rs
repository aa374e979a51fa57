//! Carries a plan out and judges the end.
//!
//! Called by the command. Invariant: faults end before the judgement; what is judged is the state after a last drain by
//! a relay that nobody disturbs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde::Serialize;

use crate::check::{self, AcceptedEvents, FaultPeriod, PermittedDeviations, ProducerJournal, Violation};
use crate::fault_actions::FaultRecovery;
use crate::files::UnadoptedFile;
use crate::network::{FaultyNetwork, NetworkFaultCounts};
use crate::plan::{FaultTargets, TorturePlan};
use crate::postgres_outbox::PostgresOutbox;
use crate::producer::SOON_MS;
use crate::reap::ChildProcess;
use crate::stage::TortureInstallation;
use crate::timeouts::{LOG_FILTER, TimeoutCounts};
use crate::{TortureError, clock};

/// Between two looks at the processes.
const TICK: Duration = Duration::from_millis(5);
/// A process that has ended is started again after this.
const AGAIN: Duration = Duration::from_millis(120);
/// Between two looks at who has the lanes of webhooks, milliseconds.
pub(crate) const HANDS_MS: u64 = 50;
/// A process that has ended is noticed by then, milliseconds.
const ENDED_MS: u64 = 1_000;
/// Attempts of the last drain; each waits for leases by itself.
const DRAINS: u32 = 20;

/// The programs, directory and server of a run.
#[derive(Clone, Debug)]
pub struct TortureSetup {
    /// The binary `litepost`.
    pub program: PathBuf,
    /// The hidden command of the binary that calls [`crate::produce`].
    pub producer_command: &'static str,
    /// A folder; each run makes one of its own in it.
    pub folder: PathBuf,
    /// A PostgreSQL database to deliver to as well. Its table `litepost_torture` is recreated.
    pub postgres: PostgresTarget,
}

/// Which PostgreSQL is delivered to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PostgresTarget {
    /// None.
    None,
    /// A database that is there: its network is broken, and never the server.
    Theirs(String),
    /// A server of the run's own, which is killed and frozen as well.
    Own,
}

impl PostgresTarget {
    /// What a run with it can break.
    pub fn reach(&self) -> FaultTargets {
        let postgres = match self {
            Self::None => false,
            Self::Theirs(url) => crate::proxy::through(url, 0).is_some(),
            Self::Own => true,
        };
        FaultTargets { webhook: true, postgres, server: *self == Self::Own }
    }
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct TortureReport {
    /// Nothing is wrong.
    pub ok: bool,
    /// Events known to be committed.
    pub committed: usize,
    /// Events known to be rolled back.
    pub rolled_back: usize,
    /// Events whose producer was killed, or got an error, before it knew.
    pub open: usize,
    /// Events that were committed and went with a file that an operator replaced by an older one.
    pub gone: usize,
    /// What each destination has.
    pub delivered: BTreeMap<&'static str, usize>,
    /// Webhooks that came again, each with a reason.
    pub repeated: usize,
    /// What the network did.
    pub network: NetworkFaultCounts,
    /// Faults carried out.
    pub faults: usize,
    /// Processes that had to be started again.
    pub restarts: usize,
    /// What is wrong; at most a hundred.
    pub violations: Vec<Violation>,
    /// What happened, with times in milliseconds.
    pub history: Vec<String>,
    /// Where everything still lies.
    pub folder: PathBuf,
}

/// Carries `plan` out in a folder of its own, which is left behind.
pub fn torture(setup: &TortureSetup, plan: &TorturePlan) -> Result<TortureReport, TortureError> {
    let began = clock::start();
    let network = FaultyNetwork::start(&setup.postgres, began)?;
    let postgres = network.database().zip(network.for_relays());
    let stage = TortureInstallation::set(&folder(setup)?, postgres, Some(network.webhook()))?;
    let mut run = TortureRun::start(setup, plan, stage, Some(network), began)?;
    run.go(&mut |_, _| {})?;
    run.into_report()
}

/// Like [`torture`], with the outbox in the PostgreSQL database of `setup`.
///
/// The schema `litepost_torture_outbox` is dropped and created again. Faults that [need SQLite](crate::FaultAction::needs_sqlite) are
/// not applied, and the history says so.
pub fn torture_postgres(setup: &TortureSetup, plan: &TorturePlan) -> Result<TortureReport, TortureError> {
    let began = clock::start();
    let network = FaultyNetwork::start(&setup.postgres, began)?;
    let urls = network.database().zip(network.for_relays());
    let urls = urls.ok_or(TortureError::PostgresOutbox("the run has no PostgreSQL database"))?;
    let folder = folder(setup)?;
    let outbox = PostgresOutbox::create(&setup.program, &folder, urls, began)?;
    let stage = TortureInstallation::around(outbox, &folder, urls, network.webhook())?;
    let mut run = TortureRun::start(setup, plan, stage, Some(network), began)?;
    run.go(&mut |_, _| {})?;
    run.into_report()
}

/// A folder for one run.
pub(crate) fn folder(setup: &TortureSetup) -> Result<PathBuf, TortureError> {
    std::fs::create_dir_all(&setup.folder).map_err(TortureError::io("preparing the working directory"))?;
    let folder = tempfile::Builder::new().prefix("run-").tempdir_in(&setup.folder);
    Ok(folder.map_err(TortureError::io("creating a temporary directory"))?.keep())
}

/// How far every destination has come.
pub(crate) fn settled(outbox: &Path) -> rusqlite::Result<u64> {
    let outbox = Connection::open(outbox)?;
    outbox.busy_timeout(Duration::from_secs(2))?;
    outbox.query_row("SELECT coalesce(min(acked), 0) FROM litepost_cursor", [], |row| row.get(0)).map(i64::unsigned_abs)
}

/// Compares two results of [`TortureInstallation::lease_steps`]. If the relays were too slow to register the lanes, `before` is empty.
fn has_lost_a_lease(before: &[i64], after: &[i64]) -> bool {
    const NEVER_TAKEN: i64 = 1;
    after.iter().enumerate().any(|(lane, after)| after - before.get(lane).unwrap_or(&NEVER_TAKEN) > 1)
}

impl TortureReport {
    /// More that is wrong.
    pub(crate) fn add(&mut self, found: impl Iterator<Item = Violation>) {
        self.violations.extend(found);
        self.ok = self.violations.is_empty();
    }
}

pub(crate) struct SupervisedProcess {
    pub(crate) process: ChildProcess,
    arguments: Vec<String>,
    log: String,
    ended_at: Option<Instant>,
    /// Armed at its next start.
    pub(crate) failpoint: Option<String>,
    /// Which of the disturbances is the failpoint that it was started with.
    armed: Option<usize>,
}

pub(crate) struct TortureRun<'a> {
    pub(crate) setup: &'a TortureSetup,
    plan: &'a TorturePlan,
    pub(crate) stage: TortureInstallation,
    /// What is reached over a network; none in a soak.
    pub(crate) network: Option<FaultyNetwork>,
    began: Instant,
    /// Producers, then relays.
    pub(crate) roles: Vec<SupervisedProcess>,
    pub(crate) undo: Vec<(u64, FaultRecovery)>,
    /// What may make a relay send again what was confirmed.
    pub(crate) disturbed: Vec<FaultPeriod>,
    /// How far the wall clock is set, and was at the most, milliseconds.
    pub(crate) clock_ms: i64,
    pub(crate) furthest_ms: i64,
    /// There is a backup.
    pub(crate) kept: bool,
    pub(crate) unadopted: Option<UnadoptedFile>,
    pub(crate) permitted: PermittedDeviations,
    /// What was found on the way.
    pub(crate) found: Vec<Violation>,
    /// When the lanes of webhooks were last seen, and with which tokens.
    hands: (u64, Vec<i64>),
    pub(crate) faults: usize,
    restarts: usize,
    pub(crate) history: Vec<String>,
}

impl<'a> TortureRun<'a> {
    /// Starts everything. The network, if there is one, counts its times from `began` as well.
    pub(crate) fn start(
        setup: &'a TortureSetup,
        plan: &'a TorturePlan,
        stage: TortureInstallation,
        network: Option<FaultyNetwork>,
        began: Instant,
    ) -> Result<Self, TortureError> {
        let mut run = Self {
            setup,
            plan,
            stage,
            network,
            began,
            roles: Vec::new(),
            undo: Vec::new(),
            disturbed: Vec::new(),
            clock_ms: 0,
            furthest_ms: 0,
            kept: false,
            unadopted: None,
            permitted: PermittedDeviations::default(),
            found: Vec::new(),
            hands: (0, Vec::new()),
            faults: 0,
            restarts: 0,
            history: Vec::new(),
        };
        for producer in 0..plan.producers {
            let text = |path: PathBuf| path.display().to_string();
            let arguments = vec![
                setup.producer_command.to_owned(),
                text(run.stage.for_producers()),
                text(run.stage.journal(producer)),
                producer.to_string(),
                plan.seed.to_string(),
                serde_json::to_string(&plan.pace).unwrap_or_default(),
            ];
            run.add(arguments, format!("producer-{producer}.log"))?;
        }
        for relay in 0..plan.relays {
            let arguments = ["run", "--config", "litepost.toml"].map(str::to_owned).to_vec();
            run.add(arguments, format!("relay-{relay}.log"))?;
        }
        Ok(run)
    }

    fn add(&mut self, arguments: Vec<String>, log: String) -> Result<(), TortureError> {
        let process = ChildProcess::start(&self.setup.program, &arguments, &self.stage.folder, &log, None)?;
        self.roles.push(SupervisedProcess { process, arguments, log, ended_at: None, failpoint: None, armed: None });
        Ok(())
    }

    /// Until its time is over; `watch` sees every tick with its time.
    pub(crate) fn go(&mut self, watch: &mut dyn FnMut(&mut Self, u64)) -> Result<(), TortureError> {
        let mut next = 0;
        // Making a server takes a while; the plan begins when all is there.
        let late = self.now();
        loop {
            let now = self.now().saturating_sub(late);
            while let Some(fault) = self.plan.faults.get(next).filter(|fault| fault.at_ms <= now) {
                next += 1;
                self.carry_out(&fault.deed);
            }
            self.undo_until(self.now());
            if now >= self.plan.ms {
                break;
            }
            self.revive()?;
            self.record_lease_changes();
            watch(self, now);
            std::thread::sleep(TICK);
        }
        self.undo_until(u64::MAX);
        let now = self.now();
        for role in &mut self.roles {
            let relay = role.log.starts_with("relay");
            if !role.process.stop(Duration::from_secs(if relay { 15 } else { 0 })) && relay {
                self.disturbed.push((now, u64::MAX));
            }
        }
        self.record_lease_changes();
        Ok(())
    }

    /// After a takeover, a lane may be resent from its last saved cursor. A slow relay can lose its lanes without an
    /// injected fault.
    fn record_lease_changes(&mut self) {
        let now = self.now();
        let (seen, tokens) = &self.hands;
        if self.network.is_none() || self.stage.server.is_some() || now < seen + HANDS_MS {
            return;
        }
        // A file that cannot be read in this moment is looked at again: the time in between counts.
        let Ok(found) = self.stage.tokens("torture.webhook") else { return };
        if found != *tokens {
            self.disturbed.push((*seen, now));
        }
        self.hands = (now, found);
    }

    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The process of the first relay, when it runs.
    pub(crate) fn first_relay(&mut self) -> Option<u32> {
        let at = self.relay(0);
        self.roles.get_mut(at).and_then(|role| role.process.id())
    }

    pub(crate) fn relay(&self, relay: usize) -> usize {
        self.plan.producers + relay
    }

    /// Starts again what has ended.
    fn revive(&mut self) -> Result<(), TortureError> {
        let now = self.now();
        for role in &mut self.roles {
            let Some(status) = role.process.ended() else { continue };
            let ended = *role.ended_at.get_or_insert_with(clock::start);
            if ended.elapsed() < AGAIN {
                continue;
            }
            self.history.push(format!("{now} {} exited with {status}; restarted", role.log));
            self.restarts += 1;
            let failpoint = role.failpoint.take();
            let folder = &self.stage.folder;
            role.process =
                ChildProcess::start(&self.setup.program, &role.arguments, folder, &role.log, failpoint.as_deref())?;
            role.ended_at = None;
            if !role.log.starts_with("relay") {
                continue;
            }
            // It may have ended by itself. At a failpoint that it is armed with something fails later, until it ends.
            if let Some(armed) = role.armed.take().and_then(|at| self.disturbed.get_mut(at)) {
                armed.1 = now;
            }
            role.armed = failpoint.is_some().then_some(self.disturbed.len());
            let until = if failpoint.is_some() { u64::MAX } else { now };
            self.disturbed.push((now.saturating_sub(ENDED_MS), until));
        }
        Ok(())
    }

    fn lease_steps(&self) -> Vec<i64> {
        if let Some(outbox) = &self.stage.server {
            return outbox.lease_steps().unwrap_or_default();
        }
        self.stage.lease_steps("torture.webhook").unwrap_or_default()
    }

    /// Delivers what is left, undisturbed.
    fn drain(&mut self, timeouts: &mut TimeoutCounts) -> Result<Option<String>, TortureError> {
        let arguments = ["run", "--config", "litepost.toml", "--until-idle"];
        let mut said = String::new();
        for attempt in 1..=DRAINS {
            let (began, before) = (self.now(), self.lease_steps());
            let output = self.command(&arguments).env("RUST_LOG", LOG_FILTER).output();
            let output = output.map_err(TortureError::io("running the final drain"))?;
            timeouts.read(&output.stderr);
            let log = self.stage.folder.join(format!("drain-{attempt}.log"));
            std::fs::write(log, &output.stderr).map_err(TortureError::io("saving the log of the final drain"))?;
            // On a slow machine, a lease can also expire while the relays stop, or during the drain.
            let after = self.lease_steps();
            if has_lost_a_lease(&before, &after) {
                self.history.push(format!("{began} a lease expired in the final drain: from {before:?} to {after:?}"));
                self.disturbed.push((began, self.now()));
            }
            said = String::from_utf8_lossy(&output.stderr).into_owned();
            match output.status.code() {
                Some(0) => return Ok(None),
                Some(1) => std::thread::sleep(Duration::from_millis(250)),
                _ => {
                    let status = output.status;
                    return Err(TortureError::Command { arguments: arguments.join(" "), status, stderr: said });
                }
            }
        }
        Ok(Some(format!("never drained: {}", said.trim())))
    }

    pub(crate) fn into_report(mut self) -> Result<TortureReport, TortureError> {
        self.network.as_ref().map_or(Ok(()), FaultyNetwork::wait)?;
        if let Some(outbox) = &mut self.stage.server {
            self.disturbed.extend(outbox.finish()?);
        }
        // What has a time of its own is due by the clock that was furthest ahead.
        if (self.clock_ms, self.furthest_ms) == (0, 0) {
            std::thread::sleep(Duration::from_millis(SOON_MS));
        } else {
            self.set_clock(self.furthest_ms + i64::try_from(SOON_MS).unwrap_or(0));
        }
        // Refused while a relay did not give its lanes away; now nobody has any.
        self.adopt();
        self.undo.clear();
        let mut timeouts = TimeoutCounts::default();
        let stuck = self.drain(&mut timeouts)?;
        for role in std::mem::take(&mut self.roles) {
            timeouts.read(&std::fs::read(self.stage.folder.join(&role.log)).unwrap_or_default());
        }
        let mut journals = BTreeMap::new();
        for producer in 0..self.plan.producers {
            journals.insert(producer as u64, ProducerJournal::read(&self.stage.journal(producer))?);
        }
        let counted = |count: fn(&ProducerJournal) -> usize| journals.values().map(count).sum::<usize>();
        let tried = counted(|journal| journal.tried.len());
        let (committed, rolled_back) =
            (counted(|journal| journal.committed.len()), counted(|journal| journal.undone.len()));
        let mut violations = std::mem::take(&mut self.found);
        if self.unadopted.is_some() {
            violations.push(Violation::Books { problem: "the file could not be adopted".to_owned() });
        }
        if self.network.is_some() {
            violations.extend(check::resolve(&mut journals, &self.stage.rows()?, &self.permitted.gone));
        }
        let mut deliveries = self.stage.deliveries()?;
        let receipts = self.network.as_ref().map_or_default(FaultyNetwork::receipts);
        if self.network.is_some() {
            deliveries.push(("webhook", AcceptedEvents::WhatIsGood, check::first(&receipts)));
        }
        violations.extend(self.stage.violations(&journals, &deliveries, &self.permitted)?);
        violations.extend(check::again("webhook", &receipts, &self.disturbed, timeouts));
        violations.extend(stuck.map(|problem| Violation::Books { problem }));
        if committed == 0 {
            violations.push(Violation::Books { problem: "the producers wrote nothing".to_owned() });
        }
        let ok = violations.is_empty();
        violations.truncate(100);
        Ok(TortureReport {
            ok,
            committed,
            rolled_back,
            open: tried.saturating_sub(committed + rolled_back),
            repeated: receipts.iter().filter(|receipt| !receipt.network).count() - check::first(&receipts).len(),
            gone: self.permitted.gone.len(),
            delivered: deliveries.into_iter().map(|(name, _, got)| (name, got.len())).collect(),
            network: self.network.as_ref().map_or_default(FaultyNetwork::troubles),
            faults: self.faults,
            restarts: self.restarts,
            violations,
            history: self.history,
            folder: self.stage.folder,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::has_lost_a_lease;

    #[test]
    fn a_lane_that_the_drain_registers_can_lose_its_lease_too() {
        assert!(has_lost_a_lease(&[], &[2, 3]) && has_lost_a_lease(&[4, 2], &[5, 4]));
        assert!(!has_lost_a_lease(&[], &[2, 2]) && !has_lost_a_lease(&[4, 2], &[5, 3]));
    }
}
