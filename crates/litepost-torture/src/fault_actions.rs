//! Injects a plan's faults, and ends each after its duration.
//!
//! Called by the run. Invariant: everything that a fault changes for a time is undone before the run is judged, and what may
//! make a relay send again what was confirmed is written down.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;
use rustix::process::Signal;

use crate::disk::DiskFault;
use crate::network::ActiveNetworkFault;
use crate::plan::{FaultAction, LEASE_MS};
use crate::reap::write_whole;
use crate::run::TortureRun;

/// How far a full disk lets files grow, bytes.
const FULL_BYTES: u64 = 24 << 10;
/// How long after a disturbance a relay that lives on may still send what another has sent meanwhile, milliseconds: by then
/// it has found that its lease is gone.
const AFTERMATH_MS: u64 = LEASE_MS;

/// The action that ends a fault.
pub(crate) enum FaultRecovery {
    Wake(usize),
    Lift(usize),
    Heal(usize),
    Unlock(Connection),
    Mend(ActiveNetworkFault),
    Adopt,
}

impl TortureRun<'_> {
    pub(crate) fn carry_out(&mut self, deed: &FaultAction) {
        let now = self.now();
        self.history.push(format!("{now} {}", serde_json::to_string(deed).unwrap_or_default()));
        if self.stage.server.is_some() && deed.needs_sqlite() {
            self.history.push(format!("{now} not done: this fault applies only to an outbox in SQLite"));
            return;
        }
        self.faults += 1;
        match deed {
            FaultAction::KillProducer { producer } => self.kill(*producer),
            FaultAction::KillRelay { relay } => self.kill(self.relay(*relay)),
            FaultAction::FreezeProducer { producer, ms } => self.freeze(*producer, now + ms),
            FaultAction::FreezeRelay { relay, ms } => self.freeze(self.relay(*relay), now + ms),
            FaultAction::FullDisk { relay, ms } => self.fill(self.relay(*relay), now + ms, 0),
            FaultAction::FullDiskProducer { producer, ms } => {
                // The journal stands outside what is tested.
                let journal = std::fs::metadata(self.stage.journal(*producer)).map_or(0, |meta| meta.len());
                self.fill(*producer, now + ms, journal);
            }
            FaultAction::FailDisk { relay, failure, ms } => self.fail_disk(self.relay(*relay), *failure, now + ms),
            FaultAction::FailDiskProducer { producer, failure, ms } => self.fail_disk(*producer, *failure, now + ms),
            FaultAction::LockOutbox { ms } => {
                self.disturb(now + ms);
                match &self.stage.server {
                    Some(outbox) => outbox.lock(*ms),
                    None => self.lock(&self.stage.outbox(), now + ms),
                }
            }
            FaultAction::LockTarget { ms } => self.lock(&self.stage.target(), now + ms),
            FaultAction::CutLink { .. }
            | FaultAction::LoseReplies { .. }
            | FaultAction::DelayReplies { .. }
            | FaultAction::DoubleRequests { .. }
            | FaultAction::RefuseRequests { .. }
            | FaultAction::KillServer { .. }
            | FaultAction::FreezeServer { .. } => self.break_network(deed),
            FaultAction::Backup { .. }
            | FaultAction::Restore
            | FaultAction::RestoreInPlace { .. }
            | FaultAction::ReplaceFile { .. }
            | FaultAction::RunClone => self.work_on_file(deed),
            FaultAction::SetClock { by_ms } => self.set_clock(self.clock_ms.saturating_add(*by_ms)),
            FaultAction::Failpoint { relay, arm } => {
                let at = self.relay(*relay);
                if let Some(role) = self.roles.get_mut(at) {
                    role.failpoint = Some(arm.clone());
                }
                self.kill(at);
            }
        }
    }

    /// From now until then, and a little longer, what was confirmed may come again.
    fn disturb(&mut self, until: u64) {
        self.disturbed.push((self.now(), until + AFTERMATH_MS));
    }

    /// Sets the wall clock of all that runs and will run; a relay that waits for a time looks again.
    pub(crate) fn set_clock(&mut self, ms: i64) {
        self.clock_ms = ms;
        self.furthest_ms = self.furthest_ms.max(ms);
        let set = write_whole(&self.stage.clock(), &ms.to_string());
        if !cfg!(feature = "failpoints") {
            self.history.push(format!("{} not done: this build cannot simulate clock changes", self.now()));
        } else if let Err(error) = set {
            self.history.push(format!("{} not done: {error}", self.now()));
        }
    }

    fn work_on_file(&mut self, deed: &FaultAction) {
        if self.network.is_none() {
            return;
        }
        // Operators do not work on a file that somebody else has locked.
        self.undo_until(u64::MAX);
        let until = self.now();
        if self.unadopted.is_some() {
            self.history.push(format!("{until} not done: the file is not adopted yet"));
            return;
        }
        match deed {
            FaultAction::Backup { vacuum } => self.back_up(*vacuum),
            FaultAction::RunClone => self.run_clone(),
            FaultAction::ReplaceFile { ms } => self.replace_file(until + ms),
            _ if !self.kept => self.history.push(format!("{until} not done: there is no backup")),
            FaultAction::RestoreInPlace { ms } => self.restore_in_place(until + ms),
            _ => self.restore(),
        }
    }

    fn break_network(&mut self, deed: &FaultAction) {
        let now = self.now();
        let done = self.network.as_mut().ok_or("this run has no network").and_then(|network| network.break_it(deed));
        match done {
            Ok((ms, broken)) => {
                if self.stage.server.is_some() && deed.hits_postgres() {
                    // Relays cannot save their progress until the last delayed reply has arrived.
                    let late = if let FaultAction::DelayReplies { by_ms, .. } = deed { *by_ms } else { 0 };
                    self.disturbed.push((now, self.now() + ms + late + AFTERMATH_MS));
                }
                self.undo.push((now + ms, FaultRecovery::Mend(broken)));
            }
            Err(why) => self.history.push(format!("{now} not done: {why}")),
        }
    }

    fn kill(&mut self, at: usize) {
        let before = self.now();
        if let Some(role) = self.roles.get_mut(at) {
            role.process.kill();
        }
        // What the dead had sent arrives late without anybody who would take the answer.
        if at >= self.relay(0) {
            self.disturbed.push((before, self.now()));
        }
    }

    fn freeze(&mut self, at: usize, until: u64) {
        if at >= self.relay(0) {
            self.disturb(until);
        }
        if let Some(role) = self.roles.get_mut(at) {
            role.process.signal(Signal::STOP);
            self.undo.push((until, FaultRecovery::Wake(at)));
        }
    }

    fn fill(&mut self, at: usize, until: u64, spare: u64) {
        if at >= self.relay(0) {
            self.disturb(until);
        }
        if let Some(role) = self.roles.get_mut(at) {
            role.process.limit_files(Some(FULL_BYTES + spare));
            self.undo.push((until, FaultRecovery::Lift(at)));
        }
    }

    fn fail_disk(&mut self, at: usize, failure: DiskFault, until: u64) {
        if !cfg!(feature = "failpoints") {
            self.history.push(format!("{} not done: this build cannot simulate disk failures", self.now()));
            return;
        }
        if at >= self.relay(0) {
            self.disturb(until);
        }
        let told = self.roles.get(at).map_or(Ok(()), |role| role.process.fail_disk(Some(failure)));
        match told {
            Ok(()) => self.undo.push((until, FaultRecovery::Heal(at))),
            Err(error) => self.history.push(format!("{} not done: {error}", self.now())),
        }
    }

    /// Takes the write lock, if it is to be had at once.
    fn lock(&mut self, path: &Path, until: u64) {
        let take = || -> rusqlite::Result<Connection> {
            let connection = Connection::open(path)?;
            connection.busy_timeout(Duration::from_millis(200))?;
            // Held until the connection is closed.
            connection.execute_batch("BEGIN IMMEDIATE")?;
            Ok(connection)
        };
        match take() {
            Ok(connection) => self.undo.push((until, FaultRecovery::Unlock(connection))),
            Err(error) => self.history.push(format!("{} cannot acquire the lock: {error}", self.now())),
        }
    }

    pub(crate) fn undo_until(&mut self, now: u64) {
        let (due, later) = std::mem::take(&mut self.undo).into_iter().partition(|(at, _)| *at <= now);
        self.undo = later;
        for (_, undo) in due {
            match undo {
                FaultRecovery::Wake(at) => {
                    if let Some(role) = self.roles.get_mut(at) {
                        role.process.signal(Signal::CONT);
                    }
                }
                FaultRecovery::Lift(at) => {
                    if let Some(role) = self.roles.get_mut(at) {
                        role.process.limit_files(None);
                    }
                }
                FaultRecovery::Heal(at) => {
                    if let Some(role) = self.roles.get(at) {
                        // Two failures of one disk end with the first.
                        let _ = role.process.fail_disk(None);
                    }
                }
                FaultRecovery::Unlock(connection) => drop(connection),
                FaultRecovery::Adopt => self.adopt(),
                FaultRecovery::Mend(broken) => {
                    if let Some(network) = &mut self.network {
                        network.mend(broken);
                    }
                }
            }
        }
    }
}
