//! The few connections that all sources of a process share.
//!
//! Invariants: a source holds a connection only for one query or transaction. Transactions that are sent in parts never hold
//! all connections, so a copy does not delay small changes.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use litepost_core::{Millis, Unavailable, UnavailableKind};
use litepost_store::clock;

use super::{StepFault, TargetSession, TransactionStep, unavailable};
use crate::Error;
use crate::destination::ReplicaOwner;
use crate::destination::dialect::ServerProfile;
use crate::table::SourceRow;

const CONNECTIONS_MAX: usize = 6;
const LONG_MAX: usize = 3;
/// An unused connection is closed after one to two times this long, so that idle devices hold none.
const IDLE: Duration = Duration::from_secs(5);
/// The longest wait of a query or small transaction for a connection.
const WAIT_MAX: Duration = Duration::from_secs(60);

type ConnectFn = dyn Fn() -> Result<Box<dyn TargetSession>, Error> + Send + Sync;

pub(in crate::destination) struct SessionPool {
    connect: Box<ConnectFn>,
    state: Mutex<PoolState>,
    changed: Condvar,
}

#[derive(Default)]
struct PoolState {
    /// With the time of their last use; the newest is last.
    idle: Vec<(Box<dyn TargetSession>, Millis)>,
    lent: usize,
    /// Those of the lent connections whose transaction is sent in parts.
    long: usize,
    /// Whether new long transactions have to wait.
    is_draining: bool,
    /// Whether a thread is closing the idle connections.
    is_watched: bool,
    /// Why the last connection failed, and whether another attempt is under way.
    outage: Option<(Unavailable, bool)>,
}

struct ConnectionPermit {
    pool: Arc<SessionPool>,
    is_long: bool,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.pool.state();
        state.lent -= 1;
        state.long -= usize::from(self.is_long);
        self.pool.changed.notify_all();
    }
}

/// Dropping it closes the connection.
struct BorrowedSession {
    session: Box<dyn TargetSession>,
    permit: ConnectionPermit,
    is_reused: bool,
}

impl BorrowedSession {
    fn give_back(self) {
        let mut state = self.permit.pool.state();
        state.idle.push((self.session, clock::mono()));
        if !state.is_watched {
            let (pool, thread) = (Arc::downgrade(&self.permit.pool), std::thread::Builder::new());
            state.is_watched = thread.name("litepost-pool".into()).spawn(move || close_idle(&pool)).is_ok();
        }
    }
}

fn close_idle(pool: &Weak<SessionPool>) {
    loop {
        let start = clock::mono();
        std::thread::sleep(IDLE);
        let Some(pool) = pool.upgrade() else { return };
        let mut state = pool.state();
        state.idle.retain(|(_, used)| *used > start);
        if state.idle.is_empty() {
            state.is_watched = false;
            return;
        }
    }
}

impl SessionPool {
    pub(in crate::destination) fn new(connect: Box<ConnectFn>) -> Arc<Self> {
        Arc::new(Self { connect, state: Mutex::default(), changed: Condvar::new() })
    }

    fn state(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A session that borrows its connections from this pool.
    pub(in crate::destination) fn session(self: &Arc<Self>) -> Result<Box<dyn TargetSession>, Error> {
        let loan = self.lend(false)?;
        let engine = loan.session.engine().clone();
        loan.give_back();
        Ok(Box::new(PooledSession { pool: Arc::clone(self), engine, timeout_factor: 1, transaction: None }))
    }

    /// Runs `work` once the long transactions have ended, or after `timeout`. New ones wait meanwhile.
    pub(in crate::destination) fn between_long<T>(&self, timeout: Duration, work: impl FnOnce() -> T) -> T {
        self.state().is_draining = true;
        drop(self.changed.wait_timeout_while(self.state(), timeout, |state| state.long > 0));
        let result = work();
        self.state().is_draining = false;
        self.changed.notify_all();
        result
    }

    fn lend(self: &Arc<Self>, is_long: bool) -> Result<BorrowedSession, Error> {
        let is_full = |state: &mut PoolState| {
            state.lent == CONNECTIONS_MAX || (is_long && (state.long == LONG_MAX || state.is_draining))
        };
        let timeout = if is_long { super::WHOLE_TABLE } else { WAIT_MAX };
        let (mut state, waited) =
            self.changed.wait_timeout_while(self.state(), timeout, is_full).unwrap_or_else(PoisonError::into_inner);
        if waited.timed_out() {
            return Err(unavailable(UnavailableKind::Busy, "all connections to the target are in use").into());
        }
        state.lent += 1;
        state.long += usize::from(is_long);
        let idle = state.idle.pop().map(|(session, _)| session);
        drop(state);
        let permit = ConnectionPermit { pool: Arc::clone(self), is_long };
        Ok(BorrowedSession { is_reused: idle.is_some(), session: idle.map_or_else(|| self.open(), Ok)?, permit })
    }

    /// During an outage, only one source at a time waits for the server.
    fn open(&self) -> Result<Box<dyn TargetSession>, Error> {
        if let Some((trouble, is_probing)) = &mut self.state().outage
            && std::mem::replace(is_probing, true)
        {
            return Err(Error::Target(trouble.clone()));
        }
        let opened = (self.connect)();
        self.state().outage =
            if let Err(Error::Target(trouble)) = &opened { Some((trouble.clone(), false)) } else { None };
        opened
    }
}

struct PooledSession {
    pool: Arc<SessionPool>,
    engine: ServerProfile,
    timeout_factor: u32,
    transaction: Option<BorrowedSession>,
}

impl PooledSession {
    fn lend(&self, is_long: bool) -> Result<BorrowedSession, StepFault> {
        self.pool.lend(is_long).map_err(|error| match error {
            Error::Target(trouble) => StepFault::Unavailable(trouble),
            other => unavailable(UnavailableKind::Denied, other.to_string()),
        })
    }

    /// Runs something that can be repeated. The server may have closed the idle connections, which is no outage.
    fn ask<T>(&self, work: impl Fn(&mut dyn TargetSession) -> Result<T, StepFault>) -> Result<T, StepFault> {
        let mut may_repeat = true;
        loop {
            let mut loan = self.lend(false)?;
            let result = work(loan.session.as_mut());
            let Err(StepFault::Unavailable(trouble)) = &result else {
                loan.give_back();
                return result;
            };
            self.pool.state().idle.clear();
            if !std::mem::take(&mut may_repeat) || !loan.is_reused || trouble.kind == UnavailableKind::Timeout {
                return result;
            }
        }
    }
}

impl TargetSession for PooledSession {
    fn engine(&self) -> &ServerProfile {
        &self.engine
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        match &mut self.transaction {
            Some(loan) => loan.session.query(sql),
            None => self.ask(|session| session.query(sql)),
        }
    }

    fn run(&mut self, steps: &[TransactionStep], commit: bool) -> Result<(), StepFault> {
        let mut loan = self.transaction.take().map_or_else(|| self.lend(!commit), Ok)?;
        loan.session.set_timeout_factor(self.timeout_factor);
        let result = loan.session.run(steps, commit);
        if commit && result.is_ok() {
            loan.give_back();
        } else {
            self.transaction = Some(loan);
        }
        result
    }

    fn rollback(&mut self) -> Result<(), StepFault> {
        let Some(mut loan) = self.transaction.take() else { return Ok(()) };
        loan.session.rollback().map(|()| loan.give_back())
    }

    fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    fn terminate_vanished(&mut self, owner: &ReplicaOwner, token: i64) -> Result<(), StepFault> {
        self.ask(|session| session.terminate_vanished(owner, token))
    }
}
