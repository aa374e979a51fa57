//! The few connections that all sources of a process share.
//!
//! Invariants: a source holds a connection only for one query or transaction. Transactions that are sent in parts never hold
//! all connections, so a copy does not delay small changes.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use litepost_core::{Millis, Unavailable, UnavailableKind};
use litepost_store::clock;

use super::{Fault, Session, Step, unavailable};
use crate::Error;
use crate::destination::Owner;
use crate::destination::dialect::Engine;
use crate::table::Row;

const CONNECTIONS_MAX: usize = 6;
const LONG_MAX: usize = 3;
/// An unused connection is closed after one to two times this long, so that idle devices hold none.
const IDLE: Duration = Duration::from_secs(5);
/// The longest wait of a query or small transaction for a connection.
const WAIT_MAX: Duration = Duration::from_secs(60);

type Connect = dyn Fn() -> Result<Box<dyn Session>, Error> + Send + Sync;

pub(in crate::destination) struct Pool {
    connect: Box<Connect>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// With the time of their last use; the newest is last.
    idle: Vec<(Box<dyn Session>, Millis)>,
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

/// The right to one connection.
struct Permit {
    pool: Arc<Pool>,
    is_long: bool,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.pool.state();
        state.lent -= 1;
        state.long -= usize::from(self.is_long);
        self.pool.changed.notify_all();
    }
}

/// A lent connection. Dropping it closes the connection.
struct Loan {
    session: Box<dyn Session>,
    permit: Permit,
    is_reused: bool,
}

impl Loan {
    fn give_back(self) {
        let mut state = self.permit.pool.state();
        state.idle.push((self.session, clock::mono()));
        if !state.is_watched {
            let (pool, thread) = (Arc::downgrade(&self.permit.pool), std::thread::Builder::new());
            state.is_watched = thread.name("litepost-pool".into()).spawn(move || close_idle(&pool)).is_ok();
        }
    }
}

fn close_idle(pool: &Weak<Pool>) {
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

impl Pool {
    pub(in crate::destination) fn new(connect: Box<Connect>) -> Arc<Self> {
        Arc::new(Self { connect, state: Mutex::default(), changed: Condvar::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A session that borrows its connections from this pool.
    pub(in crate::destination) fn session(self: &Arc<Self>) -> Result<Box<dyn Session>, Error> {
        let loan = self.lend(false)?;
        let engine = loan.session.engine().clone();
        loan.give_back();
        Ok(Box::new(Pooled { pool: Arc::clone(self), engine, timeout_factor: 1, transaction: None }))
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

    fn lend(self: &Arc<Self>, is_long: bool) -> Result<Loan, Error> {
        let is_full = |state: &mut State| {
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
        let permit = Permit { pool: Arc::clone(self), is_long };
        Ok(Loan { is_reused: idle.is_some(), session: idle.map_or_else(|| self.open(), Ok)?, permit })
    }

    /// During an outage, only one source at a time waits for the server.
    fn open(&self) -> Result<Box<dyn Session>, Error> {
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

struct Pooled {
    pool: Arc<Pool>,
    engine: Engine,
    timeout_factor: u32,
    transaction: Option<Loan>,
}

impl Pooled {
    fn lend(&self, is_long: bool) -> Result<Loan, Fault> {
        self.pool.lend(is_long).map_err(|error| match error {
            Error::Target(trouble) => Fault::Unavailable(trouble),
            other => unavailable(UnavailableKind::Denied, other.to_string()),
        })
    }

    /// Runs something that can be repeated. The server may have closed the idle connections, which is no outage.
    fn ask<T>(&self, work: impl Fn(&mut dyn Session) -> Result<T, Fault>) -> Result<T, Fault> {
        let mut may_repeat = true;
        loop {
            let mut loan = self.lend(false)?;
            let result = work(loan.session.as_mut());
            let Err(Fault::Unavailable(trouble)) = &result else {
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

impl Session for Pooled {
    fn engine(&self) -> &Engine {
        &self.engine
    }

    fn query(&mut self, sql: &str) -> Result<Vec<Row>, Fault> {
        match &mut self.transaction {
            Some(loan) => loan.session.query(sql),
            None => self.ask(|session| session.query(sql)),
        }
    }

    fn run(&mut self, steps: &[Step], commit: bool) -> Result<(), Fault> {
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

    fn rollback(&mut self) -> Result<(), Fault> {
        let Some(mut loan) = self.transaction.take() else { return Ok(()) };
        loan.session.rollback().map(|()| loan.give_back())
    }

    fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    fn terminate_vanished(&mut self, owner: &Owner, token: i64) -> Result<(), Fault> {
        self.ask(|session| session.terminate_vanished(owner, token))
    }
}
